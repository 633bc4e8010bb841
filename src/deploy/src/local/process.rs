//! Runs a command on this machine to its end.

use std::io::{self, Write as _};
use std::process::{Command, Stdio};
use std::thread;

pub(crate) struct Output {
    pub stdout: Vec<u8>,
    pub stderr: String,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ProcessError {
    #[error("cannot run {program}: {source}")]
    Start { program: String, source: io::Error },
    /// `message` is the command's stderr, or else its exit status.
    #[error("{message}")]
    Failed { message: String },
}

/// Gives the command `input` on its stdin, and fails unless it exits with code 0.
pub(crate) fn run(command: &mut Command, input: &[u8]) -> Result<Output, ProcessError> {
    let output = communicate(command, input).map_err(|source| ProcessError::Start {
        program: command.get_program().display().to_string(),
        source,
    })?;
    let stderr = (String::from_utf8_lossy(&output.stderr).trim()).replace('\r', "");
    if output.status.success() {
        let stdout = output.stdout;
        return Ok(Output { stdout, stderr });
    }
    let message = match stderr.is_empty() {
        true => format!("the command ended with {}", output.status),
        false => stderr,
    };
    Err(ProcessError::Failed { message })
}

/// Writes the input and reads the output at the same time, so that neither pipe can block the other.
fn communicate(command: &mut Command, input: &[u8]) -> io::Result<std::process::Output> {
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.stdin(Stdio::piped()).spawn()?;
    let mut stdin = child.stdin.take().expect("stdin is piped");
    thread::scope(|scope| {
        // A command that stops reading says why by its exit code.
        scope.spawn(move || stdin.write_all(input));
        child.wait_with_output()
    })
}

impl Output {
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.stdout).into_owned()
    }
}
