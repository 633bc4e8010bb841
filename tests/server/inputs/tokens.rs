use ticketing_harness::process::{stdout_of, temp_dir, ticketing};
use ticketing_harness::{Cluster, Options, Result, Server};

use super::{BOM, NODE_CONFIG, TOKEN, assert_refused, check_config, save};

fn copies(token: &str) -> [String; 6] {
    [
        format!("{token}\n"),
        format!("{token}\r\n"),
        format!("{token}\n\n"),
        format!("{token} \n"),
        format!("{BOM}{token}"),
        format!("\r\n {token}\u{a0}\r\n"),
    ]
}

#[test]
fn every_copy_of_a_token_matches_every_other() -> Result {
    let (dir, admin_token) = (temp_dir(), TOKEN.to_uppercase());
    let client = save(dir.path(), "client", TOKEN);
    let admin = save(dir.path(), "admin", &admin_token);
    let settings = format!(
        "client_token_file = {client:?}\nadmin_token_file = {admin:?}\nrequire_read_token = true"
    );
    let server = Server::start(Options::shards(8).settings(&settings));
    let (address, admin_address) = (server.address.to_string(), server.admin.to_string());
    for (client, admin) in copies(TOKEN).iter().zip(copies(&admin_token)) {
        save(dir.path(), "client", client);
        save(dir.path(), "admin", admin);
        server.reload();
        for (client, admin) in copies(TOKEN).iter().zip(copies(&admin_token)) {
            let file = save(dir.path(), "copy", client);
            stdout_of(ticketing().args([
                "lock",
                "k",
                "--connect",
                &address,
                "--token-file",
                &file,
                "--",
                "true",
            ]))?;
            stdout_of(
                ticketing()
                    .args(["locks", "--admin", &admin_address])
                    .env("TICKETING_ADMIN_TOKEN", admin),
            )?;
        }
    }
    assert!(!server.stderr().contains("reload failed"));
    Ok(())
}

#[test]
fn nodes_with_different_copies_form_a_cluster() -> Result {
    let mut cluster = Cluster::create()?;
    for kind in ["peer", "client", "admin"] {
        let copies = copies(&cluster.token(kind));
        for (slot, copy) in [1, 3, 4].into_iter().enumerate() {
            save(
                &cluster.node_dir(slot),
                &format!("{kind}.token"),
                &copies[copy],
            );
        }
    }
    cluster.start_all()?;
    cluster.wait_healthy()
}

#[test]
fn a_token_that_cannot_work_is_refused_with_the_cause() {
    let dir = temp_dir();
    let config = save(
        dir.path(),
        "node.toml",
        format!("{NODE_CONFIG}admin_token_file = 't'"),
    );
    let utf_16 = Vec::from_iter(
        format!("{BOM}{TOKEN}\r\n")
            .encode_utf16()
            .flat_map(u16::to_le_bytes),
    );
    for (token, cause) in [
        (utf_16, "UTF-16"),
        (format!("pässwort-{TOKEN}").into(), "ASCII"),
        (format!("{TOKEN}\n{TOKEN}\n").into(), "one line"),
    ] {
        save(dir.path(), "t", token);
        assert_refused(&mut check_config(&config), &[cause]);
    }
}
