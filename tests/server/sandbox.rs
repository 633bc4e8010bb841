//! Starting servers under a seccomp filter, which needs no privileges.

use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};

/// Runs `start` so that `syscall` fails with `errno` in every process it spawns.
pub fn denying<T: Send>(syscall: i64, errno: i32, start: impl FnOnce() -> T + Send) -> T {
    filtered(syscall, Vec::new(), errno, start)
}

/// Runs `start` so that the servers it spawns stay dumpable. Otherwise only root could trace them
/// or read their descriptors and mappings in `/proc`.
pub fn inspectable<T: Send>(start: impl FnOnce() -> T + Send) -> T {
    let option = libc::PR_SET_DUMPABLE as u64;
    let condition = SeccompCondition::new(0, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, option);
    let rule = SeccompRule::new(vec![condition.expect("condition")]).expect("rule");
    // A seccomp filter with errno 0 skips the system call but reports success.
    filtered(libc::SYS_prctl, vec![rule], 0, start)
}

fn filtered<T: Send>(
    syscall: i64,
    rules: Vec<SeccompRule>,
    errno: i32,
    start: impl FnOnce() -> T + Send,
) -> T {
    let filter = SeccompFilter::new(
        [(syscall, rules)].into(),
        SeccompAction::Allow,
        SeccompAction::Errno(errno.cast_unsigned()),
        std::env::consts::ARCH.try_into().expect("supported CPU"),
    );
    let program = BpfProgram::try_from(filter.expect("filter")).expect("compile filter");
    on_own_thread(|| {
        seccompiler::apply_filter(&program).expect("apply the seccomp filter");
        start()
    })
}

/// Runs `work` on a temporary thread, so that seccomp filters and ptrace attachments do not outlive
/// it.
pub fn on_own_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| scope.spawn(work).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
