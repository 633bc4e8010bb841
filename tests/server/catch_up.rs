//! A follower behind a slow link catches up while the leader keeps compacting its log.

use ticketing_harness::cluster::edit_config;
use ticketing_harness::{Cluster, FaultProxy, NetworkFault, RawClient, repeat_until, wait_until};
use ticketing_protocol::Reply;

const INSTALLING: &str = "installing the leader's snapshot";

/// A cluster with a 600 kB snapshot, which one stopped follower needs.
struct Lagging {
    cluster: Cluster,
    follower: usize,
    client: Option<RawClient>,
    /// Every peer connection passes through one of these.
    proxies: Vec<FaultProxy>,
    _runtime: tokio::runtime::Runtime,
}

impl Lagging {
    fn start(settings: &str) -> Self {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let mut cluster = Cluster::create().unwrap();
        let proxy = |slot| runtime.block_on(FaultProxy::to(cluster.peer(slot)));
        let proxies: Vec<FaultProxy> = (0..3).map(proxy).collect();
        let list = |addresses: [String; 3]| format!("addresses = {addresses:?}");
        let direct = list([0, 1, 2].map(|slot| cluster.peer(slot).to_string()));
        // A node advertises its listed address only if that is a name.
        let proxied =
            list([0, 1, 2].map(|slot| format!("localhost:{}", proxies[slot].address.port())));
        let log =
            format!("log.segment_bytes = 262144\nlog.snapshot_log_bytes = 524288\n{settings}");
        cluster.add_settings(&log).unwrap();
        for slot in 0..3 {
            edit_config(&cluster.node_dir(slot), &[(&direct, &proxied)]).unwrap();
        }
        cluster.start_all().unwrap();
        let follower = (cluster.leader().unwrap() + 1) % 3;
        cluster.kill(follower).unwrap();
        let mut lagging = Self {
            cluster,
            follower,
            client: None,
            proxies,
            _runtime: runtime,
        };
        for _ in 0..20 {
            lagging.acquire(200, 250);
        }
        // Four snapshots cover more log than a leader keeps for a follower that merely lags.
        lagging.load_until("the log is compacted", |cluster, _| {
            let log = cluster.log(cluster.leader().unwrap());
            log.matches("snapshot written").count() >= 4
        });
        lagging
    }

    fn start_follower(&mut self, bytes_per_second: u32) {
        self.set(NetworkFault::Throttle(bytes_per_second));
        self.cluster.spawn(self.follower).unwrap();
    }

    fn set(&self, fault: NetworkFault) {
        self.proxies.iter().for_each(|proxy| proxy.set(fault));
    }

    /// Requests `count` new keys from the leader, and waits for the replies.
    fn acquire(&mut self, count: usize, lease_s: u8) {
        let connect = || {
            self.cluster
                .connect(self.cluster.leader().unwrap())
                .unwrap()
        };
        let mut client = self.client.take().unwrap_or_else(connect);
        let width = if count > 1 { 128 } else { 1 };
        let keys: Vec<String> = (0..count)
            .map(|_| format!("{:0width$x}", fastrand::u64(..)))
            .collect();
        client.send_acquires(&keys, 0, lease_s);
        let replies = std::iter::repeat_with(|| client.reply());
        let mut replies = replies
            .filter(|reply| !matches!(reply, Reply::Leader { .. }))
            .take(count);
        if replies.all(|reply| matches!(reply, Reply::Acquired { .. } | Reply::Busy { .. })) {
            self.client = Some(client);
        }
    }

    fn load_until(&mut self, condition: &str, is_met: impl Fn(&Cluster, usize) -> bool) {
        repeat_until(condition, || {
            (0..20).for_each(|_| self.acquire(1, 1));
            is_met(&self.cluster, self.follower)
        });
    }
}

fn term(cluster: &Cluster) -> u64 {
    cluster.terms().into_iter().max().flatten().unwrap()
}

#[test]
#[ignore = "slow: make slow-tests"]
fn needs_only_one_snapshot() {
    let mut lagging = Lagging::start("");
    let first_term = term(&lagging.cluster);
    lagging.start_follower(250_000);
    lagging.load_until("the follower catches up", |cluster, follower| {
        let commit = |slot| cluster.status_field(slot, "commit_index");
        let leader = commit(cluster.leader().unwrap());
        commit(follower)
            .zip(leader)
            .is_some_and(|(follower, leader)| follower + 100 > leader)
    });
    // Only a new leader may lack the entries.
    let leaders = term(&lagging.cluster) - first_term + 1;
    let installs = lagging
        .cluster
        .log(lagging.follower)
        .matches(INSTALLING)
        .count();
    assert!(
        (1..=leaders).contains(&(installs as u64)),
        "{installs} snapshots from {leaders} leaders"
    );
}

#[test]
#[ignore = "slow: make slow-tests"]
fn leader_names_the_limit_that_prevents_it() {
    let mut lagging = Lagging::start("log.catch_up_bytes = 0");
    let has_warned = |cluster: &Cluster| {
        cluster
            .logs()
            .any(|(_, log)| log.contains("raise log.catch_up_bytes"))
    };
    // The slow links can cause an election. A new leader knows nothing of the transfer, so repeat it.
    let warned = (0..5).any(|_| {
        lagging.cluster.leader().unwrap();
        let (first_term, follower) = (term(&lagging.cluster), lagging.follower);
        // Kill the follower in the middle of a transfer, which at this rate takes half a minute.
        lagging.start_follower(20_000);
        let cluster = &mut lagging.cluster;
        wait_until("the leader reaches the follower", || {
            cluster.is_connected(cluster.leader().unwrap(), follower)
        });
        cluster.kill(follower).unwrap();
        lagging.set(NetworkFault::None);
        lagging.load_until("the leader warns or is replaced", |cluster, _| {
            has_warned(cluster) || term(cluster) > first_term
        });
        has_warned(&lagging.cluster)
    });
    assert!(warned, "every attempt ended in an election");
}
