//! Tests of web pages in headless Chromium: the suites `dashboard`, `docs-site` and
//! `waiting-page`.

mod browser;
mod dashboard;
mod docs_site;
mod waiting_page;
mod waiting_page_images;
