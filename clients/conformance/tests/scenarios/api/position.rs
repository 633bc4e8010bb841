//! Live positions and estimated waits.

use super::start;

#[test]
fn follows_grants_and_cancellations() {
    let (_server, client) = start();
    let held = client.acquire(&["k"]).ticket();
    let [first, second] = [(); 2].map(|()| client.acquire(&["k"]).waiting());
    let last = client.acquire(&["k"]);
    assert_eq!(last.position(), (2, None));
    client.cancel(&second);
    assert_eq!(last.position(), (1, None));
    client.release(&held).expect("released");
    let (ahead, wait_ms) = last.position();
    // The one grant so far took over a second, because the position was checked before it.
    assert!(ahead == 0 && wait_ms > Some(500), "{ahead}, {wait_ms:?}");
    client.release(&first.ticket()).expect("released");
    last.ticket();
}

#[test]
fn key_set_reports_the_queue_of_the_key_that_it_waits_for() {
    let (_server, client) = start();
    let [a, _] = ["a", "b"].map(|key| client.acquire(&[key]).ticket());
    let _ahead = [(); 2].map(|()| client.acquire(&["b"]).waiting());
    let set = client.acquire(&["a", "b"]);
    assert_eq!(set.queued(), 0);
    client.release(&a).expect("released");
    assert_eq!(set.queued(), 2);
}
