//! The dashboard's content, keyboard controls and login, against a real cluster.

use std::process::Stdio;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use ticketing_harness::admin::http_get;
use ticketing_harness::cluster::edit_config;
use ticketing_harness::echo_shop::EchoShop;
use ticketing_harness::process::{binary, clean_command, ticketing};
use ticketing_harness::room_proxy::ProxyKind;
use ticketing_harness::{Cluster, Gateway, Process, Result, wait_for, wait_until};
use ticketing_protocol::extension::{ClientId, RoomRequest};

use crate::browser::Browser;

/// How quickly the dashboard must show that a node is down.
const DETECTION_MAX: Duration = Duration::from_secs(2);

/// A key that runs a script if the dashboard fails to escape it.
const XSS_KEY: &str = "<img/src=x/onerror=document.title='taken'>";

/// A killed run can leave its key held, which blocks the next run for one lease.
const ONE_TASK: &str = "uncontended --tasks 1 --seconds 600 --lease 2";

fn wait_for_text(browser: &Browser, expected: &str) {
    wait_until(expected, || browser.text().contains(expected));
}

/// The first column of a table.
fn keys(browser: &Browser, table: &str) -> Value {
    let cells = format!("document.querySelectorAll('#{table} .key')");
    browser.run(&format!(
        "return [...{cells}].map((cell) => cell.textContent)"
    ))
}

#[test]
fn shows_locks_and_leader_failure() -> Result {
    let (mut cluster, leader) = start_cluster()?;
    let follower = 1 - leader;
    let mut client = cluster.connect(leader)?;
    let token = client.hold(XSS_KEY, 200);
    for _ in 0..3 {
        client.send_acquire(XSS_KEY, 200, 100);
    }
    client.hold("seat/A-12", 200);
    client.hold("short\u{202e}", 1);
    cluster.command(&[
        "room",
        "create",
        "shop/tour",
        "--rate",
        "600/min",
        "--network-share=off",
        "--admin",
        &cluster.admins(),
    ])?;
    let mut gateway = cluster.connect_as_gateway(leader)?;
    gateway.hello(ClientId([1; 16]), "gateway");
    let room_id = gateway.room_id("shop/tour");
    gateway.room_requests(
        "shop/tour",
        RoomRequest::Join {
            room_id,
            address: [192, 0, 2, 1].into(),
        },
        1_500,
    );

    let leader_page = Browser::start();
    leader_page.open(&format!("http://{}/", cluster.admin(leader)));
    for expected in [
        XSS_KEY,
        &token.to_string(),
        "seat/A-12",
        &format!("slot {leader} leads, term"),
        r"short\u202e",
    ] {
        wait_for_text(&leader_page, expected);
    }
    assert_eq!(leader_page.run("return document.images.length"), 0);
    assert_eq!(
        leader_page.run("return document.title"),
        format!("Slot {leader} leads · Ticketing")
    );
    let first = leader_page.run("return document.querySelector('#locks td').textContent");
    assert_eq!(
        first, XSS_KEY,
        "the key with the most waiters must be first"
    );

    // `/` filters by prefix, and Escape clears the filter.
    leader_page.press("/seat/A");
    wait_for_text(&leader_page, "Search result");
    wait_until("the filter hides the key that does not match", || {
        keys(&leader_page, "locks") == json!(["seat/A-12"])
    });
    leader_page.press("\u{e00c}");
    wait_until("the filter is cleared", || {
        keys(&leader_page, "locks")[0] == XSS_KEY
    });
    wait_for_text(&leader_page, &cluster.client_address(follower).to_string());
    let versions =
        "return [...document.querySelectorAll('[data-label=Version]')].map((it) => it.textContent)";
    wait_until("each member has a version", || {
        leader_page.run(versions) == json!(vec![env!("CARGO_PKG_VERSION"); 3])
    });

    let load = start_load(&cluster, ONE_TASK);
    for (id, expected) in [
        ("granted", "/^[1-9]/"),
        ("released", "/^[1-9]/"),
        ("acquire", "/[µm]s · .*s$/"),
        ("release", "/[µm]s · .*s$/"),
        ("hold", "/ms · .*s$/"),
        ("log_append", "/[µm]s · .*s$/"),
    ] {
        let script = format!("return {expected}.test(document.getElementById('{id}').textContent)");
        wait_until(id, || leader_page.run(&script) == true);
    }
    wait_until("the charts have some data", || {
        leader_page.run("return charts[0].plot.data[1].filter(Boolean).length >= 5") == true
    });
    save_screenshots(&leader_page, "locks");
    drop(load);
    assert_eq!(
        leader_page.console_messages(),
        [""; 0],
        "unexpected console messages"
    );

    let follower_page = Browser::start();
    follower_page.open(&format!("http://{}/", cluster.admin(follower)));
    wait_for_text(&follower_page, &format!("slot {leader} leads"));

    wait_until("the follower lists the leader's waiters", || {
        follower_page.run("return document.querySelector('#locks .number')?.textContent") == "3"
    });

    wait_until("the follower shows the leader's visitors", || {
        follower_page.run("return /^1,4/.test(document.querySelector('#rooms [data-field=waiting]')?.textContent)") == true
    });

    let killed = Instant::now();
    cluster.kill(leader)?;
    wait_for_text(&leader_page, "not responded since");
    let leader_delay = killed.elapsed();
    wait_for_text(&follower_page, "no connection");
    let follower_delay = killed.elapsed();
    wait_for_text(
        &follower_page,
        &format!("slot {leader} is unhealthy: unreachable"),
    );
    println!(
        "leader failure shown after {leader_delay:?} on its own dashboard, {follower_delay:?} on a \
         follower's"
    );
    assert!(leader_delay < DETECTION_MAX, "{leader_delay:?}");
    assert!(follower_delay < DETECTION_MAX, "{follower_delay:?}");
    wait_until("a new leader is shown", || {
        let title = follower_page.run("return document.title");
        let title = title.as_str().expect("valid string");
        title.ends_with("leads · Ticketing") && !title.contains(&leader.to_string())
    });
    Ok(())
}

#[test]
fn shows_gateway_callers_and_wraps_no_key() -> Result {
    let (cluster, leader) = start_cluster()?;
    let config = format!(
        "--config={}",
        cluster.root().join("client/client.toml").display()
    );
    let gateway = Gateway::spawn(ticketing(), &[&config])?;
    let page = Browser::start();
    page.open(&format!("http://{}/", cluster.admin(leader)));
    for key in ["room", "event-7/seat/A-12", &"long-key".repeat(16)] {
        let request = json!({"key": key, "id": &key[..4], "permits": 20, "lease_s": 250});
        gateway.call("acquire", &request).token();
        gateway.hold(&key[1..]);
        wait_for_text(&page, key);
        for width in [360, 660, 900, 1280] {
            page.emulate(width, 900, "light");
            let wrapped = page.run(
                "return [...document.querySelectorAll('.key')].filter((cell) => {
                   const text = new Range();
                   text.selectNodeContents(cell);
                   return new Set([...text.getClientRects()].map((it) => it.top)).size > 1
                     || cell.offsetWidth > 600;
                 }).map((cell) => cell.textContent)",
            );
            assert_eq!(wrapped, json!([]), "wrapped or too wide at {width} px");
            let page_width = page.run("return document.documentElement.scrollWidth");
            assert!(page_width.as_u64() <= Some(width.into()), "{page_width}");
            page.screenshot(&format!("keys-{}-{width}", key.len()), true);
        }
    }
    let text = page.text();
    assert_eq!(text.matches("gateway caller ").count(), 3, "{text}");
    assert!(!text.contains("disconnected"), "{text}");
    Ok(())
}

#[test]
fn charts_show_a_failover_that_preceded_the_page() -> Result {
    let (mut cluster, old) = start_cluster()?;
    let survivor = cluster.admin(1 - old);
    // Waits for a sample that `slot` took and in which all `fields` are positive.
    let wait_for_sample = |slot: usize, fields: &[&str]| {
        wait_until("the survivor has the sample", || {
            let text = http_get(survivor, "/history").expect("fetch history");
            let history: Value = serde_json::from_str(&text).expect("valid JSON");
            let mut samples = history["samples"].as_array().into_iter().flatten();
            samples.any(|it| it["slot"] == slot && fields.iter().all(|field| it[field] != 0))
        });
    };
    let mut client = cluster.connect(old)?;
    let token = client.hold("hot", 200);
    client.send_acquire("hot", 200, 10);
    for _ in 0..10 {
        client.send_acquire("hot", 1, 10);
    }
    let load = start_load(&cluster, ONE_TASK);
    wait_for_sample(old, &["timed_out_per_s"]);
    wait_for_sample(old, &["acquired_per_s", "waiting"]);
    cluster.connect(old)?.sell_out("hot", token);
    wait_for_sample(old, &["dismissed_per_s"]);
    drop(load);
    cluster.kill(old)?;
    // Slot 2 may win the election, and its status requires the admin token.
    let new = wait_for("a new leader", || {
        let slot = cluster.status(1 - old)?["cluster"]["leader_slot"].as_u64()?;
        Some(slot as usize).filter(|&slot| slot != old)
    });
    let load = start_load(&cluster, ONE_TASK);
    wait_for_sample(new, &["acquired_per_s"]);
    drop(load);

    let page = Browser::start();
    page.open(&format!("http://{survivor}/"));
    wait_for_text(&page, &format!("measured on slot {new}"));
    wait_for_text(&page, &format!("slot {new} leads, term"));
    let script = format!(
        "const change = leaderChanges.find((change) => change.slot === {new}).at_ms;
         const lines = (isIncluded) => charts.flatMap(({{ plot }}) => plot.series
           .filter((_, line) => line > 0
             && plot.data[line].some((value, at) => value > 0 && isIncluded(plot.data[0][at])))
           .map((series) => series.label));
         return [lines((at) => at < change), lines((at) => at > change)];"
    );
    let lines = page.run(&script);
    let before = ["Grants", "p50", "p99", "Waiters", "Timed out", "Dismissed"];
    assert_eq!(keys(&page, "hot-keys")[0], "hot");
    for (side, expected) in [(0, &before[..]), (1, &before[..3])] {
        let found = lines[side].as_array().expect("a list");
        let has_all = expected.iter().all(|&line| found.contains(&line.into()));
        assert!(has_all, "{lines}");
    }

    // The axes and the markers exist only on the canvases, so record the text drawn there.
    page.run(
        "window.drawn = charts.map(({ plot: { ctx } }) => {
           const texts = [], fillText = ctx.fillText.bind(ctx);
           ctx.fillText = (text, ...position) => { texts.push(text); fillText(text, ...position); };
           return texts;
         })",
    );
    for pattern in [
        &format!("^slot {new} leads$"),
        r"^\d\d:\d\d:\d\d$",
        r"^[\d.]+(K| [µm]?s)?$",
    ] {
        let script = format!(
            "return drawn.filter((texts) => texts.some((text) => /{pattern}/.test(text))).length"
        );
        wait_until(pattern, || page.run(&script) == 5);
    }
    assert_eq!(page.console_messages(), [""; 0]);
    Ok(())
}

#[test]
fn public_dashboard_requires_token_and_does_not_store_it() -> Result {
    let (mut cluster, _) = start_cluster()?;
    let browser = Browser::start();
    let url = format!("http://{}/", cluster.admin(2));
    browser.open(&url);
    wait_for_text(&browser, "Read-only token");
    assert!(!browser.text().contains("Members"));
    // The token field has focus; U+E007 is the Enter key.
    browser.press("not-the-admin-token\u{e007}");
    wait_for_text(&browser, "That is not this node's token");
    browser.press(&format!("{}\u{e007}", cluster.token("read")));
    wait_for_text(&browser, "Members");
    wait_for_text(&browser, "this node");
    let stored = "return localStorage.length + sessionStorage.length + document.cookie.length";
    assert_eq!(browser.run(stored), 0);
    // A restart invalidates the session, so another process on the stopped node's port cannot use it.
    cluster.kill(2)?;
    cluster.spawn(2)?;
    wait_for_text(&browser, "The session has ended");
    browser.open(&url);
    wait_for_text(&browser, "Read-only token");
    Ok(())
}

/// Also takes the guide's picture, for `make screenshot`.
#[test]
fn charts_a_sale_across_a_failover() -> Result {
    let (mut cluster, leader) = start_cluster()?;
    let sale = "sale --choose-again --buyers 60000 --seconds 60 --half-life 20s --events 1 \
                --seats 50000 --hold 300ms --lease 10s --connections 24 --prefix seat";
    let _load = start_load(&cluster, sale);
    let page = Browser::start();
    page.emulate(1200, 902, "light");
    page.open(&format!("http://{}/", cluster.admin(1 - leader)));
    page.run("document.documentElement.style.overflow = 'hidden'");
    let chart_until = |samples: u32| {
        let script = "return charts[0].plot.data[1].filter(Boolean).length";
        wait_until("the sale is charted", || {
            page.run(script).as_u64() >= Some(samples.into())
        });
    };
    (1..=12).for_each(chart_until);
    cluster.kill(leader)?;
    (13..=24).for_each(chart_until);
    wait_for_text(&page, "no connection");
    page.screenshot("readme", false);
    Ok(())
}

#[test]
fn charts_a_room_during_and_after_its_sale() -> Result {
    let mut shop = EchoShop::start();
    let proxy = shop.proxy(ProxyKind::Nginx, &[]);
    let (site, url) = (&mut shop.site, format!("http://{}/", proxy.address));
    site.room(&format!("set --rate 10/s --health-url {url}"))?;
    let dir = format!("--dir={}", site.cluster.root().display());
    site.cluster
        .command(&["room", "create", "shop/winter", "--rate=1/s", &dir])?;
    let (leader, page) = (site.cluster.leader()?, Browser::start());
    page.emulate(1200, 900, "light");
    page.open(&format!(
        "https://{}/",
        site.cluster.admin((leader + 1) % 3)
    ));
    let mut loadgen = clean_command(binary().with_file_name("loadgen"));
    let mut crowd = Process::spawn(
        loadgen
            .args(["waiting-room", &url, "--visitors=250", "--seconds=5"])
            .stderr(Stdio::null()),
    );
    let holds = |script: &str| wait_until(script, || page.run(&format!("return {script}")) == true);
    holds("roomPoints.length >= 5");
    site.room("set --health-expect Buy")?;
    wait_for_text(&page, "Not calling: the page lacks the expected text");
    site.cluster.kill(leader)?;
    site.cluster.start_node(leader)?;
    holds("roomPoints.filter((it) => it.is_suspended).length >= 4");
    assert_eq!(
        page.run("return [...document.querySelectorAll('details')].map((it) => it.open)"),
        json!([true, false, false])
    );
    page.screenshot("room-during", true);

    site.room("set --health-expect=")?;
    holds("roomPoints.at(-1).waiting === 0");
    crowd.wait()?;
    site.room("close")?;
    page.reload();
    wait_for_text(&page, "Not calling: the room is closed");
    holds(
        "roomViews.get('shop/sale').charts?.filter(({ plot }) => plot.data[1].some(Boolean)).length === 4",
    );
    holds("document.querySelector('#rooms [data-field=sessions]').textContent === '250'");
    wait_for_text(&page, "succeeds in");
    save_screenshots(&page, "room-after");
    Ok(())
}

/// Saves desktop and phone screenshots in both color schemes, and checks for horizontal overflow.
fn save_screenshots(browser: &Browser, prefix: &str) {
    for (name, width, height) in [("desktop", 1280, 900), ("phone", 360, 740)] {
        for scheme in ["light", "dark"] {
            browser.emulate(width, height, scheme);
            wait_until("the charts fit their figures", || {
                let script = "return charts.every(({ plot }) => \
                              !plot.root.checkVisibility() || plot.width === plot.root.parentElement.clientWidth)";
                browser.run(script) == true
            });
            browser.screenshot(&format!("{prefix}-{name}-{scheme}"), true);
            let page_width = browser.run("return document.documentElement.scrollWidth");
            assert!(
                page_width.as_u64() <= Some(width.into()),
                "{name}: the page should fit the window, but is {page_width} px wide"
            );
        }
    }
}

/// Starts a cluster and returns it with its leader, node 0 or 1. Node 2 has a public admin address,
/// so its dashboard requires the admin token.
fn start_cluster() -> Result<(Cluster, usize)> {
    let mut cluster = Cluster::create()?;
    cluster.add_gateway_credential(&["shop/"])?;
    cluster.add_settings("allow_cleartext = true")?;
    let admin = cluster.admin(2);
    let public = format!("0.0.0.0:{}", admin.port());
    edit_config(&cluster.node_dir(2), &[(&admin.to_string(), &public)])?;
    // `start_all` would wait in vain if node 2 won, because it reads the status without a token.
    (0..3).try_for_each(|slot| cluster.spawn(slot))?;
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
fn start_load(cluster: &Cluster, args: &str) -> Process {
    Process::spawn(
        clean_command(binary().with_file_name("loadgen"))
            .args(args.split(' '))
            .args(["--connect", &cluster.client_addresses().join(",")])
            .args(["--identity", cluster.fingerprint_hex()])
            .env("TICKETING_CLIENT_TOKEN", cluster.token("client"))
            .stderr(Stdio::null()),
    )
}
