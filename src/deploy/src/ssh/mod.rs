//! The real world: observes the hosts, and runs the steps there and on this machine.

pub(crate) mod connection;
pub(crate) mod local;
pub(crate) mod probe;

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::time::{Duration, Instant};
use std::{fs, thread};

use connection::{Connection, TIMEOUT_S, quote};
use local::{Failure, Local, Output};
use ticketing_core::fatal::Fatal;

use crate::driver::World;
use crate::facts::Machine;
use crate::goal::{Goal, Target};
use crate::layout::{self, CONFIG, HostFile, SHARED_ARCHIVE, TRIAL, VERSIONS};
use crate::plan::Hosts;
use crate::state::{Files, Member};
use crate::step::{Admin, Change, Check, Source, Step};
use crate::{Result, bail};

/// For a binary or a log segment, of about 64 MiB.
const COPY_TIMEOUT_S: u32 = 300;
/// Exceeds the limits of `check-config` and `ticketing member`.
const COMMAND_TIMEOUT_S: u32 = 150;
/// Exceeds `TimeoutStopSec` in both units.
const RESTART_TIMEOUT_S: u32 = 560;
/// Saves the input as `$file` until the script ends. `check-config` runs it again as the service's user.
const RECEIVE_BINARY: &str =
    "file=$(mktemp -p /opt); trap 'rm $file' EXIT; cat > $file; chmod 755 $file";

pub(crate) struct Ssh<'a> {
    goal: &'a Goal,
    local: Local,
    hosts: BTreeMap<Target, Result<(Connection, Machine)>>,
    began: Instant,
}

impl<'a> Ssh<'a> {
    pub fn connect(goal: &'a Goal, local: Local) -> Self {
        let (began, config) = (Instant::now(), goal.inventory.ssh_config.as_deref());
        let hosts = in_parallel(&goal.targets(), |target| {
            let socket = local.work.path().join(format!("{target:?}"));
            let connection = Connection::open(goal.login(target), config, socket)?;
            probe::machine(&connection, goal, target).map(|machine| (connection, machine))
        });
        Self {
            goal,
            local,
            hosts,
            began,
        }
    }

    fn exec(
        &self,
        on: Target,
        script: &str,
        input: &[u8],
        timeout_s: u32,
    ) -> Result<Output, Failure> {
        let (connection, _) = self.hosts[&on].as_ref().expect("the host is reachable");
        let named = |failure: Failure| Failure {
            message: format!("{}: {}", self.goal.name(on), failure.message),
            ..failure
        };
        connection.run(script, input, timeout_s).map_err(named)
    }

    /// Installs a file atomically and durably, once `prepare` has succeeded on the upload in `$new`.
    fn put(&self, target: Target, path: &str, bytes: &[u8], prepare: &str) -> Result {
        let (path, sum) = (quote(path), layout::sha256(bytes));
        let script = format!(
            "new={path}.new; dir=${{new%/*}}; mkdir -p \"$dir\"; rm -f \"$new\"; \
             (umask 077; cat > \"$new\"); sha256sum --check --quiet <<< \"{sum}  $new\"; {prepare}; \
             sync \"$new\"; mv -T \"$new\" {path}; sync \"$dir\""
        );
        self.exec(target, &script, bytes, COPY_TIMEOUT_S)?;
        Ok(())
    }

    fn write(&self, target: Target, file: &HostFile) -> Result {
        let (owner, mode) = (file.owner, file.mode());
        let own = format!("chown {owner} \"$new\"; chmod {mode} \"$new\"");
        self.put(target, &file.path, &file.bytes, &own)
    }

    fn binary(&mut self, version: &str, source: &Source) -> Result<Vec<u8>> {
        let Source::Hosts { holders, sha256 } = source else {
            return self.local.read_supplied();
        };
        let path = format!("{VERSIONS}/{version}/ticketing");
        for &holder in holders {
            let script = format!("cat {}", quote(&path));
            match self.exec(holder, &script, &[], COPY_TIMEOUT_S) {
                Ok(output) if layout::sha256(&output.stdout) == *sha256 => return Ok(output.stdout),
                Ok(_) => self.warn(&format!(
                    "warning: {}: {path} does not match its checksum in the state directory, and \
                     was not used; it is damaged, or the host is compromised",
                    self.goal.name(holder)
                )),
                Err(failure) => self.warn(&failure.message),
            }
        }
        bail!("no host has an intact copy of the binary {version}; supply it with BINARY=FILE")
    }

    fn check(&mut self, target: Target, check: &Check) -> Result {
        let name = self.goal.name(target);
        match check {
            Check::UseBinary(_, Source::Operator) => {}
            Check::UseBinary(version, source) => {
                let bytes = self.binary(version, source)?;
                self.local.use_download(version, &bytes)?;
            }
            Check::ShowStatus => {
                let output = self.exec(target, &probe::admin_command("status"), &[], TIMEOUT_S);
                let text =
                    output.map_or_else(String::from, |output| output.text() + &output.stderr);
                self.print(text.trim_end());
            }
            Check::Files(files, dir, args) => match self.local.check(files, args) {
                Ok(_) if target.is_gateway() => {}
                Ok(warnings) => (warnings.lines()).for_each(|line| {
                    self.warn(&line.replace("ticketing: w", &format!("{name}: w")))
                }),
                Err(error) => bail!(
                    "{name}: invalid config, so no node was changed; correct the inventory or the \
                     files that it names, or put any missing file in {}, named *.token, *.pem, *.crt \
                     or *.key:\n{error}",
                    self.goal.inventory.state_dir.join(dir).display()
                ),
            },
            // Only a binary can read the node's log, and the host may have none.
            Check::SingleNode(dir) => {
                let id = self.goal.parse_state(self.read_state()?)?.cluster_id();
                let (dir, id) = (quote(dir), id.map(|id| id.to_string()).unwrap_or_default());
                let script =
                    format!("{RECEIVE_BINARY}; $file cluster check-replaceable {dir} '{id}'");
                self.exec(target, &script, &self.local.read_binary()?, COPY_TIMEOUT_S)?;
            }
            Check::Start(version, files) => self.check_start(target, version, files)?,
            Check::Candidate(version) => {
                let script = format!("{RECEIVE_BINARY}; $file check-config {CONFIG}");
                let binary = self.local.read_supplied()?;
                let result = self.exec(target, &script, &binary, COPY_TIMEOUT_S);
                self.judge_start(target, version, result)?;
            }
        }
        Ok(())
    }

    fn check_start(&self, target: Target, version: &str, files: &[HostFile]) -> Result {
        let binary = format!("{VERSIONS}/{}/ticketing", quote(version));
        let mut script = format!("{binary} check-config {CONFIG}");
        // Only beside the real config is a new one checked with the service's user and limits.
        if !files.is_empty() {
            for copy in layout::trial_files(files) {
                self.write(target, &copy)?;
            }
            script = format!("trap 'rm /etc/ticketing/*{TRIAL}' EXIT; {script}{TRIAL}");
        }
        let result = self.exec(target, &script, &[], COMMAND_TIMEOUT_S);
        self.judge_start(target, version, result)
    }

    /// Interprets the `result` of `check-config`.
    fn judge_start(
        &self,
        target: Target,
        version: &str,
        result: Result<Output, Failure>,
    ) -> Result {
        let name = self.goal.name(target);
        let is_verdict =
            |code| code == 2 || u8::try_from(code).ok().and_then(Fatal::from_code).is_some();
        match result {
            Ok(_) => Ok(()),
            Err(Failure { code, message }) if code.is_some_and(is_verdict) => {
                let message = message.replace(TRIAL, "");
                bail!("{message}\n{name} would not start again with {version}; correct the above")
            }
            Err(Failure { message, .. }) => bail!(
                "{message}\ncannot tell whether {name} would start with {version}, because \
                 check-config failed"
            ),
        }
    }

    fn change(&mut self, target: Target, change: &Change) -> Result {
        let service = target.service();
        let (unit, reload_marker) = (service.name, service.reload_marker());
        let link = |path, to| format!("ln -sfn {} {path}.new; mv -T {path}.new {path}", quote(to));
        let data = self.goal.node(target).map_or("", |node| &node.data);
        let script = match change {
            Change::AddUser => format!(
                "useradd --system --user-group -M --home-dir /nonexistent --shell /usr/sbin/nologin {unit}"
            ),
            Change::CopyBinary(version, source) => {
                let test = "chmod 755 \"$new\"; \"$new\" --version || { rm -r \"$dir\"; echo >&2 the \
                            binary does not run on this host\\; use a build for its architecture \
                            and glibc version; exit 1; }";
                let path = format!("{VERSIONS}/{version}/ticketing");
                let bytes = self.binary(version, source)?;
                return self.put(target, &path, &bytes, test);
            }
            Change::RemoveBinary(version) => format!("rm -rf {VERSIONS}/{}", quote(version)),
            Change::Link(path, to) => link(&**path, to),
            Change::Write(file) => return self.write(target, file),
            Change::Remove(path) => format!("rm -f {}; sync /etc/{unit}", quote(path)),
            Change::Unpack => {
                let unpack = "to=/usr/share; [ -w $to ] || to=/usr/local/share; mkdir -p $to/ticketing; \
                              tar -xmf $new -C $to/ticketing; chmod 644 $new";
                return self.put(target, SHARED_ARCHIVE, &self.goal.shared_files, unpack);
            }
            Change::DaemonReload => "systemctl daemon-reload".to_owned(),
            Change::StageData(node) => return self.stage_data(target, node, data),
            Change::CommitData(node) => {
                let (from, to) = (node.staging_dir(data), node.data_dir(data));
                let check =
                    format!("[ ! -e {to} ] || {{ echo '{to} already exists' >&2; exit 1; }}");
                format!("{check}; mv -T {from} {to}; sync {data}")
            }
            Change::Enable => format!("systemctl enable --quiet {unit}.service"),
            Change::Start => format!("systemctl start {unit}.service; rm -f {reload_marker}"),
            Change::Reload => format!("systemctl reload {unit}.service; rm -f {reload_marker}"),
            Change::Restart { version, .. } => format!(
                "{}; systemctl daemon-reload; systemctl restart {unit}.service; rm -f {reload_marker} {}",
                link(service.link, &format!("versions/{version}")),
                service.restart_marker()
            ),
            Change::Stop => format!("systemctl stop {unit}.service"),
            Change::Retire => format!("systemctl disable --now --quiet {unit}.service"),
            Change::Admin(command) => return self.administer(target, command),
        };
        self.exec(target, &script, &[], RESTART_TIMEOUT_S)?;
        Ok(())
    }

    fn stage_data(&self, target: Target, node: &Member, parent: &str) -> Result {
        let (from, slot) = (self.local.state_dir.join(node.path("data")), node.slot);
        let paths = local::list(&from, usize::MAX).map_err(|error| {
            let remedy = format!("run make replace-node SLOT={slot} HOST=...");
            format!("{error}; the node's data is neither there nor on its host, so {remedy}")
        })?;
        let (to, mkdir) = (
            node.staging_dir(parent),
            "install -d -o ticketing -g ticketing -m 700",
        );
        let script = format!("rm -rf {to}; {mkdir} {parent} {to}; sync {parent}");
        self.exec(target, &script, &[], TIMEOUT_S)?;
        for name in paths {
            let (source, path) = (from.join(&name), format!("{to}/{name}"));
            if source.is_dir() {
                let script = format!("{mkdir} {}; sync {to}", quote(&path));
                self.exec(target, &script, &[], TIMEOUT_S)?;
            } else {
                let bytes = fs::read(&source).map_err(local::at(&source))?;
                self.put(target, &path, &bytes, "chown ticketing \"$new\"")?;
            }
        }
        Ok(())
    }

    fn administer(&mut self, target: Target, command: &Admin) -> Result {
        let args = match command {
            Admin::Drain => "drain".to_owned(),
            Admin::TransferTo(slot) => format!("transfer-leader --to {slot}"),
            Admin::AddLearner(id, at) => {
                format!("member add-learner --node-id {id} --peer-addr '{at}'")
            }
            Admin::Promote(id, slot) => format!("member replace --slot {slot} --node-id {id}"),
            Admin::RemoveLearner(id) => format!("member remove --node-id {id}"),
        };
        let output = self.exec(target, &probe::admin_command(&args), &[], COMMAND_TIMEOUT_S)?;
        let warnings = (output.stderr.lines()).filter(|line| !line.contains("waiting: "));
        warnings.for_each(|line| self.warn(line));
        if matches!(command, Admin::RemoveLearner(_)) {
            self.print(output.text().trim_end());
        }
        Ok(())
    }
}

impl World for Ssh<'_> {
    /// Goes through the hosts in order, so that one of two simultaneous runs gets all locks.
    fn lock(&mut self) -> Result {
        let wait_s = self.goal.majority_timeout.as_secs() as u32;
        for (&target, host) in &mut self.hosts {
            let Ok((connection, _)) = host else { continue };
            match connection.lock(&self.goal.run_id, wait_s) {
                Ok(owner) if owner == self.goal.run_id => {}
                Ok(owner) if owner.is_empty() => bail!(
                    "{}: the last step of an interrupted run, such as a gateway's drain, is still \
                     in progress; rerun the command once that is done",
                    self.goal.name(target)
                ),
                Ok(owner) => bail!(
                    "{}: another deployment, restart or replacement is running, by {owner}; wait \
                     for it to finish",
                    self.goal.name(target)
                ),
                Err(error) => *host = Err(format!("cannot take the host's lock: {error}")),
            }
        }
        Ok(())
    }

    /// Queries the processes in a round of their own, so that a slow probe makes no verdict stale.
    fn observe(&mut self, targets: &[Target]) -> Hosts {
        let hosts = in_parallel(targets, |target| {
            let (connection, machine) = self.hosts[&target].as_ref()?;
            probe::facts(connection, self.goal, target, machine).map(|facts| (connection, facts))
        });
        in_parallel(targets, |target| {
            let (connection, facts) = hosts[&target].as_ref()?;
            let mut queried = facts.clone();
            if let Some(process) = &mut queried.process {
                process.reply = probe::query(connection, target, facts);
            }
            Ok(queried)
        })
    }

    fn read_state(&mut self) -> Result<Files> {
        self.local.read_state()
    }

    fn run(&mut self, step: &Step) -> Result {
        match step {
            Step::Edit(edit) => self.local.edit(self.goal, edit),
            Step::Check(target, check) => self.check(*target, check),
            Step::Change(target, change) => self.change(*target, change),
            Step::SaveInventory => local::save_inventory(self.goal),
        }
    }

    fn now(&self) -> Duration {
        self.began.elapsed()
    }

    fn sleep(&mut self, duration: Duration) {
        thread::sleep(duration);
    }

    /// A closed stdout is no reason to stop halfway.
    fn print(&mut self, line: &str) {
        let _ = writeln!(io::stdout(), "{}", ticketing_console::escape(line));
    }

    fn warn(&mut self, line: &str) {
        ticketing_console::report(line);
        ticketing_console::flush();
    }
}

fn in_parallel<T: Send>(all: &[Target], task: impl Fn(Target) -> T + Sync) -> BTreeMap<Target, T> {
    thread::scope(|scope| {
        let task = &task;
        let spawn = |&target| scope.spawn(move || (target, task(target)));
        let threads = Vec::from_iter(all.iter().map(spawn)).into_iter();
        BTreeMap::from_iter(threads.map(|thread| thread.join().expect("a task panicked")))
    })
}
