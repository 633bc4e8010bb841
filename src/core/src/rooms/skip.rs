//! Skips the numbers that a dropped write may have issued (`docs/adr/0033-dropped-writes.md`).

use std::collections::BTreeMap;

use super::command::{RoomCommand, RoomOperation, Update};
use super::limits::LIST_NUMBERS_MAX;
use super::ranges::Ranges;

/// Follows the commands of a snapshot and a log, to find the highest number of each room.
#[derive(Debug, Default)]
pub struct NumberSkips(BTreeMap<String, Latest>);

#[derive(Clone, Copy, Debug)]
struct Latest {
    issued: u64,
    clock_ms: u64,
}

impl NumberSkips {
    pub fn observe(&mut self, command: RoomCommand) {
        let (name, clock_ms) = (command.name, command.clock_ms);
        match command.operation {
            RoomOperation::Create(header) => {
                let issued = header.issued;
                self.0.entry(name).or_insert(Latest { issued, clock_ms });
            }
            RoomOperation::Update(update) => {
                if let Some(latest) = self.0.get_mut(&name) {
                    latest.issued += u64::from(update.joins);
                    latest.clock_ms = clock_ms;
                }
            }
            RoomOperation::Delete => _ = self.0.remove(&name),
            RoomOperation::Page { .. } => {}
        }
    }

    /// For each room, the commands that issue and retire its next `count` numbers. They must be logged atomically,
    /// or some of these numbers would stay in the queue.
    pub fn commands(&self, count: u64) -> Vec<Vec<RoomCommand>> {
        let of_room = |(name, latest): (&String, &Latest)| {
            let commands = updates(latest.issued, count).into_iter();
            Vec::from_iter(commands.map(|update| RoomCommand {
                name: name.clone(),
                clock_ms: latest.clock_ms,
                operation: RoomOperation::Update(update.into()),
            }))
        };
        self.0.iter().map(of_room).collect()
    }
}

/// An update retires before it issues, so each one retires the numbers of its predecessor.
fn updates(issued: u64, count: u64) -> Vec<Update> {
    let (mut updates, mut retired) = (Vec::new(), Ranges::default());
    let (mut next, end) = (issued + 1, issued + 1 + count);
    while next < end || !retired.is_empty() {
        let joins = (end - next).min(LIST_NUMBERS_MAX);
        updates.push(Update {
            retired: std::mem::take(&mut retired),
            joins: joins as u32,
            ..Update::default()
        });
        retired.fill(next..next + joins);
        next += joins;
    }
    updates
}

#[cfg(test)]
mod tests {
    use ticketing_protocol::extension::SigningKey;

    use super::*;
    use crate::rooms::command::Header;
    use crate::rooms::limits::QUEUED_REQUESTS_MAX;
    use crate::rooms::record::Record;
    use crate::rooms::settings::Settings;

    #[test]
    fn a_skip_changes_only_the_next_number() {
        for count in [1, LIST_NUMBERS_MAX + 1, QUEUED_REQUESTS_MAX as u64] {
            let header = Header::new(7, SigningKey([3; 32]), Settings::new(60));
            let mut record = Record::new(0, "sale".to_owned(), 0, header);
            let joins = Update {
                joins: 3,
                ..Update::default()
            };
            record.update(4_000, &joins);
            let (before, mut skips) = (record.clone(), NumberSkips::default());
            skips.observe(record.header_command());
            for command in skips.commands(count).concat() {
                let RoomOperation::Update(update) = command.operation else {
                    panic!("{command:?}");
                };
                assert_eq!(command.clock_ms, 4_000);
                record.update(command.clock_ms, &update);
            }
            let expected = Header {
                issued: 3 + count,
                ..before.header().clone()
            };
            assert_eq!(record.header(), &expected);
            assert_eq!(record.uncalled(), 3);
            assert_eq!(record.memory_numbers(), before.memory_numbers());
        }
    }
}
