//! Opens the data directory and logs the result of recovery.

use std::fs;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use ticketing_core::fatal::{Fatal, FatalError};
use ticketing_raftlog::admission::{Incarnation, ProcessId};
use ticketing_raftlog::fs::Fs;
use ticketing_raftlog::raft::{self, ConfigEntry};
use ticketing_raftlog::{
    BootId, ClusterId, DataDir, FIXED_SIZE, Mode, NewMember, NodeId, OpenError, OpenOptions,
    Opened, PeersFile, RecoveryReport,
};

use super::exit::{exit, exit_with};
use super::last_start::{Installation, LastStart, refuse_leftover};
use super::random::random_id;
use crate::config::{ClusterConfig, Config, LogConfig};

/// The state recovered from the data directory.
pub(super) struct Recovered {
    pub(super) opened: Opened,
    pub(super) member: Option<Member>,
}

/// Recovered state that exists only in cluster mode.
pub(super) struct Member {
    pub(super) incarnation: Incarnation,
    pub(super) process: ProcessId,
    pub(super) peers: PeersFile,
    pub(super) configs: Vec<ConfigEntry>,
}

/// Opens the data directory and recovers the log. Exits on failure.
pub(super) fn open(config: &Config) -> Recovered {
    let options = options(config);
    let recovered = match config.cluster {
        None => open_single(&config.data_dir, &options),
        Some(_) => open_member(config, &options),
    };
    let recovered = recovered.unwrap_or_else(|error| exit_with(error));
    if let (Some(cluster), Some(member)) = (&config.cluster, &recovered.member)
        && let Some(last) = member.configs.last()
    {
        check_slot(cluster, recovered.opened.identity.node_id, &last.config)
            .unwrap_or_else(|error| exit_with(error));
    }
    report(&recovered.opened.recovery, &config.data_dir);
    recovered
}

/// Predicts the result of [`open`], and changes nothing.
pub(super) fn inspect(config: &Config, is_running: bool) -> Result<(), FatalError> {
    let (dir, options) = (&config.data_dir, options(config));
    let Some(cluster) = &config.cluster else {
        let last_start = LastStart::load()?;
        last_start.iter().try_for_each(|it| it.check(dir))?;
        DataDir::inspect(dir, Mode::Single, is_running, &options)?;
        return last_start.iter().try_for_each(LastStart::check_writable);
    };
    if let (Some(last_start), Some(_)) = plan_member(config, &options)? {
        return last_start.check_writable();
    }
    DataDir::inspect(dir, Mode::Cluster, is_running, &options)
        .map_err(|error| member_error(dir, error))?
        .map_or(Ok(()), |(node_id, members)| {
            check_slot(cluster, node_id, &members)
        })
}

fn options(config: &Config) -> OpenOptions {
    OpenOptions {
        fs: Fs::os(),
        durability: config.durability,
        segment_bytes: config.log.segment_bytes,
        retired_segments: retired_segments(&config.log),
        sync_ceiling_step: ticketing_raftlog::limits::SYNC_CEILING_STEP,
        boot_id: boot_id(),
        now_unix_s: SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_or(0, |since| since.as_secs()),
        new_cluster_id: ClusterId(random_id()),
        new_node_id: NodeId(random_id()),
        new_incarnation: Incarnation(random_id()),
        process: ProcessId(random_id()),
    }
}

fn open_single(dir: &Path, options: &OpenOptions) -> Result<Recovered, FatalError> {
    let last_start = LastStart::load()?;
    last_start.iter().try_for_each(|it| it.check(dir))?;
    let opened = DataDir::open_single(dir, options)?;
    last_start.iter().try_for_each(|it| it.store(&opened))?;
    Ok(Recovered {
        opened,
        member: None,
    })
}

fn open_member(config: &Config, options: &OpenOptions) -> Result<Recovered, FatalError> {
    let dir = &config.data_dir;
    let (last_start, to_install) = plan_member(config, options)?;
    if let Some((member, state)) = to_install {
        DataDir::create_member_with(&options.fs, dir, &member, &state)?;
    }
    let recovered = DataDir::open_member(dir, options).map_err(|error| member_error(dir, error))?;
    last_start
        .iter()
        .try_for_each(|it| it.store(&recovered.opened))?;
    Ok(Recovered {
        opened: recovered.opened,
        member: Some(Member {
            incarnation: recovered.incarnation,
            process: options.process,
            peers: recovered.peers,
            configs: recovered.configs,
        }),
    })
}

/// Returns the service's record, and the node to install if this is its first start. Changes nothing.
fn plan_member(
    config: &Config,
    options: &OpenOptions,
) -> Result<(Option<LastStart>, Option<Installation>), FatalError> {
    refuse_leftover(&config.data_dir)?;
    if let Some(unused) = &config.unused_data_dir
        && let Some(mut last_start) = LastStart::load()?
    {
        let member = last_start.member_to_install(unused, &config.data_dir, options)?;
        if let (
            Some(cluster),
            Some((
                NewMember {
                    node_id,
                    genesis: Some(genesis),
                    ..
                },
                _,
            )),
        ) = (&config.cluster, &member)
        {
            check_slot(cluster, *node_id, genesis)?;
        }
        return Ok((Some(last_start), member));
    }
    Ok((None, None))
}

fn member_error(dir: &Path, error: OpenError) -> FatalError {
    match error {
        OpenError::NotInitialized { .. } => Fatal::DataMissing.error(error),
        // An empty mount point is often inaccessible.
        OpenError::NoAccess { .. } | OpenError::Io { .. } if dir.read_dir().is_err() => {
            Fatal::DataMissing.error(error)
        }
        _ => error.into(),
    }
}

/// Fails if the config file contradicts the membership recorded in the log.
fn check_slot(
    cluster: &ClusterConfig,
    node_id: NodeId,
    config: &raft::Config,
) -> Result<(), FatalError> {
    let (voters, addresses) = (config.voters().len(), cluster.addresses.len());
    if voters > 0 && voters != addresses {
        return Err(Fatal::DataDir.error(format_args!(
            "peers.addresses has {addresses} addresses, but this data directory's cluster has \
             {voters} voters; give one address per voter; {FIXED_SIZE}"
        )));
    }
    if let Some(slot) = config.slot_of(node_id)
        && slot.0 != cluster.slot
    {
        return Err(Fatal::DataDir.error(format_args!(
            "the data directory belongs to slot {}, but the config file says slot {}; correct \
             data_dir or slot",
            slot.0, cluster.slot
        )));
    }
    Ok(())
}

/// The number of segments to keep for reuse: as many as each snapshot frees.
fn retired_segments(log: &LogConfig) -> usize {
    let freed = log.snapshot_log_bytes / u64::from(log.segment_bytes) + 1;
    freed.min(log.retired_segments_max) as usize
}

fn report(recovery: &RecoveryReport, data_dir: &Path) {
    tracing::info!(
        data_dir = %data_dir.display(),
        created = recovery.created,
        entries = recovery.entries,
        last_index = recovery.last_index.0,
        clean_stop = recovery.clean_stop,
        snapshot = recovery.snapshot.map_or(0, |snapshot| snapshot.index.0),
        "log opened"
    );
    if let Some(damaged) = &recovery.damaged_snapshot {
        tracing::warn!(
            "the newest snapshot is damaged; recovered fully from an older snapshot or the log: \
             {damaged}"
        );
    }
    if let Some(index) = recovery.lost_memory_log {
        tracing::warn!(
            "all locks were lost because the machine crashed with durability = memory; starting \
             empty at index {index}, above every token issued so far"
        );
    }
    if let Some(trimmed) = &recovery.trimmed {
        let meaning = match recovery.dropped_write {
            true => "it may have been acknowledged",
            false => "it held no acknowledged entry",
        };
        tracing::warn!(
            "removed a torn or damaged write from the end of the log, at segment offset {} ({}); {meaning}",
            trimmed.at.offset(),
            trimmed.reason
        );
    }
    if let Some((from, to)) = recovery.gap {
        tracing::warn!("skipping log indexes {from} to {to}, so that no token is issued twice");
    }
}

pub(super) fn boot_id() -> BootId {
    const FILE: &str = "/proc/sys/kernel/random/boot_id";
    fs::read_to_string(FILE)
        .ok()
        .and_then(|text| BootId::parse(&text))
        .unwrap_or_else(|| {
            exit(
                Fatal::Environment,
                format_args!(
                    "cannot read {FILE}, which is needed to detect a machine crash; mount /proc"
                ),
            )
        })
}
