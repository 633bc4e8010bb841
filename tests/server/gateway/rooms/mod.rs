//! The rooms listener, called as a proxy calls it.

mod cheaters;
mod draw;
mod faults;
mod health;
mod invitations;
mod setup;
mod visitors;

use std::io::BufReader;

use ticketing_harness::gateway::{Caller, Response};
use ticketing_harness::process::{stdout_of, ticketing};
use ticketing_harness::{Gateway, Options, Server, raw, wait_for};

const ADMIN_TOKEN: &str = "the-token-of-the-operator";
const LISTEN: &str = "--rooms-listen=127.0.0.1:0";
const JSON: &str = "accept: application/json\r\n";

/// A browser in the room `sale`.
#[derive(Clone, Default)]
struct Visitor {
    cookie: String,
}

impl Visitor {
    fn headers(&self) -> String {
        format!("{JSON}cookie: cart=1; {}\r\n", self.cookie)
    }

    fn poll(&mut self, gateway: &Gateway) -> Response {
        let response = ask(gateway, "/rooms/sale", &self.headers());
        if let Some(cookie) = response.header("set-cookie") {
            self.cookie = cookie.split(';').next().unwrap().to_owned();
        }
        response
    }

    #[track_caller]
    fn poll_until(&mut self, gateway: &Gateway, state: &str) -> Response {
        wait_for(state, || {
            Some(self.poll(gateway)).filter(|it| state_of(it) == state)
        })
    }

    #[track_caller]
    fn arrive(gateway: &Gateway, state: &str) -> Self {
        let mut visitor = Self::default();
        visitor.poll_until(gateway, state);
        visitor
    }
}

/// The node keeps its data, and its numbers stay present however slow the test is.
fn start(settings: &str, flags: &[&str]) -> (Server, Gateway) {
    start_with(
        Options::shards(2).limits("room_first_presence_ms = 90000"),
        settings,
        flags,
    )
}

fn start_with(options: Options, settings: &str, flags: &[&str]) -> (Server, Gateway) {
    let server = Server::start(options.admin_token(ADMIN_TOKEN));
    room(&server, &format!("create sale {settings}"));
    let gateway = Gateway::start(server.address, &[&[LISTEN], flags].concat());
    (server, gateway)
}

fn room(server: &Server, args: &str) -> String {
    let mut command = ticketing();
    command.env("TICKETING_ADMIN_TOKEN", ADMIN_TOKEN);
    command.arg("room").args(args.split(' '));
    stdout_of(command.arg(format!("--admin={}", server.admin))).unwrap()
}

fn connect(gateway: &Gateway) -> Caller {
    Caller(BufReader::new(raw::open(gateway.rooms.unwrap()).unwrap()))
}

fn request(path: &str, headers: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nx-forwarded-for: 192.0.2.1\r\n{headers}\r\n")
}

fn send(gateway: &Gateway, path: &str, headers: &str) -> Caller {
    let mut caller = connect(gateway);
    caller.send(&request(path, headers));
    caller
}

fn ask(gateway: &Gateway, path: &str, headers: &str) -> Response {
    send(gateway, path, headers).response()
}

fn state_of(response: &Response) -> String {
    match response.status {
        200 => "entered".to_owned(),
        429 => response.json()["state"].as_str().unwrap().to_owned(),
        _ => "error".to_owned(),
    }
}
