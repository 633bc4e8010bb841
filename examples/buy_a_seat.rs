//! Locks one seat, as a booking service would before selling it.
//!
//! Start a server first: `ticketing serve --data-dir DIR`. If it has another address, pass that as the argument.

use std::time::Duration;

use ticketing_client::{AcquireOptions, Client, LockLost};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let secs = Duration::from_secs;
    let address = std::env::args().nth(1).unwrap_or("127.0.0.1:5225".into());
    let client = Client::single(address).resume(true).connect()?;
    if let Err(error) = client.ready(secs(5)).await {
        eprintln!("{error}\nStart a server with: ticketing serve --data-dir DIR");
        std::process::exit(1);
    }

    // The lease counts from the grant, so it only needs to cover the work.
    let options = AcquireOptions::lease(secs(5)).wait(secs(60));
    let ticket = client.acquire("seat/A-12", options).await?;
    // The scope releases the lock, and fails if the lock was lost during the work.
    ticket
        .scope(async |ticket| {
            println!("acquired seat/A-12, fencing token {}", ticket.token());
            // Write to the database here. In the same transaction, check that the token is higher
            // than the one stored in the row, and store the new token.
            Ok::<_, LockLost>(())
        })
        .await?;
    println!("released seat/A-12");
    Ok(())
}
