//! Enforces the rules that crate boundaries cannot: imports between the modules of a crate, and that
//! the pure modules use none of the standard library's I/O, clocks or randomness.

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
            (file, production_code(&text))
        })
        .collect()
}

/// Removes the comments, and each item that has `#[cfg(test)]`. It relies on rustfmt's indentation.
fn production_code(text: &str) -> String {
    let mut lines = text.lines().map(|line| without_comment(line).trim_end());
    let mut code = Vec::new();
    while let Some(line) = lines.next() {
        let Some(indent) = line.strip_suffix("#[cfg(test)]") else {
            code.push(line);
            continue;
        };
        let ends_item = |it: &str| !it.starts_with(' ') && it.ends_with([';', ',', '}']);
        lines.find(|it| it.strip_prefix(indent).is_some_and(ends_item));
    }
    code.join("\n")
}

fn without_comment(line: &str) -> &str {
    let mut starts = line.match_indices("//").map(|(at, _)| &line[..at]);
    // The slashes of a URL follow a colon.
    starts.find(|it| !it.ends_with(':')).unwrap_or(line)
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
        if entry.is_dir()
            && entry
                .file_name()
                .is_some_and(|name| name != "tests" && name != "target")
        {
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

/// Whether `code` imports the path `a::b` in a group, as `use a::{b, c};` does.
fn imports_in_group(code: &str, path: &str) -> bool {
    path.split_once("::").is_some_and(|(parent, name)| {
        code.split(&format!("{parent}::{{"))
            .skip(1)
            .any(|rest| mentions(rest.split(';').next().unwrap_or_default(), name))
    })
}

fn forbid(path: &str, words: &[&str], reason: &str) {
    for (file, code) in code_of(path) {
        for word in words {
            assert!(
                !mentions(&code, word) && !imports_in_group(&code, word),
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
    assert!(imports_in_group("use std::{fmt, net::A};", "std::net"));
    assert!(!imports_in_group("use std::{fmt, io}; net", "std::net"));
}

#[test]
fn code_after_a_test_item_is_checked() {
    let text =
        "#[cfg(test)]\nmod a;\nb(http://);\n#[cfg(test)]\nmod c {\n    use d;\n}\nuse e; // f";
    assert_eq!(production_code(text), "b(http://);\nuse e;");
}

#[test]
fn executor_state_uses_no_locks() {
    for path in [
        "src/core/src/locks",
        "src/core/src/rooms",
        "src/core/src/shard",
        "src/core/src/replica",
        "src/core/src/channels",
        "src/core/src/peers",
    ] {
        forbid(
            path,
            &["Mutex", "RwLock", "Condvar"],
            "executor-local state must not use locks",
        );
    }
}

#[test]
fn pure_modules_are_deterministic() {
    const IMPURE: &[&str] = &[
        "Instant",
        "SystemTime",
        "HashMap",
        "HashSet",
        "thread",
        "async",
        "File",
        "fs",
        "std::net",
        "io",
        "tracing",
        "unsafe",
        "println",
        "eprintln",
        "UNIX_EPOCH.elapsed",
        "RandomState",
        "fastrand",
        "getrandom",
        "env",
    ];
    for path in [
        "src/core/src/locks",
        "src/core/src/rooms",
        "src/core/src/shard",
        "raftlog/src/raft",
        "raftlog/src/wal/batch.rs",
        "raftlog/src/format.rs",
        "raftlog/src/wal/index.rs",
        "raftlog/src/admission",
        "raftlog/src/recovery/scan.rs",
        "raftlog/src/snapshot/format.rs",
        "raftlog/src/wal/planner.rs",
    ] {
        forbid(path, IMPURE, "this module must be deterministic");
    }
    for path in ["src/core/src/replica", "src/core/src/peers"] {
        let words = [
            "Instant",
            "SystemTime",
            "HashMap",
            "thread",
            "async",
            "std::fs",
            "HashSet",
            "TcpStream",
            "UNIX_EPOCH.elapsed",
            "process::exit",
        ];
        forbid(
            path,
            &words,
            "the simulator must be able to run this module",
        );
    }
    for path in ["plan", "driver.rs", "facts", "layout", "state.rs"] {
        let reason = "the deployment's planner and its simulation must not do I/O";
        let mut words = [
            IMPURE,
            &[
                "Command",
                "crate::local",
                "crate::world",
                "Connection",
                "std::fs",
            ],
        ]
        .concat();
        // A message names the sysctl fs.nr_open.
        words.retain(|&word| word != "fs");
        forbid(&format!("src/deploy/src/{path}"), &words, reason);
    }
    forbid(
        "src/protocol/src",
        &[
            "Instant",
            "SystemTime",
            "thread",
            "async",
            "File",
            "fs",
            "std::net",
            "unsafe",
        ],
        "the protocol crate must not do I/O",
    );
}

#[test]
fn modules_import_only_lower_layers() {
    let core = "locks limits.rs fatal.rs disk.rs metrics rooms channels auth peers replica shard";
    let node = "limits.rs runtime security config admin server";
    for (dir, layers) in [("src/core/src", core), ("src/node/src", node)] {
        let layers: Vec<&str> = layers.split(' ').collect();
        for (index, layer) in layers.iter().enumerate() {
            for higher in &layers[index + 1..] {
                let import = format!("crate::{}", higher.trim_end_matches(".rs"));
                forbid(
                    &format!("{dir}/{layer}"),
                    &[&import],
                    "import only lower layers",
                );
            }
        }
    }
    forbid(
        "src/core/src/locks",
        &["LogIndex", "ticketing_raftlog::raft"],
        "the lock table knows only how the log encodes a command",
    );
    forbid(
        "src/core/src/shard",
        &["crate::replica"],
        "use a channel message instead",
    );
}

#[test]
fn replica_components_do_not_import_the_list_of_disk_operations() {
    for (file, code) in code_of("src/core/src/replica") {
        let routes_events = file.ends_with("mod.rs") || file.ends_with("raft.rs");
        let imports = mentions(&code, "storage::disk") || mentions(&code, "super::disk");
        assert!(
            routes_events || !imports,
            "{} must use `Submit`",
            file.display()
        );
    }
}

#[test]
fn lock_table_directories_import_only_lower_ones() {
    let layers = ["collections", "types", "rules", "parts", "table"];
    for (index, layer) in layers.iter().enumerate().take(4) {
        let path = format!("src/core/src/locks/{layer}");
        forbid(&path, &["LockTable"], "the table coordinates the others");
        for higher in &layers[index + 1..] {
            for root in ["locks", "super"] {
                forbid(
                    &path,
                    &[&format!("{root}::{higher}")],
                    "import only lower layers",
                );
            }
        }
    }
}

#[test]
fn lock_table_parts_keep_to_themselves() {
    let parts = "src/core/src/locks/parts";
    forbid(
        parts,
        &["parts", "super::super"],
        "a part knows no other part",
    );
    for (file, code) in code_of(parts) {
        let name = file.display();
        for function in code.split("pub fn ").skip(1) {
            let result = function
                .split('{')
                .next()
                .and_then(|it| it.rsplit_once("->"));
            let lends_mutably = result.is_some_and(|(_, it)| mentions(it, "mut"));
            assert!(!lends_mutably, "{name} lets others change its records");
        }
        let is_top_level = file.parent().is_some_and(|it| it.ends_with("parts"));
        if is_top_level == file.ends_with("mod.rs") {
            continue;
        }
        // This is the root of a part, and its first struct is the part itself.
        assert!(!mentions(&code, "super"), "{name} imports another part");
        let (_, part) = code.split_once("pub struct ").expect("a struct");
        let (fields, _) = part.split_once("\n}").expect("named fields");
        assert!(!mentions(fields, "pub"), "{name} has a public field");
        let text = fs::read_to_string(&file).expect("readable source");
        assert!(
            text.contains("//! # Invariants"),
            "{name} states no invariants"
        );
    }
}

#[test]
fn glommio_tokio_and_unsafe_are_confined() {
    for (word, allowed) in [
        ("glommio", &["src/node/src/runtime"][..]),
        (
            "tokio",
            &[
                "src/node/src/admin",
                "src/gateway",
                "src/cli",
                "tests/harness",
            ],
        ),
        (
            "unsafe",
            &[
                "src/node/src/runtime/fd.rs",
                "src/node/src/runtime/ring.rs",
                "raftlog/src/fs/mapping.rs",
            ],
        ),
    ] {
        for (file, code) in ["raftlog/src", "src", "tests/harness"]
            .into_iter()
            .flat_map(code_of)
        {
            let name = file
                .strip_prefix(env!("CARGO_MANIFEST_DIR"))
                .expect("below the root");
            assert!(
                allowed.iter().any(|path| name.starts_with(path)) || !mentions(&code, word),
                "{} must not use `{word}`",
                name.display()
            );
        }
    }
}

#[test]
fn the_consensus_thread_uses_no_futures() {
    for file in [
        "runtime/helpers.rs",
        "runtime/peer_socket.rs",
        "runtime/ring.rs",
        "security/tls_session.rs",
        "server/appender.rs",
        "server/peer_transport.rs",
        "server/replica_driver.rs",
        "server/resolver.rs",
    ] {
        forbid(
            &format!("src/node/src/{file}"),
            &["async", "await", "Future", "futures_lite", "glommio"],
            "the consensus thread is one plain loop",
        );
    }
}

#[test]
fn no_file_has_a_thousand_lines() {
    for path in ["src", "raftlog/src", "bench/src", "tests"] {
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
        "tests/harness",
        "raftlog/src",
        "loadgen/src",
        "clients/rust/src",
    ] {
        for (file, code) in code_of(part) {
            let doubled = code.lines().find(|line| line.ends_with(r"\\"));
            assert_eq!(doubled, None, "{}", file.display());
        }
    }
}
