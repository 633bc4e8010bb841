//! The generated directories do not leak secrets through Git, or through a copy for a client.

use std::fs;
use std::process::Command;

use ticketing_harness::process::{copy_dir, stdout_of, temp_dir, ticketing};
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
        eprintln!("skipped: git is not installed");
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
fn a_replacement_node_admits_no_more_callers_than_the_others() -> Result {
    let cluster = Cluster::create()?;
    let dir = format!("--dir={}", cluster.root().display());
    cluster.command(&["credential", "add", "shop", "--prefix=a/", &dir])?;
    for slot in 0..3 {
        let path = cluster.root().join(format!("slot-{slot}/ticketing.toml"));
        let config = fs::read_to_string(&path).expect("read config");
        let config = config.replace(
            "client_token_file = \"client.token\"",
            "require_read_token = true",
        );
        fs::write(path, config).expect("write config");
    }
    let output = cluster.command(&["cluster", "add-node", "--slot=1", &dir])?;
    let path = output
        .lines()
        .find_map(|it| it.strip_prefix("ticketing serve --config "));
    let config = fs::read_to_string(path.expect("a serve command")).expect("read config");
    assert!(!config.contains("client_token_file"), "{config}");
    assert!(config.contains("require_read_token = true"), "{config}");
    Ok(())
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
fn add_node_warns_of_stale_credentials_and_of_cleartext() -> Result {
    let cluster = Cluster::create()?;
    let dir = format!("--dir={}", cluster.root().display());
    cluster.command(&["credential", "add", "shop", "--prefix=a/", &dir])?;
    let warnings = |host| {
        let output = ticketing()
            .args(["cluster", "add-node", "--slot=1", &dir, "--host", host])
            .output();
        String::from_utf8(output.expect("run").stderr).expect("UTF-8")
    };
    assert_eq!(warnings("127.0.0.1"), "");
    assert!(warnings("10.0.0.4").contains("allow_cleartext"));
    fs::write(cluster.root().join("slot-0/credentials.toml"), "").expect("write file");
    assert!(warnings("127.0.0.1").contains("slot-0 differs"));
    Ok(())
}
