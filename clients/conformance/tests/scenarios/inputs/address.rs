//! The addresses in `connect`, and the identity.
//!
//! A client without a token refuses an address that is not on loopback before it resolves or dials
//! it. So no case reaches another host, and that error shows that the address was well-formed.

use ticketing_harness::Issued;
use ticketing_harness::fake::{FINGERPRINT, Handshake};

use super::{Cases, TOKEN, start_tls_server};
use crate::driver::Config;
use crate::script::Script;
use crate::start_server;

fn config(addresses: &[&str], extra: &str) -> Config {
    Config::new(&format!(
        "connect = ['''{}''']\n{extra}",
        addresses.join("''', '''")
    ))
}

/// A name of `length` bytes whose labels have the greatest length.
fn long_name(length: usize) -> String {
    format!("{}.", "a".repeat(63)).repeat(4)[..length].to_owned()
}

#[test]
fn every_spelling_of_a_loopback_address_works() {
    let certificate = Issued::leaf("node", &["localhost", "127.0.0.1"], None);
    let files = certificate.served_with(&[]);
    let server = start_tls_server(&files);
    let mut cases = Cases::new();
    for form in [
        " 127.0.0.1:PORT ",
        "\t127.0.0.1:PORT\n",
        "\u{a0}127.0.0.1:PORT\u{3000}",
        "127.0.0.1:000PORT",
        "LocalHost:PORT",
        "[::ffff:127.0.0.1]:PORT",
        "[0:0:0:0:0:FFFF:7F00:0001]:PORT",
    ] {
        let address = form.replace("PORT", &server.address.port().to_string());
        let config = config(&[&address], "tls_ca = 'ca'").with_file("ca", &certificate.pem());
        cases.works(form, &config);
    }
}

#[test]
fn other_well_formed_addresses_need_a_token() {
    let mut cases = Cases::new();
    for address in [
        "localhost.:1",
        "localhost.invalid:1",
        "127.0.0.1.invalid:1",
        "Locks-1.INVALID.:65535",
        "_shop_locks_1.invalid:1",
        "1.2.3.a4:1",
        "xn--bcher-kva.invalid:1",
        &format!("{}:1", long_name(253)),
        "192.0.2.255:1",
        "[2001:DB8::1]:1",
        "[2001:db8:0:0:0:0:0:1]:1",
        "[::ffff:192.0.2.1]:1",
        "[::127.0.0.1]:1",
        "[1::1]:1",
    ] {
        cases.refused(address, &config(&[address], ""), &["loopback", "token"]);
    }
}

#[test]
fn malformed_addresses_are_refused_with_a_form_that_works() {
    let server = start_server();
    let mut cases = Cases::new();
    for form in [
        "",
        "localhost",
        "localhost:",
        ":PORT",
        "5225",
        "localhost:0",
        "localhost:65536",
        "localhost:18446744073709551617",
        "localhost:+PORT",
        "localhost:1_0",
        "localhost:١",
        "localhost:http",
        "localhost: PORT",
        "localhost :PORT",
        "\u{feff}localhost:PORT",
        "localhost:PORT/",
        "tcp://localhost:PORT",
        "shop@localhost:PORT",
        &format!("shop:{TOKEN}@localhost:PORT"),
        "localhost:PORT,127.0.0.1:PORT",
        "localhost:PORT 127.0.0.1:PORT",
        "127.1:PORT",
        "2130706433:PORT",
        "0x7f.0.0.1:PORT",
        "127.0.0.01:PORT",
        "127.0.0.256:PORT",
        "127.0.0.1.:PORT",
        "127.0.0.1.1:PORT",
        "::1:PORT",
        "[::1]",
        "[::1]PORT",
        "[]:PORT",
        "[:::1]:PORT",
        "[::00001]:PORT",
        "[::1%1]:PORT",
        "[::ffff:127.0.0.01]:PORT",
        "[::ffff:127.1]:PORT",
        "[127.0.0.1]:PORT",
        "[localhost]:PORT",
        ".:PORT",
        ".invalid:PORT",
        "a..invalid:PORT",
        "a.invalid..:PORT",
        "-a.invalid:PORT",
        "a-.invalid:PORT",
        "*.invalid:PORT",
        "bücher.invalid:PORT",
        "\u{212a}.invalid:PORT",
        "invalid.123:PORT",
        &format!("{}.invalid:PORT", "a".repeat(64)),
        &format!("{}:PORT", long_name(254)),
    ] {
        let address = form.replace("PORT", &server.address.port().to_string());
        cases.refused(form, &config(&[&address], ""), &["host:port"]);
    }
}

#[test]
fn addresses_that_name_no_single_host_are_refused() {
    let mut cases = Cases::new();
    for (address, word) in [
        ("224.0.0.1:1", "multicast"),
        ("239.255.255.255:1", "multicast"),
        ("[ff02::1]:1", "multicast"),
        ("[::ffff:224.0.0.1]:1", "multicast"),
        ("255.255.255.255:1", "broadcast"),
        ("[fe80::1]:1", "link-local"),
        ("[FEBF::1]:1", "link-local"),
    ] {
        cases.refused(address, &config(&[address], ""), &[word]);
    }
}

#[test]
fn two_spellings_of_an_address_are_listed_twice() {
    let server = start_server();
    let port = server.address.port();
    let identity = format!("identity = '{}'", "ab".repeat(32));
    let mut cases = Cases::new();
    for (first, second) in [
        ("localhost:", "LOCALHOST:"),
        ("127.0.0.1:", " 127.0.0.1:0"),
        ("127.0.0.1:", "[::ffff:7f00:1]:"),
        ("[::1]:", "[0:0:0:0:0:0:0:0001]:"),
    ] {
        let addresses = [&*format!("{first}{port}"), &format!("{second}{port}")];
        cases.refused(second, &config(&addresses, &identity), &["twice"]);
    }
}

#[test]
fn identity_ignores_case_and_surrounding_whitespace() {
    let script = Script::start([Handshake::slot(0)]);
    let identity = hex::encode(FINGERPRINT);
    let setting = format!("identity = \" \\t{}\\r\\n\"", identity.to_uppercase());
    let client = Config::single(script.servers[0].address, &setting).start();
    assert_eq!(
        script.hold(&client, "k").domain,
        format!("cluster:{identity}")
    );
}
