//! The command line of `ssh` for a login. The operator's ssh config decides whatever the inventory leaves open.

use std::ffi::OsString;
use std::path::Path;
use std::process::Command;

use super::HostError;
use crate::inventory::Login;
use crate::local::process::{self, ProcessError};

const ROOT: &str = "root";
/// These override the operator's config, which is made for interactive logins.
const OPTIONS: [&str; 10] = [
    "-T",
    "-oBatchMode=yes",
    "-oConnectTimeout=10",
    "-oServerAliveInterval=5",
    "-oServerAliveCountMax=3",
    "-oCompression=yes",
    "-oControlPersist=no",
    "-oClearAllForwardings=yes",
    "-oRemoteCommand=none",
    "-oLogLevel=ERROR",
];

pub(crate) struct Ssh {
    pub program: OsString,
    /// All arguments before the host.
    pub options: Vec<OsString>,
    pub host: String,
    pub user: String,
    /// The command with which the operator can try the login.
    pub manual_login: String,
}

/// A session's part in the one connection that all sessions of a host share.
#[derive(Clone, Copy)]
pub(super) enum Sharing {
    Opens,
    Joins,
}

impl Ssh {
    /// `socket` is a free path for the control socket of the shared connection.
    pub fn new(login: &Login, config: Option<&Path>, socket: &Path) -> Result<Self, HostError> {
        let mut options = Vec::<OsString>::new();
        if let Some(config) = config {
            options.extend(["-F".into(), config.into()]);
        }
        if let Some(port) = login.port {
            options.extend(["-p".into(), port.to_string().into()]);
        }
        let user = match &login.user {
            Some(user) => user.clone(),
            None => configured_user(&options, &login.host)?.unwrap_or(ROOT.to_owned()),
        };
        let mut manual_login = "ssh".to_owned();
        for option in &options {
            manual_login += &format!(" {}", option.display());
        }
        manual_login += &format!(" {user}@{}", login.host);
        options.extend(["-l".into(), (&user).into(), "-S".into(), socket.into()]);
        options.extend(OPTIONS.map(OsString::from));
        Ok(Self {
            program: "ssh".into(),
            options,
            host: login.host.clone(),
            user,
            manual_login,
        })
    }

    /// Has the host's login shell run `remote_command` as root.
    pub(super) fn command(&self, sharing: Sharing, remote_command: &str) -> Command {
        let sudo = if self.user == ROOT { "" } else { "sudo -n " };
        let mut command = Command::new(&self.program);
        command.args(&self.options).arg(match sharing {
            Sharing::Opens => "-oControlMaster=yes",
            Sharing::Joins => "-oControlMaster=no",
        });
        command
            .arg(&self.host)
            .arg(format!("{sudo}{remote_command}"));
        command
    }

    /// Explains why a session ended before the script had started. `output` is all that the session printed.
    pub(super) fn startup_error(&self, exit_code: Option<i32>, output: String) -> HostError {
        /// `ssh` exits with the remote command's code, or with this one for an error of its own.
        const SSH_FAILED: i32 = 255;
        if exit_code == Some(SSH_FAILED) {
            HostError::Login {
                message: output,
                login: self.manual_login.clone(),
            }
        } else if self.user == ROOT {
            HostError::RootRefused { output }
        } else {
            HostError::SudoRefused {
                user: self.user.clone(),
                output,
            }
        }
    }
}

/// The `User` that the ssh config sets for the host. Without one, `ssh` would take the operator's own name.
fn configured_user(options: &[OsString], host: &str) -> Result<Option<String>, HostError> {
    let with_config = effective_user(options, host)?;
    let without_config = effective_user(&["-F".into(), "/dev/null".into()], host)?;
    Ok((with_config != without_config).then_some(with_config))
}

/// The user as whom `ssh` would log in with these options.
fn effective_user(options: &[OsString], host: &str) -> Result<String, HostError> {
    let mut ssh = Command::new("ssh");
    ssh.args(options).args(["-T", "-G", host]);
    let settings = match process::run(&mut ssh, &[]) {
        Ok(output) => output.text(),
        Err(ProcessError::Start { source, .. }) => {
            return Err(HostError::NoSsh(source.to_string()));
        }
        Err(ProcessError::Failed { message }) => {
            return Err(HostError::Failed { code: 255, message });
        }
    };
    let user = settings.lines().find_map(|line| line.strip_prefix("user "));
    user.map(str::to_owned).ok_or(HostError::Malformed("user"))
}
