//! `make bench SUITE=libraries`: the client libraries, the HTTP API and the command line.

pub mod crowds;
mod driver;
mod feature;
mod http;
pub mod pairs;
mod processes;
mod results;

use std::path::PathBuf;

use clap::ValueEnum;
use ticketing_harness::process::dying_with_parent;
use ticketing_harness::{Cluster, Gateway};

pub use feature::Feature;

use crate::Result;

/// A way to take a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Interface {
    /// The Rust library.
    Rust,
    /// The Go library.
    Go,
    /// The Java library's futures.
    Java,
    /// The Java library's blocking API.
    JavaThreads,
    /// The TypeScript library.
    Typescript,
    /// The Python library's asyncio API.
    Python,
    /// The Python library's blocking API.
    PythonThreads,
    /// The gateway, with a connection for each call.
    Http,
    /// The PHP library, which calls the gateway.
    Php,
    /// `ticketing lock`.
    Cli,
}

impl Interface {
    fn label(self) -> &'static str {
        match self {
            Self::Rust => "Rust",
            Self::Go => "Go",
            Self::Java => "Java, futures",
            Self::JavaThreads => "Java, threads",
            Self::Typescript => "TypeScript",
            Self::Python => "Python, asyncio",
            Self::PythonThreads => "Python, threads",
            Self::Http => "HTTP",
            Self::Php => "PHP",
            Self::Cli => "command line",
        }
    }

    /// The program that speaks the protocol of `clients/conformance`, relative to the repository's root.
    fn driver(self) -> Option<&'static str> {
        Some(match self {
            Self::Rust => "clients/conformance/drivers/rust",
            Self::Go => "clients/conformance/drivers/go",
            Self::Java => "clients/conformance/drivers/java",
            Self::JavaThreads => "clients/conformance/drivers/java-blocking",
            Self::Typescript => "clients/conformance/drivers/typescript",
            Self::Python => "clients/conformance/drivers/python",
            Self::PythonThreads => "clients/conformance/drivers/python-blocking",
            Self::Php => "bench/php-driver.php",
            Self::Http | Self::Cli => return None,
        })
    }
}

fn client_config(cluster: &Cluster) -> PathBuf {
    cluster.root().join("client/client.toml")
}

fn start_gateway(cluster: &Cluster) -> Result<Gateway> {
    let flag = format!("--config={}", client_config(cluster).display());
    Ok(Gateway::spawn(
        dying_with_parent(&cluster.binary),
        &[&flag],
    )?)
}
