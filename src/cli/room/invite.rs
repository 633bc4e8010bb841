//! `ticketing room invite`

use std::time::{Duration, UNIX_EPOCH};

use serde_json::json;
use ticketing_console::args::values::unambiguous;
use ticketing_console::report;
use ticketing_console::time::rfc3339_seconds;
use ticketing_core::rooms::limits::{INVITATION_COUNT, INVITATION_VALIDITY_S};
use ticketing_core::rooms::{Invitation, parse_url};
use ticketing_gateway::rooms::fetch::Fetcher;
use ticketing_node::admin::CommandBody;

use super::Room;
use super::settings::duration_s;
use crate::admin::execute;
use crate::{Failure, runtime};

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
pub(crate) struct Invite {
    #[command(flatten)]
    room: Room,
    /// The page that the links open, which must be behind the room.
    #[arg(value_parser = page_url)]
    url: String,
    /// How many links to print, up to 10000. Each is one visitor.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = count)]
    count: u32,
    /// How long the links can start a session, up to 366 days.
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = valid_for_s)]
    valid_for: u32,
}

pub(super) fn run(
    Invite {
        room,
        url,
        count,
        valid_for,
    }: Invite,
) -> Result<(), Failure> {
    let (output, runtime) = (room.format.open_private()?, runtime()?);
    let command = CommandBody::InviteToRoom {
        name: room.name,
        count,
        valid_for_s: valid_for,
    };
    let invitations = execute(&room.nodes, &command, |_| true)?.invitations;
    let as_json =
        |(visitor, token): &(u64, String)| json!({"visitor": visitor, "link": link(&url, token)});
    let expires_at = invitations.first().and_then(|(_, token)| expiry(token));
    output.json(&json!({
        "invitations": Vec::from_iter(invitations.iter().map(as_json)),
        "expires_at": expires_at,
    }));
    output.text(|| {
        invitations
            .iter()
            .for_each(|it| outln!("{}", link(&url, &it.1)))
    });
    // Not on stdout, which has only the links.
    if let Some(time) = expires_at {
        report(format_args!("ticketing: the links expire at {time}"));
    }
    if let Some((_, token)) = invitations.first()
        && let Err(warning) = runtime.block_on(probe(&url, token))
    {
        report(format_args!("ticketing: warning: {warning}"));
    }
    // Dropping the runtime would wait for any DNS lookup that is still running.
    runtime.shutdown_background();
    Ok(())
}

/// The time that the leader has signed into a token.
fn expiry(token: &str) -> Option<String> {
    let unix_s = Invitation::unverified(token)?.expires_unix_s;
    Some(rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(unix_s.into())).to_string())
}

/// Tries a link before the operator sends it out.
async fn probe(url: &str, token: &str) -> Result<(), String> {
    let mut fetcher = Fetcher::default();
    let mut open = async |token| {
        let response = fetcher
            .get(&parse_url(&link(url, token))?, "", "", PROBE_TIMEOUT)
            .await;
        response.map_err(|(_, cause)| {
            format!("this host cannot test the links, so try one in a browser: {cause}")
        })
    };
    // Try a dummy token first. If no room protects the URL, a real token would leak to the shop.
    let response = open("probe").await?;
    if response
        .headers
        .get("ticketing-room")
        .is_none_or(|it| it != "invitation")
    {
        return Err(format!(
            "the links will not work, because no waiting room has handled one (HTTP {}); use the final URL of a \
             protected page, and check the proxy",
            response.status
        ));
    }
    match open(token).await?.headers.contains_key("set-cookie") {
        true => Ok(()),
        false => Err("a link was refused; the room is closed, the URL is behind another room, or the clocks of \
            the leader and the gateway differ".to_owned()),
    }
}

fn link(url: &str, token: &str) -> String {
    let (page, fragment) = url.split_at(url.find('#').unwrap_or(url.len()));
    let separator = if page.contains('?') { '&' } else { '?' };
    format!(
        "{page}{separator}{}={token}{fragment}",
        Invitation::PARAMETER
    )
}

fn page_url(text: &str) -> Result<String, &'static str> {
    let text = text.trim();
    match text.contains(Invitation::PARAMETER) {
        true => Err("it is an invitation already; give the page's own URL"),
        false => parse_url(text).map(|_| text.to_owned()),
    }
}

fn count(text: &str) -> Result<u32, String> {
    unambiguous(text, |plain| {
        let count = plain
            .parse()
            .ok()
            .filter(|it| INVITATION_COUNT.contains(it));
        count.ok_or_else(|| {
            format!(
                "must be 1 to {}; repeat the command for more",
                INVITATION_COUNT.end()
            )
        })
    })
}

fn valid_for_s(text: &str) -> Result<u32, String> {
    duration_s(text, &INVITATION_VALIDITY_S)
}
