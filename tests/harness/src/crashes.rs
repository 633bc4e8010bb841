//! Notices that a test's node has crashed, so that the test's waits fail at once and name the cause.

use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard};
use std::thread::{self, ThreadId};

use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

use crate::process::{EXIT_DIVERGED, EXIT_REJECTED, EXIT_REPLACED};
use crate::{Process, Signal};

/// A graceful shutdown, and the decisions that a node's peers deliver while a test waits for them.
const ORDERLY_CODES: [i32; 4] = [0, EXIT_DIVERGED, EXIT_REPLACED, EXIT_REJECTED];
/// Tests send these on purpose.
const ORDERLY_SIGNALS: [Signal; 3] = [Signal::KILL, Signal::TERM, Signal::INT];

/// The nodes that have not been reaped. Until then, the kernel does not reuse a process ID.
static NODES: Mutex<Vec<Node>> = Mutex::new(Vec::new());

struct Node {
    /// Tests run side by side, each on its own thread.
    test: ThreadId,
    pid: Pid,
    log: PathBuf,
}

/// Watches a node of the current test, whose stderr goes to `log`, until its exit status is read.
pub(crate) fn watch(node: &Process, log: PathBuf) {
    nodes().push(Node {
        test: thread::current().id(),
        pid: Pid::from_child(&node.0),
        log,
    });
}

pub(crate) fn forget(process: &Process) {
    nodes().retain(|it| it.pid != Pid::from_child(&process.0));
}

/// Describes a crashed node of the current test, with the last line of its log.
pub(crate) fn find() -> Option<String> {
    let (nodes, test) = (nodes(), thread::current().id());
    nodes.iter().filter(|it| it.test == test).find_map(|node| {
        let peek = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        let status = waitid(WaitId::Pid(node.pid), peek).ok()??;
        let cause = match (status.exit_status(), status.terminating_signal()) {
            (Some(code), _) if !ORDERLY_CODES.contains(&code) => format!("code {code}"),
            (_, Some(signal)) if ORDERLY_SIGNALS.iter().all(|it| it.as_raw() != signal) => {
                format!("signal {signal}")
            }
            _ => return None,
        };
        let log = std::fs::read_to_string(&node.log).unwrap_or_default();
        let last = log.lines().last().unwrap_or_default();
        let path = node.log.display();
        Some(format!("a node exited with {cause} ({path}: {last})"))
    })
}

fn nodes() -> MutexGuard<'static, Vec<Node>> {
    NODES.lock().expect("not poisoned")
}
