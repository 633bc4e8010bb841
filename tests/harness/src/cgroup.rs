//! Limits a process's CPU time or disk reads, with either version of cgroups.

use std::fs;
use std::path::{Path, PathBuf};

use crate::Result;

/// Short, so that throttling resembles a slow core and not a series of pauses.
const QUOTA_PERIOD_US: u32 = 10_000;

/// A control group with one process. Dropping it lifts the limit.
pub struct Cgroup {
    group: PathBuf,
    pid: u32,
}

impl Cgroup {
    /// `percent` is of one core.
    pub fn limit_cpu(pid: u32, percent: u32) -> Result<Self> {
        let quota_us = QUOTA_PERIOD_US * percent / 100;
        let v1 = [
            ("cpu.cfs_period_us", QUOTA_PERIOD_US.to_string()),
            ("cpu.cfs_quota_us", quota_us.to_string()),
        ];
        let v2 = ("cpu.max", format!("{quota_us} {QUOTA_PERIOD_US}"));
        Self::create(pid, "cpu", &v1, v2)
    }

    /// `device` is a whole block device, as `major:minor`.
    pub fn limit_reads(pid: u32, device: &str, bytes_per_second: u64) -> Result<Self> {
        let v1 = [(
            "blkio.throttle.read_bps_device",
            format!("{device} {bytes_per_second}"),
        )];
        let v2 = ("io.max", format!("{device} rbps={bytes_per_second}"));
        Self::create(pid, "blkio", &v1, v2)
    }

    fn create(
        pid: u32,
        v1_controller: &str,
        v1: &[(&str, String)],
        v2: (&str, String),
    ) -> Result<Self> {
        let root = Path::new("/sys/fs/cgroup");
        let (root, settings) = match root.join("cgroup.controllers").exists() {
            true => (root.to_owned(), &[v2][..]),
            false => (root.join(v1_controller), v1),
        };
        let group = root.join(format!("ticketing-test-{pid}"));
        let failed = |error| format!("cannot set a limit under {}: {error}", root.display());
        fs::create_dir(&group).map_err(failed)?;
        let cgroup = Self { group, pid };
        for (file, value) in settings.iter().chain([&("cgroup.procs", pid.to_string())]) {
            fs::write(cgroup.group.join(file), value).map_err(failed)?;
        }
        Ok(cgroup)
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // Only an empty group can be removed.
        let parent = self.group.with_file_name("cgroup.procs");
        let _ = fs::write(parent, self.pid.to_string());
        let _ = fs::remove_dir(&self.group);
    }
}
