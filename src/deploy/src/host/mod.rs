//! Talks to one host. Each call runs one function of `host.sh` there, as root, through the operator's own `ssh`.
//!
//! | file | job |
//! |---|---|
//! | `ssh.rs` | the command line of `ssh` for a login |
//! | `call.rs` | the request |
//! | `frames.rs` | the reply |
//! | `session.rs` | one `ssh` process, which serves requests |
//! | `connection.rs` | the sessions of one host, and its lock |
//! | `probe` | turns the replies of the probes into facts |

pub(crate) mod call;
pub(crate) mod connection;
pub(crate) mod frames;
pub(crate) mod probe;
mod session;
pub(crate) mod ssh;

use crate::layout::RECORD;

const STDIN_TEST: &str = "check that no login script, ForceCommand or ssh option keeps a command from starting Bash \
                          or from reading its stdin";

/// Why a call on a host has failed. The message follows the host's name.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub(crate) enum HostError {
    #[error("cannot run ssh: {0}; install OpenSSH")]
    NoSsh(String),
    /// `login` is the command with which the operator can try the same.
    #[error(
        "cannot log in: {message}; `{login}` must work without a prompt, so accept the host's key with it, and install \
         yours with ssh-copy-id"
    )]
    Login { message: String, login: String },
    #[error(
        "the login as root ran no command, and replied: {output}; if the host refuses root, set user= on its line to \
         an account with passwordless sudo. Otherwise {STDIN_TEST}"
    )]
    RootRefused { output: String },
    #[error(
        "cannot run commands as root: {output}; give {user} passwordless sudo without requiretty, or set user= on the \
         host's line to another account. If sudo works, {STDIN_TEST}"
    )]
    SudoRefused { user: String, output: String },
    #[error("no reply within {0} s")]
    Timeout(u64),
    /// With the last output of `ssh`.
    #[error("the reply was cut short, or mixed with other output: {0}")]
    Truncated(String),
    /// `last_owner` is `None` unless another run has taken the lock since.
    #[error("this run has lost the lock on the host{}", describe_successor(.last_owner))]
    LockLost { last_owner: Option<String> },
    /// The function has run, and failed. `message` is its stderr.
    #[error("{message}")]
    Failed { code: i32, message: String },
    #[error("its reply has no valid {0}")]
    Malformed(&'static str),
    #[error("/etc is read-only; see dmesg for disk errors, and remount it")]
    ReadOnly,
    #[error("{RECORD} is damaged ({0}); delete it")]
    DamagedRecord(String),
}

impl HostError {
    /// Whether the run may no longer have the host's lock, so that a colleague may have changed the cluster.
    pub fn may_have_lost_lock(&self) -> bool {
        matches!(
            self,
            Self::LockLost { .. } | Self::Login { .. } | Self::Timeout(_) | Self::Truncated(_)
        )
    }
}

fn describe_successor(last_owner: &Option<String>) -> String {
    match last_owner {
        Some(owner) => format!(", and a later command has run there, by {owner}"),
        None => String::new(),
    }
}
