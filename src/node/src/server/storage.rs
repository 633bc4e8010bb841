//! Recognizes storage on which a synced write is not durable, or on which submitting one can block.

use std::path::Path;

use procfs::process::{MountInfo, Process};

/// Logs a warning and returns `true` if `data_dir` is known to be on such storage.
pub(super) fn warn_if_volatile(data_dir: &Path) -> bool {
    volatility_warning(data_dir)
        .inspect(|it| tracing::warn!("{it}"))
        .is_some()
}

pub(super) fn volatility_warning(data_dir: &Path) -> Option<String> {
    let reason = volatility(&data_dir.ancestors().find_map(mount_of)?)?;
    Some(format!(
        "{} is not on durable storage: it is {reason}; acknowledged locks can be lost and fencing \
         tokens reissued; put data_dir on a local disk",
        data_dir.display()
    ))
}

/// Names the mount option that keeps the consensus thread from waiting for the file system's journal, if
/// `data_dir` lacks it (`docs/adr/0005-where-consensus-runs.md`).
pub(super) fn journal_warning(data_dir: &Path) -> Option<String> {
    let mount = data_dir.ancestors().find_map(mount_of)?;
    journals_write_times(&mount).then(|| {
        format!(
            "{} is on ext4 without the mount option lazytime, so a disk that stalls briefly can cause an \
             election; add lazytime to the options of {} in /etc/fstab, and remount it",
            data_dir.display(),
            mount.mount_point.display()
        )
    })
}

fn mount_of(path: &Path) -> Option<MountInfo> {
    let path = path.canonicalize().ok()?;
    let mounts = Process::myself().ok()?.mountinfo().ok()?.into_iter();
    // Of several mounts at one path, this picks the last, which hides the others.
    mounts
        .filter(|mount| path.starts_with(mount.mount_point.to_string_lossy().replace("\\040", " ")))
        .max_by_key(|mount| mount.mount_point.components().count())
}

fn volatility(mount: &MountInfo) -> Option<&'static str> {
    let (device, options) = (
        mount.mount_source.as_deref().unwrap_or_default(),
        &mount.super_options,
    );
    let skips_flushes = options.contains_key("nobarrier")
        || options.values().flatten().any(|value| value == "nobarrier");
    Some(match mount.fs_type.as_str() {
        "tmpfs" | "devtmpfs" | "ramfs" | "rootfs" => "in memory (tmpfs or ramfs)",
        "overlay" | "fuse.fuse-overlayfs" => {
            "on an overlay file system, which is deleted with its container"
        }
        _ if device.starts_with("/dev/zram") || device.starts_with("/dev/ram") => "on a RAM disk",
        _ if skips_flushes => "mounted with nobarrier, so syncs do not flush the disk's cache",
        _ => return None,
    })
}

/// A write first updates the file's modification time. ext4 does that in its journal, unless `lazytime` keeps the
/// time in memory, and waits if the journal is stuck in a commit.
fn journals_write_times(mount: &MountInfo) -> bool {
    matches!(mount.fs_type.as_str(), "ext3" | "ext4")
        && !mount.super_options.contains_key("lazytime")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ext4_without_lazytime_journals_write_times() {
        for (mount, journals) in [
            ("ext4 /dev/sda1 rw", true),
            ("ext4 /dev/sda1 rw,lazytime,discard", false),
            ("xfs /dev/md0 rw,inode64", false),
        ] {
            let info = MountInfo::from_line(&format!("25 1 8:1 / /data rw - {mount}")).unwrap();
            assert_eq!(journals_write_times(&info), journals, "{mount}");
        }
    }

    #[test]
    fn classifies_mounts() {
        for (mount, is_volatile) in [
            ("ext4 /dev/nvme0n1p1 rw", false),
            ("xfs /dev/md0 rw,inode64", false),
            ("tmpfs shm rw,size=65536k", true),
            ("overlay overlay rw,lowerdir=/a", true),
            ("ext4 /dev/zram0 rw", true),
            ("ext4 /dev/sda1 rw,nobarrier", true),
            ("f2fs /dev/sda1 rw,fsync_mode=nobarrier", true),
        ] {
            let info = MountInfo::from_line(&format!("25 1 8:1 / /data rw - {mount}")).unwrap();
            assert_eq!(volatility(&info).is_some(), is_volatile, "{mount}");
        }
    }
}
