use super::*;
use crate::limits;
use std::fs;

fn parse(text: &str) -> Result<Config, Problems> {
    let dir = tempfile::tempdir().expect("temp dir");
    let path = dir.path().join("ticketing.toml");
    fs::write(&path, text).expect("written");
    Config::from_file(&path)
}

const SMALLEST: &str = "mode = \"single\"\nlisten = \"127.0.0.1:5225\"\ndata_dir = \"data\"\n";

fn problems_of(text: &str) -> String {
    parse(text).expect_err("must be refused").to_string()
}

#[test]
fn minimal_file_has_defaults_and_relative_paths() {
    let dir = tempfile::tempdir().expect("temp dir");
    let path = dir.path().join("ticketing.toml");
    fs::write(&path, SMALLEST).expect("written");
    let config = Config::from_file(&path).expect("valid");
    assert_eq!(config.data_dir, dir.path().join("data"));
    assert_eq!(config.durability, Durability::Sync);
    assert_eq!(config.limits, Limits::default());
    assert!(config.credentials.is_open());
}

#[test]
fn reports_all_problems_at_once() {
    let text = "mode = \"single\"\nlisten = \"0.0.0.0:5225\"\ndata_dir = \"data\"\nshards = 65\n\
                admin = \"0.0.0.0:7225\"\n[limits]\nconnections = 0\nqueue_delay_ms = 70000\n";
    let refused = parse(text).expect_err("must be refused");
    let all: Vec<&str> = refused.iter().collect();
    for part in [
        "shards = 65",
        "connections = 0",
        "queue_delay_ms = 70000",
        "token",
        "admin",
    ] {
        assert!(all.iter().any(|p| p.contains(part)), "{part} in {all:?}");
    }
}

#[test]
fn syntax_errors_name_the_line() {
    let refused = problems_of(&format!("{SMALLEST}listn = 3\n"));
    assert!(
        refused.contains("line 4") && refused.contains("listn"),
        "{refused}"
    );
    let refused = problems_of(&format!("{SMALLEST}shards = \"two\"\n"));
    assert!(refused.contains("line 4"), "{refused}");
}

#[test]
fn range_errors_give_the_range_of_the_setting() {
    let mut cases = vec![("shards".to_owned(), 1..=64)];
    for section in [Limits::SECTION, LogConfig::SECTION, RaftConfig::SECTION] {
        let settings = section.settings.iter();
        cases
            .extend(settings.map(|it| (format!("{}.{}", section.name, it.name), it.range.clone())));
    }
    for (name, range) in cases {
        let (start, end) = range.into_inner();
        let other = match name.as_str() {
            "raft.election_timeout_ms" => "raft.heartbeat_interval_ms = 10",
            "raft.heartbeat_interval_ms" => "raft.election_timeout_ms = 2000",
            _ => "",
        };
        let text = |value| format!("{SMALLEST}{name} = {value}\n{other}");
        for value in [start, end] {
            parse(&text(value)).expect(&name);
        }
        for value in [start - 1, end + 1, -1, i64::MAX] {
            let expected = format!("{name} = {value}: must be {start} to {end}");
            assert_eq!(problems_of(&text(value)), expected);
        }
    }
}

#[test]
fn election_timeout_must_span_five_heartbeats() {
    let refused = problems_of(&format!("{SMALLEST}[raft]\nheartbeat_interval_ms = 61"));
    assert!(refused.contains("at least 5 times"), "{refused}");
}

#[test]
fn constants_are_unknown_keys() {
    let refused = problems_of(&format!("{SMALLEST}[log]\nsegment_bytes = 65536\n"));
    let expected = "line 5: unknown field `segment_bytes`, expected one of `snapshot_log_bytes`";
    assert!(refused.contains(expected), "{refused}");
}

#[test]
fn public_address_requires_a_token() {
    let open = SMALLEST.replace("127.0.0.1", "0.0.0.0");
    let refused = problems_of(&open);
    assert!(refused.contains(CLIENT_TOKEN_VARIABLE), "{refused}");
    assert!(problems_of(&SMALLEST.replace("127.0.0.1", "node-1")).contains(CLIENT_TOKEN_VARIABLE));
    let ipv6 = SMALLEST.replace("127.0.0.1", "[::]");
    assert!(problems_of(&ipv6).contains(CLIENT_TOKEN_VARIABLE));
    assert!(parse(&SMALLEST.replace("127.0.0.1", "[::1]")).is_ok());
}

#[test]
fn parses_and_validates_cores() {
    let cores = |written: &str| {
        parse(&format!("{SMALLEST}shards = 1\n{written}")).map(|config| config.cores)
    };
    assert_eq!(cores(""), Ok(CoreChoice::Any));
    assert_eq!(cores("cores = \"any\"\n"), Ok(CoreChoice::Any));
    assert_eq!(cores("cores = \"pinned\"\n"), Ok(CoreChoice::Pinned));
    let listed = cores("cores = [100000, 0]\n");
    assert_eq!(listed, Ok(CoreChoice::These(vec![100_000, 0])));
    for (written, expected) in [
        ("cores = \"all\"\n", "\"any\", \"pinned\", or a list"),
        ("cores = [0]\n", "needs its own CPU"),
        ("cores = [1, 1]\n", "twice"),
    ] {
        let refused = cores(written).expect_err(written).to_string();
        assert!(refused.contains(expected), "{written}: {refused}");
    }
}

#[test]
fn no_compared_setting_differs_only_by_the_shard_count() {
    let [one, three] = [(1, 300), (3, 100)].map(|(shards, locks)| {
        let limits = format!("locks_per_shard = {locks}");
        let config = parse(&format!("{SMALLEST}shards = {shards}\n[limits]\n{limits}")).unwrap();
        config
            .profile(&config, ticketing_raftlog::ClusterId([0; 16]))
            .settings
    });
    for name in one.keys() {
        assert!(
            ticketing_core::peers::Setting::agree(one.get(name), three.get(name)),
            "{name}"
        );
    }
}

#[test]
fn a_low_memlock_limit_caps_the_default_shard_count() {
    let large = limits::MEMLOCK_LARGE_BYTES;
    let caps = [None, Some(large), Some(large - 1)].map(resources::default_shards_max);
    assert_eq!(caps, [8, 8, 4]);
}

#[test]
fn rejects_listeners_that_overlap() {
    for admin in ["0.0.0.0", "localhost", "[::ffff:127.0.0.1]"] {
        let refused = problems_of(&format!("{SMALLEST}admin = \"{admin}:5225\"\n"));
        assert!(refused.contains("already used by listen"), "{refused}");
    }
}
