//! Probes the kernel's features. Its version says little, because distributions backport them.

use std::io;

use io_uring::{IoUring, Probe, opcode};
use rustix::thread::{MembarrierCommand, membarrier};

use super::executor::retry_memlock;

/// glommio exits the process if one of these is missing. It also uses the last one, without checking.
const OPERATIONS: [(u8, &str); 24] = [
    (opcode::Nop::CODE, "IORING_OP_NOP"),
    (opcode::Readv::CODE, "IORING_OP_READV"),
    (opcode::Writev::CODE, "IORING_OP_WRITEV"),
    (opcode::Fsync::CODE, "IORING_OP_FSYNC"),
    (opcode::ReadFixed::CODE, "IORING_OP_READ_FIXED"),
    (opcode::WriteFixed::CODE, "IORING_OP_WRITE_FIXED"),
    (opcode::PollAdd::CODE, "IORING_OP_POLL_ADD"),
    (opcode::PollRemove::CODE, "IORING_OP_POLL_REMOVE"),
    (opcode::SendMsg::CODE, "IORING_OP_SENDMSG"),
    (opcode::RecvMsg::CODE, "IORING_OP_RECVMSG"),
    (opcode::Timeout::CODE, "IORING_OP_TIMEOUT"),
    (opcode::TimeoutRemove::CODE, "IORING_OP_TIMEOUT_REMOVE"),
    (opcode::Accept::CODE, "IORING_OP_ACCEPT"),
    (opcode::LinkTimeout::CODE, "IORING_OP_LINK_TIMEOUT"),
    (opcode::Connect::CODE, "IORING_OP_CONNECT"),
    (opcode::Fallocate::CODE, "IORING_OP_FALLOCATE"),
    (opcode::OpenAt::CODE, "IORING_OP_OPENAT"),
    (opcode::Close::CODE, "IORING_OP_CLOSE"),
    (opcode::Statx::CODE, "IORING_OP_STATX"),
    (opcode::Read::CODE, "IORING_OP_READ"),
    (opcode::Write::CODE, "IORING_OP_WRITE"),
    (opcode::Send::CODE, "IORING_OP_SEND"),
    (opcode::Recv::CODE, "IORING_OP_RECV"),
    (opcode::AsyncCancel::CODE, "IORING_OP_ASYNC_CANCEL"),
];

/// Tries each io_uring system call once, and names the required features that are missing
/// (`docs/adr/0015-glommio.md`). glommio panics without the error code if a call fails.
///
/// # Errors
/// The kernel's error; `OutOfMemory` if the user's memlock limit is used up.
pub fn probe_io_uring() -> io::Result<Vec<&'static str>> {
    let ring = retry_memlock(|| IoUring::new(1))?;
    let mut probe = Probe::new();
    match ring.submitter().register_probe(&mut probe) {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
            return Ok(vec!["IORING_REGISTER_PROBE"]);
        }
        result => result?,
    }
    ring.submit()?;
    let params = ring.params();
    let features = [
        (params.is_feature_nodrop(), "IORING_FEAT_NODROP"),
        (params.is_feature_fast_poll(), "IORING_FEAT_FAST_POLL"),
        (params.is_feature_ext_arg(), "IORING_FEAT_EXT_ARG"),
        (
            params.is_feature_native_workers(),
            "IORING_FEAT_NATIVE_WORKERS",
        ),
    ];
    let operations = OPERATIONS.map(|(code, name)| (probe.is_supported(code), name));
    let all = features.into_iter().chain(operations);
    Ok(all
        .filter_map(|(is_supported, name)| (!is_supported).then_some(name))
        .collect())
}

/// Tries the barrier with which glommio parks an executor.
///
/// # Errors
/// The kernel's error, except on x86-64. Only there does glommio's fallback lose no wake-ups.
pub fn probe_membarrier() -> io::Result<()> {
    if !cfg!(target_arch = "x86_64") {
        membarrier(MembarrierCommand::RegisterPrivateExpedited)?;
        membarrier(MembarrierCommand::PrivateExpedited)?;
    }
    Ok(())
}
