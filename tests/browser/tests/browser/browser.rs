//! A blocking wrapper around a WebDriver session with headless Chromium.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use thirtyfour::prelude::*;
use ticketing_harness::{Ports, Process};
use tokio::runtime::Runtime;

pub struct Browser {
    driver: WebDriver,
    runtime: Runtime,
    _chromedriver: Process,
    _ports: Ports,
}

impl Browser {
    pub fn start() -> Self {
        // With port 0, it picks a free IPv6 port, which may be taken on IPv4.
        let ports = Ports::reserve();
        let mut chromedriver = Process::spawn(
            Command::new("chromedriver")
                .arg(format!("--port={}", ports.first))
                .stdout(Stdio::piped()),
        );
        let stdout = BufReader::new(chromedriver.0.stdout.as_mut().expect("piped"));
        let url = stdout.lines().map_while(|line| line.ok()).find_map(|line| {
            let (_, port) = line.split_once("successfully on port ")?;
            Some(format!("http://127.0.0.1:{}", port.trim_end_matches('.')))
        });
        let mut capabilities = DesiredCapabilities::chrome();
        // Chromium's sandbox does not work as root, and containers have a small /dev/shm.
        for arg in [
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--ignore-certificate-errors",
            "--disable-dev-shm-usage",
            "--host-resolver-rules=MAP *.test 127.0.0.1",
        ] {
            capabilities.add_arg(arg).expect("add argument");
        }
        capabilities
            .set("goog:loggingPrefs", json!({ "browser": "ALL" }))
            .expect("enable console log");
        let runtime = Runtime::new().expect("start runtime");
        let session = WebDriver::new(url.expect("chromedriver prints its port"), capabilities);
        let driver = runtime.block_on(session).expect("start Chromium");
        Self {
            driver,
            runtime,
            _chromedriver: chromedriver,
            _ports: ports,
        }
    }

    pub fn open(&self, url: &str) {
        self.block_on(self.driver.goto(url));
    }

    pub fn reload(&self) {
        self.block_on(self.driver.refresh());
    }

    /// Opens a new tab if there is none with this index.
    pub fn select_tab(&self, index: usize) {
        let tab = self.block_on(self.driver.windows()).into_iter().nth(index);
        let tab = tab.unwrap_or_else(|| self.block_on(self.driver.new_tab()));
        self.block_on(self.driver.switch_to_window(tab));
    }

    /// Evaluates JavaScript, bypassing the page's content security policy.
    pub fn run(&self, script: &str) -> Value {
        self.block_on(self.driver.execute(script, Vec::new()))
            .json()
            .clone()
    }

    /// The visible text of the page.
    pub fn text(&self) -> String {
        let text = self.run("return document.body?.innerText ?? ''");
        text.as_str().expect("string").to_owned()
    }

    /// Types into the focused element.
    pub fn press(&self, keys: &str) {
        self.block_on(self.driver.action_chain().send_keys(keys).perform());
    }

    /// Emulates a screen size and the `light` or `dark` color scheme.
    pub fn emulate(&self, width: u32, height: u32, scheme: &str) {
        let size = json!({
            "width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600
        });
        self.devtools("Emulation.setDeviceMetricsOverride", size);
        let media = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
        self.devtools("Emulation.setEmulatedMedia", media);
    }

    /// Saves the window or the whole page as `target/tmp/screenshots/NAME.png`.
    pub fn screenshot(&self, name: &str, is_whole_page: bool) {
        let file = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("screenshots/{name}.png"));
        std::fs::create_dir_all(file.with_file_name("")).expect("create directory");
        println!("saving {}", file.display());
        let image = self.devtools(
            "Page.captureScreenshot",
            json!({ "captureBeyondViewport": is_whole_page }),
        );
        let png = BASE64_STANDARD.decode(image["data"].as_str().expect("image data"));
        std::fs::write(file, png.expect("valid base64")).expect("write screenshot");
    }

    /// Console messages since the previous call.
    pub fn console_messages(&self) -> Vec<String> {
        let log = self.block_on(self.driver.browser_log());
        log.into_iter().map(|entry| entry.message).collect()
    }

    pub fn devtools(&self, method: &str, params: Value) -> Value {
        self.block_on(self.driver.cdp().send_raw(method, params))
    }

    fn block_on<T>(&self, command: impl Future<Output = WebDriverResult<T>>) -> T {
        self.runtime.block_on(command).expect("WebDriver command")
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.runtime.block_on(self.driver.clone().quit());
    }
}
