//! The files of a release: the binary in its archive or package, and the files that gateways' hosts get.

use std::path::Path;
use std::process::Command;

use ticketing_console::redact;
use ticketing_input::file::read_up_to;
use ticketing_security::files::is_deleted;

use super::executable::Executable;
use super::process::{self, ProcessError};
use super::{BINARY_MIB_MAX, LocalError, files};
use crate::goal::Supplied;
use crate::layout::{sha256, version_name};

/// Takes the binary from an archive, a Debian package or the file itself, and checks that it runs.
pub(crate) fn unpack_binary(file: &Path) -> Result<(Executable, Supplied), LocalError> {
    let name = redact::path(file, "BINARY").display().to_string();
    if !file.is_file() {
        return Err(LocalError::NotAFile { name });
    }
    let bytes = read_up_to(file, BINARY_MIB_MAX).map_err(LocalError::at(file))?;
    check_checksum(file, &bytes)?;
    let extracted = if name.ends_with(".tar.gz") {
        extract_from_archive(&bytes)
    } else if name.ends_with(".deb") {
        extract_from_package(&bytes)
    } else if bytes.starts_with(b"\x7fELF") || bytes.starts_with(b"#!") {
        Ok(bytes)
    } else {
        return Err(LocalError::UnknownFormat { name });
    };
    let binary = match extracted {
        Ok(binary) => binary,
        Err(cause) => return Err(LocalError::BadArchive { name, cause }),
    };
    let executable = Executable::load(&binary, &name)?;
    let sha256 = sha256(&binary);
    let supplied = Supplied {
        version: version_name(&executable.release, &sha256),
        sha256,
        is_default: false,
    };
    Ok((executable, supplied))
}

fn extract_from_archive(archive: &[u8]) -> Result<Vec<u8>, ProcessError> {
    let mut tar = Command::new("tar");
    tar.args(["-xzOf-", "--wildcards", "*/bin/ticketing"]);
    Ok(process::run(&mut tar, archive)?.stdout)
}

fn extract_from_package(package: &[u8]) -> Result<Vec<u8>, ProcessError> {
    let mut dpkg = Command::new("dpkg-deb");
    dpkg.args(["--fsys-tarfile", "-"]);
    let contents = process::run(&mut dpkg, package)?.stdout;
    let mut tar = Command::new("tar");
    tar.args(["-xOf-", "./usr/bin/ticketing"]);
    Ok(process::run(&mut tar, &contents)?.stdout)
}

/// Checks the contents of `file` against a `SHA256SUMS` beside it, if there is one.
fn check_checksum(file: &Path, bytes: &[u8]) -> Result<(), LocalError> {
    let sums = file.with_file_name("SHA256SUMS");
    if is_deleted(&sums) {
        return Ok(());
    }
    let text = files::read_text(&sums)?;
    let mut entries = text.lines().filter_map(|line| line.split_once(' '));
    // In binary mode, `sha256sum` puts an asterisk before the name.
    match entries.find(|(_, name)| file.ends_with(name.trim().trim_start_matches('*'))) {
        Some((listed, _)) if listed.eq_ignore_ascii_case(&sha256(bytes)) => {}
        Some(_) => {
            let file = file.to_owned();
            return Err(LocalError::ChecksumMismatch { file, sums });
        }
        None => ticketing_console::report(format_args!(
            "warning: {} was not checked, because {} does not list it",
            file.display(),
            sums.display()
        )),
    }
    Ok(())
}

/// Packs the files in `dir` that the guides expect in `/usr/share/ticketing`, always into the same bytes.
pub(crate) fn pack_shared_files(dir: &Path) -> Result<Vec<u8>, LocalError> {
    let mut tar = Command::new("tar");
    tar.current_dir(dir);
    tar.args(["-cf-", "--format=gnu", "--sort=name", "--mtime=@0"]);
    tar.args([
        "--owner=0",
        "--group=0",
        "--numeric-owner",
        "--mode=u=rwX,go=rX",
    ]);
    tar.args(["proxies", "grafana", "alerts/ticketing.yml"]);
    // The source has the page elsewhere than a release.
    if !dir.join("page.html").exists() {
        tar.args(["-C", "../src/gateway/src/rooms"]);
    }
    Ok(process::run(tar.arg("page.html"), &[])?.stdout)
}
