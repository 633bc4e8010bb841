use std::fs;

use ticketing_harness::Result;
use ticketing_harness::process::{stdout_of, temp_dir, ticketing};

use super::{BOM, NODE_CONFIG, TOKEN, assert_refused, check_config, save};

#[test]
fn credential_commands_edit_resaved_files_as_they_do_clean_ones() -> Result {
    let resave: [fn(&str) -> String; 3] = [
        str::to_owned,
        |text| format!("{BOM}{text}"),
        |text| format!("{BOM}{}", text.replace('\n', "\r\n")),
    ];
    let mut results = Vec::new();
    for resave in resave {
        let dir = temp_dir();
        let read = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap();
        let text = format!("# Ours\n{NODE_CONFIG}\n[limits]\nconnections = 100\n");
        let config = save(dir.path(), "node.toml", resave(&text));
        let credential = |args: &[&str]| {
            stdout_of(
                ticketing()
                    .arg("credential")
                    .args(args)
                    .args(["--config", &config]),
            )
        };
        credential(&["add", "a", "--prefix=a/"])?;
        for args in [
            &["add", "b", "--prefix=b/"][..],
            &["add", "c", "--prefix=c/"],
            &["remove", "c"],
        ] {
            let comment = if args[1] == "b" { "# locks = 5\n" } else { "" };
            save(
                dir.path(),
                "credentials.toml",
                resave(&(read("credentials.toml") + comment)),
            );
            credential(args)?;
            stdout_of(&mut check_config(&config))?;
        }
        results
            .push([read("node.toml"), read("credentials.toml")].map(|text| text.replace('\r', "")));
    }
    assert!(
        results.iter().all(|result| *result == results[0]),
        "{results:?}"
    );
    let [config, credentials] = &results[0];
    assert!(config.starts_with("# Ours\n"), "{config}");
    assert!(credentials.starts_with("# Named"), "{credentials}");
    assert!(
        credentials.contains("[\"a/\"]\n# locks = 5\n\n[b]"),
        "{credentials}"
    );
    Ok(())
}

#[test]
fn removing_a_credential_keeps_the_comments_of_the_others() -> Result {
    let dir = temp_dir();
    let config = save(
        dir.path(),
        "node.toml",
        format!("{NODE_CONFIG}credentials_file = 'c.toml'"),
    );
    let kept = "# Ours\n\n# About b\n[b]\ntoken_file = 'b'\nprefixes = ['b/'] # why\n";
    let file = save(
        dir.path(),
        "c.toml",
        format!(
            "{BOM}# Ours\n\n# About a\n[a]\ntoken_file = 'a'\nprefixes = ['a/']\n\n{}",
            &kept["# Ours\n\n".len()..]
        ),
    );
    stdout_of(ticketing().args(["credential", "remove", "a", "--config", &config]))?;
    assert_eq!(fs::read_to_string(file).unwrap(), kept);
    Ok(())
}

#[test]
fn a_mistaken_setting_gets_the_spelling_or_the_place_that_works() {
    let dir = temp_dir();
    for (lines, advice) in [
        ("[log]\ncatch_up_bytes = '2 GB'", "write 2000000000"),
        ("[log]\nsnapshot_log_bytes = '512MiB'", "write 536870912"),
        ("[raft]\nelection_timeout_ms = '700ms'", "write 700"),
        ("[raft]\nelection_timeout_ms = '1.5s'", "write 1500"),
        (
            "[raft]\nelection_timeout_ms = 1.000",
            "whole number of milliseconds",
        ),
        (
            "[raft]\ndisk_timeout_ms = 700ms",
            "whole number of milliseconds",
        ),
        ("[limits]\nconnections = '500'", "write 500"),
        ("shards = '8'", "without quotes"),
        ("admin_tls = 'yes'", "true or false"),
        (
            "[limits]\nadmin = '127.0.0.1:7225'",
            "move it above the first [table]",
        ),
        ("[log]\nshards = 8", "move it above the first [table]"),
        ("election_timeout_ms = 700", "move it under [raft]"),
        ("[peers]\nmutual = true", "move it under [peers.tls]"),
    ] {
        let config = save(dir.path(), "node.toml", format!("{NODE_CONFIG}{lines}"));
        let message = assert_refused(&mut check_config(&config), &[advice]);
        assert!(!message.contains("i64"), "{message}");
    }
}

#[test]
fn every_command_names_the_line_of_a_syntax_error_or_a_wrong_encoding() {
    let dir = temp_dir();
    for (line, cause) in [
        (
            format!("client_token_file = '{TOKEN}").into_bytes(),
            "line 4",
        ),
        ("shards\u{a0}= 8".into(), "no-break space"),
        ("admin = “a:1”".into(), "typographic quotes"),
        (b"# Z\xfcrich".to_vec(), "line 4 is not valid UTF-8"),
    ] {
        let config = save(
            dir.path(),
            "node.toml",
            [NODE_CONFIG.as_bytes(), &line].concat(),
        );
        for (command, rest) in [
            ("check-config", ""),
            ("status", ""),
            ("lock", "k -- true"),
            ("gateway", "--check"),
            ("credential add", "a --prefix=a"),
        ] {
            let mut run = ticketing();
            run.args(command.split(' ')).args(["--config", &config]);
            let message = assert_refused(run.args(rest.split_whitespace()), &[cause]);
            assert!(
                !message.contains(" client") && !message.contains(TOKEN),
                "{message}"
            );
        }
    }
}

#[test]
fn a_template_whose_polling_is_commented_out_is_refused() -> Result {
    let dir = temp_dir();
    let check = |template: &str| {
        let mut command = ticketing();
        command.args([
            "gateway",
            "--check",
            "--connect=127.0.0.1:1",
            "--rooms-listen=127.0.0.1:0",
        ]);
        command.args(["--rooms-template", &save(dir.path(), "page.html", template)]);
        command
    };
    assert_refused(&mut check("<!-- {{ polling }} -->"), &["comment"]);
    stdout_of(&mut check(&format!(
        "{BOM}<!-- a -->\r\n{{{{ polling }}}}\r\n"
    )))
    .map(drop)
}
