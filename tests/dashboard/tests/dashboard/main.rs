//! Tests of the dashboard and the waiting page in headless Chromium: the system test suites `dashboard`
//! and `waiting-page`.

mod browser;
mod overhead;
mod ui;
mod waiting_page;
