//! Enforces the import rules, and that the pure modules use no I/O, clocks or randomness.

use std::fs;
use std::path::{Path, PathBuf};

/// Returns each Rust file under `path` with its source, minus comments and tests.
fn code_of(path: &str) -> Vec<(PathBuf, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    let mut files = Vec::new();
    collect(&root, &mut files);
    assert!(
        !files.is_empty(),
        "{path} has no Rust files; update this test"
    );
    files
        .into_iter()
        .filter(|file| !file.ends_with("tests.rs"))
        .map(|file| {
            let text = fs::read_to_string(&file).expect("readable source");
            let text = text.split("#[cfg(test)]").next().unwrap_or_default();
            let code: Vec<&str> = text
                .lines()
                .map(|line| line.split("//").next().unwrap_or_default())
                .collect();
            (file, code.join("\n"))
        })
        .collect()
}

fn collect(path: &Path, files: &mut Vec<PathBuf>) {
    if path.is_file() {
        files.push(path.to_path_buf());
        return;
    }
    let mut entries: Vec<PathBuf> = fs::read_dir(path)
        .expect("a source directory")
        .map(|entry| entry.expect("an entry").path())
        .collect();
    entries.sort();
    for entry in entries {
        if entry.is_dir() && entry.file_name().is_some_and(|name| name != "tests") {
            collect(&entry, files);
        } else if entry.extension().is_some_and(|extension| extension == "rs") {
            files.push(entry);
        }
    }
}

/// Whether `code` contains `word` as a whole identifier.
fn mentions(code: &str, word: &str) -> bool {
    let is_part = |c: char| c.is_alphanumeric() || c == '_';
    code.match_indices(word).any(|(at, _)| {
        let before = code[..at].chars().next_back();
        let after = code[at + word.len()..].chars().next();
        !before.is_some_and(is_part) && !after.is_some_and(is_part)
    })
}

fn forbid(path: &str, words: &[&str], reason: &str) {
    for (file, code) in code_of(path) {
        for word in words {
            assert!(
                !mentions(&code, word),
                "{} mentions `{word}`: {reason}",
                file.display()
            );
        }
    }
}

#[test]
fn mentions_matches_whole_identifiers() {
    assert!(mentions("use std::sync::Mutex;", "Mutex"));
    assert!(!mentions("use our::MutexLike;", "Mutex"));
    assert!(!mentions("a_tokio_b", "tokio"));
}

#[test]
fn executor_state_uses_no_locks() {
    for path in ["src/locks", "src/shard", "src/replica", "src/channels"] {
        forbid(
            path,
            &["Mutex", "RwLock", "Condvar", "tokio"],
            "executor-local state must not use locks or tokio",
        );
    }
}

#[test]
fn pure_modules_are_deterministic() {
    const IMPURE: &[&str] = &[
        "Instant",
        "SystemTime",
        "rand",
        "getrandom",
        "HashMap",
        "HashSet",
        "thread",
        "async",
        "File",
        "fs",
        "net",
        "io",
        "glommio",
        "tokio",
        "tracing",
        "unsafe",
        "println",
    ];
    for path in [
        "src/locks",
        "src/shard",
        "raftlog/src/raft",
        "raftlog/src/wal/batch.rs",
        "raftlog/src/format.rs",
        "raftlog/src/wal/index.rs",
        "raftlog/src/peers",
        "raftlog/src/recovery/scan.rs",
        "raftlog/src/snapshot/format.rs",
        "raftlog/src/wal/planner.rs",
    ] {
        forbid(path, IMPURE, "this module must be deterministic");
    }
    for path in ["src/replica", "src/peers"] {
        let words = [
            "Instant",
            "SystemTime",
            "getrandom",
            "HashMap",
            "thread",
            "async",
            "std::fs",
            "runtime",
            "process::exit",
        ];
        forbid(
            path,
            &words,
            "the simulator must be able to run this module",
        );
    }
    forbid(
        "protocol/src",
        &[
            "Instant",
            "SystemTime",
            "thread",
            "async",
            "File",
            "fs",
            "net",
            "tokio",
            "unsafe",
        ],
        "the protocol crate must not do I/O",
    );
}

#[test]
fn imports_go_one_way() {
    forbid(
        "src/locks",
        &[
            "ticketing_raftlog",
            "replica",
            "channels",
            "runtime",
            "server",
        ],
        "the lock table must not depend on the log, the executors or sockets",
    );
    forbid(
        "raftlog/src",
        &["ticketing_protocol", "glommio"],
        "the log must not depend on locks, the protocol or the runtime",
    );
    forbid(
        "protocol/src",
        &["ticketing_raftlog", "glommio"],
        "the protocol must not depend on the log or the runtime",
    );
    for path in ["raftlog/src", "protocol/src"] {
        for (file, code) in code_of(path) {
            assert!(
                !code.contains("ticketing::"),
                "{} imports the server",
                file.display()
            );
        }
    }
    // The shard and replica modules must communicate only through channels.
    for (path, word) in [("src/shard", "replica"), ("src/replica", "shard")] {
        for (file, code) in code_of(path) {
            let import = format!("crate::{word}");
            assert!(
                !code.contains(&import),
                "{} imports {import}: use a channel message instead",
                file.display()
            );
        }
    }
}

#[test]
fn server_modules_have_no_import_cycles() {
    // Each module may import only those listed before it.
    const LAYERS: [&str; 17] = [
        "address.rs",
        "locks",
        "limits.rs",
        "fatal.rs",
        "disk.rs",
        "metrics",
        "channels",
        "runtime",
        "security",
        "gateway",
        "config",
        "peers",
        "replica",
        "shard",
        "admin",
        "server",
        "cli",
    ];
    for (index, layer) in LAYERS.iter().enumerate() {
        for higher in &LAYERS[index + 1..] {
            let import = format!("crate::{}", higher.trim_end_matches(".rs"));
            forbid(
                &format!("src/{layer}"),
                &[&import],
                "import only lower layers",
            );
        }
    }
}

#[test]
fn glommio_tokio_and_unsafe_are_confined() {
    for (file, code) in code_of("src") {
        let name = file
            .strip_prefix(env!("CARGO_MANIFEST_DIR"))
            .expect("below the root");
        assert!(
            name.starts_with("src/runtime") || !code.contains("glommio::"),
            "{} must not use glommio directly",
            name.display()
        );
        assert!(
            name == Path::new("src/runtime/fd.rs") || !mentions(&code, "unsafe"),
            "{} must not use `unsafe`",
            name.display()
        );
        let may_use_tokio = ["src/admin", "src/cli", "src/gateway"]
            .iter()
            .any(|dir| name.starts_with(dir));
        assert!(
            may_use_tokio || !mentions(&code, "tokio"),
            "{} must not use tokio",
            name.display()
        );
    }
    for (file, code) in code_of("raftlog/src") {
        assert!(
            file.ends_with("fs/mapping.rs") || !mentions(&code, "unsafe"),
            "{} must not use `unsafe`",
            file.display()
        );
    }
}

#[test]
fn no_file_has_a_thousand_lines() {
    for path in ["src", "protocol/src", "raftlog/src", "bench/src", "tests"] {
        let mut files = Vec::new();
        collect(
            &Path::new(env!("CARGO_MANIFEST_DIR")).join(path),
            &mut files,
        );
        for file in files {
            let lines = fs::read_to_string(&file)
                .expect("readable source")
                .lines()
                .count();
            assert!(lines < 1_000, "{} has {lines} lines", file.display());
        }
    }
}

#[test]
fn string_continuations_use_one_backslash() {
    // Reject lines that end in two backslashes. Instead of continuing a string literal, that typo
    // inserts a backslash and a newline into it.
    for part in [
        "src",
        "raftlog/src",
        "protocol/src",
        "loadgen/src",
        "clients/rust/src",
    ] {
        for (file, code) in code_of(part) {
            let doubled = code.lines().find(|line| line.ends_with(r"\\"));
            assert_eq!(doubled, None, "{}", file.display());
        }
    }
}
