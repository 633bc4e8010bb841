//! Checks that the documentation matches the code. `make docs` checks its links.

use std::fs;
use std::path::{Path, PathBuf};

use ticketing_core::fatal::Fatal;

fn document(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(name);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Returns the first and last column of a section's table rows, skipping rows that do not start
/// with a number.
fn numbered_rows(guide: &str, section: &str) -> Vec<(i32, String)> {
    let text = document(guide);
    let section = text.split(section).nth(1).expect("section exists");
    let section = section.split("\n## ").next().expect("section body");
    let row = |line: &str| {
        let columns = line.strip_prefix("| ")?.strip_suffix(" |")?;
        let number = columns.split(' ').next()?.parse().ok()?;
        Some((number, columns.rsplit("| ").next()?.to_owned()))
    };
    section.lines().filter_map(row).collect()
}

#[test]
fn guide_lists_exactly_the_exit_codes() {
    let mut expected = vec![0, 1, 2];
    expected.extend(Fatal::ALL.iter().map(|fatal| fatal.code()));
    let rows = numbered_rows("docs/reference/cli.md", "\n## Exit codes");
    let listed: Vec<i32> = rows.into_iter().map(|(code, _)| code).collect();
    assert_eq!(listed, expected);
}

#[test]
fn systemd_restart_policy_matches_the_guide() {
    let rows = numbered_rows("docs/reference/cli.md", "\n## Exit codes");
    let no_restart = rows.iter().filter(|(_, restarts)| restarts == "no");
    // The unit file need not list exit code 0: `Restart=on-failure` never restarts on success.
    let no_restart = no_restart.filter(|(code, _)| *code != 0);
    let no_restart: Vec<String> = no_restart.map(|(code, _)| code.to_string()).collect();
    let unit = document("deploy/ticketing.service");
    assert!(unit.contains("\nRestart=on-failure\n"));
    let line = format!("\nRestartPreventExitStatus={}\n", no_restart.join(" "));
    assert!(unit.contains(&line), "the unit file lacks:{line}");
}

#[test]
fn config_reference_is_up_to_date() {
    let page = document("docs/reference/configuration.md");
    let shown = page.split("```toml\n").nth(1);
    let shown = shown.and_then(|rest| rest.split("```").next());
    assert_eq!(
        shown.expect("TOML block"),
        ticketing_node::config::reference(),
        "the config reference is out of date; run `make fix`"
    );
}

#[test]
fn example_config_is_valid() {
    let guide = document("docs/guide/running.md");
    let section = guide.split("## Configure").nth(1);
    let example = section
        .expect("section exists")
        .split("```toml\n")
        .nth(1)
        .and_then(|rest| rest.split("```").next())
        .expect("TOML block");
    let dir = tempfile::tempdir().expect("create directory");
    let path = dir.path().join("ticketing.toml");
    fs::write(&path, example).expect("write file");
    ticketing_node::config::Config::from_file(&path).expect("valid config");
}

/// Collects all Rust files under `dir`.
fn sources(dir: &Path, found: &mut Vec<(PathBuf, String)>) {
    for entry in fs::read_dir(dir).expect("list directory") {
        let path = entry.expect("directory entry").path();
        if path.is_dir() {
            sources(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path).expect("valid string");
            found.push((path, text));
        }
    }
}

#[test]
fn architecture_page_names_existing_code() {
    let page = document("docs/internals/architecture.md");
    // Prose and code alternate, as in "`function` in `file.rs`".
    let spans = Vec::from_iter(page.split('`'));
    let mut functions = 0;
    for span in spans.windows(3).filter(|it| it[2].ends_with(".rs")) {
        let is_from_root = span[2].starts_with("src/") || span[2].starts_with("clients/");
        let base = if is_from_root { "" } else { "src/core/src/" };
        let source = document(&[base, span[2]].concat());
        if span[1].trim() == "in" {
            assert!(source.contains(&format!("fn {}(", span[0])), "{span:?}");
            functions += 1;
        }
    }
    assert!(functions > 0, "the page names no function");
}

#[test]
fn raft_page_names_existing_code() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut files = Vec::new();
    for dir in ["raftlog/src", "raftlog/tests", "tests/sim/src"] {
        sources(&root.join(dir), &mut files);
    }
    let is_word_char = |c: char| c.is_alphanumeric() || c == '_';
    let exists = |word: &str| {
        let script = root.join(format!("raftlog/tests/raft/{word}.txt"));
        script.exists()
            || files.iter().any(|(_, text)| {
                text.match_indices(word).any(|(at, _)| {
                    !text[..at].ends_with(is_word_char)
                        && !text[at + word.len()..].starts_with(is_word_char)
                })
            })
    };
    let page = document("docs/internals/raft.md");
    let (mut names, mut tests) = (0, 0);
    for row in page.lines().filter(|line| line.starts_with("| ")) {
        // A row names a source file, then tests that must exist in that file. A test name ending in
        // `...` matches by prefix.
        let mut file: Option<&str> = None;
        // Skip the first column: it contains terms from the Raft paper, not names from the code.
        let (_, row) = row.split_once(" | ").expect("columns");
        for name in row.split('`').skip(1).step_by(2) {
            names += 1;
            let prefix = name
                .strip_suffix("...")
                .map(|prefix| format!("fn {prefix}"));
            if name.ends_with(".rs") {
                assert!(files.iter().any(|(path, _)| path.ends_with(name)), "{name}");
                file = Some(name);
            } else if let (Some(file), true) = (file, name.matches('_').count() > 3) {
                let prefix = prefix.unwrap_or_else(|| format!("fn {name}("));
                let known = files
                    .iter()
                    .any(|(path, text)| path.ends_with(file) && text.contains(&prefix));
                assert!(known, "{file} has no test {name}");
                tests += 1;
            } else if let Some(prefix) = prefix {
                assert!(
                    files.iter().any(|(_, text)| text.contains(&prefix)),
                    "{name}"
                );
                tests += 1;
            } else {
                let words = name
                    .split(|c| !is_word_char(c))
                    .filter(|word| !word.is_empty());
                for word in words {
                    assert!(exists(word), "unknown name {word} in: {row}");
                }
            }
        }
    }
    assert!(
        names > 100 && tests > 15,
        "expected the page to list over 100 names and 15 tests, but found {names} and {tests}"
    );
}

/// Each rule is a piece of advice, and the caveat that the same paragraph or table must have.
#[test]
fn risky_advice_comes_with_its_caveat() {
    let rules = [
        ("end-sessions", "buyer"),
        ("credentials_file: ", "scheme: https"),
        ("omit `scheme`", "Keep TLS"),
        ("enter the contents of `read.token`", "https://127.0.0.1"),
    ];
    for dir in ["docs/guide", "docs/reference"] {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join(dir);
        for entry in fs::read_dir(dir).expect("list directory") {
            let path = entry.expect("directory entry").path();
            let page = fs::read_to_string(&path).expect("read the page");
            for paragraph in page.split("\n\n").map(|text| text.replace('\n', " ")) {
                for (advice, caveat) in rules {
                    assert!(
                        !paragraph.contains(advice) || paragraph.contains(caveat),
                        "{}: {advice:?} without {caveat:?} in: {paragraph}",
                        path.display()
                    );
                }
            }
        }
    }
}
