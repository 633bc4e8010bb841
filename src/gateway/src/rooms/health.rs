//! Runs each room's health check, and reports the results to the leader, which decides on suspensions.
//!
//! A gateway checks the rooms whose visitors it serves. It also *assists*: it checks any room that has no
//! gateway of its own yet, or whose gateways cannot reach the shop.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use axum::http::header::CONTENT_ENCODING;
use ticketing_client::{Client, InvalidArgument, RoomError};
use ticketing_core::rooms::parse_url;
use ticketing_protocol::extension::HealthFailure::{Error, TextMissing};
use ticketing_protocol::extension::{HealthCheck, RoomReply, RoomRequest};
use ticketing_protocol::limits::HEALTH_DETAIL_MAX_BYTES;
use tokio::sync::watch;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, sleep_until};

use super::api::application_token;
use super::cookie::Scope;
use super::fetch::{Failure, Fetcher};
use super::limits::HEALTH_INTERVAL;
use super::room::Room;
use super::visitor::Visitor;

pub(super) struct HealthChecks {
    client: Client,
    running: RefCell<HashMap<Box<str>, watch::Sender<Rc<Room>>>>,
    is_denied: Cell<bool>,
}

impl HealthChecks {
    pub fn new(client: Client) -> Rc<Self> {
        Rc::new(Self {
            client,
            running: RefCell::default(),
            is_denied: Cell::new(false),
        })
    }

    /// Whether the leader has denied the latest Discover request. That request names no room, so the cause is that
    /// the gateway has an application's token.
    pub fn is_denied(&self) -> bool {
        self.is_denied.get()
    }

    /// Gives the room's health check a fresh copy of the room, and starts the check if necessary. The check
    /// stops by itself when these updates stop.
    pub fn update(self: &Rc<Self>, name: &str, room: &Rc<Room>) {
        let mut running = self.running.borrow_mut();
        if let Some(sender) = running.get(name) {
            sender.send_replace(Rc::clone(room));
        } else if !room.info.health_check.url.is_empty() {
            let (sender, rooms) = watch::channel(Rc::clone(room));
            running.insert(name.into(), sender);
            spawn_local(Rc::clone(self).run(name.into(), rooms));
        }
    }

    /// Keeps asking the leader which rooms need another gateway for their health check, and starts those
    /// checks.
    pub async fn discover(self: Rc<Self>) {
        let mut cursor = 0;
        loop {
            let request = RoomRequest::Discover {
                cursor: std::mem::take(&mut cursor),
            };
            let reply = self.client.room("*", request).await;
            let is_denied = matches!(
                reply,
                Err(RoomError::InvalidArgument(
                    InvalidArgument::PermissionDenied
                ))
            );
            let was_denied = self.is_denied.replace(is_denied);
            if is_denied && !was_denied {
                // This is no fault in a gateway that is used only for locks.
                tracing::info!("not serving rooms: {}", application_token());
            }
            if let Ok(RoomReply::Discovered { name, cursor: next }) = reply {
                cursor = next;
                if !name.is_empty()
                    && let Ok(RoomReply::Info(info)) =
                        self.client.room(&name, RoomRequest::Assist).await
                {
                    self.update(&name, &Room::new(&name, info, Rc::default()).into());
                }
            }
            if cursor == 0 {
                // Ask twice per interval. After another gateway's first failure, this one can then step in
                // before a second failure suspends the room.
                sleep(*HEALTH_INTERVAL / 2).await;
            }
        }
    }

    async fn run(self: Rc<Self>, name: Box<str>, mut rooms: watch::Receiver<Rc<Room>>) {
        let (mut fetcher, mut logged) = (Fetcher::default(), Ok(()));
        loop {
            let (room, began) = (Rc::clone(&rooms.borrow()), Instant::now());
            if room.is_leader_silent() || room.info.health_check.url.is_empty() {
                return drop(self.running.borrow_mut().remove(&name));
            }
            let check_id = room.info.health_check_id;
            let round = async {
                let result = check(&mut fetcher, &room).await;
                match &result {
                    _ if result == logged => {}
                    Ok(()) => tracing::info!(room = %name, "the health check succeeds again"),
                    Err((_, cause)) => {
                        tracing::warn!(room = %name, "the health check fails: {cause}")
                    }
                }
                logged.clone_from(&result);
                // Do not retry a lost report, because the next check sends a new one.
                let _ = self
                    .client
                    .room(&name, report(check_id, result, began.elapsed()))
                    .await;
                sleep_until(began + *HEALTH_INTERVAL).await;
            };
            tokio::select! {
                () = round => {}
                _ = rooms.wait_for(|it| it.info.health_check_id != check_id) => {}
            }
        }
    }
}

async fn check(fetcher: &mut Fetcher, room: &Room) -> Result<(), Failure> {
    let HealthCheck {
        url,
        expect,
        timeout_ms,
    } = &room.info.health_check;
    let url = parse_url(url).map_err(|error| (Error, format!("the URL {error}")))?;
    // Use the cookie's `__Host-` name, which gateways accept with any scheme and cookie domain.
    let set_cookie = room.cookies.write(
        Visitor::Admitted(room.health_check_pass()),
        Scope {
            is_https: true,
            ..Scope::default()
        },
    );
    let (cookie, _) = set_cookie.split_once(';').unwrap_or_default();
    let response = fetcher
        .get(
            &url,
            cookie,
            expect,
            Duration::from_millis((*timeout_ms).into()),
        )
        .await?;
    let (status, headers) = (response.status, &response.headers);
    let cause = match status.as_u16() {
        _ if response.has_expected_text => return Ok(()),
        200..300
            if headers
                .get(CONTENT_ENCODING)
                .is_some_and(|it| it != "identity") =>
        {
            "the page is compressed although the check did not allow that, so it cannot be searched"
        }
        200..300 => {
            let cause = "the page lacks the expected text; unless no ticket is on sale, compare \
                --health-expect with the page's source";
            return Err((TextMissing, cause.to_owned()));
        }
        300..400 => "the check follows no redirect, so use the final URL",
        429 if headers.contains_key("ticketing-room") => {
            "a waiting room refused the check's pass, so the URL is behind another room, or the proxy drops cookies"
        }
        _ if headers.contains_key("ticketing-room") => {
            "the proxy's waiting room is misconfigured, see the gateway's log"
        }
        400..500 => "check the URL, and that it needs no login",
        _ => "the shop is down or failing",
    };
    Err((Error, format!("HTTP {status}: {cause}")))
}

fn report(check_id: u64, result: Result<(), Failure>, duration: Duration) -> RoomRequest {
    let (failure, detail) = result.err().unzip();
    let mut detail = detail.unwrap_or_default().replace(char::is_control, " ");
    detail.truncate(detail.floor_char_boundary(HEALTH_DETAIL_MAX_BYTES));
    RoomRequest::Checked {
        check_id,
        failure,
        duration_ms: duration.as_millis() as u32,
        detail,
    }
}
