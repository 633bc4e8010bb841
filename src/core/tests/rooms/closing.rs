//! The shop's close, beside the operator's close and pause.

use ticketing_core::rooms::Closer;
use ticketing_protocol::extension::RoomState;

use super::*;

const SOLD_OUT: RoomRequest<&str> = RoomRequest::Close {
    message: "Sold out",
};

fn close_as_operator(cluster: &mut Cluster) {
    cluster.change(Change {
        is_closed: Some(true),
        message: Some("Canceled".into()),
        ..Change::default()
    });
}

fn restart(cluster: &mut Cluster) {
    cluster.restart_follower_from_snapshot();
    cluster.fail_over();
}

#[test]
fn the_shop_changes_nothing_in_a_room_that_the_operator_has_closed() {
    for shop_closes_first in [false, true] {
        let mut cluster = Cluster::new(Settings::new(60));
        if shop_closes_first {
            cluster.call(SOLD_OUT);
        }
        close_as_operator(&mut cluster);
        for request in [RoomRequest::Reopen, SOLD_OUT, RoomRequest::Reopen] {
            let info = info_of(cluster.call(request));
            assert_eq!(
                (info.state, &*info.message),
                (RoomState::Closed, "Canceled")
            );
            restart(&mut cluster);
        }
        assert_eq!(cluster.call(JOIN), RoomReply::Closed);
        assert_eq!(
            cluster.format,
            CommandFormat::V1,
            "a close must not prevent a rollback"
        );
    }
}

#[test]
fn the_shop_undoes_its_own_close_and_no_pause() {
    for (is_paused, reopened, format) in [
        (false, RoomState::Open, CommandFormat::V1),
        (true, RoomState::Paused, CommandFormat::V2),
    ] {
        let mut cluster = Cluster::new(Settings::new(60));
        cluster.set_paused(is_paused);
        cluster.call(SOLD_OUT);
        restart(&mut cluster);
        assert_eq!(cluster.status().closed_by, Some(Closer::Shop));
        let info = info_of(cluster.call(RoomRequest::Reopen));
        assert_eq!(
            (info.state, &*info.message, cluster.format),
            (reopened, "", format)
        );
    }
}

#[test]
fn a_reopen_keeps_the_message_of_a_room_that_the_shop_has_not_closed() {
    let mut cluster = Cluster::new(Settings {
        message: "Back at noon".into(),
        ..paused(60)
    });
    assert_eq!(
        info_of(cluster.call(RoomRequest::Reopen)).message,
        "Back at noon"
    );
}

#[test]
fn during_an_upgrade_a_paused_room_is_closed_as_by_the_operator() {
    for pauses_first in [false, true] {
        let mut cluster = Cluster::new(Settings::new(60));
        cluster.leader.set_usable_format(CommandFormat::V1);
        cluster.set_paused(pauses_first);
        cluster.call(SOLD_OUT);
        cluster.set_paused(true);
        assert_eq!(cluster.status().closed_by, Some(Closer::Operator));
        assert_eq!(cluster.format, CommandFormat::V1);
    }
}
