//! Ticketing's benchmark suites, built on `ticketing-loadgen`.
//!
//! Absolute numbers depend on the machine, so the suites report ratios between interleaved runs.
//! `docs/reference/benchmarks.md` has the method and the results.

pub mod machine;
pub mod measure;
pub mod raw_client;
pub mod responder;
pub mod sizing;
pub mod throughput;

/// The result of a benchmark step. Any error invalidates the run.
pub type Result<T, E = Box<dyn std::error::Error>> = std::result::Result<T, E>;

/// The minimum, median and maximum of `values`, or zeros if there are none.
pub fn spread(values: impl IntoIterator<Item = f64>) -> [f64; 3] {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    let Some(last) = values.len().checked_sub(1) else {
        return [0.0; 3];
    };
    let median = values[last / 2].midpoint(values[last.div_ceil(2)]);
    [values[0], median, values[last]]
}

/// The median of `values`, or 0 if there are none.
pub fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    spread(values)[1]
}

#[test]
fn median_handles_odd_even_and_empty_input() {
    assert_eq!(median([3.0, 1.0, 2.0]), 2.0);
    assert_eq!(median([4.0, 1.0, 2.0, 3.0]), 2.5);
    assert_eq!(median([7.0]), 7.0);
    assert_eq!(median([]), 0.0);
}
