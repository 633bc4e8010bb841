//! Collects a host's facts. The commands only read, and all interpretation is here. If one of them
//! fails, the host has no facts at all, so that a failure is never taken for the absence of something.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::UNIX_EPOCH;

use ticketing_core::address::{Address, Host};
use ticketing_core::fatal::Fatal;

use super::connection::{Connection, TIMEOUT_S, quote};
use crate::facts::{Config, Data, Facts, Machine, Process, Reply, Verdicts};
use crate::formats::{self, Formats};
use crate::goal::{Goal, Operation, Target};
use crate::inventory::Listener;
use crate::layout::{CONFIG, RECORD, STARTED_CONFIG, VERSIONS, is_version};
use crate::{Result, bail};

/// Limits how stale the first reply can be when the last one arrives.
const QUERY_TIMEOUT_S: u32 = 15;
/// Part of the error after a crash with `durability = "memory"`. Its exit code has other causes too.
pub(crate) const MEMORY_LOST: &str = "this node kept its log in memory only";

// Each line of a probe has a name and a command. `$name` is the service, and `$data` is as in the
// inventory. `only TEST PATH...` prints the paths that pass, and `text PATH` a file that may not exist.
const FUNCTIONS: &str = r#"only() { for path in "${@:2}"; do [ ! "$1" "$path" ] || echo "$path"; done; };
text() { [ ! -e "$1" ] || cat "$1"; };
space() { dir=$1; until [ -d $dir ]; do dir=$(dirname $dir); done; stat -f -c '%a %S %T' $dir; };
export QUOTING_STYLE=literal"#;

/// The unit asks for 262,144 open files, and else gets the hard limit. The listeners come first in
/// `/proc/net/tcp`, and a busy host has many connections after them.
const MACHINE_PROBE: &str = r#"
id           cat /proc/sys/kernel/random/boot_id; readlink /proc/self/ns/mnt
clock        date +%s%3N
systemd      only -d /run/systemd/system
no_io_uring  text /proc/sys/kernel/io_uring_disabled
open_files   (ulimit -n 262144 2> /dev/null || :; ulimit -Hn)
data_space   space $data
binary_space space /opt/ticketing
package      dpkg-query -Wf '${db:Status-Status}' ticketing 2> /dev/null || :
lacks        for tool in curl tar; do type -P $tool > /dev/null || echo $tool; done
read_only    [ -w /etc ] || echo yes
writable     only -w /usr/bin
commands     only -e /usr/{,local/}bin/ticketing | xargs -r stat -c %N
options      grep -lsE '^[^#;]*\bOPTIONS=' /etc/systemd/system/$name.service.d/*.conf || :
last_start   last=$(text /etc/ticketing-state/last-start | sed -n 's/.*"data_dir":"\([^"]*\)".*/\1/p')
data         only -e {$data,$data/data,/var/lib/ticketing/data,"$last"}/{identity,peers}
uid          id -u $name 2> /dev/null || :
sockets      only -e /proc/net/tcp{,6} | xargs -n 1 sed -n '1d; / 0A /!q; p'
addresses    grep -B 1 '/32 host LOCAL' /proc/net/fib_trie"#;

/// Prints a line for each binary, with its path and its reply to the script in `$query`. A broken one may hang.
const FORMATS_PROBE: &str = r#"
ask          ask() { echo "$1 $(timeout -k 1 5 sh -c "$query" sh "$1" < /dev/null 2> /dev/null)"; }
formats      for path in $(only -f /opt/ticketing/versions/*/ticketing); do ask $path; done"#;

/// The process may end at any time.
const SERVICE_PROBE: &str = r#"
properties   all=$(echo -p{MainPID,ActiveState,UnitFileState,NeedDaemonReload,InvocationID,ExecMain{PID,Code,Status}})
show         unit=MainPID=0; [ ! -d /run/systemd/system ] || unit=$(systemctl show $all $name.service)
unit         echo "$unit"
exe          declare $unit; readlink /proc/$MainPID/exe || :
args         tr '\0' '\n' 2> /dev/null < /proc/$MainPID/cmdline || :
user         getent passwd $name || [ $? = 2 ]
versions     only -f /opt/ticketing/versions/*/ticketing
links        only -L /opt/ticketing/{current,gateway,previous} /usr/{,local/}bin/ticketing | xargs -r stat -c %N
files        files=$(only -f /etc/$name/* /etc/systemd/system/$name.service /opt/ticketing/shared.tar)
sums         printf %s "$files" | xargs -rd '\n' sha256sum
modes        printf %s "$files" | xargs -rd '\n' stat -L -c '%a %U'"#;

const GATEWAY_PROBE: &str = "
client       text /etc/$name/client.toml
unit_file    text /etc/systemd/system/$name.service";

/// 12 is [`Fatal::DataDir`].
const NODE_PROBE: &str = r#"
config       text /etc/$name/ticketing.toml
data_dir     dir=$(text /etc/$name/ticketing.toml | sed -n 's/^data_dir *= *"\(.*\)"/\1/p')
started      text /etc/$name/started.toml
newer_unit   [ ! /etc/systemd/system/$name.service -nt /etc/$name/started.toml ] || echo yes
record       text /etc/$name/deployed.json
data         only -e {"$dir",$data/*node-*}{,/identity,/retired}
last_pid     text "$dir/lock"
journal      [ "$ExecMainStatus" != 12 ] || journalctl -qo cat _SYSTEMD_INVOCATION_ID=$InvocationID"#;

/// The output of each command, by its name.
pub(crate) struct Sections(pub BTreeMap<String, String>);

impl Sections {
    fn collect(connection: &Connection, goal: &Goal, target: Target, probe: &str) -> Result<Self> {
        let data = goal.node(target).map_or("/", |node| &node.data);
        let (name, functions) = (target.service().name, FUNCTIONS.replace('\n', " "));
        let mut script = format!("name={name} data={data}; {functions}");
        for (name, command) in probe.lines().filter_map(|line| line.split_once(' ')) {
            script += &format!(r"; printf '\0%s\0' {name}; {command}");
        }
        let output = run(connection, &script, TIMEOUT_S);
        let text = output.map_err(|error| format!("the probe failed: {error}"))?;
        let mut parts = text.split('\0').skip(1).map(str::to_owned);
        let sections = std::iter::from_fn(|| parts.next().zip(parts.next()));
        Ok(Self(sections.collect()))
    }

    fn get(&self, name: &str) -> Option<&str> {
        Some(self.0.get(name)?.as_str()).filter(|text| !text.is_empty())
    }

    fn lines(&self, name: &str) -> std::str::Lines<'_> {
        self.get(name).unwrap_or_default().lines()
    }

    fn has_line(&self, name: &str, line: &str) -> bool {
        self.lines(name).any(|own| own == line)
    }

    /// Parses the word at `index` of a command's output.
    fn word<T: std::str::FromStr>(&self, name: &str, index: usize) -> Result<T> {
        let word = self.lines(name).flat_map(str::split_whitespace).nth(index);
        let word = word.and_then(|word| word.parse().ok());
        word.ok_or(format!("the probe's output for {name} is malformed"))
    }

    fn free_mib(&self, name: &str) -> Result<u64> {
        Ok((self.word::<u64>(name, 0)? * self.word::<u64>(name, 1)?) >> 20)
    }

    /// `during_ms` has this machine's times before and after the probe.
    pub fn machine(&self, listeners: &[Listener<'_>], during_ms: [i64; 2]) -> Result<Machine> {
        // Such a host is skipped, or else its first step would keep a revocation from the others.
        if self.get("read_only").is_some() {
            bail!("/etc is read-only; see dmesg for disk errors, and remount it");
        }
        let clock_ms: i64 = self.word("clock", 0)?;
        let dirs = (self.lines("data")).filter_map(|path| path.strip_suffix("/identity"));
        // Only a cluster node has a `peers` file.
        let singles = dirs.filter(|dir| !self.has_line("data", &format!("{dir}/peers")));
        let other = (self.lines("commands")).find(|line| !line.contains(" -> /opt/ticketing/"));
        // On RHEL, sudo does not search /usr/local/bin. That is usually writable where /usr is not.
        let bin = self.lines("writable").next().unwrap_or("/usr/local/bin");
        let mut machine = Machine {
            id: self.lines("id").collect(),
            has_systemd: self.get("systemd").is_some(),
            has_io_uring: self.lines("no_io_uring").all(|value| value == "0"),
            has_package: self.lines("package").any(|own| own != "not-installed"),
            open_files: self.word("open_files", 0)?,
            file_system: self.word("data_space", 2)?,
            data_free_mib: self.free_mib("data_space")?,
            binary_free_mib: self.free_mib("binary_space")?,
            clock_skew_ms: clock_ms - clock_ms.max(during_ms[0]).min(during_ms[1]),
            missing_tools: self.lines("lacks").map(str::to_owned).collect(),
            command_path: format!("{bin}/ticketing"),
            other_command: other.map(|line| line.split(' ').take(1).collect()),
            options_file: self.lines("options").next().map(str::to_owned),
            single_nodes: singles.map(str::to_owned).collect(),
            formats: self.lines("formats").filter_map(reported_formats).collect(),
            ..Machine::default()
        };
        for &(kind, address) in listeners {
            match self.own_ip(kind, &address.host) {
                None => machine.foreign_addresses.push(address.clone()),
                Some(ip) if !self.is_taken(ip, address.port) => {}
                Some(_) => machine.taken_addresses.push(address.clone()),
            }
        }
        Ok(machine)
    }

    /// The address that the server would bind, which prefers IPv4. IPv6 addresses are not checked.
    fn own_ip(&self, kind: &str, host: &Host) -> Option<IpAddr> {
        let is_own = |ip: &IpAddr| {
            let is_listed = (self.lines("addresses")).any(|line| line.ends_with(&format!(" {ip}")));
            is_listed || ip.is_ipv6() || ip.is_loopback() || ip.is_unspecified()
        };
        let resolved = (self.lines(kind)).filter_map(|line| line.split(' ').next()?.parse().ok());
        match host {
            Host::Ip(ip) => Some(*ip).filter(is_own),
            Host::Name(_) => resolved.filter(is_own).min(),
        }
    }

    /// Whether `/proc/net/tcp` has another user's listener that would conflict with this one.
    fn is_taken(&self, ip: IpAddr, port: u16) -> bool {
        let overlaps = |local: &str| match ip {
            IpAddr::V4(ip) if ip != Ipv4Addr::UNSPECIFIED => {
                local.ends_with(&format!("{:08X}", u32::from_le_bytes(ip.octets())))
                    || local.bytes().all(|digit| digit == b'0')
            }
            _ => true,
        };
        self.lines("sockets").any(|socket| {
            let word = |index| socket.split_whitespace().nth(index);
            let local = word(1).and_then(|local| local.strip_suffix(&format!(":{port:04X}")));
            local.is_some_and(overlaps) && word(7) != self.lines("uid").next()
        })
    }

    pub fn facts(&self, machine: &Machine) -> Result<Facts> {
        let unit = BTreeMap::from_iter(self.lines("unit").filter_map(|line| line.split_once('=')));
        let property = |name| unit.get(name).copied().unwrap_or_default();
        let pid = property("MainPID").parse::<u32>();
        let pid = pid.map_err(|_| "systemctl did not report the service's state")?;
        // With ExecMainCode 1, the status is an exit code. It may be that of an earlier node.
        let has_exited = pid == 0
            && property("ExecMainCode") == "1"
            && self.has_line("last_pid", property("ExecMainPID"));
        let exit = (property("ExecMainStatus").parse().ok()).filter(|_| has_exited);
        let command = (self.lines("unit_file")).find_map(|line| line.strip_prefix("ExecStart="));
        let unit_args = command.unwrap_or_default().split_whitespace();
        let sums = self.lines("sums").filter_map(|line| line.split_once("  "));
        let files = sums.zip(self.lines("modes"));
        let files = files.map(|((sum, path), mode)| (path.to_owned(), format!("{sum} {mode}")));
        let links = self.lines("links").flat_map(|line| line.split_once(" -> "));
        let record = self.get("record").map(serde_json::from_str).transpose();
        let config = self.get("config").map(Config::parse);
        let data_dir = config.as_ref().and_then(|own| own.data_dir.as_deref());
        Ok(Facts {
            machine: machine.clone(),
            has_user: self.get("user").is_some(),
            is_enabled: property("UnitFileState") == "enabled",
            is_active: !matches!(property("ActiveState"), "inactive" | "failed" | ""),
            needs_daemon_reload: property("NeedDaemonReload") == "yes",
            process: (pid != 0).then(|| Process {
                version: self.get("exe").and_then(version_at),
                args: self.lines("args").map(str::to_owned).collect(),
                reply: Err("it has not been asked".to_owned()),
            }),
            versions: self.lines("versions").filter_map(version_at).collect(),
            links: links.map(|(path, to)| (path.into(), to.into())).collect(),
            files: files.collect(),
            started: self.get("started").map(Config::parse),
            has_newer_unit: self.get("newer_unit").is_some(),
            record: record.map_err(|error| format!("{RECORD} is damaged ({error}); delete it"))?,
            data: self.data(data_dir, exit.and_then(Fatal::from_code)),
            client_config: self.get("client").map(str::to_owned),
            unit_args: unit_args.map(str::to_owned).collect(),
            config,
        })
    }

    /// `exit` is why the node with the directory `used` has stopped.
    fn data(&self, used: Option<&str>, exit: Option<Fatal>) -> BTreeMap<String, Data> {
        let is_lost = self.lines("journal").any(|line| line.contains(MEMORY_LOST));
        let judge = |dir| match exit.filter(|_| used == Some(dir)) {
            _ if self.has_line("data", &format!("{dir}/retired")) => Data::Retired,
            Some(Fatal::Corrupt) => Data::Damaged,
            Some(Fatal::DataDir) if is_lost => Data::MemoryLost,
            _ if self.has_line("data", &format!("{dir}/identity")) => Data::Present,
            _ => Data::NoIdentity,
        };
        let is_dir = |path: &&str| !path.ends_with("/identity") && !path.ends_with("/retired");
        let dirs = self.lines("data").filter(is_dir);
        dirs.map(|dir| (dir.to_owned(), judge(dir))).collect()
    }
}

/// The version of the installed binary with this path.
fn version_at(path: &str) -> Option<String> {
    let version = path.split_once(VERSIONS)?.1.split('/').nth(1)?;
    is_version(version).then(|| version.to_owned())
}

/// Parses a line of [`FORMATS_PROBE`].
fn reported_formats(line: &str) -> Option<(String, Formats)> {
    let (path, reply) = line.split_once(' ')?;
    Some((version_at(path)?, Formats::parse(reply)?))
}

pub(super) fn machine(connection: &Connection, goal: &Goal, target: Target) -> Result<Machine> {
    let (listeners, mut probe) = (goal.listeners(target), MACHINE_PROBE.to_owned());
    for (kind, address) in &listeners {
        probe += &format!("\n{kind} getent ahosts {} || :", address.host);
    }
    if matches!(goal.operation, Operation::Upgrade(..) | Operation::Rollback) {
        probe += &format!("\nquery query={}{FORMATS_PROBE}", quote(formats::QUERY));
    }
    let now_ms = || UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64;
    let before_ms = now_ms();
    Sections::collect(connection, goal, target, &probe)?.machine(&listeners, [before_ms, now_ms()])
}

/// Collects all but the reply of the process.
pub(super) fn facts(ssh: &Connection, goal: &Goal, target: Target, of: &Machine) -> Result<Facts> {
    let probe = match target {
        Target::Gateway(_) => [SERVICE_PROBE, GATEWAY_PROBE],
        _ => [SERVICE_PROBE, NODE_PROBE],
    };
    Sections::collect(ssh, goal, target, &probe.concat())?.facts(of)
}

/// Asks a running process how it is, at the address on which it was started.
pub(super) fn query(connection: &Connection, target: Target, facts: &Facts) -> Result<Reply> {
    let run = |script: String| run(connection, &script, QUERY_TIMEOUT_S);
    if !target.is_gateway() {
        return Verdicts::parse(&run(admin_command("status --verdicts"))?).map(Reply::Node);
    }
    let scheme = facts.flag("--tls-cert").map_or("http", |_| "https");
    let address: Address = facts
        .flag("--listen")
        .ok_or("it has no --listen")?
        .parse()?;
    // The request has no secret and stays on the host, so it checks no certificate.
    let curl = "curl -qsSkg --noproxy '*' --max-time 5 --write-out ' HTTP %{http_code}'";
    // Code 7 is a refused connection.
    let reply = run(format!(
        "{curl} '{scheme}://{address}/readyz' || [ $? = 7 ]"
    ))?;
    Ok(Reply::Gateway(match reply.rsplit(' ').next() {
        Some("200") => Ok(()),
        Some("000") => Err(format!("it does not listen on {address}")),
        _ => Err(reply.replace(['\r', '\n'], "")),
    }))
}

/// Runs `ticketing` against the host's node, with the binary and the config that it was started with.
pub(super) fn admin_command(args: &str) -> String {
    let config = format!("config={STARTED_CONFIG}; [ -e $config ] || config={CONFIG}");
    let binary = "/proc/$(systemctl show -p MainPID --value ticketing.service)/exe";
    format!("{config}; {binary} {args} --config $config")
}

fn run(connection: &Connection, script: &str, timeout_s: u32) -> Result<String> {
    let output = connection.run(script, &[], timeout_s);
    Ok(output
        .map_err(|own| own.message.replace('\n', "; "))?
        .text())
}
