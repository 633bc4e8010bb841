//! The names and paths that one host reports must not steer the state directory or the other hosts.

use std::time::Duration;

use super::model::Command::{Deploy, Restore, Upgrade};
use super::model::{Model, THREE};
use crate::facts::Record;
use crate::layout::{CONFIG, HostFile, PREVIOUS, RECORD, Service, sha256};
use crate::state::Placement;
use crate::step::{Edit, Step};

#[test]
fn a_link_out_of_the_versions_is_not_passed_on() {
    let mut model = Model::deployed(THREE);
    let links = &mut model.host("a").links;
    links.insert(PREVIOUS.to_owned(), "versions/../../../tmp".to_owned());
    model.succeed(Upgrade("v1"));
    assert_eq!(model.hosts["b"].links.get(PREVIOUS), None);
}

#[test]
fn a_host_cannot_order_a_certificate_for_another_name() {
    let mut model = Model::deployed(THREE);
    let host = model.host("a");
    let config = host.text(CONFIG).replace("a:5225", "b:5225");
    host.write(HostFile::public(CONFIG, config));
    host.start(Service::NODE, Duration::ZERO);
    model.may_change_addresses = true;
    model.succeed(Deploy);
    assert_eq!(model.state["slot-0/certified-hosts"], b"127.0.0.1,a");
}

#[test]
fn a_hosts_record_cannot_redirect_a_login_or_name_a_directory() {
    let mut model = Model::deployed(THREE);
    let mut record: Record = serde_json::from_str(&model.hosts["a"].text(RECORD)).unwrap();
    record.serial = 9;
    for dir in ["slot-1", "client", "../outside"] {
        let placement = Placement::parse("elsewhere 22 root").unwrap();
        record.placements.insert(dir.to_owned(), placement);
    }
    let json = serde_json::to_vec(&record).unwrap();
    model.host("a").write(HostFile::public(RECORD, json));
    model.succeed(Restore(9));
    for step in &model.steps {
        if let Step::Edit(Edit::Save { path, bytes }) = step {
            assert!(!bytes.starts_with(b"elsewhere"), "{path}");
        }
    }
}

#[test]
fn a_file_name_on_a_host_cannot_revoke_a_token() {
    let mut model = Model::deployed(THREE);
    let path = format!(
        "/etc/ticketing/{}.token",
        sha256(&model.state["slot-0/client.token"])
    );
    model.host("a").write(HostFile::public(path, "other"));
    model.succeed(Deploy);
    model.succeed(Deploy);
}
