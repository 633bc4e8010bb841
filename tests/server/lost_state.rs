//! Clusters in which several nodes have lost their data, or run on backups of it.

use std::fs;
use std::path::PathBuf;

use ticketing_harness::process::copy_dir;
use ticketing_harness::{Cluster, Result, Signal, secs, wait_for};
use ticketing_protocol::Reply;

const ALL: [usize; 3] = [0, 1, 2];

#[test]
fn first_election_waits_for_every_voter() -> Result {
    let mut cluster = Cluster::create()?;
    back_up(&cluster, &ALL, "init")?;
    cluster.start_node(0)?;
    wait_blocked(&cluster, 0, "waiting for slot 1, slot 2:")?;
    cluster.start_node(1)?;
    assert_no_election(&cluster, &[0, 1], "waiting for slot 2:")?;
    // Nothing can be lost yet, so a host may still be provisioned again.
    cluster.kill(1)?;
    restore(&mut cluster, &[1], "init")?;
    cluster.spawn(2)?;
    hold(&cluster, "seat");
    cluster.wait_until("all nodes are connected", || {
        cluster.is_connected(0, 1) && cluster.is_connected(1, 2)
    })
}

#[test]
#[ignore = "slow: make slow-tests"]
fn wiped_majority_never_bootstraps_again() -> Result {
    let mut cluster = Cluster::create()?;
    back_up(&cluster, &ALL, "init")?;
    cluster.start_all()?;
    hold(&cluster, "seat");
    let leader = cluster.leader()?;
    let followers = others(leader);
    kill(&mut cluster, &followers)?;
    restore(&mut cluster, &followers, "init")?;
    assert_no_election(&cluster, &followers, &format!("slot {leader} refuses it"))?;

    // The two need not meet the third node to stay out.
    kill(&mut cluster, &ALL)?;
    restore(&mut cluster, &followers, "init")?;
    assert_no_election(&cluster, &followers, &format!("waiting for slot {leader}:"))
}

#[test]
#[ignore = "slow: make slow-tests"]
fn restored_majority_stays_out_through_restarts() -> Result {
    let mut cluster = Cluster::start()?;
    hold(&cluster, "before");
    let (witness, restored) = (0, others(0));
    kill(&mut cluster, &restored)?;
    back_up(&cluster, &restored, "old")?;
    restored
        .iter()
        .try_for_each(|&slot| cluster.start_node(slot))?;
    let token = hold(&cluster, "seat");
    wait_connected(&cluster, witness, &restored)?;
    kill(&mut cluster, &restored)?;
    back_up(&cluster, &restored, "current")?;
    restore(&mut cluster, &restored, "old")?;
    wait_refusals_saved(&cluster, &restored)?;
    // These restarts take the start counters past the ones that the witness has seen.
    for _ in 0..3 {
        kill(&mut cluster, &restored)?;
        restored
            .iter()
            .try_for_each(|&slot| cluster.start_node(slot))?;
    }
    assert_no_election(&cluster, &restored, "restored backup")?;
    kill(&mut cluster, &ALL)?;
    restored
        .iter()
        .try_for_each(|&slot| cluster.start_node(slot))?;
    assert_no_election(&cluster, &restored, "slot 0 refuses it")?;

    // If the wrong volumes were mounted, mounting the right ones is enough.
    kill(&mut cluster, &restored)?;
    restore(&mut cluster, &restored, "current")?;
    cluster.start_node(witness)?;
    assert_held(&cluster, "seat", token)
}

#[test]
#[ignore = "slow: make slow-tests"]
fn follower_detects_backups_of_running_nodes() -> Result {
    let mut cluster = Cluster::start()?;
    hold(&cluster, "before");
    let witness = others(cluster.leader()?)[0];
    let restored = others(witness);
    // Like a volume snapshot, this leaves the processes, and so their start counters, unchanged.
    for &slot in &restored {
        cluster.signal(slot, Signal::STOP)?;
        back_up(&cluster, &[slot], "old")?;
        cluster.signal(slot, Signal::CONT)?;
    }
    hold(&cluster, "seat");
    wait_progress_saved(&cluster, witness, 2)?;
    kill(&mut cluster, &restored)?;
    restore(&mut cluster, &restored, "old")?;
    assert_no_election(&cluster, &restored, "lacks entries")
}

#[test]
#[ignore = "slow: make slow-tests"]
fn faulty_peers_do_not_retire_a_healthy_node() -> Result {
    let mut cluster = Cluster::create()?;
    back_up(&cluster, &ALL, "init")?;
    cluster.start_all()?;
    let token = hold(&cluster, "seat");
    kill(&mut cluster, &ALL)?;
    back_up(&cluster, &ALL, "original")?;
    // No node can tell this second cluster from a new one.
    restore(&mut cluster, &ALL, "init")?;
    hold(&cluster, "seat");
    cluster.kill(0)?;
    restore(&mut cluster, &[0], "original")?;
    assert_no_election(&cluster, &ALL, "refuses it")?;
    wait_refusals_saved(&cluster, &[0])?;

    kill(&mut cluster, &[1, 2])?;
    restore(&mut cluster, &[1, 2], "original")?;
    assert_held(&cluster, "seat", token)?;
    cluster.wait_until("the refusals are lifted", || {
        !has_saved_refusal(&cluster, 0)
    })
}

#[test]
fn forked_logs_are_never_merged() -> Result {
    // Split votes can keep the two histories from sharing a term. Raft then repairs the logs.
    for _ in 0..10 {
        if fork_in_one_term()? {
            return Ok(());
        }
    }
    Err("no term had two leaders".to_owned())
}

fn fork_in_one_term() -> Result<bool> {
    let mut cluster = Cluster::create()?;
    cluster.bootstrap()?;
    back_up(&cluster, &[1], "old")?;
    [0, 1]
        .into_iter()
        .try_for_each(|slot| cluster.start_node(slot))?;
    hold(&cluster, "seat");
    let term = cluster.terms()[0];
    kill(&mut cluster, &[0, 1])?;
    // Slot 2 missed that run, so it cannot tell that slot 1 has forgotten it.
    restore(&mut cluster, &[1], "old")?;
    cluster.start_node(2)?;
    hold(&cluster, "seat");
    if cluster.terms()[2] != term {
        return Ok(false);
    }
    kill(&mut cluster, &[1, 2])?;
    [0, 2]
        .into_iter()
        .try_for_each(|slot| cluster.start_node(slot))?;
    wait_blocked(&cluster, 0, "the logs have forked")?;
    assert!(!cluster.is_connected(0, 2));
    Ok(true)
}

#[test]
fn wiped_node_does_not_refuse_a_peer_that_got_its_data_back() -> Result {
    let mut cluster = Cluster::create()?;
    back_up(&cluster, &ALL, "init")?;
    cluster.start_all()?;
    let token = hold(&cluster, "seat");
    kill(&mut cluster, &[1, 2])?;
    back_up(&cluster, &[1], "current")?;
    restore(&mut cluster, &[1, 2], "init")?;
    wait_refusals_saved(&cluster, &[1, 2])?;
    wait_connected(&cluster, 2, &[1])?;
    // A deleted record of a refusal comes back.
    fs::remove_file(data_dir(&cluster, 2).join("peers")).expect("remove the file");
    wait_refusals_saved(&cluster, &[2])?;
    cluster.kill(1)?;
    restore(&mut cluster, &[1], "current")?;
    // Slot 2 exits once it has admitted slot 1, which makes a majority that refuses it.
    assert_eq!(cluster.wait_exit(2)?.code(), Some(19));
    assert_held(&cluster, "seat", token)
}

#[test]
fn operator_clears_the_refusals_of_stopped_nodes() -> Result {
    let mut cluster = Cluster::create()?;
    cluster.bootstrap()?;
    back_up(&cluster, &[1, 2], "old")?;
    cluster.start_all()?;
    wait_connected(&cluster, 0, &[1, 2])?;
    kill(&mut cluster, &[1, 2])?;
    restore(&mut cluster, &[1, 2], "old")?;
    wait_refusals_saved(&cluster, &[1, 2])?;
    cluster.kill(0)?;
    for slot in [1, 2] {
        let dir = data_dir(&cluster, slot);
        let clear = ["clear-refusals", dir.to_str().unwrap()];
        let error = cluster.command(&clear).unwrap_err();
        assert!(error.contains("in use"), "{error}");
        cluster.kill(slot)?;
        assert_eq!(cluster.command(&clear)?.trim(), "refusals cleared: 1");
        let peers = fs::read(dir.join("peers")).unwrap();
        assert_eq!(peers.len(), 4096 + 2 * 80, "the peers' histories must stay");
        cluster.start_node(slot)?;
    }
    hold(&cluster, "seat");
    Ok(())
}

pub fn others(slot: usize) -> [usize; 2] {
    [(slot + 1) % 3, (slot + 2) % 3]
}

pub fn data_dir(cluster: &Cluster, slot: usize) -> PathBuf {
    cluster.node_dir(slot).join("data")
}

fn has_saved_refusal(cluster: &Cluster, slot: usize) -> bool {
    // Refusals follow the peer records, which byte 48 counts. These tests remove no member.
    fs::read(data_dir(cluster, slot).join("peers"))
        .is_ok_and(|bytes| bytes.len() > 4096 + 80 * usize::from(bytes[48]))
}

pub fn kill(cluster: &mut Cluster, slots: &[usize]) -> Result {
    slots.iter().try_for_each(|&slot| cluster.kill(slot))
}

fn back_up(cluster: &Cluster, slots: &[usize], name: &str) -> Result {
    let copy =
        |&slot: &usize| copy_dir(&data_dir(cluster, slot), &cluster.node_dir(slot).join(name));
    slots.iter().try_for_each(copy)
}

/// Starts stopped nodes on copies of a backup.
fn restore(cluster: &mut Cluster, slots: &[usize], name: &str) -> Result {
    for &slot in slots {
        fs::remove_dir_all(data_dir(cluster, slot)).expect("remove the data directory");
        copy_dir(&cluster.node_dir(slot).join(name), &data_dir(cluster, slot))?;
        cluster.start_node(slot)?;
    }
    Ok(())
}

/// Sends an acquire to each node in turn, until a leader replies to it.
fn acquire(cluster: &Cluster, key: &str) -> Reply {
    wait_for("a leader replies", || {
        let mut clients = ALL.iter().filter_map(|&slot| cluster.connect(slot).ok());
        clients.find_map(|mut client| match client.acquire(key, 0, 250) {
            reply @ (Reply::Acquired { .. } | Reply::Busy { .. }) => Some(reply),
            _ => None,
        })
    })
}

pub fn hold(cluster: &Cluster, key: &str) -> u64 {
    wait_for("the key is granted", || match acquire(cluster, key) {
        Reply::Acquired { token, .. } => Some(token),
        _ => None,
    })
}

pub fn assert_held(cluster: &Cluster, key: &str, token: u64) -> Result {
    assert!(matches!(acquire(cluster, key), Reply::Busy { .. }));
    let listing = cluster.command(&["locks", "--key", key, "--admin", &cluster.admins()])?;
    assert!(listing.contains(&token.to_string()), "{listing}");
    Ok(())
}

/// Waits until `witness` has saved that `count` of its peers have persisted every committed entry.
pub fn wait_progress_saved(cluster: &Cluster, witness: usize, count: usize) -> Result {
    let peers = data_dir(cluster, witness).join("peers");
    let committed = wait_for("the commit index is known", || {
        cluster.status_field(cluster.leader().ok()?, "commit_index")
    });
    cluster.wait_until("the witness has saved its peers' progress", || {
        // Each 80-byte record follows the header block, and ends with the peer's durable commit.
        let bytes = fs::read(&peers).unwrap_or_default();
        let records = bytes.get(4096..).unwrap_or_default().chunks_exact(80);
        let saved = records.filter_map(|record| record.last_chunk().copied());
        saved
            .filter(|&index| u64::from_le_bytes(index) >= committed)
            .count()
            == count
    })
}

fn wait_connected(cluster: &Cluster, slot: usize, peers: &[usize]) -> Result {
    cluster.wait_until("the peers are connected", || {
        peers.iter().all(|&peer| cluster.is_connected(slot, peer))
    })
}

fn wait_refusals_saved(cluster: &Cluster, slots: &[usize]) -> Result {
    cluster.wait_until("the refusals are saved", || {
        slots.iter().all(|&slot| has_saved_refusal(cluster, slot))
    })
}

fn is_blocked(cluster: &Cluster, slot: usize, cause: &str) -> Option<bool> {
    let status = cluster.status(slot)?;
    Some(
        status["cluster"]["blocked"]
            .as_str()
            .is_some_and(|text| text.contains(cause)),
    )
}

/// Waits until both the status and the log of a node give `cause` for staying out of elections.
fn wait_blocked(cluster: &Cluster, slot: usize, cause: &str) -> Result {
    cluster.wait_until(&format!("slot {slot} reports {cause:?}"), || {
        is_blocked(cluster, slot, cause) == Some(true) && cluster.log(slot).contains(cause)
    })
}

/// Checks that the nodes report `cause`, and then hold no election for several election timeouts.
pub fn assert_no_election(cluster: &Cluster, slots: &[usize], cause: &str) -> Result {
    slots
        .iter()
        .try_for_each(|&slot| wait_blocked(cluster, slot, cause))?;
    let term = cluster.terms().into_iter().max();
    std::thread::sleep(secs(1));
    assert_eq!(cluster.terms().into_iter().max(), term);
    for &slot in slots {
        wait_blocked(cluster, slot, cause)?;
        let reply = cluster.connect(slot)?.acquire("seat", 0, 1);
        assert!(matches!(reply, Reply::Error { .. }), "{reply:?}");
    }
    Ok(())
}
