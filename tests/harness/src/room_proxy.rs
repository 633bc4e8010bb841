//! Runs a real reverse proxy with the waiting room configuration from `deploy/proxies/rooms`.

use std::env;
use std::fs;
use std::io::BufReader;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

use crate::gateway::Caller;
use crate::process::{dying_with_parent, temp_dir};
use crate::{Certificate, Ports, Process, raw, wait_until};

const SHIPPED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/proxies");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProxyKind {
    Nginx,
    Caddy,
    Traefik,
}

impl ProxyKind {
    /// An [edit](Routes::edits) with which the room is served over plain HTTP too.
    pub fn without_redirect(self) -> (&'static str, &'static str) {
        match self {
            Self::Nginx => ("set $ticketing_needs_https 1;", ""),
            Self::Caddy => ("redir @ticketing_http", "#"),
            Self::Traefik => (
                "HeaderRegexp(`X-Forwarded-Proto`, `^(http|ws)$`)",
                "Method(`NONE`)",
            ),
        }
    }
}

/// An [edit](Routes::edits) with which nginx believes a client's `X-Forwarded-For`.
pub const TRUST_CLAIMED_ADDRESS: (&str, &str) = (
    "listen 80;",
    "listen 80; set_real_ip_from 127.0.0.1; real_ip_header X-Forwarded-For;",
);

/// The requests that the shipped files let one visitor have open at the shop.
pub const OPEN_REQUESTS_MAX: usize = 10;

/// A proxy's room and upstreams. Paths under `/static/` are exempt from the room.
pub struct Routes<'a> {
    pub room: &'a str,
    pub shop: SocketAddr,
    /// The visitor listeners. One is local, as shipped. Two get the variation for other hosts, with TLS.
    pub gateways: &'a [SocketAddr],
    /// The gateways' certificate, for `gateway.internal`. The proxy presents it too.
    pub certificate: &'a Certificate,
    /// An operator's changes to the shipped files, as old and new text.
    pub edits: &'a [(&'a str, &'a str)],
}

/// A running proxy, which is killed on drop.
pub struct RoomProxy {
    pub address: SocketAddr,
    pub tls_address: SocketAddr,
    pub process: Process,
    command: Command,
    dir: TempDir,
    _ports: Ports,
}

impl RoomProxy {
    /// Returns once an exempt request has reached the shop, or failed to.
    pub fn start(kind: ProxyKind, routes: &Routes<'_>) -> Self {
        let (dir, ports) = (temp_dir(), Ports::reserve());
        let addresses = [0, 1, 2].map(|it| SocketAddr::from(([127, 0, 0, 1], ports.first + it)));
        let path = |name: &str| dir.path().join(name);
        fs::create_dir(path("traefik")).expect("create directory");
        let pem = [&routes.certificate.file, &routes.certificate.key_file]
            .map(|file| fs::read(file).expect("read the certificate"));
        fs::write(path("ca.pem"), &pem[0]).expect("copy the certificate");
        fs::write(path("shop.pem"), pem.concat()).expect("copy the certificate and its key");
        std::os::unix::fs::symlink(shipped("rooms/plugins-local"), path("plugins-local"))
            .expect("link the plugins");
        let (program, flags, files): (_, _, &[_]) = match kind {
            ProxyKind::Nginx => (
                "nginx",
                "-e stderr -p . -c nginx.conf",
                &[
                    "nginx.conf",
                    "nginx-room.conf",
                    "nginx-room-headers.conf",
                    "nginx-upstream.conf",
                ],
            ),
            ProxyKind::Caddy => ("caddy", "run", &["Caddyfile", "room.caddy"]),
            ProxyKind::Traefik => (
                "traefik",
                "--configfile=traefik.yml",
                &["traefik.yml", "traefik/shop.yml", "traefik/room.yml"],
            ),
        };
        let mut unused_edits = routes.edits.to_vec();
        for name in files {
            let mut text = read_shipped(&format!("rooms/{name}"));
            for (old, new) in unused_edits
                .extract_if(.., |it| text.contains(it.0))
                .collect::<Vec<_>>()
            {
                text = text.replace(old, new);
            }
            if routes.gateways.len() > 1 {
                text = for_other_hosts(&text);
            }
            fs::write(path(name), localize(name, &text, routes, addresses)).expect(name);
        }
        assert_eq!(unused_edits, [], "these edits match no shipped file");

        // A test may make nginx append to this file too.
        let log = (fs::File::options().create(true).append(true))
            .open(path("log"))
            .expect("create the log");
        let mut command = dying_with_parent(program);
        command.args(flags.split(' ')).current_dir(&dir);
        command.envs(["XDG_CONFIG_HOME", "XDG_DATA_HOME"].map(|it| (it, dir.path())));
        command.stdout(log.try_clone().expect("share the log"));
        let mut proxy = Self {
            address: addresses[0],
            tls_address: addresses[1],
            process: Process::spawn(command.stderr(log)),
            command,
            dir,
            _ports: ports,
        };
        wait_until("the proxy has loaded its routes", || {
            assert_eq!(proxy.process.exit_status(), None, "{program} has exited");
            raw::open(proxy.address).is_ok_and(|stream| {
                let request = "GET /static/ready HTTP/1.0\r\nhost: 127.0.0.1\r\n\r\n";
                Caller(BufReader::new(stream)).call(request).status != 404
            })
        });
        proxy
    }

    /// All that the proxy has written to stdout and stderr.
    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    /// Starts it again after its process was killed.
    pub fn restart(&mut self) {
        self.process = Process::spawn(&mut self.command);
    }
}

impl Drop for RoomProxy {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the proxy's log begins:\n{:.8000}", self.log());
        }
    }
}

/// Reads a file of `deploy/proxies`, or of the directory that `TEST_PROXY_FILES` names instead.
pub fn read_shipped(name: &str) -> String {
    fs::read_to_string(shipped(name)).expect(name)
}

fn shipped(name: &str) -> PathBuf {
    PathBuf::from(env::var_os("TEST_PROXY_FILES").unwrap_or(SHIPPED.into())).join(name)
}

/// Makes `http` a whole configuration that needs no privileges and writes only to nginx's prefix.
pub fn nginx_config(http: &str) -> String {
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let paths = paths.map(|it| format!("{it}_temp_path .;")).concat();
    format!(
        "daemon off; master_process off; pid pid; error_log stderr crit;
         events {{ worker_connections 8192; multi_accept on; }}
         http {{ access_log off; {paths}\n{http} }}"
    )
}

/// Follows the comments that start with "For gateways on other hosts".
fn for_other_hosts(text: &str) -> String {
    let (mut lines, mut is_in_variation) = (Vec::new(), false);
    for line in text.split_inclusive('\n') {
        if line.contains("other hosts, replace the line above") {
            lines.pop();
        }
        is_in_variation = line.contains("# For gateways on other hosts")
            || is_in_variation && line.contains("#   ");
        lines.push(line.replacen("#   ", "", is_in_variation.into()));
    }
    lines.concat()
}

/// Replaces the example's names and addresses, and turns off everything that would leave loopback.
fn localize(file: &str, text: &str, routes: &Routes<'_>, addresses: [SocketAddr; 3]) -> String {
    let [http, https, internal] = addresses;
    let cookie = routes.room.replace('/', "~").replace(':', "!");
    let text = text
        .replace("/sale", &format!("/{}", routes.room))
        .replace(" sale", &format!(" {}", routes.room))
        .replace("ticketing-sale", &format!("ticketing-{cookie}"))
        .replace("127.0.0.1:8226", &routes.gateways[0].to_string())
        .replace("10.0.0.1:8226", &routes.gateways[0].to_string())
        .replace(
            "10.0.0.2:8226",
            &routes.gateways[routes.gateways.len() - 1].to_string(),
        )
        .replace("127.0.0.1:8000", &routes.shop.to_string())
        .replace("]:8000", &format!("]:{}", routes.shop.port()))
        .replace("127.0.0.1:8227", &internal.to_string())
        .replace("/etc/ticketing-proxy", ".");
    match file {
        "nginx.conf" => nginx_config(
            &text
                .replace("access_log /var/log/nginx/access.log", "#")
                .replace("listen 80", &format!("listen {http} backlog=4096"))
                .replace("listen 443", &format!("listen {https} backlog=4096")),
        ),
        "Caddyfile" => {
            let (head, site) = text.split_once("shop.example.com {").expect("a site");
            let options = "admin off\n auto_https off\n default_bind 127.0.0.1\n default_sni gateway.internal\n order";
            let head = head.replace("order", options);
            format!(
                "{head}http://{http} {{{site}https://:{} {{\n tls shop.pem shop.pem{site}",
                https.port()
            )
        }
        "traefik.yml" => {
            text.replace("\":80\"", &format!("'{http}'"))
                .replace("\":443\"", &format!("'{https}'"))
                + "global: { checkNewVersion: false }\n"
        }
        "traefik/shop.yml" => {
            text.replace("Host(`shop.example.com`)", "HostRegexp(`.`)")
                + "tls: { stores: { default: { defaultCertificate: { certFile: shop.pem, keyFile: shop.pem } } } }\n"
        }
        _ => text,
    }
}
