//! Repeats `check-config` in a temporary copy of the node's systemd unit. A shell has neither the service's user, nor
//! its limits, CPUs, environment and sandbox. `systemd-run` would need D-Bus, and cannot copy a unit.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::{Command, Output};

use ticketing_core::fatal::Fatal;

use crate::{BAD_USAGE, Failure};

pub(super) const UNIT: &str = "ticketing.service";
const RUNTIME_UNITS: &str = "/run/systemd/system";
/// Set in the copy, which must not make another.
const COPY_VARIABLE: &str = "TICKETING_CHECKING_SERVICE";
/// Ends a check that hangs on a disk or a name lookup.
const TIMEOUT_S: u32 = 120;
/// The prefixes of the settings that concern the node's life cycle, or would affect the running node.
const OMITTED: [&str; 10] = [
    "Exec",
    "FailureAction",
    "PIDFile",
    "RemainAfterExit",
    "Restart",
    "RuntimeMaxSec",
    "Standard",
    "SuccessExitStatus",
    "Type",
    "Watchdog",
];

#[derive(Debug, PartialEq)]
pub(super) struct Service {
    config: String,
    /// The start of the command line, such as `numactl --membind 0`, that precedes the binary.
    wrapper: String,
    settings: String,
}

impl Service {
    /// Returns the service with `file` as its config, if that is its config or a new version beside it.
    pub(super) fn of(file: &Path) -> Option<Self> {
        if std::env::var_os(COPY_VARIABLE).is_some() || !Path::new(RUNTIME_UNITS).is_dir() {
            return None;
        }
        let mut text = systemctl(&["cat", UNIT]).ok()?.stdout;
        // On a host without D-Bus, only root can use systemctl.
        if text.is_empty() && !rustix::process::geteuid().is_root() {
            let read = |prefix| fs::read(format!("{prefix}/systemd/system/{UNIT}")).ok();
            text = ["/etc", "/usr/local/lib", "/lib"]
                .into_iter()
                .find_map(read)?;
        }
        let service = Self::parse(&String::from_utf8_lossy(&text))?;
        let (own, file) = (
            fs::canonicalize(&service.config).ok()?,
            file.canonicalize().ok()?,
        );
        let config = match own == file {
            true => service.config,
            false => file.to_str()?.to_owned(),
        };
        (own.parent() == file.parent()).then_some(Self { config, ..service })
    }

    /// Parses the output of `systemctl cat`: the unit, then each drop-in after a comment with its path.
    fn parse(text: &str) -> Option<Self> {
        let (mut config, mut wrapper, mut settings) = (None, String::new(), String::new());
        let (mut in_service, mut in_drop_in) = (false, false);
        let mut line = String::new();
        for part in text.lines().map(str::trim) {
            if part.starts_with(['#', ';']) {
                in_drop_in |= part.starts_with("# /") && part.contains("service.d/");
                continue;
            }
            if let Some(continued) = part.strip_suffix('\\') {
                line.extend([continued, " "]);
                continue;
            }
            let line = std::mem::take(&mut line) + part;
            if line.starts_with('[') {
                in_service = line == "[Service]";
            }
            let Some((key, value)) = line.split_once('=').filter(|_| in_service) else {
                continue;
            };
            if key.trim() == "ExecStart" {
                let words = value
                    .split([' ', '=', '"', '\''])
                    .filter(|it| !it.is_empty());
                config = words
                    .skip_while(|it| *it != "--config")
                    .nth(1)
                    .map(str::to_owned);
                let command = value.split_once(" serve ").map_or("", |it| it.0.trim());
                // A quoted command, as in `sh -c`, cannot be continued.
                let before_binary = command
                    .rsplit_once(' ')
                    .filter(|_| !command.contains(['"', '\'']));
                wrapper = before_binary.map_or("", |it| it.0).to_owned();
            }
            // The unit's own preparation is safe beside a running node. An operator's may not be.
            if (key == "ExecStartPre" && !in_drop_in)
                || !OMITTED.iter().any(|it| key.starts_with(it))
            {
                settings.extend([&line, "\n"]);
            }
        }
        Some(Self {
            config: config?,
            wrapper,
            settings,
        })
    }

    /// Prints the check's warnings. Needs root.
    pub(super) fn check(&self) -> Result<(), Failure> {
        let name = format!("ticketing-check-{}.service", std::process::id());
        let (unit, dir) = (format!("{RUNTIME_UNITS}/{name}"), format!("/run/{name}"));
        let result = self.write_copy(&unit, &dir).and_then(|()| {
            let started = systemctl(&["start", &name])?;
            let code = systemctl(&["show", "--value", "--property=ExecMainStatus", &name])?;
            let code = String::from_utf8_lossy(&code.stdout)
                .trim()
                .parse()
                .unwrap_or(0);
            Ok((
                started.status,
                code,
                fs::read_to_string(format!("{dir}/stderr"))?,
            ))
        });
        // Leftovers are harmless, and last only until a reboot.
        let _ = (
            systemctl(&["reset-failed", &name]),
            fs::remove_file(unit),
            fs::remove_dir_all(dir),
        );
        let (status, code, stderr) = result.map_err(|error| {
            Failure::failed(format_args!("cannot run a copy of {UNIT}: {error}"))
        })?;
        for line in stderr.lines() {
            ticketing_console::report(format_args!("{line}"));
        }
        if status.success() {
            Ok(())
        } else if code == BAD_USAGE || Fatal::from_code(code).is_some() {
            Err(Failure::with_code(
                code,
                format_args!("{UNIT} would not start"),
            ))
        } else {
            Err(Failure::failed(format_args!(
                "a copy of {UNIT} failed before it had checked the config; see journalctl -u {name}"
            )))
        }
    }

    fn write_copy(&self, unit: &str, dir: &str) -> io::Result<()> {
        // `Environment` may hold tokens.
        let create = |path: &str| {
            File::options()
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .open(path)
        };
        fs::create_dir_all(dir)?;
        fs::set_permissions(dir, fs::Permissions::from_mode(0o755))?;
        for path in [unit, &format!("{dir}/stderr"), &format!("{dir}/ticketing")] {
            create(path)?;
        }
        // Mount this binary, because the sandbox may hide its directory.
        let (
            Self {
                config,
                wrapper,
                settings,
            },
            binary,
        ) = (self, std::env::current_exe()?);
        let text = format!(
            "[Service]\n{settings}\
             Type=oneshot\n\
             TimeoutStartSec={TIMEOUT_S}\n\
             RuntimeDirectoryPreserve=yes\n\
             StandardOutput=null\n\
             StandardError=append:{dir}/stderr\n\
             Environment={COPY_VARIABLE}=1\n\
             BindReadOnlyPaths=\"{}\":{dir}/ticketing\n\
             ExecStart={wrapper} {dir}/ticketing check-config \"{config}\"\n",
            binary.display()
        );
        fs::write(unit, text)
    }
}

fn systemctl(args: &[&str]) -> io::Result<Output> {
    Command::new("systemctl")
        .env("SYSTEMD_COLORS", "0")
        .args(args)
        .output()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copy_has_the_environment_but_no_hooks() {
        let text = "# /lib/systemd/system/ticketing.service\n[Unit]\nOnFailure=page.service\n[Service]\n\
                    User=ticketing\nExecStartPre=prepare\nExecStart=ticketing serve --config /a\nRestart=always\n\n\
                    # /etc/systemd/system/ticketing.service.d/x.conf\n[Service]\nExecStartPre=hook\nExecStart=\n\
                    ExecStart=numactl -N 0 ticketing serve \\\n# comment\n --config=\"/b\"\nExecStopPost=hook\nCPUAffinity=5-7\n";
        let expected = Service {
            config: "/b".into(),
            wrapper: "numactl -N 0".into(),
            settings: "User=ticketing\nExecStartPre=prepare\nCPUAffinity=5-7\n".into(),
        };
        assert_eq!(Service::parse(text), Some(expected));
        assert_eq!(Service::parse(""), None);
    }
}
