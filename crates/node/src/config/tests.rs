use super::*;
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
                admin = \"0.0.0.0:7225\"\n[limits]\nconnections = 0\nwait_margin_ms = 70000\n";
    let refused = parse(text).expect_err("must be refused");
    let all: Vec<&str> = refused.iter().collect();
    for part in [
        "shards = 65",
        "connections = 0",
        "wait_margin_ms = 70000",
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
fn validates_timeouts_and_scrubbing() {
    for (section, name, range, others) in [
        (
            "raft",
            "election_timeout_ms",
            limits::ELECTION_TIMEOUT_MS,
            "heartbeat_interval_ms = 10",
        ),
        (
            "raft",
            "heartbeat_interval_ms",
            limits::HEARTBEAT_INTERVAL_MS,
            "election_timeout_ms = 2000",
        ),
        ("raft", "disk_timeout_ms", limits::DISK_TIMEOUT_MS, ""),
        ("log", "scrub_interval_ms", limits::SCRUB_INTERVAL_MS, ""),
        (
            "log",
            "scrub_bytes_per_second",
            limits::SCRUB_BYTES_PER_SECOND,
            "",
        ),
    ] {
        let text = |value| format!("{SMALLEST}[{section}]\n{name} = {value}\n{others}");
        let (start, end) = range.into_inner();
        assert!(
            parse(&text(start)).is_ok() && parse(&text(end)).is_ok(),
            "{name}"
        );
        for value in [start - 1, end + 1] {
            assert!(
                problems_of(&text(value))
                    .contains(&format!("{name} = {value}: must be {start} to {end}"))
            );
        }
    }
    let refused = problems_of(&format!("{SMALLEST}[raft]\nheartbeat_interval_ms = 61"));
    assert!(refused.contains("at least 5 times"), "{refused}");
}

#[test]
fn enforces_limit_ranges() {
    let cases = [
        ("connections", limits::CONNECTIONS),
        ("unauthenticated_connections", limits::UNAUTHENTICATED),
        ("handshake_ms", limits::HANDSHAKE_MS),
        ("requests_in_flight", limits::IN_FLIGHT),
        ("output_bytes", limits::OUTPUT_BYTES),
        ("locks_per_shard", limits::LOCKS_PER_SHARD),
        ("waiters_per_shard", limits::WAITERS_PER_SHARD),
        ("waiters_per_key", limits::WAITERS_PER_KEY),
        ("wait_margin_ms", limits::WAIT_MARGIN_MS),
        ("resume_grace_ms", limits::RESUME_GRACE_MS),
        ("client_silence_ms", limits::CLIENT_SILENCE_MS),
        ("queue_delay_ms", limits::QUEUE_DELAY_MS),
    ];
    for (name, range) in cases {
        let with = |value: i64| {
            let more = if name == "unauthenticated_connections" {
                format!("connections = {}\n", limits::CONNECTIONS.end())
            } else {
                String::new()
            };
            parse(&format!("{SMALLEST}[limits]\n{name} = {value}\n{more}"))
        };
        let (low, high) = (i64::from(*range.start()), i64::from(*range.end()));
        assert!(with(low).is_ok(), "{name} = {low}");
        assert!(with(high).is_ok(), "{name} = {high}");
        assert!(with(low - 1).is_err(), "{name} = {}", low - 1);
        assert!(with(high + 1).is_err(), "{name} = {}", high + 1);
    }
}

#[test]
fn enforces_shard_range() {
    for (shards, valid) in [(0, false), (1, true), (64, true), (65, false)] {
        let parsed = parse(&format!("{SMALLEST}shards = {shards}\n"));
        assert_eq!(parsed.is_ok(), valid, "shards = {shards}");
    }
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
fn enforces_log_ranges() {
    let with = |name: &str, value: u64| {
        parse(&format!("{SMALLEST}[log]\n{name} = {value}\n")).map(|config| config.log)
    };
    for (name, range) in [
        ("snapshot_log_bytes", limits::SNAPSHOT_LOG_BYTES),
        ("snapshot_log_entries", limits::SNAPSHOT_LOG_ENTRIES),
    ] {
        let (low, high) = (*range.start(), *range.end());
        assert!(
            with(name, low).is_ok() && with(name, high).is_ok(),
            "{name}"
        );
        assert!(
            with(name, low - 1).is_err() && with(name, high + 1).is_err(),
            "{name}"
        );
    }
    let (low, high) = (
        u64::from(*limits::SEGMENT_BYTES.start()),
        u64::from(*limits::SEGMENT_BYTES.end()),
    );
    assert_eq!(
        with("segment_bytes", low).map(|log| log.segment_bytes),
        Ok(65_536)
    );
    assert!(with("segment_bytes", high).is_ok());
    for wrong in [low - 4_096, low + 1, high + 4_096] {
        assert!(with("segment_bytes", wrong).is_err(), "{wrong}");
    }
    assert_eq!(
        parse(SMALLEST).map(|config| config.log),
        Ok(LogConfig::default())
    );
}

#[test]
fn parses_and_validates_cores() {
    let cores = |written: &str| {
        parse(&format!("{SMALLEST}shards = 1\n{written}")).map(|config| config.cores)
    };
    assert_eq!(cores(""), Ok(CoreChoice::Any));
    assert_eq!(cores("cores = \"any\"\n"), Ok(CoreChoice::Any));
    let [first, second, ..] = allowed_cores()[..] else {
        return assert!(cores("cores = \"pinned\"\n").is_err());
    };
    assert_eq!(cores("cores = \"pinned\"\n"), Ok(CoreChoice::Pinned));
    let listed = cores(&format!("cores = [{first}, {second}]\n"));
    assert_eq!(listed, Ok(CoreChoice::These(vec![first, second])));
    for (written, expected) in [
        ("cores = \"all\"\n", "\"any\", \"pinned\", or a list"),
        ("cores = [0]\n", "needs its own core"),
        (&format!("cores = [{first}, {first}]\n"), "twice"),
        ("cores = [100000, 0]\n", "may not run on core"),
    ] {
        let refused = cores(written).expect_err(written).to_string();
        assert!(refused.contains(expected), "{written}: {refused}");
    }
}

#[test]
fn pinned_executors_get_one_allowed_core_each() {
    let allowed = [0, 2, 5];
    assert_eq!(CoreChoice::Any.assign(9, &allowed), Ok(vec![]));
    assert_eq!(CoreChoice::Pinned.assign(2, &allowed), Ok(vec![5, 2]));
    assert!(CoreChoice::Pinned.assign(4, &allowed).is_err());
    let listed = CoreChoice::These(vec![2, 0, 5]);
    assert_eq!(listed.assign(2, &allowed), Ok(vec![2, 0]));
}

#[test]
fn the_default_shard_count_leaves_a_core_for_consensus_and_is_capped() {
    let shards = |memlock_bytes| [1, 2, 5, 8, 64].map(|cores| default_shards(cores, memlock_bytes));
    assert_eq!(shards(None), [1, 1, 4, 7, 8]);
    assert_eq!(shards(Some(limits::MEMLOCK_LARGE_BYTES)), [1, 1, 4, 7, 8]);
    assert_eq!(
        shards(Some(limits::MEMLOCK_LARGE_BYTES - 1)),
        [1, 1, 4, 4, 4]
    );
}

#[test]
fn rejects_listeners_that_overlap() {
    for admin in ["0.0.0.0", "localhost", "[::ffff:127.0.0.1]"] {
        let refused = problems_of(&format!("{SMALLEST}admin = \"{admin}:5225\"\n"));
        assert!(refused.contains("already used by listen"), "{refused}");
    }
}
