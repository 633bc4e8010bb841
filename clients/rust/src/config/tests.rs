use super::*;

const HEX: &str = "ff4d4698ae53ede382f96885dadeba243d2d124ded967b336908d003 99c87b97";

fn hex() -> String {
    HEX.replace(' ', "")
}

fn refusal(builder: Builder) -> ConfigError {
    builder.connect().expect_err("connect() should fail")
}

#[test]
fn neither_errors_nor_debug_output_quote_a_misplaced_secret() {
    let (token, dir) = (hex(), tempfile::tempdir().unwrap());
    let file = dir.path().join("wrong");
    let builder = || Builder::new(vec!["localhost:1".into()], None);
    let mut texts = Vec::new();
    std::fs::write(&file, format!("-----BEGIN PRIVATE KEY----- {token} ---")).unwrap();
    for builder in [
        builder().token_file(&token),
        builder().tls_ca(&token),
        builder().tls_ca(&file),
    ] {
        texts.push(format!("{builder:?}"));
        let error = refusal(builder);
        texts.push(format!("{error} {error:?}"));
    }
    for line in [format!("{token} = 1"), format!("token_file = '{token}'")] {
        std::fs::write(&file, format!("connect = []\n{line}")).unwrap();
        texts.push(format!("{:?}", ConfigFile::load(&file)));
    }
    texts.push(format!("{:?}", ConfigFile::load(&token)));
    texts.push(format!("{:?}", parse_address(&token)));
    let numbers = format!("{:?}", &token.as_bytes()[..8]);
    for text in texts {
        assert!(!text.contains(&token[..8]), "{text}");
        assert!(!text.contains(numbers.trim_matches(['[', ']'])), "{text}");
    }
}

#[test]
fn validates_addresses() {
    for good in [
        "127.0.0.1:5225",
        "localhost:1",
        "[::1]:65535",
        "a.example:5225",
    ] {
        assert!(parse_address(good).is_ok(), "{good}");
    }
    for bad in [
        "",
        "host",
        "host:",
        ":5225",
        "host:0",
        "host:65536",
        "host:+1",
        "::1:5225",
        "[::1]",
        "[::1]5225",
        "[host]:1",
        "ho st:1",
        "127.1:1",
        "a:b:1",
    ] {
        assert!(parse_address(bad).is_err(), "{bad:?}");
    }
    let error = parse_address("tcp://me:secret@host:1")
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("URL") && !error.contains("secret"),
        "{error}"
    );
    let longest = format!("{}h:1", "h.".repeat(126));
    assert!(parse_address(&longest).is_ok());
    assert!(parse_address(&format!("h{longest}")).is_err());
}

#[test]
fn a_final_dot_is_dialed_but_not_verified() {
    let builder = Builder::new(vec!["Node.Example.com.:1".into()], None);
    let addresses = builder.normalized_addresses().unwrap();
    assert_eq!(addresses, ["node.example.com.:1"]);
    let settings = Settings {
        token: Token(hex().as_bytes().into()),
        fingerprint: single_fingerprint(),
        tls: None,
        max_pending: 1,
        mode: Mode::Single,
        server_name: None,
        on_event: None,
        fake: None,
    };
    let name = settings.check_address(&addresses[0]).unwrap();
    assert_eq!(name.to_str(), "node.example.com");
}

#[test]
fn validates_cluster_addresses_and_fingerprint() {
    let addresses = |count: usize| (0..count).map(|n| format!("127.0.0.1:{}", 5225 + n));
    for count in [0, SEEDS_MAX + 1] {
        let refused = refusal(Client::cluster(addresses(count), hex()));
        assert!(matches!(refused, ConfigError::AddressCount(found) if found == count));
    }
    let twice = ["h:1", "h:2", "h:1"];
    let refused = refusal(Client::cluster(twice, hex()));
    assert!(matches!(refused, ConfigError::SameAddress(_)));
    for bad in [
        String::new(),
        hex()[1..].to_owned(),
        format!("{}0", hex()),
        HEX[..64].to_owned(),
    ] {
        let refused = refusal(Client::cluster(addresses(3), bad));
        assert!(matches!(refused, ConfigError::Fingerprint));
    }
    for count in [3, 5] {
        // `NoRuntime` is checked last, so getting it shows that the config is valid.
        let refused = refusal(Client::cluster(addresses(count), hex()));
        assert!(matches!(refused, ConfigError::NoRuntime), "{refused}");
    }
}

#[test]
fn validates_the_token() {
    let here = || Client::single("127.0.0.1:5225");
    assert!(matches!(refusal(here()), ConfigError::NoRuntime));
    assert!(matches!(
        refusal(here().token("0123456789abcdef")),
        ConfigError::NoRuntime
    ));
    let refused = refusal(here().token("0123456789abcde"));
    assert!(matches!(refused, ConfigError::TokenTooShort { bytes: 15 }));
    let refused = refusal(Client::single("10.0.0.1:5225"));
    assert!(matches!(refused, ConfigError::TokenMissing { .. }));
    let dir = tempfile::tempdir().expect("temp dir");
    let file = dir.path().join("token");
    let refused = refusal(here().token_file(&file));
    assert!(matches!(refused, ConfigError::File { .. }));
    for (text, is_good) in [
        ("0123456789abcdef\n", true),
        ("0123456789abcde\n", false),
        ("\n", false),
    ] {
        std::fs::write(&file, text).expect("written");
        let refused = refusal(here().token_file(&file));
        assert_eq!(
            matches!(refused, ConfigError::NoRuntime),
            is_good,
            "{text:?}: {refused}"
        );
    }
}

#[test]
fn validates_max_pending() {
    let with = |count| refusal(Client::single("127.0.0.1:1").max_pending(count));
    for bad in [0, MAX_PENDING_MAX + 1] {
        assert!(matches!(with(bad), ConfigError::MaxPending(_)));
    }
    for good in [1, MAX_PENDING_MAX] {
        assert!(matches!(with(good), ConfigError::NoRuntime));
    }
}

#[test]
fn validates_tls_settings() {
    let dir = tempfile::tempdir().expect("temp dir");
    let file = dir.path().join("ca.pem");
    let here = || Client::single("127.0.0.1:5225").tls_ca(&file);
    assert!(matches!(refusal(here()), ConfigError::CaFile { .. }));
    std::fs::write(&file, "no certificate").expect("written");
    assert!(matches!(refusal(here()), ConfigError::CaFile { .. }));
    let made = rcgen::generate_simple_self_signed(vec!["a.example".to_owned()]).expect("made");
    std::fs::write(&file, made.cert.pem()).expect("written");
    assert!(matches!(refusal(here()), ConfigError::NoRuntime));
    let refused = refusal(here().tls_server_name("not a name"));
    assert!(matches!(refused, ConfigError::ServerName(_)));
}

#[test]
fn debug_output_hides_the_token() {
    let builder = Client::single("127.0.0.1:5225").token("a-very-secret-token");
    assert!(!format!("{builder:?}").contains("secret"));
}

#[test]
fn fingerprint_round_trips() {
    let fingerprint: Fingerprint = hex().parse().expect("32 bytes");
    assert_eq!(fingerprint.to_string(), hex());
    assert_eq!(*fingerprint.bytes(), single_fingerprint());
}

#[test]
fn validates_name_and_silence_timeout() {
    let builder = || Client::single("127.0.0.1:1");
    for name in ["x".repeat(65), "a\n".into(), "é".into()] {
        assert!(matches!(refusal(builder().name(name)), ConfigError::Name));
    }
    assert!(is_valid_client_name(&default_name(&"hôte".repeat(40))));
    for timeout in [SILENCE_TIMEOUT_MIN / 2, SILENCE_TIMEOUT_MAX * 2] {
        let error = refusal(builder().silence_timeout(timeout));
        assert!(matches!(error, ConfigError::SilenceTimeout(_)));
    }
}

#[test]
fn loads_a_config_file() {
    let dir = tempfile::tempdir().unwrap();
    let load = |line: &str| {
        let path = dir.path().join("client.toml");
        std::fs::write(&path, format!("connect = ['a:1']\n{line}")).unwrap();
        ConfigFile::load(path)
    };
    let recovery = |line| load(line).unwrap().builder().unwrap().recovery;
    assert_eq!(recovery(""), Recovery::Cancel);
    assert_eq!(recovery("resume = true"), Recovery::Resume);
    assert_eq!(
        load("tls_ca = 'ca.pem'").unwrap().tls_ca,
        Some(dir.path().join("ca.pem"))
    );
    let error = load("token = 'hunter2'").unwrap_err().to_string();
    assert!(
        error.contains("line 2") && !error.contains("hunter2"),
        "{error}"
    );
}
