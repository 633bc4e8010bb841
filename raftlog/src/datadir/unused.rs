//! Installs the unused data directory of a new cluster node at another path.

use std::path::Path;

use super::founding::InitialState;
use super::hardstate;
use super::inspect::check_creatable;
use super::{CREATING_FILE, DataDir, NewMember, OpenOptions, identity};
use crate::error::OpenError;
use crate::limits::FIRST_INDEX;
use crate::snapshot::{SNAPSHOT_DIR, SnapshotReader};
use crate::types::Mode;

impl DataDir {
    /// Returns the parameters with which [`DataDir::create_member_with`] makes `to` the same node as
    /// `from`, unless `to` is initialized. The caller must know that the node has never run elsewhere.
    ///
    /// # Errors
    /// `from` is not the unused result of [`DataDir::create_member`], or `to` cannot be created.
    pub fn plan_install(
        from: &Path,
        to: &Path,
        options: &OpenOptions,
    ) -> Result<Option<(NewMember, InitialState)>, OpenError> {
        let fs = &options.fs;
        let is_unfinished = fs
            .exists(&to.join(CREATING_FILE))
            .map_err(|e| OpenError::io(to, "read the directory", e))?;
        if !is_unfinished && identity::load(fs, to)?.is_some() {
            return Ok(None);
        }
        let dir = from.to_owned();
        let identity = match Self::peek(fs, from)? {
            None => return Err(OpenError::NotInitialized { dir }),
            Some((it, _)) if it.mode != Mode::Cluster => {
                return Err(OpenError::WrongMode {
                    dir,
                    found: it.mode,
                });
            }
            Some((it, 0)) => it,
            Some(_) => {
                return Err(OpenError::Used {
                    dir,
                    to: to.to_owned(),
                });
            }
        };
        // A replacement that was copied over a founding member's directory has that one's snapshot.
        let genesis = (identity.first_index.0 == FIRST_INDEX).then(|| {
            let index = identity.first_index.previous();
            SnapshotReader::open(fs, &from.join(SNAPSHOT_DIR), identity.cluster_id, index)
        });
        let (mut genesis, mut state) = (genesis.transpose()?, InitialState::default());
        if let Some(snapshot) = &mut genesis {
            state.token_offset = snapshot.token_offset();
            state.command_format = hardstate::read_only(fs, from)?.command_format;
            let mut body = Vec::new();
            while let Some(items) = snapshot.next_chunk(&mut body)? {
                state.chunks.push((items, std::mem::take(&mut body)));
            }
        }
        let member = NewMember {
            cluster_id: identity.cluster_id,
            node_id: identity.node_id,
            genesis: genesis.map(|it| it.config().config),
            now_unix_s: identity.created_unix_s,
            segment_bytes: options.segment_bytes,
        };
        check_creatable(to, options)?;
        Ok(Some((member, state)))
    }
}
