//! Starts the README's node, and runs the Rust example against it.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::Stdio;

use ticketing_harness::process::{clean_command, stdout_of, temp_dir, ticketing};
use ticketing_harness::{Ports, Process, Result};

#[test]
fn the_example_locks_a_seat_on_the_readmes_node() -> Result {
    let mut lines = include_str!("../../README.md").lines();
    let args = lines.find_map(|it| {
        it.strip_prefix("target/debug/ticketing ")?
            .strip_suffix(" &")
    });
    // The user may be running a server on the default port.
    let (dir, ports) = (temp_dir(), Ports::reserve());
    let address = format!("127.0.0.1:{}", ports.first);
    let mut serve = ticketing();
    serve.args(args.expect("the README should start a node").split(' '));
    serve.args(["--listen", &address]).current_dir(&dir);
    let mut node = Process::spawn(serve.stdout(Stdio::piped()).stderr(Stdio::null()));
    let stdout = BufReader::new(node.0.stdout.take().expect("piped"));
    assert!(stdout.lines().next().is_some(), "the node did not start");

    // `--workspace` reuses the test build, whereas `cargo run` selects other features and would
    // recompile for minutes.
    let build = "build --quiet --workspace --locked --example buy_a_seat";
    stdout_of(clean_command(env!("CARGO")).args(build.split(' ')))?;
    let example = Path::new(env!("CARGO_BIN_EXE_ticketing")).with_file_name("examples/buy_a_seat");
    let output = stdout_of(clean_command(example).arg(address))?;
    let output = output.replace(|it: char| it.is_ascii_digit(), "");
    assert_eq!(
        output,
        "acquired seat/A-, fencing token \nreleased seat/A-\n"
    );
    Ok(())
}
