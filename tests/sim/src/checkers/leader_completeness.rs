//! Leader completeness: an entry committed in a term is in the log of every later leader (Raft
//! paper, figure 3 and section 5.4).

use super::Check;
use super::history::History;
use super::logs::ShadowLog;

/// Called when `node` becomes leader in `term`.
pub fn leads(node: usize, term: u64, log: &ShadowLog, history: &History) -> Check {
    let index = history.last_known_before(term);
    let Some(committed) = history.chain(index) else {
        return Ok(());
    };
    if index > log.last() {
        return Err(format!(
            "node {node} became leader in term {term} with last index {}, but index {index} was \
             already committed",
            log.last()
        ));
    }
    match log.chain(index) {
        Some(chain) if chain != committed => Err(format!(
            "node {node} became leader in term {term}, but its log differs from the committed \
             log at index {index}"
        )),
        // The entry matches, or was compacted into a snapshot, which holds only committed state.
        _ => Ok(()),
    }
}
