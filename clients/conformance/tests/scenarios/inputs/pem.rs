//! The layout of the `tls_ca` file.

use ticketing_harness::Issued;

use super::{BOM, Cases, TOKEN, start_tls_server, utf16, with_ca};

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";

fn base64_of(pem: &str) -> String {
    String::from_iter(pem.lines().filter(|line| !line.starts_with("-----")))
}

#[test]
fn layout_of_a_ca_file_makes_no_difference() {
    let certificate = Issued::leaf("node", &["127.0.0.1"], None);
    let files = certificate.served_with(&[]);
    let server = start_tls_server(&files);
    let ca = certificate.pem();
    let other = Issued::ca("other", &[], None).pem();
    let key = certificate.key_pem();
    let base64 = base64_of(&ca);
    let narrow = String::from_iter(base64.chars().flat_map(|digit| [digit, '\n']));
    let encrypted_key = key.replace("PRIVATE", "EC PRIVATE").replacen(
        '\n',
        "\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\n",
        1,
    );
    let parameters =
        "-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n";
    let request = other.replace("CERTIFICATE", "CERTIFICATE REQUEST");
    let mut cases = Cases::new();
    for (case, text) in [
        ("BOM", format!("{BOM}{ca}")),
        ("second BOM", format!("{BOM}{other}{BOM}{ca}")),
        ("CRLF", ca.replace('\n', "\r\n")),
        ("CR", ca.replace('\n', "\r")),
        ("inner blanks", ca.replacen("MII", "M I\tI", 1)),
        ("no final newline", ca.trim_end().into()),
        ("glued, first", format!("{}{other}", ca.trim_end())),
        ("glued, second", format!("{}{ca}", other.trim_end())),
        ("after text", format!("ca: {ca}")),
        ("indented", format!("  {}", ca.replace('\n', "\n\t  "))),
        ("trailing blanks", ca.replace('\n', " \t\n")),
        ("blank lines", ca.replace('\n', "\n\n")),
        ("one long line", format!("{BEGIN}\n{base64}\n{END}\n")),
        ("short lines", format!("{BEGIN}\n{narrow}{END}\n")),
        (
            "comments",
            format!("Bag Attributes\n  a: b\n{other}-----\n{ca}end"),
        ),
        (
            "commented out",
            format!("{BOM}# {}\n{ca}", other.replace('\n', "\n # ")),
        ),
        ("twice", ca.repeat(2)),
        ("keys", format!("{parameters}{key}{ca}{encrypted_key}")),
        ("request", format!("{request}{ca}")),
    ] {
        cases.works(case, &with_ca(&server, text));
    }
    let latin_1 = [b"# Z\xfcrich\n", ca.as_bytes()].concat();
    cases.works("Latin-1 comment", &with_ca(&server, latin_1));
}

#[test]
fn no_certificate_is_dropped_in_silence() {
    let certificate = Issued::leaf("node", &["127.0.0.1"], None);
    let files = certificate.served_with(&[]);
    let server = start_tls_server(&files);
    let ca = certificate.pem();
    let other = Issued::ca("other", &[], None).pem();
    let base64 = base64_of(&other);
    let section = |body: &str| format!("{BEGIN}\n{body}\n{END}\n");
    let mut cases = Cases::new();
    for (case, damaged) in [
        ("no BEGIN", other.replace(BEGIN, "")),
        ("no END", other.replace(END, "")),
        (
            "short BEGIN",
            other.replace(BEGIN, &BEGIN[..BEGIN.len() - 1]),
        ),
        ("short END", other.replace(END, &END[..END.len() - 1])),
        (
            "another END",
            other.replace(END, "-----END PRIVATE KEY-----"),
        ),
        ("spaces", other.replace('\n', " ")),
        ("backslash-n", other.replace('\n', "\\n")),
        ("only Base64", format!("{base64}\n")),
        ("typographic dashes", other.replace("-----", "——")),
        ("no-break spaces", other.replace(' ', "\u{a0}")),
        ("typo", other.replace("CERTIFICATE", "CERTIFICAT")),
        ("empty", section("")),
        ("not Base64", section(&format!("{TOKEN}!!!!{base64}"))),
        (
            "stray character",
            section(&format!("{}*{}", &base64[..8], &base64[8..])),
        ),
        ("lost character", section(&base64[1..])),
        (
            "lost line",
            section(&[&base64[..64], &base64[128..]].concat()),
        ),
        ("not X.509", section(TOKEN)),
        (
            "key as a certificate",
            section(&base64_of(&certificate.key_pem())),
        ),
        (
            "trusted",
            other.replace("CERTIFICATE", "TRUSTED CERTIFICATE"),
        ),
        ("X509", other.replace("CERTIFICATE", "X509 CERTIFICATE")),
        ("PKCS7", other.replace("CERTIFICATE", "PKCS7")),
    ] {
        for (place, text) in [
            ("first", damaged.clone() + &ca),
            ("last", ca.clone() + &damaged),
        ] {
            cases.refused(
                &format!("{case}, {place}"),
                &with_ca(&server, text),
                &["PEM"],
            );
        }
    }
    for (case, bytes) in [
        ("empty file", Vec::new()),
        ("a token", TOKEN.into()),
        ("only a key", certificate.key_pem().into()),
        ("only Base64", base64_of(&ca).into()),
        ("DER", certificate.der().into()),
        ("UTF-16", utf16(&ca)),
    ] {
        cases.refused(case, &with_ca(&server, bytes), &["PEM"]);
    }
}

/// Windows PowerShell's `>>` writes UTF-16, and many CAs offer their certificates in DER.
#[test]
fn certificate_appended_in_utf_16_or_der_is_not_taken_for_a_comment() {
    let certificate = Issued::leaf("node", &["127.0.0.1"], None);
    let files = certificate.served_with(&[]);
    let server = start_tls_server(&files);
    let other = Issued::ca("other", &[], None);
    let mut cases = Cases::new();
    for (case, appended) in [("UTF-16", utf16(&other.pem())), ("DER", other.der().into())] {
        let config = with_ca(&server, [certificate.pem().into(), appended].concat());
        cases.refused(case, &config, &["PEM"]);
    }
}
