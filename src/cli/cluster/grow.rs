//! `ticketing cluster init --from`: the steps of [`StoppedSingle`], around the files of a cluster's directory.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_gid, set_thread_uid};
use ticketing_core::replica::SingleState;
use ticketing_node::server;
use ticketing_raftlog::fs::Fs;
use ticketing_raftlog::{ClusterId, DataDir, GROWING, OpenError, StoppedSingle};

use super::certificates::CA_FILE;
use super::file::{CLUSTER_FILE, ClusterFile, PENDING_FILE};
use super::inherited::Inherited;
use super::node_dir::{ignore_in_git, lock, make_empty};
use super::{Addresses, Init, new_cluster, write_nodes};
use crate::Failure;

/// Fail if a fresh cluster member would drop a single node's rooms or live leases. `make deploy` runs this.
#[derive(Debug, clap::Args)]
pub(crate) struct CheckReplaceable {
    /// The single node's data directory.
    dir: PathBuf,
    /// The ID of the member's cluster, if that exists.
    cluster_id: Option<String>,
}

pub(super) fn check_replaceable(args: &CheckReplaceable) -> Result<(), Failure> {
    let cluster_id = args.cluster_id.as_deref().and_then(ClusterId::parse);
    server::check_replaceable(&args.dir, cluster_id).map_err(Failure::failed)
}

pub(super) fn run(args: &Init, addresses: &Addresses, from: &Path) -> Result<ClusterFile, Failure> {
    let (source, inherited) = Inherited::read(from)?;
    let single = StoppedSingle::lock(&Fs::os(), &source).map_err(|error| match error {
        OpenError::Locked { .. } => Failure::at(
            &source,
            "the single node is still running, or another command is using its data; stop it, as with \
             `systemctl stop ticketing` (nothing was changed)",
        ),
        OpenError::NoAccess { path, source } => Failure::at(&path, format!("{source}; use sudo")),
        error => Failure::failed(error),
    })?;
    let with_advice = |advice: &'static str| move |it| Failure::failed(format!("{it}; {advice}"));
    let (_locked, file) = match DataDir::successor(&Fs::os(), &source).map_err(Failure::failed)? {
        Some((cluster_id, moved)) => {
            let file = created_before(args, addresses, cluster_id, &moved)?;
            (lock(&args.dir)?, file)
        }
        None => {
            check_names(addresses)?;
            let state = read(&source)?;
            let mut file = new_cluster(addresses)?;
            file.grown_from = Some(single.identity().node_id.to_string());
            let locked = claim(&args.dir, &file)?;
            write_nodes(args, &file, &inherited, |dir, member| {
                single.prepare_member(dir, member, &state.initial)
            })
            .map_err(with_advice(
                "the single node is unchanged, so start it or run this command again",
            ))?;
            outln!("taking over {state} from {}", source.display());
            (locked, file)
        }
    };
    commit(&single, &source, &args.dir, &file).map_err(with_advice(
        "nothing is lost, so run this command again to finish",
    ))?;
    inherited.warnings.iter().for_each(warn);
    for data in data_dirs(&args.dir, &file).filter(|it| !it.exists()) {
        warn(format!(
            "{} is missing; unless it is on its host, the cluster cannot hold its first election {GROWING}",
            data.display()
        ));
    }
    outln!(
        "the single node is retired; its fencing domain single:{} becomes cluster:{}",
        single.identity().cluster_id,
        file.identity_fingerprint
    );
    outln!("if your database stores the domain, update it before you start the nodes");
    let scheme = match args.dir.join(CA_FILE).exists() {
        true => "https",
        false => "http",
    };
    outln!(
        "slot 0 will serve /readyz and /metrics at {scheme}://{}, only to its own host{}",
        addresses.admin[0],
        match inherited.requires_read_token(&addresses.client[0]) {
            true => "; /metrics needs read.token",
            false => "",
        }
    );
    Ok(file)
}

/// A mistyped name would show only after the node has retired. This host becomes a member, so it must know them all.
fn check_names(addresses: &Addresses) -> Result<(), Failure> {
    addresses.peer.iter().try_for_each(|address| {
        address.resolve().map(drop).map_err(|error| {
            Failure::failed(format!(
                "cannot resolve {} in --hosts: {error}; correct the name, or add it to DNS or /etc/hosts \
                 (nothing was changed)",
                address.host
            ))
        })
    })
}

fn read(source: &Path) -> Result<SingleState, Failure> {
    server::refuse_copy(source).map_err(Failure::failed)?;
    let state = server::read_single(source).map_err(Failure::failed)?;
    let state = state.ok_or_else(|| {
        Failure::at(
            source,
            "the node ran with durability = memory, and was not stopped cleanly before a reboot or a copy to \
             this machine, so its log is lost; run this command on its host or, after a reboot, run the node \
             until `ticketing status` says `serving`, to continue without its locks and rooms (nothing was changed)",
        )
    })?;
    if state.is_tail_torn {
        warn("leaving out an incomplete write at the end of the log, as a restart would");
    }
    Ok(state)
}

/// The cluster to which an earlier run has committed the single node. No second one may be created.
fn created_before(
    args: &Init,
    addresses: &Addresses,
    cluster_id: ClusterId,
    moved: &OpenError,
) -> Result<ClusterFile, Failure> {
    let dir = &args.dir;
    let file = ClusterFile::load_as(dir, PENDING_FILE).or_else(|_| ClusterFile::load(dir));
    let Some(file) = file.ok().filter(|it| it.id() == cluster_id) else {
        return Err(Failure::failed(format!(
            "{moved}; if its creation was interrupted, pass its directory as --dir"
        )));
    };
    if [&file.client_addrs, &file.peer_addrs, &file.admin_addrs]
        != [&addresses.client, &addresses.peer, &addresses.admin]
    {
        return Err(Failure::at(
            dir,
            format!(
                "the single node has already moved to this cluster, which has other nodes or addresses; repeat \
                 the earlier flags, or start over {GROWING}"
            ),
        ));
    }
    Ok(file)
}

/// Locks `dir`, and marks it as unfinished. It must be empty, or be left from an attempt with the same single node.
fn claim(dir: &Path, file: &ClusterFile) -> Result<fs::File, Failure> {
    if !dir.exists() {
        make_empty(dir)?;
    }
    let (locked, failed) = (lock(dir)?, |error| Failure::at(dir, error));
    // A member that can start shows that the attempt committed, from another copy of the node.
    let is_startable = |data: PathBuf| matches!(DataDir::peek(&Fs::os(), &data), Ok(Some(_)));
    let is_abandoned = ClusterFile::load_as(dir, PENDING_FILE)
        .is_ok_and(|it| it.grown_from == file.grown_from && !data_dirs(dir, &it).any(is_startable));
    if is_abandoned {
        for entry in fs::read_dir(dir).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with("ca.") {
                fs::remove_file(entry.path()).map_err(failed)?;
            } else if name.starts_with("slot-") || name.starts_with("client") {
                fs::remove_dir_all(entry.path()).map_err(failed)?;
            }
        }
    } else {
        // The first write of an attempt may have been interrupted.
        let _ = fs::remove_file(dir.join(format!("{PENDING_FILE}.new")));
        make_empty(dir)?;
    }
    file.store_as(dir, PENDING_FILE)?;
    ignore_in_git(dir)?;
    Ok(locked)
}

/// Retires the single node, and then lets the members start. Safe to repeat.
fn commit(
    single: &StoppedSingle,
    source: &Path,
    dir: &Path,
    file: &ClusterFile,
) -> Result<(), Failure> {
    let location = dir.canonicalize().map_err(|it| Failure::at(dir, it))?;
    let retirement = as_owner_of(source, || single.retire(file.id(), &location))?;
    let retirement = retirement.map_err(Failure::failed)?;
    data_dirs(dir, file)
        .try_for_each(|it| retirement.activate(&it))
        .map_err(Failure::failed)?;
    let (os, pending) = (Fs::os(), dir.join(PENDING_FILE));
    if pending.exists() {
        os.rename(&pending, &dir.join(CLUSTER_FILE))
            .map_err(|it| Failure::at(&pending, it))?;
    }
    os.sync_dir(dir).map_err(|it| Failure::at(dir, it))
}

/// Root must not write in a service's directory: the service could not read the file, and could redirect the
/// write with a link.
fn as_owner_of<T: Send>(dir: &Path, work: impl FnOnce() -> T + Send) -> Result<T, Failure> {
    let owner = dir.metadata().map_err(|it| Failure::at(dir, it))?;
    let switch_and_work = || {
        if geteuid().is_root() && owner.uid() != 0 {
            set_thread_gid(Gid::from_raw(owner.gid()))?;
            set_thread_uid(Uid::from_raw(owner.uid()))?;
        }
        Ok(work())
    };
    let result: rustix::io::Result<T> =
        std::thread::scope(|scope| scope.spawn(switch_and_work).join())
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    result.map_err(|it| Failure::at(dir, format!("cannot act as its owner: {it}")))
}

fn data_dirs(dir: &Path, file: &ClusterFile) -> impl Iterator<Item = PathBuf> {
    (0..file.node_ids.len()).map(move |slot| dir.join(format!("slot-{slot}/data")))
}

fn warn(warning: impl std::fmt::Display) {
    ticketing_console::report(format_args!("ticketing: warning: {warning}"));
}
