//! Carries out the steps that change nothing, and end the run if they fail.

use std::time::Duration;

use ticketing_core::fatal::Fatal;

use super::{RealWorld, print, warn};
use crate::error::StepError;
use crate::goal::Target;
use crate::host::HostError;
use crate::host::call::Call;
use crate::host::probe::query::admin_command;
use crate::layout::{self, CONFIG, HostFile, TRIAL};
use crate::local::executable::Executable;
use crate::step::{Check, Source};

/// Exceeds the limit of `check-config`.
const CHECK_CONFIG_TIMEOUT: Duration = Duration::from_secs(150);

impl RealWorld<'_> {
    pub(super) fn check(&mut self, target: Target, check: &Check) -> Result<(), StepError> {
        match check {
            Check::UseBinary { version, source } => self.use_binary(version, source),
            Check::ShowStatus => {
                self.show_status(target);
                Ok(())
            }
            Check::Files {
                files,
                source_dir,
                args,
            } => self.check_files(target, files, source_dir, args),
            Check::SingleNode { dir, cluster_id } => {
                // Only a binary can read the node's log, and the host may have none.
                let binary = self
                    .hosts_binary()
                    .expect("the operation has a binary")
                    .bytes()?;
                let call =
                    Call::new("run_upload").args(["cluster", "check-replaceable", dir, cluster_id]);
                self.call(target, &call.upload(&binary)).map(drop)
            }
            Check::Start { version, new_files } => self.check_start(target, version, new_files),
            Check::Candidate { version } => {
                let binary = self.fetch_binary(version, &Source::Operator)?;
                let call = Call::new("run_upload").args(["check-config", CONFIG]);
                self.run_check_config(target, version, &call.upload(&binary))
            }
        }
    }

    /// Makes this version the binary for the later edits and checks.
    fn use_binary(&mut self, version: &str, source: &Source) -> Result<(), StepError> {
        if *source != Source::Operator {
            let bytes = self.fetch_binary(version, source)?;
            self.downloaded = Some(Executable::load(&bytes, version)?);
        }
        Ok(())
    }

    /// Prints the node's `ticketing status`, or the reason why that has failed.
    fn show_status(&self, target: Target) {
        match self.call(target, &admin_command(&["status"])) {
            Ok(reply) => {
                print(format!("{}\n{}", reply.text("output"), reply.text("stderr")).trim_end())
            }
            Err(error) => print(&error.to_string()),
        }
    }

    /// Has the binary check a host's files on this machine, and prints its warnings about a node.
    fn check_files(
        &self,
        target: Target,
        files: &[HostFile],
        source_dir: &str,
        args: &[String],
    ) -> Result<(), StepError> {
        let name = self.goal.name(target);
        let binary = self.hosts_binary().expect("the operation has a binary");
        let warnings = match binary.run_beside(files, args, self.operator.work_dir.path()) {
            Ok(warnings) => warnings,
            Err(cause) => {
                let dir = self.goal.inventory.state_dir.join(source_dir);
                return Err(StepError::InvalidConfig { name, dir, cause });
            }
        };
        if !target.is_gateway() {
            for warning in warnings.lines() {
                warn(&format!(
                    "{name}: {}",
                    warning.trim_start_matches("ticketing: ")
                ));
            }
        }
        Ok(())
    }

    /// Checks that the node would start with an installed version, once it has the `new_files`. Those are tried as
    /// copies beside the real config, because only there does the check get the service's user and limits.
    fn check_start(
        &self,
        target: Target,
        version: &str,
        new_files: &[HostFile],
    ) -> Result<(), StepError> {
        let copies = layout::trial_files(new_files);
        for copy in &copies {
            self.write_file(target, copy)?;
        }
        let suffix = if copies.is_empty() { "" } else { TRIAL };
        let call = Call::new("check_config")
            .args([layout::binary_path(version), format!("{CONFIG}{suffix}")])
            .args(copies.iter().map(|copy| &copy.path))
            .timeout(CHECK_CONFIG_TIMEOUT);
        self.run_check_config(target, version, &call)
    }

    /// Runs a call of `ticketing check-config`, and tells a config that it rejects from a check that did not finish.
    fn run_check_config(
        &self,
        target: Target,
        version: &str,
        call: &Call<'_>,
    ) -> Result<(), StepError> {
        let (name, error) = match self.call(target, call) {
            Err(StepError::Host { name, error }) if !error.may_have_lost_lock() => (name, error),
            result => return result.map(drop),
        };
        let version = version.to_owned();
        Err(match error {
            HostError::Failed { code, message } if is_rejection(code) => StepError::WouldNotStart {
                name,
                version,
                message: message.replace(TRIAL, ""),
            },
            error => StepError::StartUnknown {
                name,
                version,
                error,
            },
        })
    }
}

/// Whether `check-config` exits with this code because the node would not start.
fn is_rejection(exit_code: i32) -> bool {
    const BAD_USAGE: i32 = 2;
    let fatal = u8::try_from(exit_code).ok().and_then(Fatal::from_code);
    exit_code == BAD_USAGE || fatal.is_some()
}
