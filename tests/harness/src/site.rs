//! A waiting room on a cluster with a named credential and two gateways.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

use serde_json::Value;

use crate::process::{OVERRIDES_VARIABLE, clean_command};
use crate::{Certificate, Cluster, Gateway, Ports, Result, Signal, try_wait_for};

/// The room of every [`Site`].
pub const ROOM: &str = "shop/sale";

/// The source address of a load balancer, which the gateways trust.
pub const BALANCER: &str = "127.0.9.1";

/// The gateways keep their ports across restarts.
pub struct Site {
    /// Clear it to kill them.
    pub gateways: Vec<Gateway>,
    pub cluster: Cluster,
    pub options: GatewayOptions,
    ports: Ports,
}

#[derive(Default)]
pub struct GatewayOptions {
    /// Turns on TLS for the listeners.
    pub certificate: Option<Certificate>,
    /// The value of [`OVERRIDES_VARIABLE`].
    pub overrides: String,
}

impl Site {
    /// Starts the nodes and the gateways, with a room that has `settings`, such as `--rate=10/s`.
    pub fn start(mut cluster: Cluster, options: GatewayOptions, settings: &str) -> Result<Self> {
        cluster.add_gateway_credential(&["shop/"])?;
        cluster.start_all()?;
        let mut site = Self {
            gateways: Vec::new(),
            cluster,
            options,
            ports: Ports::reserve(),
        };
        site.room(&format!("create {settings}"))?;
        site.start_gateways()?;
        Ok(site)
    }

    /// The addresses of the gateways' visitor listeners.
    pub fn listeners(&self) -> [SocketAddr; 2] {
        [0, 1].map(|it| SocketAddr::from(([127, 0, 0, 1], self.ports.first + it)))
    }

    /// The `client.toml` of the gateways' credential, which covers `shop/`.
    pub fn client_config(&self) -> PathBuf {
        self.cluster.root().join("client-gateway/client.toml")
    }

    /// Kills any running gateways first.
    pub fn start_gateways(&mut self) -> Result {
        self.gateways.clear();
        for index in 0..self.listeners().len() {
            self.gateways.push(self.start_gateway(index)?);
        }
        Ok(())
    }

    /// Stops one gateway with `signal`, and returns once its successor is ready.
    pub fn restart_gateway(&mut self, index: usize, signal: Signal) -> Result {
        self.gateways[index].process.signal(signal);
        self.gateways[index].process.wait()?;
        self.gateways[index] = self.start_gateway(index)?;
        Ok(())
    }

    /// Runs `ticketing room ARGS` on the room, and returns its stdout.
    pub fn room(&self, args: &str) -> Result<String> {
        let dir = format!("--dir={}", self.cluster.root().display());
        let args = Vec::from_iter(args.split(' '));
        self.cluster
            .command(&[&["room"], &args[..1], &[&dir, ROOM], &args[1..]].concat())
    }

    /// The output of `room status --json`, once there is a leader.
    pub fn status(&self) -> Result<Value> {
        let status = || {
            let text = self.room("status --json")?;
            match serde_json::from_str::<Value>(&text) {
                // During an election, the command shows a follower's counts, which may be behind.
                Ok(status) if !status["waiting"].is_null() => Ok(status),
                _ => Err(format!("not the leader's status: {text}")),
            }
        };
        try_wait_for("the room has a status", || status().ok()).or_else(|_| status())
    }

    /// Gives the credential a new token, restarts the gateways one at a time, and revokes the old token.
    pub fn rotate_token(&mut self) -> Result {
        const PREVIOUS: &str = "previous_token_file = 'previous.token'\n";
        let token = format!("{:032x}", fastrand::u128(..));
        for slot in 0..self.cluster.slots() {
            let file = self.cluster.node_dir(slot).join("credential-gateway.token");
            fs::copy(&file, file.with_file_name("previous.token")).expect("copy the token");
            fs::write(file, &token).expect("write the token");
        }
        self.reload_credentials(|text| text + PREVIOUS)?;
        fs::write(
            self.cluster.root().join("client-gateway/client.token"),
            token,
        )
        .expect("write the token");
        for index in 0..self.gateways.len() {
            self.restart_gateway(index, Signal::TERM)?;
        }
        self.reload_credentials(|text| text.replace(PREVIOUS, ""))
    }

    fn reload_credentials(&self, edit: impl Fn(String) -> String) -> Result {
        for slot in 0..self.cluster.slots() {
            let file = self.cluster.node_dir(slot).join("credentials.toml");
            let text = fs::read_to_string(&file).expect("read the credentials");
            fs::write(file, edit(text)).expect("write the credentials");
            let reloads = || self.cluster.log(slot).matches("reloaded tokens").count();
            let before = reloads();
            self.cluster.signal(slot, Signal::HUP)?;
            self.cluster
                .wait_until("the config is reloaded", || reloads() > before)?;
        }
        Ok(())
    }

    fn start_gateway(&self, index: usize) -> Result<Gateway> {
        let mut flags = vec![
            format!("--config={}", self.client_config().display()),
            format!("--rooms-listen={}", self.listeners()[index]),
            format!("--trusted-proxy=fd00::/8,{BALANCER}"),
            "--drain-delay=0".to_owned(),
        ];
        if let Some(it) = &self.options.certificate {
            flags.push(format!("--tls-cert={}", it.file.display()));
            flags.push(format!("--tls-key={}", it.key_file.display()));
        }
        let mut command = clean_command(&self.cluster.binary);
        command.env(OVERRIDES_VARIABLE, &self.options.overrides);
        Gateway::spawn(command, &Vec::from_iter(flags.iter().map(String::as_str)))
    }
}
