//! The encoding and the syntax of `client.toml`. In the tables, `@` stands for the server's address.

use ticketing_harness::Server;

use super::{BOM, Cases, TOKEN, utf16};
use crate::driver::Config;
use crate::{server_options, start_server};

#[test]
fn config_must_be_utf_8() {
    let server = start_server();
    let text = format!("# Zürich\nconnect = [\n  '{}',\n]\n", server.address);
    let crlf = text.replace('\n', "\r\n");
    let mut cases = Cases::new();
    for text in [
        &text,
        &crlf,
        &format!("{BOM}{text}"),
        &format!("{BOM}{crlf}"),
    ] {
        cases.works(text, &Config::new(text));
    }
    let latin_1 = Vec::from_iter(text.chars().map(|letter| letter as u8));
    let mut big_endian = utf16(&text);
    big_endian.chunks_mut(2).for_each(<[u8]>::reverse);
    for (case, bytes) in [
        ("Latin-1", latin_1),
        ("UTF-16LE", utf16(&text)),
        ("UTF-16BE", big_endian),
    ] {
        cases.refused(case, &Config::new(&bytes), &["UTF-8"]);
    }
}

#[test]
fn every_spelling_of_the_settings_works() {
    let server = Server::start(server_options().token(TOKEN));
    let mut cases = Cases::new();
    for text in [
        "connect=['@']\ntoken_file='t'",
        "\tconnect\t=\t[\t\"@\"\t]\t\n  token_file = \"t\"  \n\n\n",
        "\"connect\" = ['@']\n'token_file' = 't'\n\"r\\u0065sume\" = true",
        "connect = ['@',] # a 'comment\"\ntoken_file = 't'#another\nresume = false# the last",
        "connect = [ # one\n\n  # two\n  '@' # three\n  , # four\n]\ntoken_file = 't'",
        "connect = ['''@''']\ntoken_file = \"\"\"t\"\"\"",
        "connect = [\"\"\"\n@\n\"\"\"]\ntoken_file = '''\nt'''",
        "connect = ['@']\r\ntoken_file = '''\r\nt'''\r\n",
        "connect = ['@']\ntoken_file = \"\"\"\\  \n\n   ./\\\r\n   t\"\"\"",
        "connect = ['@']\ntoken_file = \"\\u0074\"",
        "connect = ['@']\ntoken_file = \"\\U00000074\"",
        "connect = ['@']\ntoken_file = \"\\x74\"",
        "connect = ['@']\ntoken_file = 'a\\x74'",
        "connect = ['@']\ntoken_file = \"a\\\\x74\"",
        &format!("# {}\nconnect = ['@']\ntoken_file = 't'", "[{.".repeat(99)),
        &format!("connect = ['@']\ntoken_file = '{}t'", "./".repeat(99)),
        &format!(
            "connect = ['@']\ntoken_file = \"\"\"\n{}t\"\"\"",
            "./".repeat(99)
        ),
        "connect = ['@']\ntoken_file = 'C:\\tokens\\new'",
        "connect = ['@']\ntoken_file = \"C:\\\\tokens\\\\new\"",
        "connect = ['@']\ntoken_file = '''C:\\tokens\\new'''",
        "connect = ['@']\ntoken_file = \"a \\\"b\\\"\"",
        "connect = ['@']\ntoken_file = \"\"\"a \"b\"\"\"\"",
        "connect = ['@']\ntoken_file = ''''a' b'''",
    ] {
        let mut config = Config::new(&text.replace('@', &server.address.to_string()));
        for name in ["t", "a\\x74", "C:\\tokens\\new", "a \"b\"", "'a' b"] {
            config = config.with_file(name, TOKEN);
        }
        cases.works(text, &config);
    }
}

#[test]
fn syntax_errors_name_their_line() {
    let server = start_server();
    let mut cases = Cases::new();
    for line in [
        "connect = ['@']",
        "'connect' = ['@']",
        "resume = true",
        "tls_ca = \"C:\\Users\\me\\ca.pem\"",
        "tls_ca = \"\\ud800\"",
        "tls_ca = ca.pem",
        "tls_ca = “ca.pem”",
        "tls_ca = 'ca.pem",
        "tls_ca = \"ca.pem'",
        "tls_ca = 'a' 'b'",
        "tls_ca = 'ca.pem',",
        "tls_ca = 'ca.pem';",
        "tls_ca =",
        "tls_ca: 'ca.pem'",
        "tls_ca\u{a0}= 'ca.pem'",
        "\u{feff}tls_ca = 'ca.pem'",
        "// a comment",
        "; a comment",
        "# a \u{1b}[1m comment",
        "\u{c}",
        TOKEN,
        &format!("token_file = {TOKEN}"),
    ] {
        let text = format!("connect = ['@']\nresume = true\n{line}\n# the end\n");
        let text = text.replace('@', &server.address.to_string());
        cases.refused(line, &Config::new(&text), &["line 3"]);
    }
}

#[test]
fn invalid_settings_are_refused() {
    let server = start_server();
    let mut cases = Cases::new();
    for (text, word) in [
        ("", "connect"),
        ("connect = []", ""),
        ("connect = '@'", ""),
        ("connect = [['@']]", ""),
        ("connect = [5225]", ""),
        ("connect = [,'@']", "line 1"),
        ("connect = ['@',,]", "line 1"),
        ("connect = ['@'", "line 1"),
        ("connect =\n['@']", "line 1"),
        ("connect = ['@'] resume = true", "line 1"),
        ("connect = ['@']\rresume = true\r", "line 1"),
        ("\u{feff}\u{feff}connect = ['@']", "line 1"),
        ("CONNECT = ['@']", ""),
        ("[client]\nconnect = ['@']", ""),
        ("client.connect = ['@']", ""),
        ("connect = ['@']\n[tls]", ""),
        ("connect = ['@']\n[resume]", ""),
        ("connect = ['@']\nResume = true", ""),
        ("connect = ['@']\ntoken-file = 't'", ""),
        ("connect = ['@']\nresume = True", "line 2"),
        ("connect = ['@']\nresume = 'true'", ""),
        ("connect = ['@']\nresume = 1", ""),
        ("connect = ['@']\nidentity = ''", "identity"),
        ("connect = ['@']\nidentity = ' '", "identity"),
        ("connect = ['@']\ntoken_file = ''", "token_file"),
        ("connect = ['@']\ntls_ca = \"\"", "tls_ca"),
        ("connect = ['@']\ntls_ca = ''''''", "tls_ca"),
        ("connect = ['@']\ntls_ca = \"C:\\etc\\tls.pem\"", ""),
        ("connect = ['@']\ntls_ca = \"a\\u0000\"", ""),
    ] {
        let config = Config::new(&text.replace('@', &server.address.to_string()));
        cases.refused(text, &config, &[word]);
    }
}

/// Some parsers take quadratic time and memory for these, or overflow their stack.
#[test]
fn deeply_nested_values_are_refused() {
    let mut cases = Cases::new();
    for (start, level, end) in [
        ("a = ", "[", ""),
        ("a = ", "{a = ", ""),
        ("", "a.", "a = 1"),
    ] {
        let text = format!("{start}{}{end}", level.repeat(20_000));
        cases.refused(level, &Config::new(&text), &[]);
    }
}
