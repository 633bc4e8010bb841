//! A stand-in for a shop, behind a real proxy and the waiting room of a [`Site`].

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, Sender, channel};

use crate::room_proxy::{ProxyKind, RoomProxy, Routes};
use crate::site::{GatewayOptions, ROOM, Site};
use crate::{Certificate, Cluster};

/// Responds with the head of each request and the size of its body, and sets the cookie `shop`.
/// `/status/N` responds with that status.
pub struct EchoShop {
    pub site: Site,
    address: SocketAddr,
    log: Receiver<String>,
}

impl EchoShop {
    /// The nodes and the gateways use TLS. `join_limit` is the gateways' `--rooms-join-limit`.
    pub fn start(join_limit: &'static str) -> Self {
        let certificate = Certificate::new("gateway.internal");
        let mut cluster = Cluster::create_with(&["--tls"]).expect("create the cluster");
        cluster.set_shards(4).expect("set the shards");
        let options = GatewayOptions {
            certificate: Some(certificate),
            overrides: "room_poll_max_ms = 2000".into(),
            join_limit: Some(join_limit),
        };
        let site = Site::start(cluster, options, "1000/s").expect("start the site");
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
        let (address, (sender, log)) = (listener.local_addr().expect("bound"), channel());
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let sender = sender.clone();
                std::thread::spawn(move || echo(&stream, &sender));
            }
        });
        Self { site, address, log }
    }

    /// See [`Routes::edits`]. This clears the access log.
    pub fn proxy(&self, kind: ProxyKind, edits: &[(&str, &str)]) -> RoomProxy {
        let routes = Routes {
            room: ROOM,
            shop: self.address,
            gateways: self.site.listeners(),
            certificate: self.site.options.certificate.as_ref().expect("TLS is on"),
            edits,
        };
        let proxy = RoomProxy::start(kind, &routes);
        self.access_log();
        proxy
    }

    /// The method and the target of each request since the last call.
    pub fn access_log(&self) -> Vec<String> {
        self.log.try_iter().collect()
    }
}

fn echo(mut stream: &TcpStream, log: &Sender<String>) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let lines = (&mut reader).lines().map_while(Result::ok);
    let head = Vec::from_iter(lines.take_while(|it| !it.is_empty())).join("\n");
    let (request, _) = head
        .split_once(" HTTP/")
        .ok_or(io::ErrorKind::InvalidData)?;
    let _ = log.send(request.to_owned());
    let length = head
        .lines()
        .find_map(|it| it.strip_prefix("Content-Length: ")?.parse().ok());
    let bytes = io::copy(&mut reader.take(length.unwrap_or(0)), &mut io::sink())?;
    let status = request.split_once("/status/").map_or("200", |it| it.1);
    let body = format!("{head}\n{bytes} bytes\n");
    let response = format!(
        "HTTP/1.1 {status} Echo\r\nconnection: close\r\nset-cookie: shop=1\r\n\
         content-type: text/plain\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(response.as_bytes())
}
