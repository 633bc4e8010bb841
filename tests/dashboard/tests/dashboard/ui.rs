//! The page on the admin address, in a real browser, with a real cluster behind it. `make page-test` runs it.

use std::process::Stdio;
use std::time::{Duration, Instant};

use ticketing_harness::{Result, wait_until};

use crate::browser::Browser;

/// That a node does not answer any more, or another one leads, is seen within this time.
const SEEN_WITHIN: Duration = Duration::from_secs(2);

/// A key that would run if it were ever made into HTML.
const EVIL: &str = "<img/src=x/onerror=document.title='taken'>";

fn wait_for_text(browser: &Browser, what: &str) {
    wait_until(what, || browser.text().contains(what));
}

#[test]
fn the_page_shows_a_cluster_its_locks_and_the_death_of_its_leader() -> Result {
    let (mut cluster, leader) = start_cluster()?;
    let follower = 1 - leader;
    let mut client = cluster.connect(leader)?;
    let token = client.hold(EVIL, 200);
    for _ in 0..3 {
        client.send_acquire(EVIL, 200, 100);
    }
    client.hold("seat/A-12", 200);
    client.hold("short", 1);

    let here = Browser::start();
    here.open(&format!("http://{}/", cluster.admin(leader)));
    for what in [
        EVIL,
        &token.to_string(),
        "seat/A-12",
        &format!("slot {leader} leads, term"),
        "short",
    ] {
        wait_for_text(&here, what);
    }
    assert_eq!(here.run("return document.images.length"), 0);
    assert_eq!(
        here.run("return document.title"),
        format!("Slot {leader} leads · Ticketing")
    );
    let first = here.run("return document.querySelector('#locks td').textContent");
    assert_eq!(first, EVIL, "the longest line is first");

    // By keyboard: one key, and back to all.
    here.press("/seat/A-12");
    wait_for_text(&here, "One key");
    wait_until("the other key is gone", || !here.text().contains(EVIL));
    here.press("\u{e00c}");
    wait_for_text(&here, EVIL);

    let busy = start_load(&cluster);
    for (id, what) in [
        ("granted", "/^[1-9]/"),
        ("released", "/^[1-9]/"),
        ("acquire", "/[µm]s · .*s$/"),
        ("release", "/[µm]s · .*s$/"),
        ("log_append", "/[µm]s · .*s$/"),
    ] {
        let shows = format!("return {what}.test(document.getElementById('{id}').textContent)");
        wait_until(id, || here.run(&shows) == true);
    }
    // For the pictures: some of the curve.
    std::thread::sleep(Duration::from_secs(5));
    keep_looks(&here);
    drop(busy);
    assert_eq!(
        here.console_messages(),
        [""; 0],
        "what the page did was allowed"
    );

    let there = Browser::start();
    there.open(&format!("http://{}/", cluster.admin(follower)));
    wait_for_text(&there, &format!("slot {leader} leads"));

    let killed = Instant::now();
    cluster.kill(leader)?;
    wait_for_text(&here, "not answered since");
    let here_after = killed.elapsed();
    wait_for_text(&there, "no connection");
    let there_after = killed.elapsed();
    println!(
        "page: a killed leader is seen on its page after {here_after:?}, elsewhere after {there_after:?}"
    );
    assert!(here_after < SEEN_WITHIN, "{here_after:?}");
    assert!(there_after < SEEN_WITHIN, "{there_after:?}");
    wait_until("another one leads", || {
        let title = there.run("return document.title");
        let title = title.as_str().expect("text");
        title.ends_with("leads · Ticketing") && !title.contains(&leader.to_string())
    });
    Ok(())
}

#[test]
fn where_others_can_reach_it_the_page_asks_for_the_token_and_forgets_it() -> Result {
    let (cluster, _) = start_cluster()?;
    let browser = Browser::start();
    let url = format!("http://{}/", cluster.admin(2));
    browser.open(&url);
    wait_for_text(&browser, "Admin token");
    assert!(!browser.text().contains("Members"));
    // The keyboard is in the field already.
    browser.press("not-the-admin-token\u{e007}");
    wait_for_text(&browser, "That is not this node's admin token");
    browser.press(&format!("{}\u{e007}", cluster.token("admin")));
    wait_for_text(&browser, "Members");
    wait_for_text(&browser, "this node");
    let kept = "return localStorage.length + sessionStorage.length + document.cookie.length";
    assert_eq!(browser.run(kept), 0);
    browser.open(&url);
    wait_for_text(&browser, "Admin token");
    Ok(())
}

/// Pictures of the page on a desk and on a phone, in both colour schemes; it is never wider than the screen.
fn keep_looks(browser: &Browser) {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("page");
    fs::create_dir_all(&folder).expect("a folder for the pictures");
    for (name, width, height) in [("desktop", 1280, 900), ("phone", 360, 740)] {
        for scheme in ["light", "dark"] {
            browser.emulate(width, height, scheme);
            browser.screenshot(&folder.join(format!("{name}-{scheme}.png")));
            let wide = browser.run("return document.documentElement.scrollWidth");
            assert!(wide.as_u64() <= Some(width.into()), "{name}: {wide} wide");
        }
    }
    println!("page: pictures in {}", folder.display());
}

/// Starts a cluster in which slot 2 has a public admin address, so that its dashboard requires
/// the admin token. Also returns the leader, which is one of the other slots.
fn start_cluster() -> Result<(Cluster, usize)> {
    let mut cluster = Cluster::create()?;
    let admin = cluster.admin(2);
    let public = format!("0.0.0.0:{}", admin.port());
    edit_config(&cluster.node_dir(2), &[(&admin.to_string(), &public)])?;
    cluster.start_all()?;
    let is_ready = |slot| {
        cluster
            .status(slot)
            .is_some_and(|status| status["cluster"]["is_ready"] == true)
    };
    let leader = wait_for("slot 0 or 1 is the leader", || {
        let leader = (0..2).find(|&slot| is_ready(slot));
        if leader.is_none() {
            cluster.transfer(0);
        }
        leader
    });
    Ok((cluster, leader))
}

/// Runs `loadgen` until the returned process is dropped.
fn start_load(cluster: &Cluster) -> Process {
    Process::spawn(
        clean_command(binary().with_file_name("loadgen"))
            .args(["uncontended", "--tasks", "1", "--seconds", "600"])
            .args(["--connect", &cluster.client_addresses().join(",")])
            .args(["--identity", cluster.fingerprint_hex()])
            .env("TICKETING_CLIENT_TOKEN", cluster.token("client"))
            .stderr(Stdio::null()),
    )
}
