//! What the calls of a crowd do.

use clap::ValueEnum;

use super::Interface;

/// Long enough for the slowest client to take its turn.
const WAIT_S: u32 = 250;
const SHORT_WAIT_S: u32 = 2;
pub(super) const LEASE_S: u32 = 120;
const PERMITS: u16 = 32;
const SET_KEYS: usize = 16;

/// Unless it says otherwise, each call has an `on_queued` callback, and releases its lock at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Feature {
    /// Takes its own key.
    OwnKey,
    /// Takes its own key in a scope.
    Scope,
    /// Takes its own key, with an event hook that prints.
    Hook,
    /// Takes its own 16 keys.
    KeySet,
    /// Shares one key.
    Shared,
    /// Waits for one key.
    HotKey,
    /// Waits for one key, without a callback.
    NoCallback,
    /// Waits for one of 32 permits.
    Permits,
    /// Waits for one of 32 permits, with a callback that blocks for 1 ms.
    SlowCallback,
    /// Tries a held key once.
    Held,
    /// Times out after 2 s.
    Timeout,
    /// Is canceled.
    Cancel,
    /// Is dismissed.
    Dismiss,
    /// Resumes at a new leader, and is dismissed.
    Resume,
}

#[derive(Clone, Copy)]
pub(super) enum Mode {
    Exclusive,
    Shared,
    Permits(u16),
}

/// Calls that start at the same time.
#[derive(Clone)]
pub(super) struct Crowd {
    pub feature: Feature,
    pub calls: u32,
    /// The key that the calls have in common, or the prefix of their own keys.
    pub name: String,
}

impl Feature {
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::OwnKey => "takes its own key",
            Self::Scope => "the same in a scope",
            Self::Hook => "the same with a hook",
            Self::KeySet => "takes its own 16 keys",
            Self::Shared => "shares one key",
            Self::HotKey => "waits for one key",
            Self::NoCallback => "the same without `on_queued`",
            Self::Permits => "waits for one of 32 permits",
            Self::SlowCallback => "the same with a slow `on_queued`",
            Self::Held => "finds its key held",
            Self::Timeout => "times out",
            Self::Cancel => "is canceled",
            Self::Dismiss => "is dismissed",
            Self::Resume => "resumes, and is dismissed",
        }
    }

    pub(super) fn exists_in(self, interface: Interface) -> bool {
        use Interface::{Cli, Http, Php};
        match self {
            Self::NoCallback | Self::SlowCallback => !matches!(interface, Http | Php | Cli),
            Self::Scope | Self::Hook => !matches!(interface, Http | Cli),
            Self::KeySet | Self::Dismiss | Self::Resume => interface != Cli,
            _ => true,
        }
    }

    /// Whether the benchmark holds the key before the calls start.
    pub(super) fn finds_key_held(self) -> bool {
        !matches!(
            self,
            Self::OwnKey | Self::Scope | Self::Hook | Self::KeySet | Self::Shared
        )
    }

    /// How each call should end.
    pub(super) fn outcome(self) -> &'static str {
        match self {
            Self::Held => "held",
            Self::Timeout => "timed_out",
            Self::Cancel => "canceled",
            Self::Dismiss | Self::Resume => "dismissed",
            _ => "released",
        }
    }
}

impl Crowd {
    pub fn wait_s(&self) -> u32 {
        match self.feature {
            Feature::Held => 0,
            Feature::Timeout => SHORT_WAIT_S,
            _ => WAIT_S,
        }
    }

    pub fn mode(&self) -> Mode {
        match self.feature {
            Feature::Shared => Mode::Shared,
            Feature::Permits | Feature::SlowCallback => Mode::Permits(PERMITS),
            _ => Mode::Exclusive,
        }
    }

    pub fn is_dismissible(&self) -> bool {
        self.feature.outcome() == "dismissed"
    }

    /// The keys of the call with this number.
    pub fn keys(&self, call: &str) -> Vec<String> {
        let name = &self.name;
        match self.feature {
            Feature::OwnKey | Feature::Scope | Feature::Hook => vec![format!("{name}/{call}")],
            Feature::KeySet => Vec::from_iter((0..SET_KEYS).map(|n| format!("{name}/{call}/{n}"))),
            _ => vec![name.clone()],
        }
    }

    /// The command that has a library's driver make the calls.
    pub fn driver_command(&self) -> String {
        let callback_ms = u32::from(self.feature == Feature::SlowCallback);
        let options = match self.feature {
            Feature::NoCallback => "",
            Feature::Scope => "on_queued,scope",
            _ if self.is_dismissible() => "on_queued,dismissible",
            _ => "on_queued",
        };
        let mode = match self.mode() {
            Mode::Exclusive => "exclusive".to_owned(),
            Mode::Shared => "shared".to_owned(),
            Mode::Permits(permits) => permits.to_string(),
        };
        let mut command = format!(
            "crowd\t{}\t{callback_ms}\t{}\t{}\t0\t{options}",
            self.calls,
            self.wait_s() * 1_000,
            LEASE_S * 1_000
        );
        for key in self.keys("#") {
            command += &format!("\t{mode}\t{key}");
        }
        command
    }
}
