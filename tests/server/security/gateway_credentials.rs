//! Only a gateway credential serves waiting rooms, and so learns their signing keys.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::json;
use ticketing_harness::process::{binary, run_to_exit, stdout_of, temp_dir, ticketing};
use ticketing_harness::{Gateway, Options, RawClient, Server, wait_until};
use ticketing_protocol::extension::{
    ClientId, ExtReply, RoomInfo, RoomRefusal, RoomReply, RoomRequest, RoomState,
};
use ticketing_protocol::{ErrorCode, Reply};

const ADMIN_TOKEN: &str = "the-token-of-the-operator";
const PLAIN_TOKEN: &str = "the-token-of-all-clients";
const HEALTH_URL: &str = "http://127.0.0.1:1/?key=of-the-shop";

fn options() -> Options {
    Options::shards(8).admin_token(ADMIN_TOKEN)
}

fn room(server: &Server, args: &str) -> String {
    let mut command = ticketing();
    command.env("TICKETING_ADMIN_TOKEN", ADMIN_TOKEN);
    command.arg("room").args(args.split(' '));
    stdout_of(command.arg(format!("--admin={}", server.admin))).unwrap()
}

fn connect(server: &Server, token: &str) -> RawClient {
    let mut client = RawClient::connect_with(server.address, token.as_bytes());
    client.hello(ClientId([1; 16]), "test");
    client
}

fn info(client: &mut RawClient, request: RoomRequest<&str>) -> Box<RoomInfo> {
    match client.room("sale", request) {
        RoomReply::Info(info) => info,
        other => panic!("{other:?}"),
    }
}

fn start_gateway(server: &Server, token: &str) -> Gateway {
    let mut command = ticketing();
    command.env("TICKETING_CLIENT_TOKEN", token);
    let connect = format!("--connect={}", server.address);
    Gateway::spawn(command, &[&connect, "--rooms-listen=127.0.0.1:0"]).unwrap()
}

fn visit(gateway: &Gateway) -> u16 {
    status_of(gateway, "/rooms/sale")
}

fn status_of(gateway: &Gateway, path: &str) -> u16 {
    let mut url = ureq::get(format!("http://{}{path}", gateway.rooms.unwrap()));
    url = url.header("X-Forwarded-For", "192.0.2.1");
    let config = url.config().proxy(None).http_status_as_error(false);
    config.build().call().unwrap().status().as_u16()
}

#[test]
fn an_application_can_only_close_and_reopen_its_room() {
    let server = Server::start(options().token(PLAIN_TOKEN));
    room(&server, "create sale --rate=1/s");
    room(&server, &format!("set sale --health-url={HEALTH_URL}"));
    let gateway_token = server.add_credential("gateway-shop", "--prefix=sale");
    let full = info(
        &mut connect(&server, &gateway_token),
        RoomRequest::Heartbeat,
    );
    assert!(full.key.0 != [0; 32] && full.health_check.url == HEALTH_URL);

    let (room_id, address) = (full.id, [192, 0, 2, 1].into());
    let requests_of_gateways = [
        RoomRequest::Heartbeat,
        RoomRequest::Assist,
        RoomRequest::Discover { cursor: 0 },
        RoomRequest::Join { room_id, address },
        RoomRequest::TryJoin { room_id, address },
        RoomRequest::Poll {
            room_id,
            number: 1,
            issued_s: 0,
        },
        RoomRequest::Refused {
            reason: RoomRefusal::Full,
            address,
            count: 1,
        },
        RoomRequest::Checked {
            check_id: full.health_check_id,
            failure: None,
            duration_ms: 1,
            detail: "",
        },
    ];
    let named = ["shop", "gateways", "my-gateway"];
    let named = named.map(|name| server.add_credential(name, "--prefix=sale"));
    for token in named.iter().map(String::as_str).chain([PLAIN_TOKEN]) {
        let mut client = connect(&server, token);
        for request in requests_of_gateways {
            let reply = client.room_requests("sale", request, 1).remove(0);
            let Err(ExtReply::V3(Reply::Error { code, .. })) = reply else {
                panic!("{request:?} got {reply:?}");
            };
            assert_eq!(code, ErrorCode::PermissionDenied);
        }
        for (request, state) in [
            (RoomRequest::Close { message: "" }, RoomState::Closed),
            (RoomRequest::Reopen, RoomState::Open),
        ] {
            let seen = info(&mut client, request);
            assert_eq!(seen.state, state);
            assert!(seen.key.0 == [0; 32] && seen.health_check.url.is_empty());
        }
    }
}

#[test]
fn a_gateway_with_the_token_of_an_application_names_the_cause() {
    let server = Server::start(options().token(PLAIN_TOKEN));
    let gateway = start_gateway(&server, &server.add_credential("shop", "--prefix=sale"));
    wait_until("the log has the remedy before the first visitor", || {
        gateway.log().contains("credential add gateway-NAME")
    });
    assert_eq!(status_of(&gateway, "/readyz"), 503);
    room(&server, "create sale --rate=1/s");
    assert_eq!(visit(&gateway), 500);
    wait_until("the status has the cause", || {
        room(&server, "status").contains("uses the credential shop, which may not serve rooms")
    });
    let closed = gateway.call("rooms/close", &json!({"room": "sale"}));
    assert_eq!(closed.json()["state"], "closed");
}

#[test]
fn the_environment_can_have_the_token_of_the_gateways() {
    const TOKEN: &str = "the-token-of-the-gateways";
    let variable = format!("TICKETING_GATEWAY_CLIENT_TOKEN={TOKEN}");
    let launcher = vec!["env".into(), variable.into(), binary().into()];
    for options in [options().token(PLAIN_TOKEN), options()] {
        let server = Server::start(options.launcher(launcher.clone()));
        room(&server, "create sale --rate=100/s");
        let gateway = start_gateway(&server, TOKEN);
        wait_until("a visitor enters", || visit(&gateway) == 200);
        assert_eq!(status_of(&gateway, "/readyz"), 200);

        let mut without_token = ticketing();
        without_token.args(["lock", "key", &format!("--connect={}", server.address)]);
        let refusal = stdout_of(without_token.args(["--", "true"])).unwrap_err();
        assert!(refusal.to_string().contains("token"), "{refusal}");
    }
}

#[test]
fn a_token_in_the_environment_has_only_the_listed_prefixes() {
    const TOKEN: &str = "the-token-of-the-gateways";
    let variable = format!("TICKETING_GATEWAY_CLIENT_TOKEN={TOKEN}");
    let launcher = vec!["env".into(), variable.into(), binary().into()];
    let server = Server::start(options().token(PLAIN_TOKEN).launcher(launcher));
    server.add_credential("gateway", "--prefix=sale");
    fs::remove_file(server.data_dir().with_file_name("credential-gateway.token")).unwrap();
    server.reload();
    let lock = |key| {
        let mut command = ticketing();
        command.env("TICKETING_CLIENT_TOKEN", TOKEN);
        command.args(["lock", key, &format!("--connect={}", server.address)]);
        stdout_of(command.args(["--", "true"]))
    };
    lock("sale").unwrap();
    let refusal = lock("other").unwrap_err().to_string();
    assert!(refusal.contains("permission denied"), "{refusal}");
}

/// The node that an upgrade finds: its rooms are served, although its config has no gateway credential. The running
/// node needs no token, which has the same effect.
struct BeforeUpgrade {
    server: Server,
    _gateway: Gateway,
    etc: tempfile::TempDir,
}

impl BeforeUpgrade {
    fn start() -> Self {
        let server = Server::start(options());
        let gateway = Gateway::start(server.address, &["--rooms-listen=127.0.0.1:0"]);
        let etc = temp_dir();
        let config = format!(
            "mode = 'single'\nlisten = '{}'\nadmin = '{}'\ndata_dir = 'data'\n",
            server.address, server.admin
        );
        let path = etc.path().join("ticketing.toml");
        fs::write(&path, config).unwrap();
        let mut add = ticketing();
        add.args(["credential", "add", "shop", "--prefix=sale", "--locks=7"]);
        stdout_of(add.arg("--config").arg(path)).unwrap();
        Self {
            server,
            _gateway: gateway,
            etc,
        }
    }

    fn create_room(&self) {
        room(&self.server, "create sale --rate=1/s");
        wait_until("the room is served", || {
            room(&self.server, "status").contains(" open ")
        });
    }

    fn setup(&self, gateway_config: &str) -> Command {
        let mut command = ticketing();
        command.current_dir(self.etc.path());
        command.args([
            "setup",
            "keep-rooms-served",
            "ticketing.toml",
            gateway_config,
        ]);
        command
    }

    fn read(&self, path: impl AsRef<Path>) -> String {
        fs::read_to_string(self.etc.path().join(path)).unwrap()
    }
}

#[test]
fn an_upgrade_stops_if_it_would_cut_off_a_gateway_on_another_host() {
    let node = BeforeUpgrade::start();
    stdout_of(&mut node.setup("elsewhere.toml")).expect("there is no room to lose");
    node.create_room();
    let output = run_to_exit(&mut node.setup("elsewhere.toml"));
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && stderr.contains("would lose the room sale"));
}

#[test]
fn an_upgrade_gives_a_single_nodes_gateway_its_own_credential() {
    let node = BeforeUpgrade::start();
    node.create_room();
    let old_token = node.read("client-shop/client.token");
    for _ in 0..2 {
        stdout_of(&mut node.setup("client-shop/client.toml")).unwrap();
    }
    let credentials: toml::Table = node.read("credentials.toml").parse().unwrap();
    assert_eq!(credentials.len(), 2);
    for right in ["prefixes", "locks"] {
        assert_eq!(
            credentials["gateway-shop"][right],
            credentials["shop"][right]
        );
    }
    let client: toml::Table = node.read("client-shop/client.toml").parse().unwrap();
    let token_file = Path::new("client-shop").join(client["token_file"].as_str().unwrap());
    assert_eq!(
        node.read(token_file),
        node.read("credential-gateway-shop.token")
    );
    assert_eq!(node.read("client-shop/client.token"), old_token);
}
