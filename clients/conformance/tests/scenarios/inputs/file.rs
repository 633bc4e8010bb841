//! The size limit, and paths that are not regular files.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::process::Command;

use ticketing_harness::{Issued, Server};

use super::{Cases, TOKEN};
use crate::driver::Config;
use crate::server_options;

const FILE_MAX_BYTES: usize = 4 << 20;
const FILES: [&str; 3] = ["client.toml", "token", "ca"];

/// Starts a server with a token and TLS, and a source of configs that have all the [`FILES`].
fn start_server() -> (Server, impl Fn() -> Config) {
    let certificate = Issued::leaf("node", &["127.0.0.1"], None);
    let files = certificate.served_with(&[]);
    let options = server_options().token(TOKEN);
    let server = Server::start(options.sections(&files.client_section()));
    let address = server.address;
    let new_config = move || {
        // The server needs its files for as long as it runs.
        let _ = &files;
        Config::single(address, "token_file = 'token'\ntls_ca = 'ca'")
            .with_file("token", TOKEN)
            .with_file("ca", &certificate.pem())
    };
    (server, new_config)
}

/// The padding comes first, where a pattern such as `\s+$` takes quadratic time.
#[test]
fn each_file_may_have_4_mib() {
    let (_server, new_config) = start_server();
    let mut cases = Cases::new();
    for name in FILES {
        let content = fs::read(new_config().path(name)).expect("read file");
        let padded = |padding: u8, size: usize| {
            let padding = vec![padding; size - content.len()];
            new_config().with_file(name, &[&*padding, &content].concat())
        };
        cases.works(name, &padded(b' ', FILE_MAX_BYTES));
        cases.refused(name, &padded(b' ', FILE_MAX_BYTES + 1), &["4 MiB"]);
    }
}

#[test]
fn huge_and_endless_files_are_refused() {
    let (_server, new_config) = start_server();
    let mut cases = Cases::new();
    for name in FILES {
        let config = new_config();
        let file = File::options().write(true).open(config.path(name));
        file.and_then(|file| file.set_len(1 << 30))
            .expect("extend file");
        cases.refused(name, &config, &["4 MiB"]);
    }
    // The gateway accepts only a private token file.
    for name in ["client.toml", "ca"] {
        let config = new_config();
        fs::remove_file(config.path(name)).expect("remove file");
        symlink("/dev/zero", config.path(name)).expect("link");
        cases.refused(name, &config, &["4 MiB"]);
    }
}

#[test]
fn missing_files_and_directories_are_refused() {
    let (_server, new_config) = start_server();
    let mut cases = Cases::new();
    for name in FILES {
        let config = new_config();
        fs::remove_file(config.path(name)).expect("remove file");
        cases.refused(name, &config, &["such file"]);
        fs::create_dir(config.path(name)).expect("create directory");
        cases.refused(name, &config, &["directory"]);
    }
}

#[test]
fn each_file_may_be_a_pipe() {
    let (_server, new_config) = start_server();
    let mut cases = Cases::new();
    for name in FILES {
        let config = new_config();
        let path = config.path(name);
        // More than a pipe's buffer, so that it takes several reads.
        let content = [vec![b'\n'; 100_000], fs::read(&path).expect("read file")].concat();
        fs::remove_file(&path).expect("remove file");
        let status = Command::new("mkfifo").arg("-m600").arg(&path).status();
        assert!(status.expect("run mkfifo").success());
        std::thread::spawn(move || fs::write(path, content));
        cases.works(name, &config);
    }
}

/// Removing a link and the two dots after it from the path would lead to another directory.
#[test]
fn relative_paths_follow_symbolic_links() {
    let server = Server::start(server_options().token(TOKEN));
    let elsewhere = Config::new("").with_file("token", TOKEN);
    fs::create_dir(elsewhere.path("child")).expect("create directory");
    let config = Config::single(server.address, "token_file = 'link/../token'");
    symlink(elsewhere.path("child"), config.path("link")).expect("link");
    Cases::new().works("link/..", &config);
}
