//! The command `crowd`, which starts many calls at once and counts how they end.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ticketing_client::Client;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use crate::{Failure, Held, acquire, millis, released};

struct Crowd {
    client: Client,
    /// The arguments of `acquire`.
    args: Vec<String>,
    callback: Duration,
    positions: AtomicU64,
}

pub async fn run(client: Client, args: &[String], canceled: oneshot::Receiver<()>) -> String {
    let crowd = Arc::new(Crowd {
        client,
        args: args[2..].to_vec(),
        callback: millis(&args[1]),
        positions: AtomicU64::new(0),
    });
    let calls = 0..args[0].parse().expect("a number");
    let mut tasks = JoinSet::from_iter(calls.map(|number| Arc::clone(&crowd).call(number)));
    let mut counts = BTreeMap::new();
    tokio::select! {
        () = count(&mut tasks, &mut counts) => {}
        _ = canceled => {
            tasks.abort_all();
            count(&mut tasks, &mut counts).await;
        }
    }
    let mut event = format!("crowd\t{}", crowd.positions.load(Ordering::Relaxed));
    for (kind, count) in counts {
        event += &format!("\t{kind}\t{count}");
    }
    event
}

async fn count(tasks: &mut JoinSet<Result<String, Failure>>, counts: &mut BTreeMap<String, u32>) {
    while let Some(result) = tasks.join_next().await {
        let kind = match result {
            Ok(Ok(kind)) => kind,
            Ok(Err(Failure(kind, _))) => kind.into(),
            Err(error) if error.is_cancelled() => "canceled".into(),
            Err(error) => std::panic::resume_unwind(error.into_panic()),
        };
        *counts.entry(kind).or_default() += 1;
    }
}

impl Crowd {
    async fn call(self: Arc<Self>, number: u32) -> Result<String, Failure> {
        let number = number.to_string();
        let args = Vec::from_iter(self.args.iter().map(|arg| arg.replace('#', &number)));
        let on_queued = |_| {
            self.positions.fetch_add(1, Ordering::Relaxed);
            std::thread::sleep(self.callback);
        };
        let held = acquire(&self.client, &args, on_queued).await?;
        if args[3].contains("scope") {
            with_ticket!(held, ticket => ticket.scope(async |_| Ok::<_, Failure>(())).await)?;
            return Ok("released".into());
        }
        let result = with_ticket!(held, ticket => ticket.release().await)?;
        Ok(released(result))
    }
}
