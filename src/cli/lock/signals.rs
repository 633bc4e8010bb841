//! The signals that are forwarded to the command.

use std::io;
use std::os::unix::net::UnixStream;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::Signal;
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};
use signal_hook::iterator::SignalsInfo;
use signal_hook::iterator::backend::SignalDelivery;
use signal_hook::iterator::exfiltrator::WithRawSiginfo;
use tokio::io::AsyncReadExt as _;

use super::descendants::now_ms;

/// The longest sleep. Timeouts do not count the time that the machine is suspended, but leases do.
const SLEEP_MS_MAX: u64 = 100;

pub(super) struct Signals(SignalDelivery<UnixStream, WithRawSiginfo>);

impl Signals {
    pub(super) fn new() -> io::Result<Self> {
        let (read, write) = UnixStream::pair()?;
        let signals = [SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2];
        // Under `nohup`, SIGHUP must stay ignored, also for the command.
        let status = procfs::process::Process::myself().and_then(|own| own.status());
        let is_nohup = status.is_ok_and(|status| status.sigign & (1 << (SIGHUP - 1)) != 0);
        let signals = signals
            .into_iter()
            .filter(|&signal| signal != SIGHUP || !is_nohup);
        SignalDelivery::with_pipe(read, write, WithRawSiginfo, signals).map(Self)
    }

    /// Waits for a signal other than SIGCHLD.
    pub(super) async fn next(&mut self) -> io::Result<Signal> {
        let pipe = self.0.get_read().try_clone()?;
        pipe.set_nonblocking(true)?;
        let mut pipe = tokio::net::UnixStream::from_std(pipe)?;
        loop {
            pipe.read_u8().await?;
            if let Some(signal) = self.0.pending().find_map(unless_sigchld) {
                return Ok(signal);
            }
        }
    }

    /// Sleeps until a signal arrives, a child exits, or at most until `deadline_ms`. Returns the
    /// signals to forward.
    pub(super) fn wait(&mut self, deadline_ms: u64) -> impl Iterator<Item = Signal> + use<> {
        let sleep_ms = deadline_ms.saturating_sub(now_ms()).min(SLEEP_MS_MAX);
        let timeout = Timespec {
            tv_sec: 0,
            tv_nsec: sleep_ms.cast_signed() * 1_000_000,
        };
        // An interrupted poll is just an early wake-up.
        let _ = poll(
            &mut [PollFd::new(self.0.get_read(), PollFlags::IN)],
            Some(&timeout),
        );
        self.0
            .pending()
            .filter(|info| !is_from_keyboard(info))
            .filter_map(unless_sigchld)
    }
}

/// Watches for Ctrl-C.
pub(super) struct Interrupt(SignalsInfo<WithRawSiginfo>);

impl Interrupt {
    pub(super) fn watch() -> io::Result<Self> {
        SignalsInfo::new([SIGINT]).map(Self)
    }

    /// Dies of SIGINT if Ctrl-C was pressed. A calling shell script stops only in that case, not
    /// for exit code 130.
    pub(super) fn propagate(mut self) {
        if self.0.pending().any(|info| is_from_keyboard(&info)) {
            ticketing_console::flush();
            let _ = signal_hook::low_level::emulate_default_handler(SIGINT);
        }
    }
}

/// The terminal sends these signals to the whole process group, so the command already has them.
fn is_from_keyboard(info: &libc::siginfo_t) -> bool {
    info.si_code == libc::SI_KERNEL && matches!(info.si_signo, SIGINT | SIGQUIT)
}

fn unless_sigchld(info: libc::siginfo_t) -> Option<Signal> {
    Signal::from_named_raw(info.si_signo).filter(|&signal| signal != Signal::CHILD)
}
