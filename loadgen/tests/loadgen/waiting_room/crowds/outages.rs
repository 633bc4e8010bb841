//! A shop and a proxy that fail during a sale.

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
