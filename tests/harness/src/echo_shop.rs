//! A stand-in for a shop, behind a real proxy and the waiting room of a [`Site`].

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, RwLock, RwLockWriteGuard};
use std::time::Duration;

use crate::room_proxy::{ProxyKind, RoomProxy, Routes};
use crate::site::{GatewayOptions, ROOM, Site};
use crate::{Certificate, Cluster};

/// Loads 100 images that are not exempt, and has a form that leads to itself.
pub const PAGE: &str = "<form method=post></form><script>for (let n = 0; n < 100; n++) \
    document.body.append(Object.assign(new Image, {src: '/image?' + Math.random()}))</script>";

/// The time that the shop takes for a path that starts with `/slow`.
const SLOW: Duration = Duration::from_millis(100);
/// While more slow requests than this are open, the shop responds to all others with 503.
const SLOW_REQUESTS_MAX: usize = 30;
const IMAGE: &str = "<svg xmlns='http://www.w3.org/2000/svg' width='8' height='8'/>";

/// Responds with the head of each request and the size of its body, and sets the cookie `shop`.
/// `/status/N` responds with that status, and `/page` with [`PAGE`]. Every response allows caching.
/// `/crash` closes the connection instead, and `/hang` never responds. It allows every origin.
/// A path that starts with `/hints` sends 103 Early Hints first. `/gallery` has 100 slow images.
pub struct EchoShop {
    pub site: Site,
    /// How many gateways a new proxy uses; see [`Routes::gateways`].
    pub gateways_used: usize,
    address: SocketAddr,
    log: Receiver<String>,
    slow: Arc<SlowRequests>,
}

#[derive(Default)]
struct SlowRequests {
    open: AtomicUsize,
    peak: AtomicUsize,
    /// None finishes while this is locked for writing.
    gate: RwLock<()>,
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
        let slow = Arc::<SlowRequests>::default();
        let shared = Arc::clone(&slow);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let sender = sender.clone();
                let slow = Arc::clone(&shared);
                std::thread::spawn(move || echo(&stream, &sender, &slow));
            }
        });
        Self {
            site,
            gateways_used: 2,
            address,
            log,
            slow,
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

    /// Keeps the requests for `/slow` open until the guard is dropped.
    pub fn hold_slow_requests(&self) -> RwLockWriteGuard<'_, ()> {
        self.slow.gate.write().expect("not poisoned")
    }

    /// The most requests for `/slow` that have been open at once.
    pub fn slow_requests_peak(&self) -> usize {
        self.slow.peak.load(SeqCst)
    }
}

impl SlowRequests {
    fn serve(&self) {
        let open = self.open.fetch_add(1, SeqCst) + 1;
        self.peak.fetch_max(open, SeqCst);
        drop(self.gate.read());
        std::thread::sleep(SLOW);
        self.open.fetch_sub(1, SeqCst);
    }
}

fn echo(mut stream: &TcpStream, log: &Sender<String>, slow: &SlowRequests) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let lines = (&mut reader).lines().map_while(Result::ok);
    let head = Vec::from_iter(lines.take_while(|it| !it.is_empty())).join("\n");
    let (request, rest) = head
        .split_once(" HTTP/")
        .ok_or(io::ErrorKind::InvalidData)?;
    let _ = log.send(request.to_owned());
    let length = head
        .lines()
        .find_map(|it| it.strip_prefix("Content-Length: ")?.parse().ok());
    let bytes = io::copy(&mut reader.take(length.unwrap_or(0)), &mut io::sink())?;
    // HTTP/1.0 has no interim responses.
    if request.contains(" /hints") && rest.starts_with("1.1") {
        stream.write_all(b"HTTP/1.1 103 Early Hints\r\nlink: </a.css>; rel=preload\r\n\r\n")?;
    }
    if request.ends_with(" /crash") || request.ends_with(" /hints/crash") {
        return Ok(());
    }
    if request.ends_with(" /hang") {
        return stream.read_exact(&mut [0]);
    }
    let origin = head
        .lines()
        .find_map(|it| it.strip_prefix("Origin: "))
        .unwrap_or("*");
    let mut status = request.split_once("/status/").map_or("200", |it| it.1);
    if request.contains(" /slow") {
        slow.serve();
    } else if slow.open.load(SeqCst) > SLOW_REQUESTS_MAX {
        status = "503";
    }
    let (kind, body) = if request.ends_with(" /page") {
        ("text/html", PAGE.to_owned())
    } else if request.ends_with(" /gallery") {
        let images = (0..100).map(|index| format!("<img src=/slow/{index}.svg>"));
        ("text/html", images.collect())
    } else if request.ends_with(".svg") {
        ("image/svg+xml", IMAGE.to_owned())
    } else {
        ("text/plain", format!("{head}\n{bytes} bytes\n"))
    };
    let response = format!(
        "HTTP/1.1 {status} Echo\r\nconnection: close\r\nset-cookie: shop=1\r\n\
         access-control-allow-origin: {origin}\r\naccess-control-allow-credentials: true\r\n\
         cache-control: public, s-maxage=60\r\ncontent-type: {kind}\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(response.as_bytes())
}
