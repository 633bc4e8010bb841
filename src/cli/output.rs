//! `--json`, which decides where a command's result goes.

use std::fmt::Display;
use std::fs::{File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use ticketing_console::args::{STDOUT, json_flag};
use ticketing_console::escape;

use super::{Failure, exit_unwritable};

#[derive(Debug, clap::Args)]
#[command(mut_arg("json", json_flag))]
pub(super) struct Format {
    #[arg(long)]
    json: Option<PathBuf>,
}

pub(super) enum Output {
    Text,
    Json,
    /// Text on stdout, and JSON in this file.
    Both(File, PathBuf),
}

impl Format {
    pub(super) fn open(&self) -> Result<Output, Failure> {
        Output::open(self.json.as_deref())
    }

    /// Like [`Self::open`], for a result with secrets. Only its owner can read the file, even one that exists.
    pub(super) fn open_private(&self) -> Result<Output, Failure> {
        let Some(path) = self.json.as_ref().filter(|path| *path != Path::new(STDOUT)) else {
            return self.open();
        };
        let create = || {
            let mut options = File::options();
            let file = options
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .open(path)?;
            if file.metadata()?.is_file() {
                file.set_permissions(Permissions::from_mode(0o600))?;
            }
            io::Result::Ok(Output::Both(file, path.clone()))
        };
        create().map_err(|error| Failure::at(path, error))
    }
}

impl Output {
    pub(super) fn open(json: Option<&Path>) -> Result<Self, Failure> {
        match json {
            None => Ok(Self::Text),
            Some(path) if path == Path::new(STDOUT) => Ok(Self::Json),
            Some(path) => match File::create(path) {
                Ok(file) => Ok(Self::Both(file, path.to_owned())),
                Err(error) => Err(Failure::at(path, error)),
            },
        }
    }

    /// Calls `print` if stdout is for text.
    pub(super) fn text(&self, print: impl FnOnce()) {
        if !matches!(self, Self::Json) {
            print();
        }
    }

    /// Writes an indented JSON document, if JSON is wanted.
    pub(super) fn json(&self, value: &impl serde::Serialize) {
        self.json_line(|| serde_json::to_string_pretty(value).expect("all keys are strings"));
    }

    /// Writes the result of `json` and a line break, if JSON is wanted.
    pub(super) fn json_line<T: Display>(&self, json: impl FnOnce() -> T) {
        match self {
            Self::Text => {}
            Self::Json => outln!("{}", json()),
            Self::Both(file, path) => {
                if let Err(error) = { file }.write_all((escape(json()) + "\n").as_bytes()) {
                    exit_unwritable(path.display(), &error);
                }
            }
        }
    }
}
