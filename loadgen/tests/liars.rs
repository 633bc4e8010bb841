//! Servers that break their promises, or only stall: the real program finds the ones out, and measures the others.

use std::collections::VecDeque;
use std::process::Output;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use ticketing_harness::fake::{Action, FakeServer, Received, grant_all};
use ticketing_protocol::{Reply, RequestKind};
use tokio::process::Command;

/// How a server chooses from its line.
#[derive(Clone, Copy)]
enum Next {
    First,
    Last,
}

/// One key, one connection: the holder first, then the line.
struct Keeper {
    line: VecDeque<u64>,
    token: u64,
    next: Next,
}

impl Keeper {
    /// A server of one key that lets only one hold it.
    fn script(next: Next) -> impl Fn(&Received) -> Action + Send + Sync + 'static {
        let keeper = Mutex::new(Self {
            line: VecDeque::new(),
            token: 1_000,
            next,
        });
        move |seen| keeper.lock().expect("not poisoned").act(seen)
    }

    fn act(&mut self, seen: &Received) -> Action {
        let mut replies = Vec::new();
        match seen.kind {
            RequestKind::Acquire => {
                self.line.push_back(seen.id);
                if self.line.len() > 1 {
                    return Action::Ignore;
                }
            }
            _ => {
                let request_id = seen.id;
                replies.push(Reply::Released { request_id });
                self.line.pop_front();
                if let Next::Last = self.next
                    && let Some(last) = self.line.pop_back()
                {
                    self.line.push_front(last);
                }
            }
        }
        if let Some(&request_id) = self.line.front() {
            self.token += 1;
            let token = self.token;
            replies.push(Reply::Acquired { request_id, token });
        }
        Action::Reply(replies)
    }
}

async fn loadgen(server: &FakeServer, args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_loadgen"))
        .args(args)
        .args(["--connect", &server.address.to_string()])
        .args(["--warm-up", "0", "--json", "-"])
        .env_remove("TICKETING_CLIENT_TOKEN")
        .output()
        .await
        .expect("it runs")
}

/// Its result, after it has found such a violation and failed for it.
async fn found(kind: &str, server: &FakeServer, args: &[&str]) {
    let output = loadgen(server, args).await;
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!(output.status.code(), Some(1), "{kind}: {report}");
    assert!(report["violations"].as_u64() > Some(0), "{kind}: {report}");
    let told = report["violations_told"].as_array().expect("a list");
    let is_it = |it: &serde_json::Value| it.as_str().is_some_and(|it| it.starts_with(kind));
    assert!(told.iter().any(is_it), "{kind}: {told:?}");
}

const STEADY: &[&str] = &["steady", "--rate", "20", "--keys", "1", "--seconds", "2"];

#[tokio::test(flavor = "multi_thread")]
async fn an_honest_server_passes() {
    let server = FakeServer::single(Keeper::script(Next::First)).await;
    let args = [STEADY, &["--hold", "100", "--connections", "1"]].concat();
    let output = loadgen(&server, &args).await;
    assert!(output.status.success(), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn two_holders_at_once_fail_the_run() {
    let server = FakeServer::single(grant_all()).await;
    let args = ["hot-key", "--tasks", "2", "--hold", "20", "--seconds", "1"];
    found("overlap", &server, &args).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_that_repeats_fails_the_run() {
    let server = FakeServer::single(|seen| {
        let (request_id, token) = (seen.id, 7);
        Action::reply(match seen.kind {
            RequestKind::Acquire => Reply::Acquired { request_id, token },
            _ => Reply::Released { request_id },
        })
    })
    .await;
    let args = [
        "uncontended",
        "--tasks",
        "3",
        "--hold",
        "20",
        "--seconds",
        "1",
    ];
    found("token twice", &server, &args).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_that_fall_fail_the_run() {
    let next = AtomicU64::new(1 << 40);
    let server = FakeServer::single(move |seen| {
        let (request_id, token) = (seen.id, next.fetch_sub(1, Ordering::Relaxed));
        Action::reply(match seen.kind {
            RequestKind::Acquire => Reply::Acquired { request_id, token },
            _ => Reply::Released { request_id },
        })
    })
    .await;
    let args = [
        "uncontended",
        "--tasks",
        "3",
        "--hold",
        "20",
        "--seconds",
        "1",
    ];
    found("token behind", &server, &args).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_answer_that_comes_after_the_wait_fails_the_run() {
    let server = FakeServer::single(|seen| {
        std::thread::sleep(Duration::from_millis(2_000));
        grant_all()(seen)
    })
    .await;
    let args = [
        "uncontended",
        "--tasks",
        "1",
        "--wait",
        "1",
        "--lease",
        "9",
        "--seconds",
        "1",
    ];
    found("late", &server, &args).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_is_served_out_of_turn_fails_the_run() {
    let server = FakeServer::single(Keeper::script(Next::Last)).await;
    let args = [STEADY, &["--hold", "100", "--connections", "1"]].concat();
    found("out of turn", &server, &args).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_is_taken_from_its_holder_fails_the_run() {
    let grant_all = grant_all();
    let server = FakeServer::single(move |seen| match seen.kind {
        RequestKind::Release => Action::reply(Reply::NotFound {
            request_id: seen.id,
        }),
        _ => grant_all(seen),
    })
    .await;
    let args = [
        "uncontended",
        "--tasks",
        "1",
        "--hold",
        "100",
        "--seconds",
        "1",
    ];
    found("taken early", &server, &args).await;
}

/// A server that does nothing for a second keeps a third of a steady load of three seconds waiting, half a second each
/// on average. Who asked only when the last answer was there would see one slow answer of many.
#[tokio::test(flavor = "multi_thread")]
async fn a_stall_is_not_left_out_of_the_percentiles() {
    let (grant_all, began) = (grant_all(), Mutex::new(None));
    let server = FakeServer::single(move |seen| {
        let mut began = began.lock().expect("not poisoned");
        let since = began.get_or_insert_with(Instant::now).elapsed();
        // It is asked again only when it is over.
        if (1_000..2_000).contains(&since.as_millis()) {
            std::thread::sleep(Duration::from_millis(2_000).saturating_sub(since));
        }
        grant_all(seen)
    })
    .await;
    let args = [
        "steady",
        "--rate",
        "200",
        "--keys",
        "1000000",
        "--seconds",
        "3",
    ];
    let output = loadgen(&server, &args).await;
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let acquire = |what: &str| report["acquire"][what].as_f64().expect("a number");
    assert_eq!(acquire("count"), 600.0, "all that were due: {report}");
    assert!((500.0..950.0).contains(&acquire("p90_ms")), "{report}");
    assert!((900.0..2_000.0).contains(&acquire("max_ms")), "{report}");
    assert!(acquire("p50_ms") < 300.0, "{report}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_interrupt_ends_a_run_that_hangs_at_once() {
    let server = FakeServer::single(|_| Action::Ignore).await;
    let child = Command::new(env!("CARGO_BIN_EXE_loadgen"))
        .args(["hot-key", "--connect", &server.address.to_string()])
        .env_remove("TICKETING_CLIENT_TOKEN")
        .stderr(std::process::Stdio::piped())
        .spawn()
        .expect("it starts");
    server.wait_received(RequestKind::Acquire, 1).await;
    let pid = child.id().expect("it runs").to_string();
    let began = Instant::now();
    for _ in 0..2 {
        let sent = Command::new("kill").args(["-INT", &pid]).status().await;
        assert!(sent.expect("it runs").success());
        // Two signals that wait to be delivered are one.
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let output = child.wait_with_output().await.expect("it ends");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(began.elapsed() < Duration::from_millis(1_900), "{output:?}");
}
