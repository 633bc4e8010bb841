//! A private PostgreSQL instance on a Unix socket in a temporary directory.

use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, geteuid, kill_process};
use tempfile::TempDir;
use ticketing_harness::TIMEOUT;
use tokio_postgres::{Client, Error, NoTls};

/// The server is stopped and its data removed on drop.
pub struct Postgres {
    dir: TempDir,
    server: Option<Child>,
    runtime: tokio::runtime::Runtime,
}

impl Postgres {
    pub fn start() -> Self {
        // Not under `target/`: the postgres user needs access, and socket paths are limited to 107
        // bytes.
        let dir = TempDir::with_prefix("fencing-").expect("create directory");
        let user = unprivileged();
        if let Some((uid, gid)) = user {
            chown(dir.path(), Some(uid), Some(gid)).expect("change owner");
        }
        let command = |program: &str| {
            let mut command = Command::new(find_binary(program));
            command.current_dir(dir.path()).stdin(Stdio::null());
            command.stdout(Stdio::null());
            if let Some((uid, gid)) = user {
                command.uid(uid).gid(gid);
            }
            command
        };
        let data = dir.path().join("data");
        let output = command("initdb")
            .args(["--auth=trust", "--username=seats", "--no-locale"])
            .args(["--encoding=UTF8", "--no-sync", "--pgdata"])
            .arg(&data)
            .stderr(Stdio::piped())
            .output()
            .expect("initdb runs");
        assert!(output.status.success(), "{output:?}");
        let server = command("postgres")
            .arg("-D")
            .arg(&data)
            .args(["-c", "listen_addresses=", "-c", "fsync=off"])
            .arg("-c")
            .arg(format!("unix_socket_directories={}", dir.path().display()))
            .stderr(Stdio::null())
            .spawn()
            .expect("postgres runs");
        let this = Self {
            dir,
            server: Some(server),
            runtime: tokio::runtime::Runtime::new().expect("start runtime"),
        };
        this.wait_until_ready();
        this
    }

    /// The connection string.
    pub fn address(&self) -> String {
        let dir = self.dir.path().display();
        format!("host={dir} user=seats dbname=postgres")
    }

    /// Runs `work` on a new connection.
    pub fn with<T>(&self, work: impl AsyncFnOnce(&Client) -> Result<T, Error>) -> T {
        self.runtime.block_on(async {
            let (client, connection) = tokio_postgres::connect(&self.address(), NoTls)
                .await
                .expect("connect to PostgreSQL");
            let connection = tokio::spawn(connection);
            let result = work(&client).await.expect("valid statement");
            drop(client);
            let _ = connection.await;
            result
        })
    }

    /// Runs a query that returns two `bigint` columns.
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
                assert!(Instant::now() < deadline, "PostgreSQL did not start");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        if let Some(mut server) = self.server.take() {
            // SIGINT requests a fast shutdown. SIGKILL would leak shared memory.
            let _ = kill_process(Pid::from_child(&server), Signal::INT);
            let _ = server.wait();
        }
    }
}

/// Searches `PATH`, then Debian's versioned PostgreSQL directories.
fn find_binary(name: &str) -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let in_path = std::env::split_paths(&path).map(|dir| dir.join(name));
    let versions = std::fs::read_dir("/usr/lib/postgresql")
        .into_iter()
        .flatten();
    let debian = versions
        .flatten()
        .map(|version| version.path().join("bin").join(name));
    in_path
        .chain(debian)
        .find(|program| program.exists())
        .unwrap_or_else(|| panic!("{name} not found; install the postgresql package"))
}

/// If running as root, which PostgreSQL refuses, returns the UID and GID of `postgres` or `nobody`.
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
