//! Commands and snapshots as bytes.

use ticketing_core::locks::Command;
use ticketing_core::rooms::{NumberState, Ranges, RoomOperation, Update};

use super::*;

#[test]
fn commands_have_one_encoding_and_damage_never_panics() {
    let settings = Settings {
        message: "Ausverkauft, tschüss".into(),
        exempt_networks: vec!["10.0.0.0/8".parse().unwrap(), "fd00::/8".parse().unwrap()],
        cookie_domain: "example.com".into(),
        title: "Tour".into(),
        suspension: Some(ticketing_protocol::extension::HealthFailure::Timeout),
        ..health::checked(paused(600))
    };
    let list = |first| Ranges::new(vec![first..first + 2, 70..71]).unwrap();
    let with_draw = settings.with(
        &draw::draw_at(9, ticketing_protocol::extension::DrawSeed([9; 32])),
        0,
        4,
    );
    let mut drawn = with_draw.clone();
    drawn.draw.as_mut().unwrap().count = Some(3);
    for operation in [
        RoomOperation::Create(header(with_draw).into()),
        RoomOperation::Create(header(drawn).into()),
        RoomOperation::Create(header(settings.clone()).into()),
        RoomOperation::Update(Box::new(Update {
            settings: Some(settings),
            joins: 9,
            ends_sessions: Some(Voids::Invitations),
            invitations: 3,
            retired: list(1),
            returned: list(2),
            absent: list(3),
            abandoned: list(4),
            calls: list(5),
        })),
        RoomOperation::Delete,
        RoomOperation::Page {
            state: NumberState::Absent,
            runs: vec![(1..400, 5), (500..501, 6)],
        },
    ] {
        let command = RoomCommand {
            name: ROOM.into(),
            clock_ms: 5,
            operation,
        };
        let payload = encode(&command);
        assert!(!format!("{command:?}").contains("9, 9"), "the key is shown");
        assert_eq!(RoomCommand::decode(&payload), Ok(command));
        assert!(Command::decode(&payload).is_err());
        for bit in 0..8 * payload.len() {
            assert!(RoomCommand::decode(&payload[..bit / 8]).is_err());
            let mut damaged = payload.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            if let Ok(command) = RoomCommand::decode(&damaged) {
                assert_eq!(encode(&command), damaged);
            }
        }
    }
}

#[test]
fn a_snapshot_has_the_state_at_its_start() {
    let mut cluster = Cluster::new(Settings::new(6_000));
    cluster.create("other", paused(1)).unwrap();
    cluster.join(40_000);
    let (mut capture, sum) = (cluster.leader.capture(), cluster.leader.state_sum());
    let mut restored = RoomTable::new(cluster.limits, Arc::default());
    cluster.run(5_000);
    while let Some((_, chunk)) = capture.next_chunk() {
        assert_ne!(restored.state_sum(), sum);
        assert!(
            commands_in_chunk(&chunk[..chunk.len() - 1])
                .unwrap()
                .any(|it| it.is_err())
        );
        for command in commands_in_chunk(&chunk).unwrap() {
            restored.apply(cluster.now, &command.unwrap(), &mut cluster.out);
        }
        cluster.join(100);
    }
    assert_eq!(restored.state_sum(), sum);
}
