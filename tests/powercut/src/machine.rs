//! A simulated machine: a disk that can lose power, and a boot ID that changes on every boot.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use fastrand::Rng;
use tempfile::TempDir;
use ticketing_harness::{Options, Result, Server, try_wait_for};

use crate::disk::Damage;
use crate::fuse::{Device, SharedDisk, SyncMode, locked, mount};

/// A shell script that fakes the kernel's boot ID with the contents of file `$1`, then runs its
/// remaining arguments as a command.
const WITH_BOOT_ID: &str =
    "mount --bind \"$1\" /proc/sys/kernel/random/boot_id && shift && exec \"$@\"";
/// The workload's leases outlast the test, so a node must not wait them out after a torn write.
const SHORT_WAIT: &str = "dropped_write_lease_ms = 50";

pub struct Machine {
    binary: PathBuf,
    dir: TempDir,
    disk: SharedDisk,
    rng: Rng,
    pub damage: Damage,
}

impl Machine {
    pub fn new(binary: &Path, rng: Rng) -> Self {
        let dir = TempDir::with_prefix("powercut-").expect("create temporary directory");
        fs::create_dir(dir.path().join("disk")).expect("create mount point");
        Self {
            binary: binary.to_owned(),
            dir,
            disk: Arc::new(Mutex::new(Device::new())),
            rng,
            damage: Damage::default(),
        }
    }

    /// Boots the machine, calls `body` with a server that has not been started, and then powers
    /// off. `log` holds the lines of the config's `[log]` section.
    pub fn power_cycle<T>(
        &mut self,
        durability: &'static str,
        log: &str,
        body: impl FnOnce(&SharedDisk, Server) -> Result<T>,
    ) -> Result<T> {
        let (boot_id, mount_point) = (
            self.dir.path().join("boot_id"),
            self.dir.path().join("disk"),
        );
        let uuid = [8, 4, 4, 4, 12]
            .map(|digits| (0..digits).map(|_| self.rng.digit(16)).collect::<String>());
        fs::write(&boot_id, uuid.join("-") + "\n").expect("write boot ID");
        let mut launcher = ["unshare", "--mount", "sh", "-c", WITH_BOOT_ID, "sh"]
            .map(Into::into)
            .to_vec();
        launcher.extend([boot_id.into_os_string(), self.binary.clone().into()]);
        let options = Options::shards(2)
            .durability(durability)
            .sections(&format!("[log]\n{log}"))
            .limits(SHORT_WAIT)
            .data_dir(mount_point.join("data"))
            .launcher(launcher);

        let session = mount(&self.disk, &mount_point).map_err(|error| format!("mount: {error}"))?;
        let result = body(&self.disk, Server::new(options));
        // Unmount even if `body` failed.
        locked(&self.disk).is_on = false;
        let unmounted = session.umount_and_join();
        let value = result?;
        unmounted.map_err(|error| format!("unmount: {error}"))?;

        let mut device = locked(&self.disk);
        device.disk.lose_power(&mut self.rng, &mut self.damage);
        device.is_on = true;
        device.sync_mode = SyncMode::Work;
        device.faulted_syncs = 0;
        Ok(value)
    }
}

/// Starts the server, and waits until it grants locks. Returns whether it first waited out a dropped write.
pub fn start_granting(server: &mut Server) -> Result<bool> {
    server.try_start()?;
    try_wait_for("the server grants locks", || {
        (server.metric("grant_wait_seconds") == 0).then_some(())
    })?;
    Ok(server.stderr().contains("granting no locks"))
}
