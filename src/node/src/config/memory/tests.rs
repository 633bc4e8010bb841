use super::*;

fn budget(limit_mib: u64, shards: u64, written: Limits) -> MemoryBudget {
    let (limit_bytes, is_cgroup, has_tls) = (limit_mib * MIB, true, true);
    MemoryBudget {
        limit_bytes,
        is_cgroup,
        shards,
        has_tls,
        open_files: None,
        written,
    }
}

#[test]
fn defaults_fit_and_are_lowered_only_if_needed() {
    for (limit_mib, shards) in [(128, 1), (128, 16), (1_024, 4), (1 << 16, 8), (1 << 16, 64)] {
        assert_eq!(budget(limit_mib, shards, Limits::default()).check(), Ok(()));
    }
    let large = budget(1 << 17, 8, Limits::default());
    assert_eq!(
        [
            large.connections(),
            large.locks_per_shard(),
            large.waiters_per_shard()
        ],
        [
            CONNECTIONS_DEFAULT,
            LOCKS_PER_SHARD_DEFAULT,
            WAITERS_PER_SHARD_DEFAULT
        ]
    );
}

#[test]
fn defaults_make_way_for_a_setting_until_it_cannot_fit() {
    let with_locks = |locks| {
        let written = Limits {
            locks_per_shard: Some(locks),
            connections: Some(10),
            ..Limits::default()
        };
        budget(128, 2, written)
    };
    assert_eq!(with_locks(25_000).check(), Ok(()));
    assert!(with_locks(25_000).waiters_per_shard() < with_locks(1).waiters_per_shard() / 2);
    let error = with_locks(30_000).check().unwrap_err();
    assert!(error.contains("lower limits.locks_per_shard") && !error.contains("connections"));
}

fn agree(a: MemoryBudget, b: MemoryBudget) -> bool {
    std::iter::zip(a.totals(), b.totals()).all(|(a, b)| Setting::agree(Some(&a.2), Some(&b.2)))
}

#[test]
fn defaults_differ_by_memory_but_not_by_shards() {
    let host = |limit_mib, shards| budget(limit_mib, shards, Limits::default());
    for limit_mib in (8..20).map(|it| 1 << it) {
        for shards in 2..=8 {
            assert!(
                agree(host(limit_mib, 1), host(limit_mib, shards)),
                "{limit_mib} {shards}"
            );
        }
    }
    assert!(agree(host(4_000, 3), host(4_096, 1)));
    assert!(!agree(host(1_024, 1), host(4_096, 4)));
    assert!(!agree(host(1 << 16, 8), host(1 << 15, 8)));
}

#[test]
fn configured_limits_are_compared_in_total() {
    let host = |locks_per_shard, shards| {
        budget(
            1 << 17,
            shards,
            Limits {
                locks_per_shard,
                ..Limits::default()
            },
        )
    };
    for (each, expected) in [
        (332, false),
        (333, true),
        (334, true),
        (335, false),
        (1_000, false),
    ] {
        assert_eq!(agree(host(Some(1_000), 1), host(Some(each), 3)), expected);
    }
    assert!(!agree(host(Some(333), 3), host(Some(334), 3)));
    let doubled = host(Some(2 * LOCKS_PER_SHARD_DEFAULT), 1);
    assert!(agree(doubled, host(None, 2)) && !agree(doubled, host(None, 1)));
}

#[test]
fn the_sizing_guide_has_the_right_figures() {
    let [small, medium, large] = [128, 850, 9 << 10].map(|it| budget(it, 4, Limits::default()));
    assert_eq!(small.waiters_per_shard().next_multiple_of(100), 2_200);
    assert!((1_000_000..1_200_000).contains(&(medium.room_numbers() * 3 / 4)));
    assert_eq!(large.room_numbers(), NUMBERS_MAX);
}

#[test]
fn fewer_shards_are_advised_only_if_they_fit() {
    let error = |limit_mib| {
        budget(limit_mib, 32, Limits::default())
            .check()
            .unwrap_err()
    };
    assert!(error(128).contains("lower shards to "));
    assert!(error(32).ends_with("more memory"));
}

#[test]
fn finds_the_lowest_limit_of_either_cgroup_version() {
    let root = tempfile::tempdir().unwrap();
    for (file, value) in [
        ("slice/memory.max", "300"),
        ("slice/unit/memory.max", "max"),
        ("slice/throttled/memory.high", "200"),
        ("memory/memory.limit_in_bytes", "500"),
    ] {
        let path = root.path().join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, format!("{value}\n")).unwrap();
    }
    for (cgroups, expected) in [
        ("0::/slice/unit", Some(300)),
        ("0::/slice/throttled", Some(200)),
        ("5:cpu:/slice\n4:memory:/docker/1\n0::/", Some(500)),
        ("0::/other", None),
    ] {
        assert_eq!(
            cgroup_limit_bytes(cgroups, root.path()),
            expected,
            "{cgroups}"
        );
    }
}
