//! The raw client and the responders of the throughput suite.

use std::time::Duration;

use ticketing_bench::measure::Workload;
use ticketing_bench::raw_client::Driver;
use ticketing_bench::responder;
use ticketing_bench::throughput::{Load, Subject};
use ticketing_harness::{Options, RawClient, Server, millis, secs};

#[test]
#[ignore = "slow: make slow-tests"]
fn responders_serve_pipelines_and_wait_queues() {
    for mut responder in Subject::responders().unwrap() {
        for load in [Load::Pipelined, Load::HeldKey] {
            let sample = responder.measure(load, millis(50)).unwrap();
            assert_eq!(sample.busy_per_s, 0.0);
        }
    }
}

#[test]
fn counts_match_the_servers_log_despite_busy() {
    let mut server = Server::start(Options::in_memory().limits("requests_in_flight = 8"));
    let (clients, workload) = (
        vec![RawClient::connect(server.address)],
        Workload::uncontended(),
    );
    let mut driver = Driver::new(clients, workload, Duration::ZERO).unwrap();
    let counts = driver.run_for(Duration::ZERO, 100).unwrap();
    driver.drain().unwrap();
    assert!(counts.busy > 0);
    let grants = server.kill_and_dump_log().matches(" grant ").count();
    assert_eq!(grants, counts.pairs as usize + workload.tasks);
}

#[test]
fn detects_two_holders() {
    // Two independent servers both grant the key.
    let clients = [(); 2].map(|()| RawClient::connect(responder::spawn(false).unwrap()));
    let mut driver = Driver::new(clients.into(), Workload::hot_key(), secs(20)).unwrap();
    let error = driver.run_for(Duration::ZERO, 1).unwrap_err();
    assert!(error.to_string().starts_with("overlap"), "{error}");
}
