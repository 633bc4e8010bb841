//! Generates a config template with every setting, its default and its range.

use std::fmt::{Display, Write as _};
use std::ops::RangeInclusive;

use ticketing_core::auth::token::{
    ADMIN_TOKEN_VARIABLE, CLIENT_TOKEN_VARIABLE, GATEWAY_CLIENT_TOKEN_VARIABLE,
    PEER_TOKEN_VARIABLE, READ_TOKEN_VARIABLE,
};

use super::{Limits, LogConfig, RaftConfig, sections};
use crate::limits;

struct Section {
    /// The TOML table name; `None` for the top level.
    table: Option<&'static str>,
    description: &'static str,
    optional: bool,
    keys: Vec<Key>,
}

struct Key {
    name: &'static str,
    /// The default in TOML syntax, or an example if there is no default.
    value: String,
    optional: bool,
    description: String,
}

fn required(name: &'static str, example: &str, description: &str) -> Key {
    Key {
        name,
        value: example.to_owned(),
        optional: false,
        description: description.to_owned(),
    }
}

fn optional(name: &'static str, default: impl Display, description: impl Into<String>) -> Key {
    Key {
        name,
        value: default.to_string(),
        optional: true,
        description: description.into(),
    }
}

fn bounded<T: Display>(
    name: &'static str,
    default: impl Display,
    range: &RangeInclusive<T>,
    description: &str,
) -> Key {
    let (start, end) = (range.start(), range.end());
    optional(
        name,
        default,
        format!("{description} Range: {start} to {end}."),
    )
}

fn all_sections() -> [Section; 7] {
    [
        top(),
        tls(),
        numeric(
            &Limits::SECTION,
            "Limits are per node unless stated otherwise.",
        ),
        numeric(&LogConfig::SECTION, "The Raft log."),
        numeric(
            &RaftConfig::SECTION,
            "Timeouts. Use the same values on every node. A single node uses only disk_timeout_ms.",
        ),
        peers(),
        peer_tls(),
    ]
}

fn top() -> Section {
    Section {
        table: None,
        description: "",
        optional: false,
        keys: vec![
            required(
                "mode",
                "\"cluster\"",
                "\"single\" for a standalone node, or \"cluster\" for one of 3 or 5 nodes.",
            ),
            required(
                "slot",
                "0",
                "Cluster mode only: this node's position in the clients' address list, from 0.",
            ),
            required(
                "listen",
                "\"10.0.0.1:5225\"",
                "Host name or IP address, and port, for client connections.",
            ),
            optional(
                "advertise",
                "\"locks-1.example.com:5225\"",
                "Cluster mode only: the address at which clients discover this node. The default \
                 is listen, with the peer address's host instead of 0.0.0.0 or [::].",
            ),
            required(
                "data_dir",
                "\"data\"",
                "The data directory. All relative paths are resolved against this file's \
                 directory.",
            ),
            bounded(
                "shards",
                1,
                &limits::SHARDS,
                &format!(
                    "Number of shards: threads that each serve part of the connections and keys. \
                     The default is the number of physical cores minus one, capped at {}, or at {} if \
                     the memlock limit is below {} MiB. Pinning may lower it to fit one NUMA node, and \
                     a list in `cores` sets it.",
                    limits::SHARDS_DEFAULT_MAX,
                    limits::SHARDS_DEFAULT_MAX_LOW_MEMLOCK,
                    limits::MEMLOCK_LARGE_BYTES >> 20
                ),
            ),
            optional(
                "durability",
                "\"sync\"",
                "When a write is acknowledged: \"sync\" once a majority has it on disk, \
                 \"memory\" once a majority has it in the page cache.",
            ),
            optional(
                "admin",
                "\"127.0.0.1:7225\"",
                "Address for the dashboard, metrics, health probes and admin commands. Disabled \
                 if unset.",
            ),
            optional(
                "client_token_file",
                "\"client.token\"",
                format!(
                    "The secret that authenticates clients (mode 0600); {CLIENT_TOKEN_VARIABLE} \
                     takes precedence. Required unless listen is on loopback."
                ),
            ),
            optional(
                "previous_client_token_file",
                "\"client-previous.token\"",
                "A second client token, accepted during rotation.",
            ),
            optional(
                "credentials_file",
                "\"credentials.toml\"",
                format!(
                    "Named client credentials, as written by `ticketing credential add`. With this \
                     setting, client_token_file is optional, and every client needs a token. \
                     {GATEWAY_CLIENT_TOKEN_VARIABLE} sets the token of the credential `gateway`, \
                     which allows every key unless this file lists it. With it, every client \
                     needs a token too."
                ),
            ),
            optional(
                "admin_token_file",
                "\"admin.token\"",
                format!(
                    "The secret that authenticates operators (mode 0600); {ADMIN_TOKEN_VARIABLE} \
                     takes precedence. Required for admin commands."
                ),
            ),
            optional(
                "read_token_file",
                "\"read.token\"",
                format!(
                    "The read-only secret for Prometheus and the dashboard (mode 0600); \
                     {READ_TOKEN_VARIABLE} takes precedence."
                ),
            ),
            optional(
                "require_read_token",
                false,
                "Whether reads need the read-only or admin token on loopback too. Set it behind a \
                 proxy. /healthz and /readyz never need a token.",
            ),
            optional(
                "admin_tls",
                false,
                "Whether the admin address serves HTTPS, with the certificate in [tls]. \
                 Off loopback, it then refuses HTTP.",
            ),
            optional(
                "allow_cleartext",
                false,
                "Whether addresses other than loopback may be used without TLS. An attacker on \
                 the network can then take over the cluster.",
            ),
            optional(
                "cores",
                "\"any\"",
                "CPU pinning of the shard and Raft threads. \
                 \"any\": unpinned, unless the CPUs are isolated; \"pinned\": a physical core each, \
                 on one NUMA node if possible; or a list of CPUs, the first for Raft and then one \
                 per shard, such as [3, 1, 2]. Pin only to cores that no other busy process uses.",
            ),
        ],
    }
}

fn tls() -> Section {
    Section {
        table: Some("tls"),
        description: "If present, clients must use TLS.",
        optional: true,
        keys: vec![
            required(
                "certificate_file",
                "\"server.pem\"",
                "The certificate chain in PEM format, starting with the server's certificate.",
            ),
            required(
                "key_file",
                "\"server.key\"",
                "The private key in PEM format (mode 0600).",
            ),
        ],
    }
}

fn numeric(section: &sections::Section, description: &'static str) -> Section {
    let key = |it: &sections::Setting| bounded(it.name, it.default, &it.range, it.description);
    Section {
        table: Some(section.name),
        description,
        optional: true,
        keys: section.settings.iter().map(key).collect(),
    }
}

fn peers() -> Section {
    Section {
        table: Some("peers"),
        description: "Cluster mode only: connections between nodes.",
        optional: false,
        keys: vec![
            required(
                "listen",
                "\"10.0.0.1:6225\"",
                "This node's peer address. With 0.0.0.0 or [::], peers use its entry in addresses.",
            ),
            required(
                "addresses",
                "[\"10.0.0.1:6225\", \"10.0.0.2:6225\", \"10.0.0.3:6225\"]",
                "The peer address of each slot, 3 or 5 in total. Nodes learn changed addresses \
                 from each other, and resolve host names at every dial.",
            ),
            optional(
                "token_file",
                "\"peer.token\"",
                format!(
                    "The secret that authenticates peers (mode 0600); {PEER_TOKEN_VARIABLE} \
                     takes precedence."
                ),
            ),
            optional(
                "previous_token_file",
                "\"peer-previous.token\"",
                "A second peer token, accepted during rotation.",
            ),
        ],
    }
}

fn peer_tls() -> Section {
    Section {
        table: Some("peers.tls"),
        description: "If present, peer connections use TLS. Enable it on all nodes or none.",
        optional: true,
        keys: vec![
            required(
                "certificate_file",
                "\"peer.pem\"",
                "The certificate chain in PEM format, starting with the node's certificate, which \
                 must be valid for the host that its peers dial.",
            ),
            required(
                "key_file",
                "\"peer.key\"",
                "The private key in PEM format (mode 0600).",
            ),
            required(
                "authority_file",
                "\"authority.pem\"",
                "The certificate of the CA that signed the peers' certificates, in PEM format.",
            ),
            optional(
                "mutual",
                false,
                "Whether the connecting node must also present a certificate.",
            ),
        ],
    }
}

/// Every key, after the name of its table, or `None` for the top level.
pub(super) fn all_keys() -> Vec<(Option<&'static str>, &'static str)> {
    let keys = |section: Section| {
        let keys = section.keys.into_iter();
        keys.map(move |key| (section.table, key.name))
    };
    all_sections().into_iter().flat_map(keys).collect()
}

/// Returns the template, with optional settings commented out.
#[must_use]
pub fn reference() -> String {
    let mut out = String::new();
    let mut line = |text: &str| {
        let _ = writeln!(out, "{text}");
    };
    line(
        "# Every setting of ticketing.toml. Commented-out settings show their default, or an \
         example",
    );
    line("# if there is none. Unknown settings are rejected.");
    for section in all_sections() {
        line("");
        for text in wrapped(section.description) {
            line(&format!("# {text}"));
        }
        let prefix = if section.optional { "# " } else { "" };
        if let Some(table) = section.table {
            line(&format!("{prefix}[{table}]"));
        }
        for key in section.keys {
            if section.table.is_none() {
                line("");
            }
            for text in wrapped(&key.description) {
                line(&format!("# {text}"));
            }
            let prefix = if key.optional { "# " } else { prefix };
            line(&format!("{prefix}{} = {}", key.name, key.value));
        }
    }
    out
}

/// Wraps text at 90 columns.
fn wrapped(text: &str) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(last) if last.len() + word.len() < 90 => {
                last.push(' ');
                last.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::FileConfig;
    use super::*;

    /// The template with all optional settings uncommented.
    fn uncommented_reference() -> String {
        let uncommented = |line: &str| match line.strip_prefix("# ") {
            Some(rest) if rest.starts_with('[') || is_assignment(rest) => rest.to_owned(),
            _ => line.to_owned(),
        };
        let lines: Vec<String> = reference().lines().map(uncommented).collect();
        lines.join("\n")
    }

    fn is_assignment(line: &str) -> bool {
        line.split_once(" = ")
            .is_some_and(|(name, _)| name.chars().all(|c| c.is_ascii_lowercase() || c == '_'))
    }

    /// Lists the valid keys of `table` by adding an unknown key and reading the parser's error
    /// message.
    fn known(table: &str) -> BTreeSet<String> {
        let whole = uncommented_reference();
        let marked = match table {
            "" => format!("no_such_key = 1\n{whole}"),
            table => whole.replace(
                &format!("[{table}]"),
                &format!("[{table}]\nno_such_key = 1"),
            ),
        };
        let error = toml::from_str::<FileConfig>(&marked)
            .expect_err("unknown")
            .to_string();
        let (_, expected) = error.split_once("expected one of ").expect("a list");
        let names = expected.split('`').skip(1).step_by(2).map(str::to_owned);
        names.collect()
    }

    #[test]
    fn reference_lists_exactly_the_accepted_keys() {
        // The numeric sections are generated, and the parser lists the keys of [tls] in another format.
        for section in [top(), peers(), peer_tls()] {
            let table = section.table.unwrap_or_default();
            let mut expected: BTreeSet<String> =
                section.keys.iter().map(|key| key.name.to_owned()).collect();
            match table {
                "" => expected.extend(["tls", "limits", "log", "raft", "peers"].map(str::to_owned)),
                "peers" => expected.extend(["tls".to_owned()]),
                _ => {}
            }
            assert_eq!(known(table), expected, "[{table}]");
        }
    }

    #[test]
    fn reference_parses() {
        for text in [reference(), uncommented_reference()] {
            toml::from_str::<FileConfig>(&text).expect("it parses");
        }
    }
}
