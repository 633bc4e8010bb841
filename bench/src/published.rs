//! Updates the published tables, and compares new ratios with them.

use std::fmt::Display;
use std::io::Write as _;
use std::path::PathBuf;

use crate::Result;
use crate::machine::{Repeats, commit};

/// The benchmark page, relative to the repository's root.
pub const PAGE: &str = "docs/reference/benchmarks.md";
/// A median ratio regresses if it is below this share of the lowest published round.
const RATIO_MIN: f64 = 0.8;

/// Splits `text` into the parts before, inside and after the generated section `name`.
pub fn split<'a>(text: &'a str, name: &str) -> Result<[&'a str; 3]> {
    let (start, end) = (format!("<!-- generated: {name} -->\n"), "<!-- end -->");
    let missing = || format!("`{}` or its `{end}` is missing", start.trim());
    let (before, rest) = text.split_at(text.find(&start).ok_or_else(missing)? + start.len());
    let (inside, after) = rest.split_at(rest.find(end).ok_or_else(missing)?);
    Ok([before, inside, after])
}

/// Records a failure of Ticketing, so that a later run cannot hide it.
pub fn block(cause: &impl Display) {
    let (path, cause) = (failures_path(), cause.to_string());
    let line = format!(
        "commit {}: {}\n",
        commit(),
        cause.lines().next().unwrap_or_default()
    );
    let file = std::fs::File::options()
        .create(true)
        .append(true)
        .open(&path);
    if let Err(error) = file.and_then(|mut it| it.write_all(line.as_bytes())) {
        eprintln!("cannot record the failure in {}: {error}", path.display());
    }
}

/// Fails if any benchmark has called [`block`], until its record is deleted.
pub fn check_unblocked() -> Result<()> {
    let path = failures_path();
    match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        failures => Err(format!(
            "cannot publish, because Ticketing has failed in a benchmark:\n{}\
             fix the cause, and then delete {}",
            failures?,
            path.display()
        )
        .into()),
    }
}

/// Replaces the generated section `name` of a file, unless publishing is blocked.
pub fn replace(path: &str, name: &str, content: &str) -> Result<()> {
    check_unblocked()?;
    let text = std::fs::read_to_string(path).map_err(|error| format!("{path}: {error}"))?;
    let [before, _, after] = split(&text, name).map_err(|error| format!("{path}: {error}"))?;
    Ok(std::fs::write(path, [before, content, after].concat())?)
}

/// The lines under a table that say how it was measured.
pub fn stamp(rounds: u32, repeats: &Repeats, machine: &str) -> String {
    let commit = commit();
    format!("Rounds: {rounds}. {repeats} Measured at commit {commit}:\n{machine}.\n")
}

/// Describes each ratio in `table` that regresses from the page's table `name`.
pub fn regressions(name: &str, table: &str) -> Result<Vec<String>> {
    let page = std::fs::read_to_string(PAGE).map_err(|error| format!("{PAGE}: {error}"))?;
    Ok(compare(split(&page, name)?[1], table))
}

fn failures_path() -> PathBuf {
    let target = std::env::var_os("TARGET_DIR").unwrap_or("target".into());
    PathBuf::from(target).join("bench-failures.txt")
}

fn compare(published: &str, table: &str) -> Vec<String> {
    let mut found = Vec::new();
    for (label, ratios) in table.lines().map(parse_row) {
        let rows = published.lines().map(parse_row);
        let published = rows.filter(|it| it.0 == label).flat_map(|it| it.1);
        for ([ratio, _], [_, lowest]) in ratios.into_iter().zip(published) {
            if ratio < RATIO_MIN * lowest {
                found.push(format!(
                    "{label}: the ratio is {ratio}, but was at least {lowest}"
                ));
            }
        }
    }
    found
}

/// A row's leading text cells, and each ratio with the low end of the range that follows it.
fn parse_row(row: &str) -> (String, Vec<[f64; 2]>) {
    let cells = Vec::from_iter(row.split('|').skip(1).map(str::trim));
    let is_text = |cell: &&str| cell.contains(char::is_alphabetic);
    let label = Vec::from_iter(cells.iter().copied().take_while(is_text)).join(", ");
    let ratios = cells.windows(2).filter_map(|it| {
        Some([
            it[0].parse().ok()?,
            it[1].split_once(" to ")?.0.parse().ok()?,
        ])
    });
    (label, ratios.collect())
}

#[test]
fn a_ratio_regresses_only_well_below_the_published_range() {
    let row =
        |load, ratio| format!("| {load} | 1,200 | 9 | 7 to 9 | 30 | {ratio} | 0.50 to 0.70 |\n");
    let published = row("4 connections", 0.6);
    assert_eq!(compare(&published, &row("4 connections", 0.4)), [""; 0]);
    assert_eq!(compare(&published, &row("4 connections", 0.39)).len(), 1);
    assert_eq!(compare(&published, &row("a new load", 0.1)), [""; 0]);
}
