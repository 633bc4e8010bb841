//! The raw client, the responder and the verdict of the throughput suite.

use std::time::Duration;

use ticketing_bench::measure::Workload;
use ticketing_bench::raw_client::Driver;
use ticketing_bench::responder;
use ticketing_bench::throughput::{Load, Sample, Subject, Trial, rate_table};
use ticketing_harness::{Options, RawClient, Server, millis, secs};

#[test]
fn responder_serves_pipelines_and_wait_queues() {
    let mut responder = Subject::Responder(responder::spawn().unwrap());
    for load in [Load::Pipelined, Load::HotKey] {
        let sample = responder.measure(load, millis(50)).unwrap();
        assert_eq!(sample.busy_per_s, 0.0);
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
    let clients = [(); 2].map(|()| RawClient::connect(responder::spawn().unwrap()));
    let mut driver = Driver::new(clients.into(), Workload::hot_key(), secs(20)).unwrap();
    let error = driver.run_for(Duration::ZERO, 1).unwrap_err();
    assert!(error.to_string().starts_with("overlap"), "{error}");
}

#[test]
fn floor_applies_to_the_median_ratio_to_the_responder() {
    let sample = |pairs_per_s| Sample {
        pairs_per_s,
        ..Sample::default()
    };
    let trial = |rate| Trial {
        load: Load::Pipelined,
        own: sample(rate),
        reference: sample(100.0),
    };
    assert!(rate_table(&[1.0, 26.0, 27.0].map(trial), false).1);
    assert!(!rate_table(&[23.0, 24.0, 99.0].map(trial), false).1);
    assert!(rate_table(&[trial(1.0)], true).1);
}
