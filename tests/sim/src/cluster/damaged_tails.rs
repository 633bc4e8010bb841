//! Damages one copy of a committed batch so that it looks like a torn write. Meanwhile other nodes
//! are absent or lose power too, so that the remaining copies return last. A single node has no other
//! copy, and drops the batch.

use std::path::{Path, PathBuf};

use ticketing_raftlog::limits::BLOCK_BYTES;
use ticketing_raftlog::{Durability, LogReader, Position};

use super::sim::{Event, Sim};
use crate::host::DATA_DIR;
use crate::plan::MS;
use crate::world::events::Us;
use crate::world::rng::Rng;

/// Several polls fall between a batch and its sync mark.
const POLL_US: Us = 10 * MS;

#[derive(Clone, Copy, Debug)]
pub enum TailDamage {
    Pending,
    /// No other copy may be damaged until this host has caught up.
    Done(usize),
}

struct Batch {
    path: PathBuf,
    offset: u64,
    bytes: u64,
    first_index: u64,
}

impl Sim {
    pub fn begin_tail_damage(&mut self, host: usize, others: &[usize], rng: &mut Rng) {
        let is_repaired = |host| {
            self.core(host)
                .is_some_and(|core| !core.is_tail_uncertain())
        };
        match self.tail_damage {
            Some(TailDamage::Pending) => return,
            Some(TailDamage::Done(host)) if !is_repaired(host) => return,
            _ => self.tail_damage = Some(TailDamage::Pending),
        }
        if rng.chance(800) {
            for &absent in others.iter().take(self.plan.nodes / 2) {
                self.crash(absent, rng.chance(500));
            }
        }
        self.events.after(10 * POLL_US, Event::DamageTail(host));
    }

    pub fn damage_tail(&mut self, host: usize) {
        if self.hosts[host].process.is_none() || self.scenario.is_some() {
            self.tail_damage = None;
            return;
        }
        let Some(batch) = self.unmarked_commit(host) else {
            return self.events.after(POLL_US, Event::DamageTail(host));
        };
        self.crash_and_damage(host, &batch);
        self.checkers.reached("committed tails damaged");
        self.tail_damage = Some(TailDamage::Done(host));
        if self.rng.chance(700) {
            for other in 0..self.hosts.len() {
                if self.hosts[other].process.is_some() {
                    self.crash(other, true);
                }
            }
        }
        for _ in 0..self.rng.below(3) {
            self.events
                .after(self.rng.range(1, 500) * MS, Event::Restart(host));
        }
    }

    pub fn begin_dropping_write(&mut self) {
        if self.tail_damage.replace(TailDamage::Pending).is_none() {
            self.events.after(POLL_US, Event::DropWrite);
        }
    }

    pub fn drop_write(&mut self) {
        let process = self.hosts[0].process.as_ref();
        if process.is_none_or(|process| process.flags.shutdown_requested()) {
            self.tail_damage = None;
            return;
        }
        let first_index = if self.plan.durability == Durability::Memory {
            self.crash(0, true);
            self.checkers.reached("logs lost with the page cache");
            0
        } else if let Some(batch) = self.unmarked_commit(0) {
            self.crash_and_damage(0, &batch);
            self.checkers.reached("acknowledged writes dropped");
            batch.first_index
        } else {
            return self.events.after(POLL_US, Event::DropWrite);
        };
        self.checkers.write_dropped(first_index);
        self.tail_damage = None;
        // A holder's lease ends soon, so the node must often be back at once.
        for _ in 0..self.rng.below(3) {
            self.events
                .after(self.rng.range(1, 1_000) * MS, Event::Restart(0));
        }
    }

    fn crash_and_damage(&mut self, host: usize, batch: &Batch) {
        let Batch {
            ref path,
            offset,
            bytes,
            ..
        } = *batch;
        self.crash(host, true);
        let (disk, rng) = (&self.hosts[host].disk, &mut self.rng);
        if rng.chance(300) {
            disk.flip_bit(path, offset * 8 + rng.below(bytes * 8));
        } else {
            let file = disk.fs().open_for_writing(path).expect("an open segment");
            let rest = file.size().expect("a working disk") - offset;
            let length = *rng.pick(&[BLOCK_BYTES as u64, bytes, rest]);
            let garbage = vec![*rng.pick(&[0, 0xa5]); length as usize];
            file.write_at(&garbage, offset)
                .and_then(|()| file.sync())
                .expect("a working disk");
        }
        self.trace(|| {
            format!(
                "node {host} has a damaged batch at offset {offset} of {}",
                path.display()
            )
        });
    }

    /// The host's last batch, if it has committed and nothing on the disk
    /// records that it was synced.
    fn unmarked_commit(&self, host: usize) -> Option<Batch> {
        let machine = &self.hosts[host];
        let process = machine.process.as_ref()?;
        let log = process.replica.log();
        if !log.needs_mark() || !process.disk_ops.is_empty() || machine.disk_fails {
            return None;
        }
        let batch = log.batches().last();
        let batch = batch.filter(|batch| batch.last_index.0 <= self.checkers.history().last())?;
        let reader = LogReader::open(&machine.disk.fs(), Path::new(DATA_DIR)).ok()?;
        let mark = reader.verify(machine.boot_id?).ok()?.mark;
        let (segment, offset) = (&batch.segment, batch.batch_offset);
        let bytes = segment.batch(offset).padded_bytes();
        (mark <= Position::new(segment.segment_id(), offset)).then(|| Batch {
            path: segment.path().to_owned(),
            offset: offset.into(),
            bytes: bytes.into(),
            first_index: batch.first_index.0,
        })
    }
}
