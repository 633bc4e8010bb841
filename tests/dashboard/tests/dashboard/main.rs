//! Tests of the dashboard in headless Chromium: `make system-test SUITE=dashboard`.

mod browser;
mod overhead;
mod ui;
