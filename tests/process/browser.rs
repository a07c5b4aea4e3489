//! Headless Chromium, driven through WebDriver. It reaches nothing but the loopback address.

use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use serde_json::{Value, json};

use quorate_test_support::{eventually, free_port, spawner};

/// A generous timeout for the browser to start or a page to update.
const TIMEOUT: Duration = Duration::from_secs(90);

const FLAGS: [&str; 11] = [
    "--headless",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    // The browser exits when this pipe closes, so it never outlives the driver.
    "--remote-debugging-pipe",
];

/// One browser window. Every method panics on a WebDriver error or a timeout.
pub(crate) struct Browser {
    driver: Child,
    http: reqwest::Client,
    session: String,
    _home: tempfile::TempDir,
}

impl Browser {
    /// Starts the `chromedriver` of the `PATH`, and a browser with an empty profile.
    pub(crate) async fn start() -> Browser {
        let (home, port) = (tempfile::tempdir().expect("a temporary directory"), free_port());
        let mut command = Command::new("chromedriver");
        command.arg(format!("--port={port}")).stdout(Stdio::null()).process_group(0);
        for variable in ["HOME", "TMPDIR", "XDG_CONFIG_HOME", "XDG_CACHE_HOME"] {
            command.env(variable, home.path());
        }
        let driver =
            spawner::spawn(command).expect("chromedriver on the PATH; see docs/testing.md");
        // Another test may have installed the crypto provider already.
        #[allow(deprecated, reason = "reqwest wants a provider even for plain HTTP")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let http = reqwest::Client::builder().no_proxy().timeout(TIMEOUT);
        let http = http.pool_max_idle_per_host(0).build().expect("an HTTP client");
        let session = format!("http://127.0.0.1:{port}/session");
        let mut browser = Browser { driver, http, session, _home: home };
        eventually("chromedriver listens", TIMEOUT, || async {
            let status = browser.http.get(format!("http://127.0.0.1:{port}/status"));
            status.send().await.map_err(|error| error.to_string())
        })
        .await;
        let mut flags = FLAGS.to_vec();
        if geteuid().is_root() {
            // Chromium refuses to start as root without this flag.
            flags.push("--no-sandbox");
        }
        let wanted = json!({ "goog:chromeOptions": { "args": flags } });
        let created = browser.post("", json!({ "capabilities": { "alwaysMatch": wanted } })).await;
        browser.session += &format!("/{}", created["sessionId"].as_str().expect("a session"));
        browser
    }

    /// Loads a page.
    pub(crate) async fn open(&self, url: &str) {
        self.post("/url", json!({ "url": url })).await;
    }

    /// Sets the window width and the preferred colour scheme (`light` or `dark`).
    pub(crate) async fn emulate(&self, width: u32, scheme: &str) {
        let size =
            json!({ "width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false });
        let media = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
        for (name, params) in [("setDeviceMetricsOverride", size), ("setEmulatedMedia", media)] {
            let command = json!({ "cmd": format!("Emulation.{name}"), "params": params });
            self.post("/goog/cdp/execute", command).await;
        }
    }

    /// Evaluates a JavaScript expression, in which `$` is `querySelector`.
    pub(crate) async fn evaluate(&self, expression: &str) -> Value {
        let script = format!("const $ = (css) => document.querySelector(css); return {expression}");
        self.post("/execute/sync", json!({ "script": script, "args": [] })).await
    }

    /// Waits until the expression is true.
    pub(crate) async fn until(&self, expression: &str) {
        let condition = format!("Boolean({expression}) || document.body.innerText");
        eventually(expression, TIMEOUT, || async {
            let seen = self.evaluate(&condition).await;
            if seen == true { Ok(()) } else { Err(seen.to_string()) }
        })
        .await;
    }

    /// Waits until the first element matching `css` contains `text`.
    pub(crate) async fn wait_for_text(&self, css: &str, text: &str) {
        self.until(&format!("$({})?.innerText.includes({})", json!(css), json!(text))).await;
    }

    /// Waits for an element matching `css` and clicks its centre.
    pub(crate) async fn click(&self, css: &str) {
        self.wait_for_text(css, "").await;
        let found = self.post("/element", json!({ "using": "css selector", "value": css })).await;
        let id = found.as_object().and_then(|found| found.values().next()?.as_str());
        self.post(&format!("/element/{}/click", id.expect("an element")), json!({})).await;
    }

    /// Sends key presses to the focused element.
    pub(crate) async fn press(&self, keys: &str) {
        let stroke = |key| ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": key }));
        let actions: Value = keys.chars().flat_map(stroke).collect();
        let keyboard = json!({ "type": "key", "id": "keyboard", "actions": actions });
        self.post("/actions", json!({ "actions": [keyboard] })).await;
    }

    /// Returns the exceptions and Content Security Policy violations since the last call.
    pub(crate) async fn errors(&self) -> Vec<Value> {
        let log = self.post("/se/log", json!({ "type": "browser" })).await;
        let entries = log.as_array().expect("a log").iter();
        entries
            .filter(|entry| entry["level"] == "SEVERE" && entry["source"] != "network")
            .cloned()
            .collect()
    }

    async fn post(&self, path: &str, body: Value) -> Value {
        let request = self.http.post(format!("{}{path}", self.session)).json(&body);
        let response = request.send().await.expect("a response from chromedriver");
        let status = response.status();
        let mut reply: Value = response.json().await.expect("JSON from chromedriver");
        assert!(status.is_success(), "{path} {body}: {}", reply["value"]["message"]);
        reply["value"].take()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.driver), Signal::KILL);
        let _ = self.driver.wait();
    }
}
