//! Ticketing's benchmark suites, built on `ticketing-loadgen`.
//!
//! Absolute numbers depend on the machine, so the suites report ratios between interleaved runs.
//! `docs/reference/benchmarks.md` has the method and the results.

pub mod disk;
pub mod libraries;
pub mod machine;
pub mod measure;
pub mod published;
pub mod raw_client;
pub mod responder;
pub mod rooms;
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

/// Formats a number with commas and two significant digits. A third would be noise.
pub fn format_number(value: f64) -> String {
    let value: f64 = format!("{value:.1e}").parse().unwrap_or(value);
    if value != 0.0 && value.abs() < 10.0 {
        let decimals = (1.0 - value.abs().log10().floor()) as usize;
        return format!("{value:.decimals$}");
    }
    let mut text = format!("{value:.0}");
    let first_digit = usize::from(value < 0.0);
    for at in (first_digit + 1..text.len().saturating_sub(2))
        .rev()
        .step_by(3)
    {
        text.insert(at, ',');
    }
    text
}

#[test]
fn formats_numbers() {
    let small = [0.0, 0.00126, 0.1, 0.996, 9.96, 12.345, 99.6].map(format_number);
    assert_eq!(small, ["0", "0.0013", "0.10", "1.0", "10", "12", "100"]);
    let large = [104.0, 22_644.0, 999_000.0, -254_000.0].map(format_number);
    assert_eq!(large, ["100", "23,000", "1,000,000", "-250,000"]);
}

#[test]
fn median_handles_odd_even_and_empty_input() {
    assert_eq!(median([3.0, 1.0, 2.0]), 2.0);
    assert_eq!(median([4.0, 1.0, 2.0, 3.0]), 2.5);
    assert_eq!(median([7.0]), 7.0);
    assert_eq!(median([]), 0.0);
}
