//! Tests of the dashboard and the waiting page in headless Chromium: the system test suites `dashboard`
//! and `waiting-page`.

mod browser;
mod dashboard;
mod overhead;
mod waiting_page;
