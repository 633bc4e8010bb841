//! A visitor's cookie and an invitation's token, which outlast an upgrade in browsers and mailboxes.

use ticketing_core::rooms::{Invitation, Network};
use ticketing_gateway::rooms::cookie::{Scope, Signer, VERSION};
use ticketing_gateway::rooms::visitor::{Bearer, Expired, Pass, Place, Visitor};
use ticketing_protocol::extension::SigningKey;

use super::pins::{Format, decoded};
use super::values::*;

#[test]
fn cookies_and_invitations_are_pinned() {
    let mut format = Format::new("cookie", 1..=VERSION.into(), "cookie::VERSION");
    let key = SigningKey(bytes(1));
    let (signer, scope) = (Signer::new("shop/a:b", &key), Scope::default());
    let encode = |visitor: &Visitor| {
        let header = signer.write(*visitor, scope);
        header.split(';').next().unwrap().into()
    };
    let decode = |bytes: &[u8]| decoded(signer.read([bytes], scope).first()?);
    format.add("cookie", (0..2).flat_map(visitors), encode, decode);
    let invitations = (0..2).map(|n| Invitation {
        serial: u64::from(n) + 5,
        expires_unix_s: n + 1_800_000_000,
    });
    format.add(
        "invitation",
        invitations,
        |invitation| invitation.sign(&key).into(),
        |bytes| decoded(Invitation::verify(str::from_utf8(bytes).ok()?, &key)?),
    );
    format.check();
}

fn visitors(n: u32) -> Vec<Visitor> {
    let number = u64::from(n) + 7;
    let addresses = ["192.0.2.1", "2001:db8::1"];
    let home = Network::from(pick(&addresses, n).parse::<std::net::IpAddr>().unwrap());
    let bearers =
        every_variant!(Bearer: Called { number, home }, Invited { serial: number }, HealthCheck);
    let reasons = every_variant!(Expired: Session, Number, InvitedSession);
    let reasons = Vec::from_iter([None].into_iter().chain(reasons.map(Some)));
    let both = |at| {
        let place = Place {
            number,
            home,
            issued_s: n + 10,
            position: n + 3,
            position_max: n + 9,
            expired: pick(&reasons, at),
        };
        let pass = Pass {
            bearer: pick(&bearers, at),
            issued_s: n + 10,
            ends_s: n + 100,
            first_ends_s: n + 90,
            generation: n + 2,
        };
        every_variant!(Visitor: Waiting(place), Admitted(pass))
    };
    let count = bearers.len().max(reasons.len()) as u32;
    (0..count).flat_map(both).collect()
}
