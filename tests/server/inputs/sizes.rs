use std::fs::{self, File};
use std::path::Path;

use ticketing_harness::process::{binary, clean_command, stdout_of};
use ticketing_harness::{Cluster, Result};

use super::{TOKEN, assert_refused, save};

/// Reading the file whole would fail for lack of memory, and not name the limit.
#[track_caller]
fn assert_too_large(dir: &Path, file: &str, args: &str) {
    let (path, aside) = (dir.join(file), dir.join("aside"));
    let had_file = fs::rename(&path, &aside).is_ok();
    File::options()
        .write(true)
        .open(save(dir, file, ""))
        .unwrap()
        .set_len(1 << 30)
        .unwrap();
    let mut command = clean_command("sh");
    command
        .args(["-c", "ulimit -v 683593 && exec \"$@\"", "sh"])
        .arg(binary());
    assert_refused(
        command.args(args.split(' ')).current_dir(dir),
        &["larger than the limit of"],
    );
    match had_file {
        true => fs::rename(aside, path).unwrap(),
        false => fs::remove_file(path).unwrap(),
    }
}

#[test]
fn a_huge_file_in_place_of_any_input_is_refused() -> Result {
    const CHECK: &str = "check-config --file-only slot-0/ticketing.toml";
    const LOCK: &str = "lock k --config client/client.toml -- true";
    const ADD: &str = "credential add b --prefix=b --dir .";
    const RENEW: &str = "cluster renew-certs --dir .";
    const GATEWAY: &str = "gateway --check --config client/client.toml --rooms-listen=127.0.0.1:0 \
        --rooms-template=page --bearer-token-file=bearer --tls-cert=slot-1/node.pem --tls-key=slot-1/node.key";
    let deploy = format!(
        "deploy apply hosts binary --dry-run --files {}/deploy",
        env!("CARGO_MANIFEST_DIR")
    );

    let cluster = Cluster::init_files(&["--tls"])?;
    let dir = cluster.root();
    stdout_of(
        clean_command(binary())
            .args(["credential", "add", "a", "--prefix=a", "--dir"])
            .arg(&dir),
    )?;
    let hosts = "node 127.0.0.2\nnode 127.0.0.3\nnode 127.0.0.4\nsettings settings\nssh_config ssh\n\
        gateway 127.0.0.2 credential=a template=page";
    for (name, text) in [
        ("page", "{{ polling }}"),
        ("bearer", TOKEN),
        ("settings", ""),
        ("ssh", ""),
        ("hosts", hosts),
    ] {
        save(&dir, name, text);
    }
    let node = "ticketing.toml credentials.toml client.token admin.token read.token peer.token credential-a.token \
        node.pem node.key ca.pem";
    for name in node.split(' ') {
        assert_too_large(&dir, &format!("slot-0/{name}"), CHECK);
    }
    for (args, files) in [
        (LOCK, "client/client.toml client/client.token client/ca.pem"),
        (
            ADD,
            "cluster.json slot-0/ticketing.toml slot-0/credentials.toml client/ca.pem",
        ),
        (RENEW, "ca.pem ca.key slot-0/certified-hosts"),
        (
            GATEWAY,
            "page bearer slot-1/node.pem slot-1/node.key client/ca.pem",
        ),
        (
            "status --config slot-0/ticketing.toml",
            "slot-0/ticketing.toml slot-0/admin.token",
        ),
        ("credential import other.toml --dir .", "other.toml"),
        (
            "cluster add-node --slot 1 --dir . --from other.toml",
            "other.toml",
        ),
        ("log verify slot-0/data", "slot-0/data/identity"),
        (&deploy, "hosts settings ssh page binary"),
    ] {
        for file in files.split(' ') {
            assert_too_large(&dir, file, args);
        }
    }
    Ok(())
}
