//! Files and values as people save and type them. One `client.toml` works in every library, or in
//! none.

mod address;
mod file;
mod pem;
mod token;
mod toml;
mod trust;

use ticketing_harness::{Certificate, Ports, Server};

use crate::driver::{Config, Driver};
use crate::server_options;

const BOM: &str = "\u{feff}";
const TOKEN: &str = "0123456789abcdefghijklmnopqrstuv";

/// Tries many configs in one driver process. On drop, it fails with all the cases that went wrong.
struct Cases {
    driver: Driver,
    failures: Vec<String>,
    /// The driver's first client needs an address, but no server.
    _ports: Ports,
}

impl Cases {
    fn new() -> Self {
        let ports = Ports::reserve();
        Self {
            driver: Driver::single(format!("127.0.0.1:{}", ports.first), false),
            failures: Vec::new(),
            _ports: ports,
        }
    }

    /// Expects a client with this config to acquire a lock.
    fn works(&mut self, case: &str, config: &Config) {
        let event = self.driver.try_config(config).result();
        if event != "done" {
            self.failures.push(format!("{case:?} should work: {event}"));
        }
    }

    /// Expects an invalid argument whose message has all of `words`, and no part of [`TOKEN`].
    fn refused(&mut self, case: &str, config: &Config, words: &[&str]) {
        let event = self.driver.try_config(config).result();
        // The directory's random name could contain one of the words.
        let event = event.replace(&*config.path("").to_string_lossy(), "");
        let is_expected = event.starts_with("error\tinvalid_argument")
            && words.iter().all(|word| event.contains(word))
            && !event.contains(&TOKEN[..12]);
        if !is_expected {
            let failure = format!("{case:?} should be refused with {words:?}: {event}");
            self.failures.push(failure);
        }
    }
}

impl Drop for Cases {
    fn drop(&mut self) {
        let failures = self.failures.join("\n");
        if std::thread::panicking() {
            eprintln!("{failures}");
        } else {
            assert!(failures.is_empty(), "\n{failures}");
        }
    }
}

fn start_tls_server(certificate: &Certificate) -> Server {
    Server::start(server_options().sections(&certificate.client_section()))
}

fn with_ca(server: &Server, ca: impl AsRef<[u8]>) -> Config {
    Config::single(server.address, "tls_ca = 'ca'").with_file("ca", &ca)
}

fn with_token(server: &Server, token: impl AsRef<[u8]>) -> Config {
    Config::single(server.address, "token_file = 't'").with_file("t", &token)
}

/// Encodes `text` as Windows PowerShell does: little-endian, after a byte order mark.
fn utf16(text: &str) -> Vec<u8> {
    let text = format!("{BOM}{text}");
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}
