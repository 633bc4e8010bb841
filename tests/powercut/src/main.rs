//! Simulates repeated power loss under load. The server's data directory is on a FUSE disk that
//! keeps, loses or tears unsynced writes. Acknowledged grants and releases must survive, and
//! fencing tokens must never repeat. A second phase checks that a failed fsync stops the server.
//!
//! Usage: `[SEED=n] [ROUNDS=n] ticketing-powercut SERVER-BINARY`. Requires root, `/dev/fuse` and
//! `unshare`. With the further arguments `hung-files [CASE]`, it runs [`hung_files`] instead.

mod disk;
mod failed_sync;
mod fuse;
mod hung_files;
mod machine;
mod trial;
mod workload;

use std::path::PathBuf;
use std::process::ExitCode;

const ROUNDS_DEFAULT: u64 = 50;
const SEED_DEFAULT: u64 = 7;

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("powercut: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<(), String> {
    let binary = std::env::args_os().nth(1).map(PathBuf::from);
    let binary = binary.ok_or("usage: ticketing-powercut SERVER-BINARY [hung-files [CASE]]")?;
    let binary = binary
        .canonicalize()
        .map_err(|error| format!("{}: {error}", binary.display()))?;
    if !rustix::process::geteuid().is_root() {
        return Err("must run as root to mount a file system and override the boot ID".to_owned());
    }
    if !std::path::Path::new("/dev/fuse").exists() {
        return Err("needs /dev/fuse: load the kernel module `fuse`".to_owned());
    }
    match std::env::args().nth(2).as_deref() {
        Some("hung-files") => {
            return hung_files::run(&binary, &std::env::args().nth(3).unwrap_or_default());
        }
        Some(other) => return Err(format!("unknown test {other}; expected hung-files")),
        None => {}
    }
    let seed = env_number("SEED")?.unwrap_or(SEED_DEFAULT);
    let rounds = env_number("ROUNDS")?.unwrap_or(ROUNDS_DEFAULT);
    println!("powercut: SEED={seed} ROUNDS={rounds}");
    trial::run(&binary, seed, rounds)
        .map_err(|error| format!("SEED={seed} ROUNDS={rounds}: {error}"))?;
    failed_sync::run(&binary, seed)
        .map_err(|error| format!("SEED={seed}: fsync failure test: {error}"))
}

fn env_number(name: &str) -> Result<Option<u64>, String> {
    match std::env::var(name) {
        Ok(text) if !text.is_empty() => text
            .parse()
            .map(Some)
            .map_err(|_| format!("{name}={text} is not an integer")),
        _ => Ok(None),
    }
}
