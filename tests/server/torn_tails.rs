//! Power losses after which the end of a log is damaged, although it was acknowledged.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use ticketing_harness::{Cluster, Result};
use ticketing_raftlog::LogReader;
use ticketing_raftlog::format::end_marker;
use ticketing_raftlog::fs::Fs;
use ticketing_raftlog::limits::{BLOCK_BYTES, SYNC_CEILING_STEP};
use ticketing_raftlog::{BootId, Position};

use crate::clocks::Machine;
use crate::lost_state::{
    assert_held, assert_no_election, data_dir, hold, kill, others, wait_progress_saved,
};

/// Changes a batch of one block and its end marker.
pub type Damage = fn(&mut [u8]);

pub const FLIPPED_BIT: Damage = |bytes| bytes[100] ^= 1;
pub const ZEROED: Damage = |bytes| bytes.fill(0);
const MARKER_MISSING: Damage = |bytes| bytes[BLOCK_BYTES..].fill(0);
const NEXT_WRITE_TORN: Damage = |bytes| bytes[BLOCK_BYTES..][..512].fill(0xa5);

#[test]
#[ignore = "slow: make slow-tests"]
fn damaged_copy_forms_no_majority_with_a_node_that_missed_the_grant() -> Result {
    for damage in [FLIPPED_BIT, ZEROED] {
        let (_machine, mut cluster, token) = grant_without_slot_2()?;
        damage_tail(&cluster, 1, damage);
        cluster.start_node(2)?;
        // The second start finds a clean log.
        for _ in 0..2 {
            cluster.start_node(1)?;
            assert_no_election(&cluster, &[1, 2], "waiting for slot 0: the end of the log")?;
            cluster.kill(1)?;
        }
        cluster.start_node(1)?;
        cluster.start_node(0)?;
        assert_held(&cluster, "seat", token)?;
        cluster.wait_healthy()?;
    }
    Ok(())
}

#[test]
fn recovers_unaided_when_all_nodes_return_with_torn_tails() -> Result {
    let (_machine, mut cluster, token) = grant_without_slot_2()?;
    for (slot, damage) in [NEXT_WRITE_TORN, FLIPPED_BIT, NEXT_WRITE_TORN]
        .into_iter()
        .enumerate()
    {
        damage_tail(&cluster, slot, damage);
        cluster.start_node(slot)?;
    }
    assert_held(&cluster, "seat", token)?;
    cluster.wait_healthy()
}

#[test]
fn intact_majority_recovers_alone() -> Result {
    let (_machine, mut cluster, token) = grant_without_slot_2()?;
    for slot in [1, 2] {
        damage_tail(&cluster, slot, |_| {});
        cluster.start_node(slot)?;
    }
    assert_held(&cluster, "seat", token)
}

#[test]
#[ignore = "slow: make slow-tests"]
fn recovers_from_one_torn_tail_without_a_node_that_was_already_down() -> Result {
    for (is_leader_torn, damage) in [(true, MARKER_MISSING), (true, ZEROED), (false, ZEROED)] {
        let (machine, mut cluster) = start()?;
        let leader = cluster.leader()?;
        let [follower, absent] = others(leader);
        cluster.kill(absent)?;
        cluster.wait_until("the leader has excluded the absent node", || {
            let reader = LogReader::open(&Fs::os(), &data_dir(&cluster, leader));
            reader.is_ok_and(|it| it.state().exclusion.is_some())
        })?;
        let token = hold(&cluster, "seat");
        kill(&mut cluster, &[leader, follower])?;
        machine.reboot();
        let torn = if is_leader_torn { leader } else { follower };
        damage_tail(&cluster, torn, damage);
        cluster.start_node(leader)?;
        cluster.start_node(follower)?;
        assert_held(&cluster, "seat", token)?;
    }
    Ok(())
}

#[test]
#[ignore = "slow: make slow-tests"]
fn node_that_is_far_past_an_old_tear_needs_no_third_vote() -> Result {
    let (machine, mut cluster) = start()?;
    let leader = cluster.leader()?;
    let [torn, intact] = others(leader);
    cluster.kill(torn)?;
    let mut client = cluster.connect(leader)?;
    let keys = Vec::from_iter((0..256).map(|n| n.to_string()));
    for _ in (0..3 * SYNC_CEILING_STEP / 2).step_by(2 * keys.len()) {
        let tokens = client.hold_all(&keys, 250);
        client.release_all(&keys, &tokens);
    }
    let token = hold(&cluster, "seat");
    kill(&mut cluster, &[leader, intact])?;
    machine.reboot();
    damage_tail(&cluster, torn, FLIPPED_BIT);
    cluster.start_node(torn)?;
    cluster.start_node(intact)?;
    assert_held(&cluster, "seat", token)
}

#[test]
#[ignore = "slow: make slow-tests"]
fn running_leader_repairs_a_follower_whose_vote_then_counts() -> Result {
    let (machine, mut cluster) = start()?;
    let token = hold(&cluster, "seat");
    let leader = cluster.leader()?;
    let [follower, other] = others(leader);
    wait_progress_saved(&cluster, leader, 2)?;
    cluster.kill(follower)?;
    machine.reboot();
    damage_tail(&cluster, follower, FLIPPED_BIT);
    cluster.start_node(follower)?;
    // With the other follower down, this grant is written after the repair has been saved.
    cluster.wait_until("the tail is repaired", || {
        cluster
            .log(follower)
            .contains("recovered from tail_uncertain")
    })?;
    cluster.kill(other)?;
    hold(&cluster, "later");
    kill(&mut cluster, &[leader, follower])?;
    cluster.start_node(follower)?;
    cluster.start_node(other)?;
    assert_held(&cluster, "seat", token)
}

#[test]
#[ignore = "slow: make slow-tests"]
fn operator_gives_up_a_node_that_is_gone_for_good() -> Result {
    let (_machine, mut cluster, token) = grant_without_slot_2()?;
    let assert_refused = |cluster: &Cluster, slot, reason| {
        let error = accept(cluster, slot, &[]).unwrap_err();
        assert!(error.contains(reason), "{error}");
    };
    damage_tail(&cluster, 1, FLIPPED_BIT);
    cluster.start_node(1)?;
    assert_refused(&cluster, 1, "first start a majority");
    cluster.start_node(2)?;
    assert_no_election(&cluster, &[1, 2], "accept-data-loss")?;
    assert_refused(&cluster, 2, "log is complete");
    assert_refused(
        &cluster,
        1,
        "may still hold a lost grant with a lease of 250 s",
    );
    cluster.wait_until("the loss is accepted", || {
        accept(&cluster, 1, &["--longest-lease", "1s"]).is_ok()
    })?;
    assert!(hold(&cluster, "seat") > token);
    cluster.replace(0)?;
    cluster.wait_healthy()?;
    assert_refused(&cluster, 1, "needs no help");
    Ok(())
}

#[test]
#[ignore = "slow: make slow-tests"]
fn waits_for_the_operator_if_a_known_commit_has_no_copy_left() -> Result {
    let (machine, mut cluster) = start()?;
    cluster.kill(2)?;
    let token = hold(&cluster, "seat");
    (0..2).try_for_each(|slot| wait_progress_saved(&cluster, slot, 1))?;
    kill(&mut cluster, &[0, 1])?;
    machine.reboot();
    (0..2).for_each(|slot| damage_tail(&cluster, slot, FLIPPED_BIT));
    (0..3).try_for_each(|slot| cluster.start_node(slot))?;
    assert_no_election(&cluster, &[0, 1], "every copy is damaged")?;
    kill(&mut cluster, &[0, 1])?;
    (0..2).try_for_each(|slot| cluster.start_node(slot))?;
    assert_no_election(&cluster, &[0, 1], "every copy is damaged")?;
    cluster.wait_until("the loss is accepted", || {
        accept(&cluster, 0, &["--longest-lease", "1s"]).is_ok()
    })?;
    // The second node may already have a leader.
    let _ = accept(&cluster, 1, &["--longest-lease", "1s"]);
    assert!(hold(&cluster, "seat") > token);
    cluster.wait_healthy()
}

fn accept(cluster: &Cluster, slot: usize, flags: &[&str]) -> Result<String> {
    let config = cluster.node_dir(slot).join("ticketing.toml");
    let command = ["accept-data-loss", "--config", config.to_str().unwrap()];
    cluster.command(&[&command, flags].concat())
}

fn start() -> Result<(Machine, Cluster)> {
    let machine = Machine::new();
    let mut cluster = Cluster::create_by(&machine.binary(), &[])?;
    cluster.start_all()?;
    hold(&cluster, "before");
    (0..3).try_for_each(|slot| cluster.wait_caught_up(slot))?;
    Ok((machine, cluster))
}

/// Slots 0 and 1 commit a grant of `seat` as their last entry. Then all hosts reboot.
fn grant_without_slot_2() -> Result<(Machine, Cluster, u64)> {
    let (machine, mut cluster) = start()?;
    cluster.kill(2)?;
    let token = hold(&cluster, "seat");
    kill(&mut cluster, &[0, 1])?;
    machine.reboot();
    Ok((machine, cluster, token))
}

fn damage_tail(cluster: &Cluster, slot: usize, damage: Damage) {
    damage_last_write(&data_dir(cluster, slot), damage);
}

/// Undoes the sync marks after a stopped node's last entry, and damages that entry's batch.
pub fn damage_last_write(data_dir: &Path, damage: Damage) {
    let reader = LogReader::open(&Fs::os(), data_dir).unwrap();
    let (report, mut last) = (reader.verify(BootId::default()).unwrap(), None);
    reader
        .for_each(&report, |_, batch| {
            if batch.header().entries > 0 {
                last = Some((batch.position(), batch.header().salt));
            }
        })
        .unwrap();
    let (position, salt) = last.expect("the log has entries");
    let path = reader.path_of(position);
    let mut tail = fs::read(&path)
        .unwrap()
        .split_off(position.offset() as usize);
    let end = Position::new(
        position.segment_id(),
        position.offset() + BLOCK_BYTES as u32,
    );
    tail[BLOCK_BYTES..].fill(0);
    tail[BLOCK_BYTES..][..BLOCK_BYTES].copy_from_slice(&end_marker(end, salt));
    damage(&mut tail[..2 * BLOCK_BYTES]);
    let file = fs::File::options().write(true).open(path).unwrap();
    // A write of the killed process holds this lock until it has completed.
    file.lock().unwrap();
    file.write_all_at(&tail, position.offset().into()).unwrap();
}
