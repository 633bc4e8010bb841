//! Runs `ticketing gateway`, and calls it with full control over each connection.

use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use tempfile::NamedTempFile;

use crate::process::ticketing;
use crate::{Process, Result, raw, wait_until};

/// A running gateway, which is killed on drop.
pub struct Gateway {
    pub address: SocketAddr,
    /// The address of `--rooms-listen`.
    pub rooms: Option<SocketAddr>,
    pub process: Process,
    log: NamedTempFile,
}

/// One HTTP/1.1 connection.
pub struct Caller<S = TcpStream>(pub BufReader<S>);

#[derive(Debug)]
pub struct Response {
    pub status: u16,
    /// The status line and the headers.
    pub head: String,
    pub body: String,
}

impl Gateway {
    /// Starts a gateway for the single node at `server`.
    pub fn start(server: SocketAddr, flags: &[&str]) -> Self {
        let server = server.to_string();
        Self::spawn(ticketing(), &[&["--connect", &server], flags].concat())
            .expect("start the gateway")
    }

    /// Runs `ticketing gateway FLAGS`, by default on a free port, until it is ready. The error is its log.
    pub fn spawn(mut ticketing: Command, flags: &[&str]) -> Result<Self> {
        let log = NamedTempFile::new().expect("create temporary file");
        ticketing.arg("gateway").args(flags);
        if !flags.iter().any(|it| it.starts_with("--listen")) {
            ticketing.arg("--listen=127.0.0.1:0");
        }
        ticketing.stdin(Stdio::null()).stdout(Stdio::piped());
        let mut process = Process::spawn(ticketing.stderr(log.reopen().expect("open the log")));
        let line = BufReader::new(process.0.stdout.take().expect("piped"))
            .lines()
            .next();
        let line = line.and_then(|it| it.ok()).unwrap_or_default();
        let mut addresses = line
            .split(',')
            .filter_map(|it| it.split_once("://")?.1.parse().ok());
        match addresses.next() {
            Some(address) => Ok(Self {
                address,
                rooms: addresses.next(),
                process,
                log,
            }),
            None => Err(std::fs::read_to_string(log).unwrap_or_default()),
        }
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    pub fn connect(&self) -> Caller {
        Caller(BufReader::new(
            raw::open(self.address).expect("connect to the gateway"),
        ))
    }

    /// Posts to `/v1/OPERATION` on a new connection, without waiting for the response.
    pub fn send(&self, operation: &str, body: &Value) -> Caller {
        let mut caller = self.connect();
        caller.send(&post(operation, "", body));
        caller
    }

    pub fn call(&self, operation: &str, body: &Value) -> Response {
        self.send(operation, body).response()
    }

    pub fn get(&self, path: &str) -> Response {
        self.connect().call(&format!("GET {path} HTTP/1.1\r\n\r\n"))
    }

    /// Acquires a free key with the longest lease, and returns its token.
    pub fn hold(&self, key: &str) -> u64 {
        self.call("acquire", &json!({"key": key, "lease_s": 250}))
            .token()
    }

    pub fn release_held(&self, key: &str, token: u64) {
        let response = self.call("release", &json!({"key": key, "token": token.to_string()}));
        assert_eq!(response.json()["released"], true, "{response:?}");
    }

    pub fn wait_metric(&self, name: &str, value: usize) {
        let line = format!("ticketing_gateway_{name} {value}\n");
        wait_until(&line, || self.get("/metrics").body.contains(&line));
    }
}

/// A request for `/v1/OPERATION`. Each of the extra `headers` ends with CRLF.
pub fn post(operation: &str, headers: &str, body: impl ToString) -> String {
    let body = body.to_string();
    format!(
        "POST /v1/{operation} HTTP/1.1\r\n{headers}content-type: application/json\r\n\
         content-length: {}\r\n\r\n{body}",
        body.len()
    )
}

impl<S: Read + Write> Caller<S> {
    pub fn send(&mut self, request: &str) {
        self.0
            .get_mut()
            .write_all(request.as_bytes())
            .expect("send the request");
    }

    pub fn call(&mut self, request: &str) -> Response {
        self.send(request);
        self.response()
    }

    pub fn response(&mut self) -> Response {
        self.try_response().expect("read the response")
    }

    pub fn try_response(&mut self) -> io::Result<Response> {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if self.0.read_line(&mut head)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let body = io::read_to_string((&mut self.0).take(length.unwrap_or(0)))?;
        let status = head.split(' ').nth(1).and_then(|it| it.parse().ok());
        Ok(Response {
            status: status.expect("a status line"),
            head,
            body,
        })
    }
}

impl Response {
    /// The first value of a header.
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|it| it.split_once(": "));
        Some(headers.find(|it| it.0.eq_ignore_ascii_case(name))?.1)
    }

    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Panics unless this is a grant.
    pub fn token(&self) -> u64 {
        let token = self.json()["token"].as_str().and_then(|it| it.parse().ok());
        token.unwrap_or_else(|| panic!("not a grant: {self:?}"))
    }

    #[track_caller]
    pub fn assert_problem(&self, status: u16, code: &str, detail: &str) {
        let json = self.json();
        assert!(
            self.head
                .contains("content-type: application/problem+json\r\n")
                && self.status == status
                && (status == 401) == self.head.contains("www-authenticate: Bearer\r\n")
                && json["status"] == status
                && json["code"] == code
                && json["detail"]
                    .as_str()
                    .is_some_and(|it| it.contains(detail)),
            "expected {status} {code} with {detail:?}: {self:?}"
        );
    }
}
