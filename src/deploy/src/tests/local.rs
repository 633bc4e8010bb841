//! The release's files on the operator's machine.

use std::path::Path;
use std::process::Command;

use super::{DEPLOY_DIR, assert_contains};
use crate::local::executable::Executable;
use crate::local::release;

#[test]
fn a_binary_is_unpacked_and_checked() {
    let dir = tempfile::tempdir().unwrap();
    let shell = |script| {
        assert!(
            Command::new("bash")
                .args(["-ec", script])
                .current_dir(&dir)
                .status()
                .unwrap()
                .success()
        )
    };
    shell(
        r"mkdir -p release/bin; printf '#!/bin/sh\necho ticketing 1.0.0\n' > release/bin/ticketing
        tar -czf good.tar.gz release; tar -czf other.tar.gz good.tar.gz; echo 'echo ticketing 1.0.0' > notes
        head -c -4 good.tar.gz | tee truncated.deb > truncated.tar.gz; sha256sum good.tar.gz > SHA256SUMS
        { head -c 18 /bin/true; printf '\377\377'; tail -c +21 /bin/true; } > foreign",
    );
    let unpack = |name| match release::unpack_binary(&dir.path().join(name)) {
        Ok((_, supplied)) => Ok(supplied),
        Err(error) => Err(error.to_string()),
    };
    assert_eq!(unpack("good.tar.gz"), unpack("release/bin/ticketing"));
    assert!(unpack("good.tar.gz").unwrap().version.starts_with("1.0.0-"));
    shell("gzip < /dev/null >> good.tar.gz");
    for (name, error) in [
        ("truncated.tar.gz", "it is damaged, or is not"),
        ("truncated.deb", "it is damaged, or is not"),
        ("other.tar.gz", "it is damaged, or is not"),
        ("notes", "it is damaged, or is not"),
        ("release", "is not a file"),
        ("foreign", "Exec format error"),
        ("good.tar.gz", "does not match its checksum"),
    ] {
        assert_contains(&unpack(name).unwrap_err(), error);
    }
}

#[test]
fn a_binary_runs_while_other_threads_start_commands() {
    let script = b"#!/bin/sh\necho ticketing 1.0.0\n";
    let downloads = std::thread::spawn(move || {
        (0..20).try_for_each(|_| Executable::load(script, "1.0.0").map(drop))
    });
    while !downloads.is_finished() {
        // The child keeps this process's files open until it has searched the whole path.
        let mut command = Command::new("missing");
        command.env("PATH", "/missing:".repeat(10_000) + "/missing");
        command.status().unwrap_err();
    }
    downloads.join().unwrap().unwrap();
}

/// The suites with hosts deploy from the release files, which have another layout.
#[test]
fn the_source_has_the_shared_files() {
    let archive = release::pack_shared_files(Path::new(DEPLOY_DIR)).unwrap();
    for name in [
        "page.html",
        "alerts/ticketing.yml",
        "unavailable/.traefik.yml",
    ] {
        assert!(String::from_utf8_lossy(&archive).contains(name), "{name}");
    }
}
