//! A PostgreSQL of the test's own, on a Unix socket in a temporary folder.

use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, geteuid, kill_process};
use tempfile::TempDir;
use ticketing_harness::TIMEOUT;
use tokio_postgres::{Client, Error, NoTls};

/// Dropped, it is stopped and its data removed.
pub struct Postgres {
    folder: TempDir,
    server: Option<Child>,
    runtime: tokio::runtime::Runtime,
}

impl Postgres {
    pub fn start() -> Self {
        // Under the system's own folder: a user of the database must get there, and a socket's path
        // has at most 107 bytes.
        let folder = TempDir::with_prefix("fencing-").expect("a folder");
        let user = unprivileged();
        if let Some((uid, gid)) = user {
            chown(folder.path(), Some(uid), Some(gid)).expect("root may");
        }
        let command = |program: &str| {
            let mut command = Command::new(program_of(program));
            command.current_dir(folder.path()).stdin(Stdio::null());
            command.stdout(Stdio::null());
            if let Some((uid, gid)) = user {
                command.uid(uid).gid(gid);
            }
            command
        };
        let data = folder.path().join("data");
        let made = command("initdb")
            .args(["--auth=trust", "--username=seats", "--no-locale"])
            .args(["--encoding=UTF8", "--no-sync", "--pgdata"])
            .arg(&data)
            .stderr(Stdio::piped())
            .output()
            .expect("initdb runs");
        assert!(made.status.success(), "{made:?}");
        let server = command("postgres")
            .arg("-D")
            .arg(&data)
            .args(["-c", "listen_addresses=", "-c", "fsync=off"])
            .arg("-c")
            .arg(format!(
                "unix_socket_directories={}",
                folder.path().display()
            ))
            .stderr(Stdio::null())
            .spawn()
            .expect("postgres runs");
        let this = Self {
            folder,
            server: Some(server),
            runtime: tokio::runtime::Runtime::new().expect("a runtime"),
        };
        this.wait_until_ready();
        this
    }

    /// Where it is, as its clients are told.
    pub fn address(&self) -> String {
        let folder = self.folder.path().display();
        format!("host={folder} user=seats dbname=postgres")
    }

    /// Does this on a connection of its own.
    pub fn with<T>(&self, work: impl AsyncFnOnce(&Client) -> Result<T, Error>) -> T {
        self.runtime.block_on(async {
            let (client, connection) = tokio_postgres::connect(&self.address(), NoTls)
                .await
                .expect("it serves");
            let connection = tokio::spawn(connection);
            let result = work(&client).await.expect("a valid statement");
            drop(client);
            let _ = connection.await;
            result
        })
    }

    /// The rows of a query for two numbers.
    pub fn pairs(&self, query: &str) -> Vec<(i64, i64)> {
        let rows = self.with(async |client| client.query(query, &[]).await);
        rows.iter().map(|row| (row.get(0), row.get(1))).collect()
    }

    fn wait_until_ready(&self) {
        let deadline = Instant::now() + TIMEOUT;
        self.runtime.block_on(async {
            while tokio_postgres::connect(&self.address(), NoTls)
                .await
                .is_err()
            {
                assert!(Instant::now() < deadline, "postgres does not serve");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        if let Some(mut server) = self.server.take() {
            // Killed, it would leave its shared memory behind; INT has it stop at once.
            let _ = kill_process(Pid::from_child(&server), Signal::INT);
            let _ = server.wait();
        }
    }
}

/// In the path, or where Debian has it.
fn program_of(name: &str) -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let in_path = std::env::split_paths(&path).map(|folder| folder.join(name));
    let versions = std::fs::read_dir("/usr/lib/postgresql")
        .into_iter()
        .flatten();
    let debian = versions
        .flatten()
        .map(|version| version.path().join("bin").join(name));
    in_path
        .chain(debian)
        .find(|program| program.exists())
        .unwrap_or_else(|| panic!("no {name}: Debian package postgresql"))
}

/// PostgreSQL refuses to run as root: then its package's user, or else nobody.
fn unprivileged() -> Option<(u32, u32)> {
    if !geteuid().is_root() {
        return None;
    }
    let users = std::fs::read_to_string(Path::new("/etc/passwd")).unwrap_or_default();
    let user = users.lines().find_map(|line| {
        let mut fields = line.strip_prefix("postgres:")?.split(':').skip(1);
        Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
    });
    Some(user.unwrap_or((65_534, 65_534)))
}
