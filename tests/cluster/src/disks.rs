//! Per-node loop-mounted file systems that can be filled, slowed or frozen.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, fallocate, major, minor};
use rustix::io::Errno;
use ticketing_harness::cluster::edit_config;
use ticketing_harness::process::stdout_of;

use crate::nodes::{Cluster, copy_dir};
use crate::slow_device;

/// A slow disk is simulated by repeatedly freezing it for this long and thawing it for
/// [`SLOW_THAWED`].
pub const SLOW_FROZEN: Duration = Duration::from_millis(150);
pub const SLOW_THAWED: Duration = Duration::from_millis(50);

/// Large enough for the log under full load.
const IMAGE_BYTES: u64 = 1 << 30;
const BLOCK_BYTES: u64 = 4096;

/// An ext4 image mounted in this process's mount namespace.
pub struct Disk {
    mount: PathBuf,
    _slow_device: Option<fuser::BackgroundSession>,
}

/// The process that will thaw a frozen file system.
pub struct Frozen(Child);

impl Disk {
    /// Moves each node's data directory to its own disk. The nodes must not be running.
    pub fn for_each(cluster: &Cluster) -> Result<Vec<Self>, String> {
        Self::attach(cluster, None)
    }

    /// Like [`Disk::for_each`], but every flush takes as long as `flush_ms` then says.
    pub fn slow_for_each(
        cluster: &Cluster,
        flush_ms: &Arc<AtomicU64>,
    ) -> Result<Vec<Self>, String> {
        Self::attach(cluster, Some(flush_ms))
    }

    fn attach(cluster: &Cluster, flush_ms: Option<&Arc<AtomicU64>>) -> Result<Vec<Self>, String> {
        let attach = |slot| {
            let disk = Self::mount(&cluster.root(), slot, flush_ms)?;
            let data = disk.move_here(&cluster.node_dir(slot).join("data"))?;
            let changed = format!("data_dir = \"{}\"", data.display());
            edit_config(
                &cluster.node_dir(slot),
                &[("data_dir = \"data\"", &changed)],
            )?;
            Ok(disk)
        };
        (0..cluster.slots()).map(attach).collect()
    }

    fn mount(root: &Path, slot: usize, flush_ms: Option<&Arc<AtomicU64>>) -> Result<Self, String> {
        let image = root.join(format!("disk-{slot}.img"));
        let mount = root.join(format!("disk-{slot}"));
        let failed = |error: std::io::Error| error.to_string();
        let file = fs::File::create(&image).map_err(failed)?;
        file.set_len(IMAGE_BYTES).map_err(failed)?;
        fs::create_dir(&mount).map_err(failed)?;
        stdout_of(
            Command::new("mkfs.ext4")
                .args(["-q", "-m", "0"])
                .arg(&image),
        )?;
        let slow_device = flush_ms.map(|flush_ms| slow_device::mount(&image, flush_ms));
        let slow_device = slow_device.transpose().map_err(failed)?;
        stdout_of(
            Command::new("mount")
                .args(["-o", "loop"])
                .args([&image, &mount]),
        )?;
        Ok(Self {
            mount,
            _slow_device: slow_device,
        })
    }

    pub fn remount(&self, option: &str) -> Result<(), String> {
        stdout_of(
            Command::new("mount")
                .arg(format!("-oremount,{option}"))
                .arg(&self.mount),
        )
        .map(drop)
    }

    /// The block device, as `major:minor`.
    pub fn device(&self) -> Result<String, String> {
        let stat = rustix::fs::stat(&self.mount).map_err(|error| error.to_string())?;
        Ok(format!("{}:{}", major(stat.st_dev), minor(stat.st_dev)))
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.mount.join(name)
    }

    /// Runs `action` while an empty file system is mounted over this one.
    pub fn while_hidden(&self, action: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
        stdout_of(
            Command::new("mount")
                .args(["-t", "tmpfs", "none"])
                .arg(&self.mount),
        )?;
        let result = action();
        stdout_of(Command::new("umount").arg(&self.mount))?;
        result
    }

    /// Overwrites the start of the first segment's header.
    pub fn damage_log(&self) -> Result<(), String> {
        let path = self.mount.join("data/log/00000001.seg");
        let file = std::fs::File::options().write(true).open(&path);
        file.and_then(|mut file| std::io::Write::write_all(&mut file, b"?"))
            .map_err(|error| format!("{}: {error}", path.display()))
    }

    /// Moves a data directory onto this disk and returns its new path.
    fn move_here(&self, data: &Path) -> Result<PathBuf, String> {
        let target = self.mount.join("data");
        copy_dir(data, &target)?;
        fs::remove_dir_all(data).map_err(|error| error.to_string())?;
        Ok(target)
    }

    /// Allocates all free space until [`Disk::free_space`] is called.
    pub fn fill(&self) -> Result<(), String> {
        let file = fs::File::create(self.filler()).map_err(|error| error.to_string())?;
        let (mut end, mut step) = (0, IMAGE_BYTES);
        while step >= BLOCK_BYTES {
            match fallocate(&file, FallocateFlags::empty(), end, step) {
                Ok(()) => end += step,
                Err(Errno::NOSPC) => step /= 2,
                Err(error) => return Err(format!("cannot fill the disk: {error}")),
            }
        }
        Ok(())
    }

    pub fn free_space(&self) -> Result<(), String> {
        fs::remove_file(self.filler()).map_err(|error| error.to_string())
    }

    fn filler(&self) -> PathBuf {
        self.mount.join("filler")
    }

    pub fn segments(&self) -> Result<usize, String> {
        let log = self.mount.join("data/log");
        let names = fs::read_dir(&log).map_err(|error| format!("{}: {error}", log.display()))?;
        Ok(names.count())
    }

    /// Whether the file that reserves disk space for snapshots exists.
    pub fn has_reserve(&self) -> bool {
        self.mount.join("data/snapshots/reserve").exists()
    }

    /// Freezes the file system. A separate process thaws it, even if this one dies.
    pub fn freeze_for(&self, duration: Duration) -> Result<Frozen, String> {
        stdout_of(Command::new("fsfreeze").arg("-f").arg(&self.mount))?;
        let thaw = Command::new("sh")
            .args(["-c", "sleep \"$0\"; exec fsfreeze -u \"$1\""])
            .arg(duration.as_secs_f64().to_string())
            .arg(&self.mount)
            .stdin(Stdio::null())
            .spawn();
        match thaw {
            Ok(child) => Ok(Frozen(child)),
            Err(error) => {
                stdout_of(Command::new("fsfreeze").arg("-u").arg(&self.mount))?;
                Err(error.to_string())
            }
        }
    }

    /// Alternately freezes and thaws the file system for `duration`.
    pub fn throttle(
        &self,
        duration: Duration,
        frozen: Duration,
        thawed: Duration,
    ) -> Result<(), String> {
        let began = Instant::now();
        while began.elapsed() < duration {
            self.freeze_for(frozen)?.wait()?;
            std::thread::sleep(thawed);
        }
        Ok(())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // If unmounting fails, the mount still disappears with the namespace.
        let _ = stdout_of(Command::new("umount").arg("--lazy").arg(&self.mount));
    }
}

impl Frozen {
    /// Waits until the file system is thawed.
    pub fn wait(mut self) -> Result<(), String> {
        let status = self.0.wait().map_err(|error| error.to_string())?;
        match status.success() {
            true => Ok(()),
            false => Err(format!("fsfreeze -u: {status}")),
        }
    }
}
