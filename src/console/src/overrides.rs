//! Lets tests shorten timeouts and lower limits.

/// If this environment variable is set, a config file may override constants, with unchecked values.
pub const OVERRIDES_VARIABLE: &str = "TICKETING_TEST_OVERRIDES";

/// Returns `constant`, unless a test sets `TICKETING_TEST_OVERRIDES` to lines like `name = value`.
/// This serves the commands that read no config file.
#[must_use]
pub fn overridable<T: std::str::FromStr>(name: &str, constant: T) -> T {
    let lines = std::env::var(OVERRIDES_VARIABLE).unwrap_or_default();
    let value = |line: &str| line.strip_prefix(name)?.strip_prefix(" = ")?.parse().ok();
    lines.lines().find_map(value).unwrap_or(constant)
}
