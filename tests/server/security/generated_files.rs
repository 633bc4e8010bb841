//! The generated directories do not leak secrets through Git, a copy for a client, or a loose mode.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use ticketing_harness::cluster::edit_config;
use ticketing_harness::process::{copy_dir, run, stdout_of, temp_dir, ticketing};
use ticketing_harness::{Cluster, Result};

#[test]
fn git_adds_nothing_from_the_directory_or_a_copied_part() -> Result {
    let cluster = Cluster::create_with(&["--tls"])?;
    let work_tree = cluster.root().with_file_name("");
    let git = |args: &[&str]| {
        stdout_of(
            Command::new("git")
                .env_clear()
                .current_dir(&work_tree)
                .args(args),
        )
    };
    if git(&["--version"]).is_err() {
        ticketing_harness::skip("git is not installed");
        return Ok(());
    }
    for part in ["client", "slot-0"] {
        fs::rename(cluster.root().join(part), work_tree.join(part)).expect("move");
    }
    fs::write(work_tree.join("inventory"), "").expect("write file");
    git(&["init"])?;
    git(&["add", "-A"])?;
    assert_eq!(git(&["ls-files"])?, "inventory\n");
    Ok(())
}

#[test]
fn a_copy_of_the_client_directory_works_and_has_no_other_secret() -> Result {
    let (mut cluster, elsewhere) = (Cluster::create_with(&["--tls"])?, temp_dir());
    cluster.start_all()?;
    let copy = elsewhere.path().join("copy");
    copy_dir(&cluster.root().join("client"), &copy)?;
    let entries = fs::read_dir(&copy).expect("list directory").flatten();
    let mut names = Vec::from_iter(entries.map(|it| it.file_name()));
    names.sort();
    assert_eq!(
        names,
        [".gitignore", "ca.pem", "client.token", "client.toml"]
    );
    let config = format!("--config={}/client.toml", copy.display());
    cluster
        .command(&["lock", "k", &config, "--", "true"])
        .map(drop)
}

#[test]
fn git_ignores_the_credential_tokens_of_a_single_node() -> Result {
    let dir = temp_dir();
    let [config, ignore] = ["node.toml", ".gitignore"].map(|it| dir.path().join(it));
    let settings = "mode = 'single'\nlisten = '127.0.0.1:5225'\ndata_dir = 'data'\n";
    fs::write(&config, settings).expect("write config");
    fs::write(&ignore, "data").expect("write file");
    for name in ["shop", "bank"] {
        let args = ["credential", "add", name, "--prefix=a/", "--config"];
        stdout_of(ticketing().args(args).arg(&config))?;
    }
    let patterns = fs::read_to_string(ignore).expect("read file");
    assert_eq!(patterns, "data\n/credential-*.token\n");
    Ok(())
}

#[test]
fn adding_a_revoked_credential_again_names_the_leftover_directory() -> Result {
    let cluster = Cluster::create()?;
    let dir = format!("--dir={}", cluster.root().display());
    let add = || cluster.command(&["credential", "add", "shop", "--prefix=a/", &dir]);
    add()?;
    for slot in 0..3 {
        let path = cluster.root().join(format!("slot-{slot}/credentials.toml"));
        fs::write(path, "").expect("write file");
    }
    let error = add().expect_err("the directory exists");
    assert!(error.contains("client-shop is left from"), "{error}");
    fs::remove_dir_all(cluster.root().join("client-shop")).expect("delete");
    add().map(drop)
}

#[test]
fn a_readable_secret_gives_exactly_one_error() -> Result {
    let cluster = Cluster::create_with(&["--tls"])?;
    let dir = cluster.node_dir(0);
    // Without a read-only token, this setting depends on the admin token.
    edit_config(
        &dir,
        &[("read_token_file = ", "require_read_token = true\n# ")],
    )?;
    let config = dir.join("ticketing.toml").display().to_string();
    for name in ["peer.token", "admin.token", "client.token", "node.key"] {
        let set_mode = |mode| fs::set_permissions(dir.join(name), PermissionsExt::from_mode(mode));
        set_mode(0o644).expect("set mode");
        let stderr = String::from_utf8(run(&["check-config", &config]).stderr).expect("text");
        assert!(
            stderr.lines().count() == 1 && stderr.contains(&format!("{name} is accessible")),
            "{stderr}"
        );
        set_mode(0o600).expect("set mode");
    }
    Ok(())
}
