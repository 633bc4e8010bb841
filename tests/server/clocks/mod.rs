//! Fencing tokens follow the wall clock, and leases the boot clock.

mod leases;
mod tokens;

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use rustix::io::Errno;
use tempfile::TempDir;
use ticketing_harness::process::{binary, stdout_of, temp_dir, write_script};
use ticketing_harness::{Cluster, Options, wait_for};
use ticketing_protocol::Reply;

/// A fake wall clock, boot id and disk errors for the processes that are started through [`Machine::binary`].
pub struct Machine(TempDir);

impl Machine {
    pub fn new() -> Self {
        let machine = Self(temp_dir());
        let dir = machine.0.path().display();
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/server/clocks/machine.c");
        let (library, define) = (format!("{dir}/machine.so"), format!("-DDIR=\"{dir}\""));
        let args = ["-shared", "-fPIC", &define, "-o", &library, source];
        stdout_of(Command::new("cc").args(args)).expect("compile machine.c");
        let script = format!(
            "#!/bin/sh\nLD_PRELOAD='{library}' exec '{}' \"$@\"\n",
            binary().display()
        );
        write_script(&machine.binary(), &script);
        machine.reboot();
        machine
    }

    pub fn binary(&self) -> PathBuf {
        self.0.path().join("ticketing")
    }

    pub fn options(&self) -> Options {
        Options::shards(2).launcher(vec![self.binary().into()])
    }

    /// Sets the clock of later processes to the middle of `year`, or corrects it.
    pub fn set_year(&self, year: Option<i64>) {
        self.set_time(year.map(|year| (year - 1970) * 31_556_952 + 15_000_000));
    }

    /// Sets the clock of later processes, or corrects it.
    pub fn set_time(&self, unix_s: Option<i64>) {
        let now_s = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .expect("clock")
            .as_secs();
        let shift_s = unix_s.map_or(0, |unix_s| unix_s - now_s as i64);
        fs::write(self.0.path().join("shift_s"), shift_s.to_string()).expect("write shift");
    }

    /// Makes `pwrite` or `fdatasync` fail from now on, or succeed again.
    pub fn fail(&self, call: &str, errno: Option<Errno>) {
        let code = errno.map_or(0, Errno::raw_os_error);
        fs::write(self.0.path().join(call), code.to_string()).expect("write errno");
    }

    pub fn reboot(&self) {
        let id = format!("{:032x}\n", fastrand::u128(..));
        fs::write(self.0.path().join("boot_id"), id).expect("write boot id");
    }
}

/// Tries once to acquire `keys` at each running node. Returns the token if that succeeds.
fn try_hold(cluster: &Cluster, keys: &[&str], lease_s: u8) -> Option<u64> {
    (0..cluster.slots()).find_map(|slot| {
        let mut client = cluster.connect(slot).ok()?;
        let id = client.new_id();
        client.send_bytes(&match keys {
            [key] => ticketing_harness::raw::acquire(id, key, 0, lease_s),
            _ => ticketing_harness::raw::acquire_set(id, keys, 0, lease_s),
        });
        loop {
            match client.reply() {
                Reply::Leader { .. } => {}
                Reply::Acquired { token, .. } | Reply::SetAcquired { token, .. } => {
                    return Some(token);
                }
                _ => return None,
            }
        }
    })
}

/// Acquires a new key, and returns it with its token.
fn hold_new(cluster: &Cluster, lease_s: u8) -> (String, u64) {
    wait_for("a key is granted", || {
        let key = format!("key-{}", fastrand::u64(..));
        try_hold(cluster, &[&key], lease_s).map(|token| (key, token))
    })
}

fn kill_all(cluster: &mut Cluster) {
    (0..cluster.slots()).for_each(|slot| cluster.kill(slot).unwrap());
}
