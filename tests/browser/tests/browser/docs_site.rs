//! The site that `make docs` has built, served below a path prefix as on GitHub Pages.

use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::json;
use ticketing_harness::{Ports, Process, wait_until};

use crate::browser::Browser;

const PHONE_WIDTH: u32 = 375;
const TEXT_MIN_PX: f64 = 12.0;

struct Site {
    browser: Browser,
    url: String,
    width: u32,
    _server: Process,
    _ports: Ports,
}

#[test]
fn on_a_phone() {
    Site::start(PHONE_WIDTH, "dark").read();
}

#[test]
fn on_a_desktop() {
    Site::start(1280, "light").read();
}

#[test]
fn drawings_are_legible_on_a_phone() {
    let site = Site::start(PHONE_WIDTH, "light");
    site.open("concepts.html");
    let drawings = site.select("main img", "it.src");
    assert!(drawings.len() >= 4, "{drawings:?}");
    for (url, width) in drawings.iter().zip(site.select("main img", "it.width")) {
        site.browser.open(url);
        let illegible = site.browser.run(&format!(
            "const svg = document.documentElement, frame = svg.getBoundingClientRect();
            const scale = {width} / svg.viewBox.baseVal.width;
            return [...svg.querySelectorAll('text')].filter(it => {{
                const box = it.getBoundingClientRect();
                return parseFloat(getComputedStyle(it).fontSize) * scale < {TEXT_MIN_PX}
                    || box.left < frame.left || box.right > frame.right;
            }}).map(it => it.textContent)"
        ));
        assert_eq!(illegible, json!([]), "too small or cut off in {url}");
    }
}

impl Site {
    fn start(width: u32, scheme: &str) -> Self {
        let ports = Ports::reserve();
        let server = Process::spawn(
            Command::new("python3")
                .args(["-m", "http.server", "--bind", "127.0.0.1"])
                .arg(ports.first.to_string())
                .current_dir(Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("docs"))
                .stdout(Stdio::null())
                .stderr(Stdio::null()),
        );
        let address = format!("127.0.0.1:{}", ports.first);
        wait_until("the web server listens", || {
            TcpStream::connect(&address).is_ok()
        });
        let browser = Browser::start();
        browser.emulate(width, 800, scheme);
        Self {
            browser,
            url: format!("http://{address}/site/"),
            width,
            _server: server,
            _ports: ports,
        }
    }

    fn read(&self) {
        self.search("fencing", "guide/fencing.html");
        self.search("rate", "guide/rooms.html");
        self.search("quarantine", "glossary.html");

        let pages = self.select(".chapter a:not([href^='#'])[href]", "it.href");
        assert!(pages.len() > 50, "{pages:?}");
        for page in pages {
            self.open(page.strip_prefix(&self.url).expect("below the prefix"));
        }
        self.follow("guide/rooms.html", "rooms/nginx.conf", "auth_request");
        self.follow(
            "reference/compatibility.html",
            "tests/fixtures",
            "0.1.0.tar.gz",
        );
        self.follow("reference/api.html", "ticketing_client", "Structs");
    }

    fn search(&self, word: &str, page: &str) {
        self.open("index.html");
        self.browser.press("/");
        wait_until("the search field has the focus", || {
            !self.select("#mdbook-searchbar:focus", "it.id").is_empty()
        });
        self.browser.press(word);
        wait_until(&format!("{page} is a top result for {word}"), || {
            let results = self.select("#mdbook-searchresults a", "it.href");
            let expected = format!("{page}?highlight={word}#");
            results.iter().take(10).any(|url| url.contains(&expected))
        });
        self.check(&format!("search-{word}"));
    }

    fn follow(&self, page: &str, link: &str, text: &str) {
        self.open(page);
        let urls = self.select(&format!("main a[href*='{link}']"), "it.href");
        let target = urls.first().and_then(|url| url.strip_prefix(&self.url));
        self.open(target.unwrap_or_else(|| panic!("{page} has no link to {link}")));
        assert!(self.browser.text().contains(text), "{link} lacks {text}");
    }

    fn open(&self, page: &str) {
        self.browser.open(&format!("{}{page}", self.url));
        self.check(page.trim_end_matches(".html"));
    }

    fn check(&self, name: &str) {
        let width = self.width;
        self.browser
            .screenshot(&format!("docs-{width}/{name}"), false);
        // mdBook's content scrolls within the page, so the width of the document is not enough.
        let problems = self.browser.run(&format!(
            "const find = (problem, selector, test) => [...document.querySelectorAll(selector)]
                .filter(test).map(it => problem + ': ' + it.outerHTML.slice(0, 100));
            return [
                find('scrolls sideways', 'html, #mdbook-content',
                    it => it.scrollWidth > Math.min(it.clientWidth, {width})),
                find('not loaded, or no alt text', 'main img', it => !it.naturalWidth || !it.alt),
                find('too small', 'main td, main code',
                    it => parseFloat(getComputedStyle(it).fontSize) < {TEXT_MIN_PX}),
            ].flat()"
        ));
        assert_eq!(problems, json!([]), "{name}");
        // Failed requests appear here too. rustdoc's font preloads cause a harmless warning.
        let mut messages = self.browser.console_messages();
        messages.retain(|it| !(it.contains("/rustdoc/static.files/") && it.contains("preload")));
        assert_eq!(messages, [""; 0], "{name}");
    }

    /// Evaluates `expression` for each element, `it`, that matches `selector`.
    fn select(&self, selector: &str, expression: &str) -> Vec<String> {
        let values = self.browser.run(&format!(
            "return [...document.querySelectorAll({selector:?})].map(it => String({expression}))"
        ));
        serde_json::from_value(values).expect("strings")
    }
}
