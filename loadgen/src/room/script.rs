//! A scalper's script. It takes as many numbers as it can from one address, and enters with each.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;

use super::Crowd;
use super::browser::{Accept, Browser, Page, State};

/// The time between a script's requests for a new number.
const JOIN_INTERVAL: Duration = Duration::from_millis(20);
/// After this first poll, a script polls twice as often as advised.
const FIRST_POLL_DELAY: Duration = Duration::from_secs(1);

/// Runs until it is dropped. Against a room without a limit, all scripts together stop at as many
/// numbers as there are visitors.
pub(super) async fn run(crowd: Arc<Crowd>, address: Ipv4Addr) {
    let mut numbers = JoinSet::new();
    while crowd.observed().report.scripts.numbers < crowd.options.visitors.into() {
        let mut browser = Browser::claiming(address);
        let page = request(&crowd, &mut browser).await;
        let status = match page {
            Some(Page::Room(status)) => status,
            _ => None,
        };
        if browser.has_pass() || status.as_ref().is_some_and(|it| it.uncalled().is_some()) {
            crowd.observed().report.scripts.numbers += 1;
            numbers.spawn(enter(Arc::clone(&crowd), browser));
        } else if status.is_some_and(|it| it.state == State::Limited) {
            crowd.observed().report.scripts.refused += 1;
        }
        sleep(JOIN_INTERVAL).await;
    }
    numbers.join_all().await;
}

async fn enter(crowd: Arc<Crowd>, mut browser: Browser) {
    let mut delay = FIRST_POLL_DELAY;
    while !browser.has_pass() {
        sleep(delay).await;
        if let Some(Page::Room(Some(status))) = Box::pin(request(&crowd, &mut browser)).await {
            delay = Duration::from_millis(status.retry_after_ms.into()) / 2;
        }
    }
    crowd.observed().report.script_entered();
}

async fn request(crowd: &Crowd, browser: &mut Browser) -> Option<Page> {
    let _connection = crowd.connections.acquire().await;
    browser
        .load(&crowd.origin, &crowd.entrance, Accept::Json)
        .await
        .ok()
}
