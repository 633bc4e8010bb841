//! A stand-in for a shop, behind a real proxy and the waiting room of a [`Site`].

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, Sender, channel};

use crate::room_proxy::{ProxyKind, RoomProxy, Routes};
use crate::site::{GatewayOptions, ROOM, Site};
use crate::{Certificate, Cluster};

/// Loads 100 images that are not exempt, and has a form that leads to itself.
pub const PAGE: &str = "<form method=post></form><script>for (let n = 0; n < 100; n++) \
    document.body.append(Object.assign(new Image, {src: '/image?' + Math.random()}))</script>";

/// Responds with the head of each request and the size of its body, and sets the cookie `shop`.
/// `/status/N` responds with that status, and `/page` with [`PAGE`]. Every response allows caching.
/// `/crash` closes the connection instead, and `/hang` never responds. It allows every origin.
pub struct EchoShop {
    pub site: Site,
    /// How many gateways a new proxy uses; see [`Routes::gateways`].
    pub gateways_used: usize,
    address: SocketAddr,
    log: Receiver<String>,
}

impl EchoShop {
    /// The nodes and the gateways use TLS. The address 127.0.0.1 is exempt from the network share.
    pub fn start() -> Self {
        let certificate = Certificate::new("gateway.internal");
        let mut cluster = Cluster::create_with(&["--tls"]).expect("create the cluster");
        cluster.set_shards(4).expect("set the shards");
        let options = GatewayOptions {
            certificate: Some(certificate),
            overrides: "room_poll_max_ms = 2000\nroom_health_interval_ms = 500".into(),
        };
        let settings = "--rate=1000/s --exempt-network=127.0.0.1";
        let site = Site::start(cluster, options, settings).expect("start the site");
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
        let (address, (sender, log)) = (listener.local_addr().expect("bound"), channel());
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let sender = sender.clone();
                std::thread::spawn(move || echo(&stream, &sender));
            }
        });
        Self {
            site,
            gateways_used: 2,
            address,
            log,
        }
    }

    /// Like [`Self::redirecting_proxy`], but it serves the room over plain HTTP too.
    pub fn proxy(&self, kind: ProxyKind, edits: &[(&str, &str)]) -> RoomProxy {
        self.redirecting_proxy(kind, &[edits, &[kind.without_redirect()]].concat())
    }

    /// See [`Routes::edits`]. This clears the access log.
    pub fn redirecting_proxy(&self, kind: ProxyKind, edits: &[(&str, &str)]) -> RoomProxy {
        let routes = Routes {
            room: ROOM,
            shop: self.address,
            gateways: &self.site.listeners()[..self.gateways_used],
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
    if request.ends_with(" /crash") {
        return Ok(());
    }
    if request.ends_with(" /hang") {
        return stream.read_exact(&mut [0]);
    }
    let origin = head
        .lines()
        .find_map(|it| it.strip_prefix("Origin: "))
        .unwrap_or("*");
    let status = request.split_once("/status/").map_or("200", |it| it.1);
    let (kind, body) = match request.ends_with(" /page") {
        true => ("html", PAGE.to_owned()),
        false => ("plain", format!("{head}\n{bytes} bytes\n")),
    };
    let response = format!(
        "HTTP/1.1 {status} Echo\r\nconnection: close\r\nset-cookie: shop=1\r\n\
         access-control-allow-origin: {origin}\r\naccess-control-allow-credentials: true\r\n\
         cache-control: public, s-maxage=60\r\ncontent-type: text/{kind}\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(response.as_bytes())
}
