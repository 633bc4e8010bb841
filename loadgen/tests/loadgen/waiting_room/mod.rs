//! Browsers against real and scripted waiting rooms.

mod crowds;
mod rate;
mod scripted;

use std::fs::{self, File};
use std::process::Stdio;
use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::TempDir;
use ticketing_harness::process::{clean_command, temp_dir};
use ticketing_harness::site::{GatewayOptions, ROOM, Site};
use ticketing_harness::{
    Certificate, Cluster, Process, Result, Signal, TIMEOUT, millis, wait_until,
};

use crate::LOADGEN;

/// A running `loadgen waiting-room`.
struct Crowd {
    process: Process,
    dir: TempDir,
}

impl Crowd {
    /// `TEST_LOADGEN_BINARY` selects another build.
    fn start(site: &Site, url: &str, args: &str) -> Self {
        let mut command =
            clean_command(std::env::var_os("TEST_LOADGEN_BINARY").unwrap_or(LOADGEN.into()));
        let dir = temp_dir();
        command.args(["waiting-room", url]).args(args.split(' '));
        command
            .arg("--tls-ca")
            .arg(&site.options.certificate.as_ref().unwrap().file);
        command
            .arg("--json")
            .arg(dir.path().join("json"))
            .stderr(Stdio::null());
        let process =
            Process::spawn(command.stdout(File::create(dir.path().join("text")).unwrap()));
        Self { process, dir }
    }

    /// Panics if the run has failed.
    fn is_running(&mut self) -> bool {
        let status = self.process.exit_status();
        assert!(
            status.is_none_or(|it| it.success()),
            "{}{}",
            self.read("text"),
            self.report()["failures"]
        );
        status.is_none()
    }

    /// Waits for the report of a run that must succeed within `limit`.
    fn finish(mut self, limit: Duration) -> Value {
        let began = Instant::now();
        while self.is_running() && began.elapsed() < limit {
            std::thread::sleep(millis(50));
        }
        let report = self.stop();
        assert_eq!(report["interrupted"], false, "unfinished after {limit:?}");
        report
    }

    fn stop(mut self) -> Value {
        if self.is_running() {
            self.process.signal(Signal::INT);
            wait_until("loadgen exits", || !self.is_running());
        }
        let test = std::thread::current();
        println!("--- {}\n{}", test.name().unwrap(), self.read("text"));
        self.report()
    }

    fn report(&self) -> Value {
        serde_json::from_str(&self.read("json")).unwrap()
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(name)).unwrap()
    }
}

fn count(value: &Value) -> u64 {
    value.as_u64().expect("a count")
}

fn kill_all(cluster: &mut Cluster) -> Result {
    (0..cluster.slots()).try_for_each(|slot| cluster.kill(slot))
}

#[test]
#[ignore = "slow: make slow-tests"]
fn no_number_is_lost_with_the_token_the_gateways_or_the_nodes() -> Result {
    let options = GatewayOptions {
        certificate: Some(Certificate::loopback()),
        overrides: "room_poll_min_ms = 200\nroom_poll_max_ms = 400".to_owned(),
    };
    let settings = "--rate=1/min --exempt-network=192.0.2.1";
    let mut site = Site::start(Cluster::create_with(&["--tls"])?, options, settings)?;
    site.room("pause")?;
    let args = "--header X-Forwarded-For:192.0.2.1 --visitors 30 --seconds 0 --think 0";
    let mut crowds = site
        .listeners()
        .map(|it| Crowd::start(&site, &format!("https://{it}/rooms/{ROOM}"), args));
    wait_until("every visitor has a number", || {
        crowds.iter_mut().all(Crowd::is_running) && count(&site.status().unwrap()["issued"]) >= 60
    });
    site.rotate_token()?;
    kill_all(&mut site.cluster)?;
    site.cluster.start_all()?;
    site.start_gateways()?;
    let status = site.status()?;
    assert!(
        count(&status["issued"]) >= 60 && status["called"] == 0,
        "{status}"
    );
    site.room("set --rate 20/s")?;
    site.room("resume")?;
    site.cluster.kill(site.cluster.leader()?)?;
    for crowd in crowds {
        assert_eq!(crowd.finish(3 * TIMEOUT)["visitors"]["entered"], 30);
    }
    // loadgen cannot see a new number that is called at once. On a busy machine, a few joins may be retried.
    assert!(count(&site.status()?["issued"]) < 90);
    Ok(())
}
