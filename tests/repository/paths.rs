//! Checks that the source paths in documents and comments exist. A path may omit its leading directories,
//! as `shard/frames.rs` does, unless it starts with a top-level directory.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
/// The top level, apart from its documents. A user's checkout may also have configs and data directories.
const TOP_LEVEL: &str = ".cargo .ci .github Cargo.toml Makefile bench clients deploy docs examples loadgen \
    raftlog scripts src tests";
/// Directories that tools create. The tree may have no `.git`, so git cannot list the files.
const GENERATED: &str =
    ".git .venv __pycache__ artifacts build corpus-new node_modules target vendor";
const SOURCE_EXTENSIONS: &str = "c caddy cfg conf go java js md mk patch php py rs sh ts yml";
/// The starts of words that look like source paths, but name keys, the reader's files or other projects' files.
const NOT_SOURCE: &str = "\
    ../rustdoc/ ./report.sh BuyASeat.java LockMetrics.java Node.js ShopTest.java asynctask.js audit.py \
    bin/ticketing buy_test.go cluster/client cluster/gateway- cluster/slot- log/NNN log/slog metrics.go \
    package/dist/ prod.inventory seat/ shop.test.js shop/sale shop/seat/ snapshots/NNN snapshots/received \
    snapshots/reserve static/a ticketing-0. ticketing/cluster/ wp- www. zoo_sample.cfg";

/// The repository's contents, relative to its root.
#[derive(Default)]
struct Tree {
    files: Vec<PathBuf>,
    dir_names: BTreeSet<String>,
    /// The path of each file and directory, with and without each of its leading directories.
    suffixes: BTreeSet<PathBuf>,
}

impl Tree {
    fn read() -> Self {
        let (mut tree, mut dirs) = (Self::default(), vec![PathBuf::new()]);
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(Path::new(ROOT).join(&dir)).expect("list directory") {
                let entry = entry.expect("directory entry");
                let name = entry.file_name().to_string_lossy().into_owned();
                let is_ours =
                    dir != Path::new("") || is_among(&name, TOP_LEVEL) || name.ends_with(".md");
                let is_cache = entry.path().join("CACHEDIR.TAG").exists();
                if !is_ours || is_cache || is_among(&name, GENERATED) {
                    continue;
                }
                let path = dir.join(&name);
                // Without "tests", the path of a test crate would seem to start at the top level.
                let suffixes = (0..path.iter().count())
                    .filter(|&it| it != 1 || !path.starts_with("tests"))
                    .map(|it| path.iter().skip(it).collect());
                tree.suffixes.extend(suffixes);
                if entry.file_type().expect("file type").is_dir() {
                    tree.dir_names.insert(name);
                    dirs.push(path);
                } else {
                    tree.files.push(path);
                }
            }
        }
        // Many paths outside the repository have this name.
        tree.dir_names.remove("ticketing");
        tree
    }

    /// The source paths in `text`, a part of `file`, that do not exist.
    fn missing<'a>(&self, file: &Path, text: &'a str) -> Vec<&'a str> {
        text.split(|it: char| !it.is_alphanumeric() && !"_-./*{}$~:@".contains(it))
            .filter(|word| !word.contains(":/"))
            .filter_map(|word| word.split(':').next())
            .map(|word| word.trim_end_matches(['.', '*']).trim_start_matches("**"))
            .map(|word| word.trim_start_matches("$PWD/"))
            .filter(|word| self.is_source_path(word) && !self.exists(file, word))
            .collect()
    }

    fn is_source_path(&self, word: &str) -> bool {
        let extension = Path::new(word).extension().and_then(|it| it.to_str());
        let names_a_dir =
            word.contains('/') && word.split('/').any(|it| self.dir_names.contains(it));
        let is_bare_dir = word
            .strip_suffix('/')
            .is_some_and(|it| it.len() > 1 && it.starts_with(char::is_lowercase));
        let is_rate = word.ends_with("/s") || word.ends_with("/min");
        (extension.is_some_and(|it| is_among(it, SOURCE_EXTENSIONS)) || names_a_dir || is_bare_dir)
            && !is_rate
            && !word.starts_with(['/', '~'])
            && !NOT_SOURCE.split(' ').any(|it| word.starts_with(it))
    }

    /// Checks `word` up to its first wildcard, variable, upper-case placeholder or generated directory.
    fn exists(&self, file: &Path, word: &str) -> bool {
        let is_literal = |part: &&str| {
            let is_placeholder = part
                .split('-')
                .any(|it| it.len() > 2 && it.chars().all(char::is_uppercase));
            !part.contains(['*', '{', '}', '$']) && !is_placeholder && !is_among(part, GENERATED)
        };
        let (root, path) = (
            Path::new(ROOT),
            PathBuf::from_iter(word.split('/').take_while(is_literal)),
        );
        let starts_at_top = TOP_LEVEL.split(' ').any(|it| path.starts_with(it));
        file.ancestors()
            .any(|it| root.join(it).join(&path).exists())
            || !starts_at_top && self.suffixes.contains(&path)
    }
}

fn is_among(word: &str, list: &str) -> bool {
    list.split(' ').any(|it| it == word)
}

#[test]
fn documents_and_comments_name_existing_paths() {
    let (tree, mut problems) = (Tree::read(), Vec::new());
    assert!(
        tree.files
            .contains(&"docs/internals/architecture.md".into())
    );
    for file in &tree.files {
        let prose_start = match file
            .extension()
            .or(file.file_name())
            .and_then(|it| it.to_str())
        {
            Some("md") => "",
            Some("go" | "java" | "js" | "php" | "rs" | "ts") => "//",
            Some("Makefile" | "mk" | "py" | "sh" | "toml" | "yml") => "# ",
            _ => continue,
        };
        let text = fs::read_to_string(Path::new(ROOT).join(file)).expect("readable text");
        for (line, number) in text.lines().zip(1..) {
            let (code, prose) = line.split_once(prose_start).unwrap_or_default();
            // In a string, the characters that start a comment may be part of a URL.
            if code.contains(['"', '\'', ':', '/']) {
                continue;
            }
            for path in tree.missing(file, prose) {
                problems.push(format!("{}:{number}: {path}", file.display()));
            }
        }
    }
    assert!(
        problems.is_empty(),
        "these paths do not exist; correct them, or add those that name no source to NOT_SOURCE:\n{}",
        problems.join("\n")
    );
}

#[test]
fn stale_paths_are_found_in_any_notation() {
    let (tree, page) = (Tree::read(), Path::new("docs/README.md"));
    for (stale, current) in [
        ("scheduler.rs", "pacing.rs"),
        ("rooms/scheduler.rs", "rooms/scheduler/mod.rs"),
        ("locks/tables", "locks/table"),
        ("crates/", "src/"),
        ("crates/core", "src/core"),
        ("src/lib.rs", "src/cli/lib.rs"),
        ("../fuzz/Cargo.toml", "../tests/fuzz/Cargo.toml"),
        ("fuzz/corpus", "tests/fuzz/corpus"),
        ("script/*.sh", "scripts/*.sh"),
    ] {
        for form in [
            "`@`",
            "See @.",
            "[a](@#b)",
            "`@:12`",
            "**@**",
            "cat '$PWD/@'",
        ] {
            assert_eq!(tree.missing(page, &form.replace('@', stale)), [stale]);
            assert_eq!(tree.missing(page, &form.replace('@', current)), [""; 0]);
        }
    }
}
