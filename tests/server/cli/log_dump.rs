//! `ticketing log dump`

use ticketing_harness::{Options, RawClient, Server};

#[test]
fn prints_the_grants_and_releases_of_a_key_on_a_running_node() {
    let server = Server::start(Options::shards(2));
    let mut client = RawClient::connect(server.address);
    client.hold("other", 100);
    let token = client.hold("seat", 100);
    client.release_held("seat", token);

    let lines = server.dump_log(&["--key", "seat"]);
    let [grant, release] = &lines[..] else {
        panic!("{lines:?}");
    };
    for (line, command) in [(grant, "grant"), (release, "release")] {
        assert!(
            line["command"] == command && line["token"] == token,
            "{line}"
        );
    }
    let from = release["index"].to_string();
    let text = server.log_command(&["dump", "--from", &from]);
    let (term, at) = (&release["term"], release["at"].as_str().expect("time"));
    let expected = format!("{from} term={term} release seat token={token} at={at}\n");
    assert_eq!(text, Ok(expected));
}
