//! Tests of web pages in headless Chromium: the system test suites `dashboard`, `docs-site` and
//! `waiting-page`.

mod browser;
mod dashboard;
mod docs_site;
mod overhead;
mod waiting_page;
