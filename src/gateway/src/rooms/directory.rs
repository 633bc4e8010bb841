//! The rooms that this gateway serves. After the first request for a room, the gateway sends the leader
//! heartbeats for it. Each reply has the room's current settings, signing key and clock.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use ticketing_client::{Client, InvalidArgument, RoomError};
use ticketing_protocol::extension::{RoomReply, RoomRequest};
use ticketing_protocol::limits::ROOM_HEARTBEAT_MS;
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_local};
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::api::{application_token, forbidden_room, unknown_room};
use super::health::HealthChecks;
use super::limits::UNKNOWN_NAMES_MAX;
use super::refusals::RecentRefusals;
use super::room::Room;
use crate::Capacity;

const HEARTBEAT: Duration = Duration::from_millis(ROOM_HEARTBEAT_MS);

pub(super) struct Directory {
    client: Client,
    pub health_checks: Rc<HealthChecks>,
    entries: RefCell<HashMap<Rc<str>, watch::Receiver<Entry>>>,
    unknown_names: Capacity,
}

#[derive(Clone)]
pub(super) enum Entry {
    /// The first heartbeat is on its way.
    Pending,
    /// The latest copy of the room. It is kept during an outage, so that passes can still be verified.
    Found(Rc<Room>),
    /// A heartbeat failed before any had succeeded.
    Unreachable,
    /// The room does not exist, or the gateway may not use it. The text is for the operator's log.
    Refused(String),
}

impl Directory {
    pub fn new(client: Client) -> Rc<Self> {
        Rc::new(Self {
            health_checks: HealthChecks::new(client.clone()),
            client,
            entries: RefCell::default(),
            unknown_names: Capacity::new(UNKNOWN_NAMES_MAX),
        })
    }

    /// Subscribes to a room's entry, and starts its heartbeats if it is new. Returns `None` if too many other
    /// names are being looked up.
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
                let room = Rc::new(room);
                directory.health_checks.update(&name, &room);
                sender.send_replace(Entry::Found(room));
            };
            sender.send_replace(directory.send_heartbeats(&name, on_reply).await);
            // Keep the failed entry for a moment, so that further requests for this name do not reach the
            // leader.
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

    /// Sends heartbeats until the leader refuses the room, or until one fails before any has succeeded. Returns
    /// the entry that describes the failure.
    async fn send_heartbeats(&self, name: &Rc<str>, mut on_reply: impl FnMut(Room)) -> Entry {
        // Unanswered heartbeats cannot pile up, because each ends at the client's timeout.
        let (mut ticks, mut in_flight, mut newest) = (interval(HEARTBEAT), JoinSet::new(), None);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let refusals = Rc::<RefCell<RecentRefusals>>::default();
        let cause = loop {
            let (sent_at, reply) = tokio::select! {
                Some(Ok(done)) = in_flight.join_next() => done,
                now = ticks.tick() => {
                    let (client, name) = (self.client.clone(), Rc::clone(name));
                    in_flight.spawn_local(async move { (now, client.room(&name, RoomRequest::Heartbeat).await) });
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
                    on_reply(Room::new(name, info, Rc::clone(&refusals)));
                }
                Ok(_) => break unknown_room(name),
                Err(RoomError::InvalidArgument(InvalidArgument::PermissionDenied)) => {
                    break self.why_denied(name).await;
                }
                // This includes a refused access token, which is logged elsewhere. Visitors see it as an
                // outage.
                Err(_) if newest.is_none() => return Entry::Unreachable,
                Err(_) => {}
            }
        };
        Entry::Refused(cause)
    }

    /// A Discover request names no room, so only the kind of the credential can get it denied.
    async fn why_denied(&self, name: &str) -> String {
        let discover = RoomRequest::Discover { cursor: 0 };
        match self.client.room(name, discover).await {
            Err(RoomError::InvalidArgument(InvalidArgument::PermissionDenied)) => {
                application_token()
            }
            _ => forbidden_room(name),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::LocalSet;

    use super::*;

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
