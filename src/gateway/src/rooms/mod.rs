//! The listener that a shop's reverse proxy asks about each visitor's request (`docs/guide/rooms.md`).
//!
//! It has its own thread, connection limit and client, so that a crowd cannot slow down the lock API.
//! [`ticketing_core::rooms`] defines the terms.
//!
//! `listener` receives a request, and `request` reads its headers. [`cookie`] decodes who the [`visitor`] is.
//! `admission` then decides, and asks the leader if it must. A visitor who has to wait gets a `notice`, as JSON
//! or as a `page`. Start reading at `Admission::decide`.

mod admission;
pub(crate) mod api;
pub mod cookie;
mod delays;
mod directory;
mod examples;
pub mod fetch;
mod forwarded;
mod health;
pub mod limits;
mod listener;
mod notice;
mod origins;
mod page;
mod passes;
mod polls;
mod refusals;
mod request;
mod room;
pub mod visitor;

use std::io;
use std::net::TcpListener;
use std::path::PathBuf;

use ipnet::IpNet;
use ticketing_client::Builder;
use ticketing_console::args::values::{List, list};
use ticketing_core::address::Address;
use tokio::sync::oneshot;
use tokio::task::LocalSet;

pub use self::forwarded::WHOM_TO_TRUST;
pub(crate) use self::notice::State;
pub use self::page::WaitingPage;
use crate::Gateway;

#[derive(Clone, Debug, clap::Args)]
pub struct RoomOptions {
    /// Serve waiting rooms to a reverse proxy at this address, such as 127.0.0.1:8226; requires TLS
    /// unless on loopback.
    #[arg(long, value_name = "ADDR")]
    pub rooms_listen: Option<Address>,
    /// Replace the waiting page with this Jinja template.
    #[arg(long, value_name = "FILE", requires = "rooms_listen")]
    pub rooms_template: Option<PathBuf>,
    /// A CDN or load balancer in front of the reverse proxy, such as 10.1.0.0/24. Repeat it or use commas. The
    /// visitor is the last address in X-Forwarded-For that is outside these networks. Everything in them must append
    /// its client's address to that header, or visitors can forge theirs. So never name a balancer that forwards only
    /// TCP; use the PROXY protocol. Name a CDN only if the proxy refuses the CDN's other customers.
    #[arg(long, value_name = "CIDR", requires = "rooms_listen")]
    #[arg(value_parser = list(forwarded::trusted_proxy))]
    pub trusted_proxy: Vec<List<IpNet>>,
}

/// Everything that the rooms listener needs to start.
pub struct Rooms {
    /// Must be in non-blocking mode.
    pub listener: TcpListener,
    pub client: Builder,
    pub page: WaitingPage,
    pub trusted_proxies: Vec<IpNet>,
    /// Whether a proxy may connect without TLS.
    pub allows_cleartext: bool,
    pub connections_max: usize,
}

impl Rooms {
    /// Starts the listener's thread. The future completes when that thread ends, after an error or when
    /// `gateway` shuts down.
    pub(crate) fn spawn(
        self,
        gateway: &Gateway,
    ) -> io::Result<impl Future<Output = io::Result<()>> + use<>> {
        let (access, phase) = (gateway.access.subscribe(), gateway.phase.subscribe());
        let metrics = gateway.metrics.rooms.clone();
        let run = move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            let result =
                LocalSet::new().block_on(&runtime, listener::serve(self, access, phase, metrics));
            // Dropping the runtime would wait for any DNS lookup that is still running.
            runtime.shutdown_background();
            result
        };
        let (sender, ended) = oneshot::channel();
        let thread = std::thread::Builder::new().name("rooms".to_owned());
        thread.spawn(move || sender.send(run()))?;
        Ok(async {
            ended
                .await
                .map_err(|_| io::Error::other("the rooms thread panicked"))?
        })
    }
}
