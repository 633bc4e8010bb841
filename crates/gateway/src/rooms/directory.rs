//! The rooms that this gateway serves. The first request for a room starts its heartbeats, and their
//! replies keep its settings, key and clock current until it is deleted.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use ticketing_client::{Client, InvalidArgument, RoomError};
use ticketing_protocol::extension::{RoomInfo, RoomReply, RoomRequest};
use ticketing_protocol::limits::ROOM_HEARTBEAT_MS;
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_local};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::api::{forbidden_room, unknown_room};
use super::cookie::{Signer, Visitor};
use super::limits::{LEADER_SILENCE_MAX, UNKNOWN_NAMES_MAX};
use super::refusals::RecentRefusals;
use crate::Capacity;

const HEARTBEAT: Duration = Duration::from_millis(ROOM_HEARTBEAT_MS);

pub(super) struct Directory {
    client: Client,
    entries: RefCell<HashMap<Rc<str>, watch::Receiver<Entry>>>,
    unknown_names: Capacity,
}

#[derive(Clone)]
pub(super) enum Entry {
    /// The first heartbeat is on its way.
    Pending,
    /// Stays through an outage, so that passes can still be checked.
    Found(Rc<Room>),
    /// No leader has replied yet.
    Unreachable,
    /// The cause and the remedy.
    Refused(String),
}

/// The reply to a heartbeat.
pub(super) struct Room {
    pub info: Box<RoomInfo>,
    pub cookies: Signer,
    pub refusals: Rc<RefCell<RecentRefusals>>,
    received_at: Instant,
}

impl Directory {
    pub fn new(client: Client) -> Rc<Self> {
        Rc::new(Self {
            client,
            entries: RefCell::default(),
            unknown_names: Capacity::new(UNKNOWN_NAMES_MAX),
        })
    }

    /// Returns `None` if too many other names are being looked up.
    pub fn watch(self: &Rc<Self>, name: &str) -> Option<watch::Receiver<Entry>> {
        if let Some(entry) = self.entries.borrow().get(name) {
            return Some(entry.clone());
        }
        let mut permit = Some(self.unknown_names.try_take()?);
        let (sender, entry) = watch::channel(Entry::Pending);
        let (directory, name) = (Rc::clone(self), Rc::<str>::from(name));
        self.entries
            .borrow_mut()
            .insert(name.clone(), entry.clone());
        spawn_local(async move {
            let on_reply = |room| {
                drop(permit.take());
                sender.send_replace(Entry::Found(Rc::new(room)));
            };
            sender.send_replace(directory.send_heartbeats(&name, on_reply).await);
            // Requests in this time cost the leader nothing.
            sleep(HEARTBEAT).await;
            directory.entries.borrow_mut().remove(&name);
        });
        Some(entry)
    }

    /// Whether the passes of some room can be checked without a leader.
    pub fn has_a_key(&self) -> bool {
        self.entries
            .borrow()
            .values()
            .any(|it| matches!(*it.borrow(), Entry::Found(_)))
    }

    /// Returns the reason for stopping.
    async fn send_heartbeats(&self, name: &Rc<str>, mut on_reply: impl FnMut(Room)) -> Entry {
        // The client's timeout bounds the calls in flight.
        let (mut ticks, mut calls, mut newest) = (interval(HEARTBEAT), JoinSet::new(), None);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let refusals = Rc::<RefCell<RecentRefusals>>::default();
        let cause = loop {
            let (sent_at, reply) = tokio::select! {
                Some(Ok(call)) = calls.join_next() => call,
                now = ticks.tick() => {
                    let (client, name) = (self.client.clone(), Rc::clone(name));
                    calls.spawn_local(async move { (now, client.room(&name, RoomRequest::Heartbeat).await) });
                    continue;
                }
            };
            match reply {
                _ if Some(sent_at) < newest => {}
                Ok(RoomReply::Info(info)) => {
                    if newest.replace(sent_at).is_none() {
                        tracing::info!(room = %name, "serving a room");
                    }
                    for report in refusals.take().into_reports() {
                        let (client, name) = (self.client.clone(), Rc::clone(name));
                        spawn_local(async move { client.room(&name, report).await });
                    }
                    on_reply(Room {
                        refusals: Rc::clone(&refusals),
                        cookies: Signer::new(name, &info.key),
                        info,
                        received_at: Instant::now(),
                    });
                }
                Ok(_) => break unknown_room(name),
                Err(RoomError::InvalidArgument(InvalidArgument::PermissionDenied)) => {
                    break forbidden_room(name);
                }
                // This includes a refused token, which the gateway logs. To visitors, it is an outage.
                Err(_) if newest.is_none() => return Entry::Unreachable,
                Err(_) => {}
            }
        };
        Entry::Refused(cause)
    }
}

impl Room {
    pub fn clock_s(&self) -> u32 {
        ((self.info.clock_ms + self.age_ms()) / 1_000) as u32
    }

    pub fn opens_in_ms(&self) -> u64 {
        self.info.opens_in_ms.saturating_sub(self.age_ms())
    }

    /// Passes end at the opening time even if no leader is there to say so.
    pub fn accepts_pass(&self, visitor: &Visitor) -> bool {
        let has_opened = self.info.opens_in_ms > 0 && self.opens_in_ms() == 0;
        visitor.generation >= self.info.generation.saturating_add(has_opened.into())
            && self.clock_s() < visitor.ends_s
    }

    pub fn is_leader_silent(&self) -> bool {
        self.received_at.elapsed() > LEADER_SILENCE_MAX
    }

    fn age_ms(&self) -> u64 {
        self.received_at.elapsed().as_millis() as u64
    }
}

#[cfg(test)]
mod tests {
    use ticketing_core::rooms::Network;
    use ticketing_protocol::extension::{RoomState, SigningKey};
    use tokio::task::LocalSet;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pass_ends_at_the_opening_without_a_leader() {
        let info = RoomInfo {
            id: 1,
            key: SigningKey([1; 32]),
            state: RoomState::Open,
            rate_per_min: 1,
            session_s: 60,
            opens_in_ms: 5_000,
            clock_ms: 0,
            generation: 3,
            pass_limit_per_min: 0,
            former_domain_until_s: 0,
            cookie_domain: String::new(),
            message: String::new(),
        };
        let room = Room {
            cookies: Signer::new("sale", &info.key),
            info: info.into(),
            refusals: Rc::default(),
            received_at: Instant::now(),
        };
        let accepts = |generation| {
            room.accepts_pass(&Visitor {
                number: 1,
                home: Network(0),
                issued_s: 0,
                position: 0,
                ends_s: 60,
                generation,
            })
        };
        assert_eq!([2, 3, 4].map(accepts), [false, true, true]);
        sleep(Duration::from_secs(5)).await;
        assert_eq!([2, 3, 4].map(accepts), [false, false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn unknown_names_are_bounded_and_forgotten() {
        let client = Client::single("127.0.0.1:1")
            .own_thread(false)
            .connect()
            .unwrap();
        let (directory, tasks) = (Directory::new(client), LocalSet::new());
        let look_up = || {
            (0..2 * UNKNOWN_NAMES_MAX)
                .filter_map(|it| directory.watch(&it.to_string()))
                .count()
        };
        directory.client.close().await;
        let test = async {
            for _ in 0..2 {
                assert_eq!([look_up(), look_up()], [UNKNOWN_NAMES_MAX; 2]);
                sleep(2 * HEARTBEAT).await;
                assert!(directory.entries.borrow().is_empty());
            }
        };
        tasks.run_until(test).await;
    }
}
