//! Scripts and floods. They claim addresses that are not exempt, so the room's defaults apply.

use std::time::SystemTime;

use super::*;

impl Sale {
    /// Checks the calls until the room's status has `at_least` in `field`.
    fn watch_until(&mut self, field: &str, at_least: u64) -> Result {
        while self.site.status()?[field].as_u64() < Some(at_least) {
            assert!(self.began.elapsed() < secs(600), "{field} stays low");
            self.check_calls()?;
            sleep(millis(100));
        }
        Ok(())
    }

    fn kill_leader(&mut self) -> Result {
        self.site.cluster.kill(self.site.cluster.leader()?)
    }
}

#[test]
#[ignore = "needs nginx: make waiting-room"]
fn a_script_with_a_head_start_gets_only_its_share() -> Result {
    for (kills_leader, entries_max) in [(false, 30), (true, 50)] {
        let mut sale = Sale::start()?;
        let opening = humantime::format_rfc3339(SystemTime::now() + secs(scaled(25) + 8));
        sale.operate(&format!("set --rate 50/s --opens-at {opening}"), 50.0)?;
        let args = format!("--addresses 500 --scripts 1 --head-start {}", scaled(25));
        let crowd = sale.crowd(5_000, &args);
        if kills_leader {
            sale.watch_until("issued", 100)?;
            sale.kill_leader()?;
        }
        sale.watch_until("entered_per_min", 1_100)?;
        let report = crowd.stop();
        assert!(count(&report["visitors"]["entered"]) >= 1_000);
        assert_eq!(report["visitors"]["limited"], 0);
        assert!((5..=entries_max).contains(&count(&report["scripts"]["entered_early"])));
    }
    Ok(())
}

#[test]
#[ignore = "needs nginx: make waiting-room"]
fn a_script_just_ahead_of_a_sudden_rush_gets_little_more_than_its_burst() -> Result {
    let mut sale = Sale::start()?;
    let crowd = sale.crowd(3_000, "--seconds 3 --scripts 1 --head-start 300ms");
    sale.watch_until("entered", 150)?;
    assert_eq!(crowd.stop()["visitors"]["limited"], 0);
    sale.assert_entered(1..=100);
    let taken = sale.scripts.lock().unwrap().range(..=100).count();
    println!("sudden rush: the script took {taken} of the first 100 numbers");
    assert!((5..=10).contains(&taken));
    Ok(())
}

#[test]
#[ignore = "needs nginx: make waiting-room"]
fn a_quiet_room_refuses_none_of_a_crowd_from_one_address() -> Result {
    let sale = Sale::start()?;
    let report = sale
        .crowd(70, "--seconds 0 --addresses 1 --failed-at-most 0")
        .finish(TIMEOUT);
    println!(
        "one address: the longest wait was {} ms",
        report["wait"]["max_ms"]
    );
    assert_eq!(
        [
            &report["visitors"]["entered"],
            &report["visitors"]["limited"]
        ],
        [70, 0]
    );
    Ok(())
}

#[test]
#[ignore = "needs nginx: make waiting-room"]
fn a_draw_gives_early_scripts_only_their_share_even_if_the_leader_dies_at_the_opening() -> Result {
    let mut taken = Vec::new();
    for kills_leader in [false, false, true] {
        let mut sale = Sale::start()?;
        let opening = SystemTime::now() + secs(25);
        sale.site.room(&format!(
            "set --draw --opens-at {}",
            humantime::format_rfc3339(opening)
        ))?;
        let crowd = sale.crowd(5_000, "--scripts 20 --head-start 5 --seconds 12");
        sleep(opening.duration_since(SystemTime::now()).unwrap());
        if kills_leader {
            sale.kill_leader()?;
        }
        sale.watch_until("entered", 110)?;
        // loadgen fails if a number is called out of its drawn order.
        assert_eq!(crowd.stop()["visitors"]["arrived"], 5_000);
        let mut entries = Vec::from_iter(sale.entries.lock().unwrap().clone());
        entries.sort_by_key(|&(_, at)| at);
        let scripts = sale.scripts.lock().unwrap();
        taken.push(
            entries[..100]
                .iter()
                .filter(|(number, _)| scripts.contains(number))
                .count(),
        );
        println!("draw: {}", sale.site.status()?["draw"]);
    }
    println!("draw: the scripts took {taken:?} of the first 100 entries");
    assert!((1..=40 * taken.len()).contains(&taken.iter().sum()));
    Ok(())
}

#[test]
#[ignore = "needs nginx: make waiting-room"]
fn newcomers_get_numbers_after_a_flood_of_which_a_few_keep_polling() -> Result {
    let mut sale = Sale::with_settings("limits.room_numbers = 12000")?;
    sale.operate("pause", 0.0)?;
    let flood = sale.crowd(12_000, "--addresses 12000 --seconds 0 --one-shot 0.998");
    sale.watch_until("issued", 8_800)?;
    sleep(secs(scaled(120)));
    let newcomers = sale.crowd(5_000, "--addresses 5000 --seconds 2");
    sale.watch_until("waiting", 5_000)?;
    assert!(count(&sale.site.status()?["evicted"]) >= 4_500);
    sale.operate("set --rate 1000/s", 0.0)?;
    sale.operate("resume", 1_000.0)?;
    assert_eq!(newcomers.finish(2 * TIMEOUT)["visitors"]["entered"], 5_000);
    assert_ne!(flood.finish(TIMEOUT)["visitors"]["entered"], 0);
    Ok(())
}

#[test]
#[ignore = "needs nginx: make waiting-room"]
fn a_new_leader_calls_no_abandoned_number() -> Result {
    let (mut sale, seconds) = (Sale::start()?, scaled(90));
    let visitors = 13 * RATE_PER_S * seconds;
    sale.operate("pause", 0.0)?;
    let mut crowd = sale.crowd(visitors, "--addresses 10000 --seconds 3 --one-shot 0.9");
    sale.watch(&mut crowd, 16)?;
    let absent = sale.site.status()?["absent"].clone();
    sale.operate("resume", RATE_PER_S as f64)?;
    sale.kill_leader()?;
    sale.watch(&mut crowd, seconds + 3)?;
    assert_eq!(sale.site.status()?["absent"], absent);
    crowd.stop();
    let used = sale.rate_used(seconds);
    println!("abandoned numbers: {used:.3} of the rate was used after the leader change");
    assert!(used >= 0.9);
    Ok(())
}
