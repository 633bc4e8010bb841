//! A shop, a proxy and gateways that fail during a sale.

use ticketing_harness::Signal;

use super::*;

#[test]
#[ignore = "needs nginx: make waiting-room"]
fn the_health_check_carries_the_queue_through_outages() -> Result {
    let (mut sale, visitors) = (Sale::start()?, 60 * RATE_PER_S);
    sale.site.room(&format!(
        "set --health-url=http://{}/tickets",
        sale.proxy.address
    ))?;
    let mut crowd = sale.crowd(visitors, "--seconds 1 --think 0");
    sale.watch(&mut crowd, 8)?;
    sale.polling = visitors;

    type Switch = fn(&mut Sale, bool);
    let outages: [(&str, u64, Switch); 2] = [
        ("shop", 10.max(scaled(45)), |it, is_down| {
            it.is_shop_down.store(is_down, Ordering::Relaxed)
        }),
        ("proxy", scaled(100), |it, is_down| match is_down {
            true => it.proxy.process.signal(Signal::KILL),
            false => it.proxy.restart(),
        }),
    ];
    for (name, seconds, set_down) in outages {
        set_down(&mut sale, true);
        let called = sale.watch(&mut crowd, seconds)?;
        let status = sale.site.status()?;
        assert!(
            status["state"] == "suspended" && status["absent"] == 0,
            "{status}"
        );
        let back_at = Instant::now();
        set_down(&mut sale, false);
        assert!(sale.watch(&mut crowd, 15)? >= 10 * RATE_PER_S);

        let times = Vec::from_iter(
            sale.entries
                .lock()
                .unwrap()
                .values()
                .copied()
                .filter(|&it| it > back_at),
        );
        let most_within = |seconds| {
            let from = |&start: &Instant| {
                times
                    .iter()
                    .filter(|it| (start..start + secs(seconds)).contains(*it))
                    .count()
            };
            times.iter().map(from).max().unwrap() as u64
        };
        let peaks = [1, 5, 10].map(most_within);
        println!(
            "{name} down: {called} calls; then at most {peaks:?} new visitors in 1, 5 and 10 s"
        );
        // 1.5 times the rate, and the tolerance of 2 s.
        assert!(called <= 10 * RATE_PER_S && peaks[1] <= 7 * RATE_PER_S * 3 / 2);
    }
    sale.operate("set --rate 100/s", 100.0)?;
    crowd.finish(2 * TIMEOUT);
    assert_eq!(sale.check_calls()?, visitors);
    Ok(())
}

#[test]
#[ignore = "needs nginx: make waiting-room"]
fn nginx_hides_the_loss_of_one_gateway() -> Result {
    lose_one_gateway_at_a_time(ProxyKind::Nginx)
}

#[test]
#[ignore = "needs Caddy: make waiting-room"]
fn caddy_hides_the_loss_of_one_gateway() -> Result {
    lose_one_gateway_at_a_time(ProxyKind::Caddy)
}

#[test]
#[ignore = "needs Traefik: make waiting-room"]
fn traefik_hides_the_loss_of_one_gateway() -> Result {
    lose_one_gateway_at_a_time(ProxyKind::Traefik)
}

/// The layout that the guide recommends, with the shipped files. Visitors arrive, wait, enter and shop throughout.
fn lose_one_gateway_at_a_time(kind: ProxyKind) -> Result {
    let (mut sale, visitors) = (Sale::behind(kind, &[], "")?, 60 * RATE_PER_S);
    let args =
        "--seconds 30 --think 0.5 --page=/a --page=/b --page=/c --page=/d --failed-at-most 0";
    let mut crowd = sale.crowd(visitors, args);
    for signal in [Signal::TERM, Signal::KILL, Signal::TERM, Signal::KILL] {
        sale.watch(&mut crowd, 4)?;
        // Like `make upgrade`, continue as soon as a gateway is ready, which the proxy may not have noticed yet.
        for index in 0..2 {
            sale.site.restart_gateway(index, signal)?;
        }
    }
    sale.watch(&mut crowd, 4)?;
    sale.site.gateways.pop();
    sale.watch(&mut crowd, 8)?;
    assert!(crowd.is_running());
    sale.operate("set --rate 50/s", 50.0)?;
    assert_eq!(crowd.finish(3 * TIMEOUT)["visitors"]["entered"], visitors);
    Ok(())
}
