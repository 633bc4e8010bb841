//! Which server certificates the certificates in `tls_ca` vouch for.

use rcgen::{ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, KeyUsagePurpose, NameConstraints};
use ticketing_harness::{Issued, Server};

use super::{Cases, start_tls_server, with_ca};
use crate::driver::Config;

struct Chain {
    root: Issued,
    intermediate: Issued,
    leaf: Issued,
}

impl Chain {
    fn new() -> Self {
        let root = Issued::ca("root", &[], None);
        let intermediate = Issued::ca("intermediate", &[], Some(&root));
        let leaf = Issued::leaf("node", &["127.0.0.1"], Some(&intermediate));
        Self {
            root,
            intermediate,
            leaf,
        }
    }
}

fn trusting(server: &Server, anchors: &[&Issued]) -> Config {
    with_ca(
        server,
        String::from_iter(anchors.iter().map(|anchor| anchor.pem())),
    )
}

#[test]
fn any_certificate_of_the_chain_is_an_anchor() {
    let Chain {
        root,
        intermediate,
        leaf,
    } = &Chain::new();
    let mut cases = Cases::new();
    for (sent, chain) in [
        ("issuer", &[intermediate][..]),
        ("root", &[intermediate, root]),
    ] {
        let files = leaf.served_with(chain);
        let server = start_tls_server(&files);
        for (name, anchor) in [
            ("root", root),
            ("intermediate", intermediate),
            ("leaf", leaf),
        ] {
            cases.works(
                &format!("{name}, sent up to the {sent}"),
                &trusting(&server, &[anchor]),
            );
        }
    }
    let files = leaf.served_with(&[]);
    let server = start_tls_server(&files);
    cases.works(
        "intermediate, not sent",
        &trusting(&server, &[intermediate]),
    );
    cases.works("leaf, sent alone", &trusting(&server, &[leaf]));
    cases.refused(
        "root, without a chain",
        &trusting(&server, &[root]),
        &["TLS"],
    );
}

#[test]
fn similar_certificates_are_no_anchors() {
    let Chain {
        intermediate, leaf, ..
    } = &Chain::new();
    let files = leaf.served_with(&[intermediate]);
    let server = start_tls_server(&files);
    let namesakes = Chain::new();
    let sibling = Issued::leaf("node", &["127.0.0.1"], Some(intermediate));
    let same_key = leaf.reissue(Some(intermediate), Issued::VALID);
    let mut cases = Cases::new();
    for (case, anchor) in [
        ("root with the same name", &namesakes.root),
        ("intermediate with the same name", &namesakes.intermediate),
        ("leaf of the same issuer", &sibling),
        ("leaf with the same key", &same_key),
    ] {
        cases.refused(case, &trusting(&server, &[anchor]), &["TLS"]);
    }
}

#[test]
fn anchor_vouches_only_within_its_own_restrictions() {
    let root = Issued::ca("root", &[], None);
    let files = Issued::leaf("node", &["localhost"], Some(&root)).served_with(&[]);
    let server = start_tls_server(&files);
    let trusting = |anchor: &Issued| {
        let address = format!("localhost:{}", server.address.port());
        Config::single(address, "tls_ca = 'ca'").with_file("ca", &anchor.pem())
    };
    let only_for = |domain: &str| {
        root.edited(None, |params| {
            params.name_constraints = Some(NameConstraints {
                permitted_subtrees: vec![GeneralSubtree::DnsName(domain.to_owned())],
                excluded_subtrees: Vec::new(),
            });
        })
    };
    let mut cases = Cases::new();
    cases.works("its domain", &trusting(&only_for("localhost")));
    for (case, anchor) in [
        ("another domain", only_for("example.com")),
        (
            "no CA",
            root.edited(None, |params| params.is_ca = IsCa::ExplicitNoCa),
        ),
        (
            "no keyCertSign",
            root.edited(None, |params| {
                params.key_usages = vec![KeyUsagePurpose::CrlSign]
            }),
        ),
        (
            "only clientAuth",
            root.edited(None, |params| {
                params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
            }),
        ),
    ] {
        cases.refused(case, &trusting(&anchor), &["TLS"]);
    }
}

/// `openssl req -x509` marks its certificate as a CA.
#[test]
fn self_signed_ca_may_be_the_servers_certificate() {
    let certificate = Issued::ca("node", &["127.0.0.1"], None);
    let files = certificate.served_with(&[]);
    let server = start_tls_server(&files);
    let namesake = Issued::ca("node", &["127.0.0.1"], None);
    let mut cases = Cases::new();
    cases.works("itself", &trusting(&server, &[&certificate]));
    cases.works("second", &trusting(&server, &[&namesake, &certificate]));
    cases.refused("another", &trusting(&server, &[&namesake]), &["TLS"]);
}

#[test]
fn anchor_outside_its_validity_vouches_for_nothing_and_does_no_harm() {
    let Chain {
        root,
        intermediate,
        leaf,
    } = &Chain::new();
    let files = leaf.served_with(&[intermediate]);
    let server = start_tls_server(&files);
    let mut cases = Cases::new();
    for (state, period) in [
        ("expired", Issued::EXPIRED),
        ("future", Issued::NOT_YET_VALID),
    ] {
        for (name, valid, issuer) in [
            ("root", root, None),
            ("intermediate", intermediate, Some(root)),
            ("leaf", leaf, Some(intermediate)),
        ] {
            let invalid = &valid.reissue(issuer, period.clone());
            let case = format!("{state} {name}");
            cases.refused(&case, &trusting(&server, &[invalid]), &["TLS"]);
            cases.works(
                &format!("{case}, then its renewal"),
                &trusting(&server, &[invalid, valid]),
            );
            cases.works(
                &format!("{case}, after the root"),
                &trusting(&server, &[root, invalid]),
            );
        }
    }
}

#[test]
fn expired_self_signed_certificate_does_no_harm_beside_its_renewal() {
    let mut cases = Cases::new();
    for (kind, new) in [
        ("CA", Issued::ca as fn(_, _, _) -> _),
        ("leaf", Issued::leaf),
    ] {
        let [current, other] = [(); 2].map(|()| new("node", &["127.0.0.1"][..], None));
        let files = current.served_with(&[]);
        let server = start_tls_server(&files);
        for (key, old) in [("the same key", &current), ("another key", &other)] {
            let old = &old.reissue(None, Issued::EXPIRED);
            let case = format!("{kind} with {key}");
            cases.refused(&case, &trusting(&server, &[old]), &["TLS"]);
            cases.works(&case, &trusting(&server, &[old, &current]));
        }
    }
}

#[test]
fn common_name_never_counts() {
    let mut cases = Cases::new();
    for (host, name) in [
        ("localhost", "127.0.0.1"),
        ("localhost", "locks.invalid"),
        ("127.0.0.1", "localhost"),
    ] {
        let certificate = Issued::leaf(host, &[name], None);
        let files = certificate.served_with(&[]);
        let server = start_tls_server(&files);
        let address = format!("{host}:{}", server.address.port());
        let config = Config::single(address, &format!("tls_ca = {:?}", files.file));
        cases.refused(&format!("{host}, with the name {name}"), &config, &["TLS"]);
    }
}

#[test]
fn surplus_expired_certificate_in_the_servers_chain_does_no_harm() {
    let Chain {
        root,
        intermediate,
        leaf,
    } = &Chain::new();
    let old_intermediate = &intermediate.reissue(Some(root), Issued::EXPIRED);
    let old_root = Issued::ca("old root", &[], None);
    let cross_signed = &root.reissue(Some(&old_root), Issued::EXPIRED);
    let mut cases = Cases::new();
    // With a pinned leaf, OpenSSL checks the dates of all the issuers that the server sent.
    let (issuers, all) = (&[root, intermediate][..], &[root, intermediate, leaf][..]);
    for (surplus, chain, anchors) in [
        ("cross-signed root", [intermediate, cross_signed], issuers),
        (
            "old intermediate, last",
            [intermediate, old_intermediate],
            all,
        ),
        (
            "old intermediate, first",
            [old_intermediate, intermediate],
            all,
        ),
    ] {
        let files = leaf.served_with(&chain);
        let server = start_tls_server(&files);
        for (name, anchor) in ["root", "intermediate", "leaf"].iter().zip(anchors) {
            let case = format!("{surplus}; trusting the {name}");
            cases.works(&case, &trusting(&server, &[anchor]));
        }
    }
}
