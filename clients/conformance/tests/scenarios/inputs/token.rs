//! Client tokens, from a file and from the environment.

use ticketing_harness::Server;

use super::{BOM, Cases, TOKEN, utf16, with_token};
use crate::driver::{Config, Driver};
use crate::server_options;

/// It starts as UTF-16 does, and has blanks that a text token would lose.
const BINARY: &[u8] = b"\xff\xfe 0123 \r\n\n 456789abcdef\t \r";

fn untidy_tokens() -> [String; 7] {
    [
        format!("{TOKEN}\r\n"),
        format!("{TOKEN}\n\n"),
        format!("{TOKEN} \n"),
        format!("{BOM}{TOKEN}"),
        format!("\n \t{TOKEN}"),
        format!("\u{a0}\u{200b}{TOKEN}\u{200b}\u{a0}\u{c}{BOM}"),
        format!("{BOM}\r\n{TOKEN}\r\n \r\n"),
    ]
}

/// The server reads its token from the file `t` of the returned directory.
fn start_server_with_file(token: impl AsRef<[u8]>) -> (Server, Config) {
    let files = Config::new("").with_file("t", &token);
    let setting = format!("client_token_file = {:?}", files.path("t"));
    (Server::start(server_options().settings(&setting)), files)
}

#[test]
fn blanks_around_a_token_are_ignored() {
    let server = Server::start(server_options().token(TOKEN));
    let mut cases = Cases::new();
    for token in untidy_tokens() {
        cases.works(&token, &with_token(&server, &token));
    }
    // Other whitespace is part of the token.
    for blank in ["\u{b}", "\u{85}", "\u{2003}", "\0"] {
        let config = with_token(&server, format!("{blank}{TOKEN}"));
        cases.refused(blank, &config, &["token"]);
    }
}

#[test]
fn token_may_have_several_lines() {
    let server = Server::start(server_options().token("the first line\nthe sécond line"));
    let mut cases = Cases::new();
    for token in [
        "the first line\nthe sécond line\n",
        "the first line\r\nthe sécond line\r\n",
        "  the first line \n\n  the sécond line",
    ] {
        cases.works(token, &with_token(&server, token));
    }
    let joined = with_token(&server, "the first linethe sécond line");
    cases.refused("one line", &joined, &["token"]);
}

#[test]
fn binary_token_loses_only_its_final_line_feeds() {
    let (server, _files) = start_server_with_file(BINARY);
    let mut cases = Cases::new();
    cases.works("as it is", &with_token(&server, BINARY));
    cases.works("LF", &with_token(&server, [BINARY, b"\n\n"].concat()));
    let trimmed = with_token(&server, BINARY.trim_ascii_end());
    cases.refused("trimmed", &trimmed, &["token"]);
}

/// This server needs no token, so a library that took these for no token would connect.
#[test]
fn short_and_utf_16_tokens_are_refused() {
    let server = crate::start_server();
    let mut cases = Cases::new();
    let padded = format!("{BOM} {} \r\n", &TOKEN[..15]);
    for token in ["", "\n", &" ".repeat(20), &padded] {
        cases.refused(token, &with_token(&server, token), &["token", "16"]);
    }
    let mut big_endian = utf16(TOKEN);
    big_endian.chunks_mut(2).for_each(<[u8]>::reverse);
    for token in [utf16(TOKEN), big_endian] {
        cases.refused("UTF-16", &with_token(&server, token), &["UTF-16", "UTF-8"]);
    }
}

#[test]
fn environment_token_is_read_like_a_file() {
    let server = Server::start(server_options().token(TOKEN));
    let command = |config: &Config, token: &str| {
        let mut command = config.command();
        // Java decodes the environment with the locale's character set.
        command.env("LC_ALL", "C.UTF-8");
        command.env("TICKETING_CLIENT_TOKEN", token);
        command
    };
    let without_file = Config::single(server.address, "");
    let untidy = format!("{BOM} {TOKEN}\u{a0}\r\n\r\n");
    Driver::start(&mut command(&without_file, &untidy)).assert_usable("k");
    let with_file = with_token(&server, TOKEN);
    Driver::start(&mut command(&with_file, "")).assert_usable("k");
    let (_driver, startup) = Driver::spawn(&mut command(&with_file, "\n"));
    startup.fails("invalid_argument", &["token", "16"]);
}

#[test]
fn server_reads_an_untidy_token_file_in_the_same_way() {
    let two_lines = format!("{TOKEN}\r\n{TOKEN}\r\n");
    let [.., untidy] = untidy_tokens();
    let mut cases = Cases::new();
    for (token, tidy) in [
        (untidy.into_bytes(), TOKEN.into()),
        (two_lines.into(), format!("{TOKEN}\n{TOKEN}").into()),
        ([BINARY, b"\n\n"].concat(), BINARY.to_vec()),
    ] {
        let (server, _files) = start_server_with_file(&token);
        let case = token.escape_ascii().to_string();
        cases.works(&case, &with_token(&server, token));
        cases.works(&format!("tidied {case}"), &with_token(&server, tidy));
    }
}
