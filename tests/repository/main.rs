//! Checks on the repository itself, such as that the documentation matches the code.

mod architecture;
mod dist_checks;
mod documents;
mod formats;
mod paths;
mod quick_start;
mod released_fixtures;
mod suites;
