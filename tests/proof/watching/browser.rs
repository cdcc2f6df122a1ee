//! One tab of a headless Chromium, driven by its DevTools protocol: JSON over two pipes, with a NUL after
//! each message. Holds: the browser reaches only this machine; an exception on the page fails the test.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use pohmelfs_kit::until;
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};

/// A host name that leads to this machine, and that no cluster knows.
pub const FOREIGN_HOST: &str = "foreign.test";

pub struct Browser {
    process: Child,
    answers: BufReader<ChildStdout>,
    /// The tab; null until there is one.
    session: Value,
}

impl Browser {
    pub fn start(program: &str, profile: &Path) -> Self {
        // Chromium reads from descriptor 3 and writes to 4. Its sandbox does not work for root.
        let mut process = Command::new("sh")
            .args(["-c", r#"exec "$0" "$@" 3<&0 4>&1 1>&2"#, program, "--remote-debugging-pipe"])
            .args(["--headless", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage"])
            .args(["--disable-background-networking", "--no-proxy-server"])
            .arg(format!(
                "--host-resolver-rules=MAP {FOREIGN_HOST} 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
            ))
            .arg(format!("--user-data-dir={}", profile.display()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .process_group(0)
            .spawn()
            .unwrap();
        let answers = BufReader::new(process.stdout.take().unwrap());
        let mut browser = Self { process, answers, session: Value::Null };
        let tab = browser.call("Target.createTarget", json!({"url": "about:blank"}))["targetId"].take();
        let attach = json!({"targetId": tab, "flatten": true});
        browser.session = browser.call("Target.attachToTarget", attach)["sessionId"].take();
        browser.call("Runtime.enable", json!({}));
        browser.resize(1200);
        browser
    }

    fn call(&mut self, method: &str, params: Value) -> Value {
        let mut request = json!({"id": 1, "method": method, "params": params});
        if !self.session.is_null() {
            request["sessionId"] = self.session.clone();
        }
        self.process.stdin.as_mut().unwrap().write_all(format!("{request}\0").as_bytes()).unwrap();
        for message in (&mut self.answers).split(0) {
            let mut message: Value = serde_json::from_slice(&message.unwrap()).unwrap();
            assert!(
                message["method"] != "Runtime.exceptionThrown" && message["error"].is_null(),
                "{message:#}"
            );
            if message["id"] == 1 {
                return message["result"].take();
            }
        }
        panic!("the browser has ended");
    }

    /// Ignores certificate errors, like a person who clicks past the browser's warning about an unknown
    /// authority.
    pub fn accept_certificates(&mut self) {
        self.call("Security.setIgnoreCertificateErrors", json!({"ignore": true}));
    }

    pub fn resize(&mut self, width: u32) {
        let size = json!({"width": width, "height": 800, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", size);
    }

    pub async fn open(&mut self, url: &str) {
        self.call("Page.navigate", json!({"url": url}));
        self.gives("[location.href, document.readyState]", json!([url, "complete"])).await;
    }

    /// The value of a JavaScript expression, or the text of its exception.
    pub fn run(&mut self, script: &str) -> Value {
        let params = json!({"expression": script, "awaitPromise": true, "returnByValue": true});
        let mut result = self.call("Runtime.evaluate", params)["result"].take();
        let key = if result["subtype"] == "error" { "description" } else { "value" };
        result[key].take()
    }

    /// Waits until `script` evaluates to `expected`. Then checks that the page shows no garbled value, such
    /// as `NaN`.
    pub async fn gives(&mut self, script: &str, expected: Value) {
        until(script, async || match self.run(script) {
            value if value == expected => Ok(()),
            value => Err(format!("it gives {value}; the page says {}", self.run("document.body.innerText"))),
        })
        .await;
        let garbled = self.run("document.body.innerText.match(/.*(NaN|undefined|Invalid Date).*/)");
        assert!(garbled.is_null(), "{garbled}");
    }

    /// Waits until a visible element contains `text`.
    pub async fn shows(&mut self, selector: &str, text: &str) {
        let script = format!("{}.some(e => e.innerText.includes({}))", visible(selector), json!(text));
        self.gives(&script, json!(true)).await;
    }

    /// Waits until a column of the tables within `selector` has these cells.
    pub async fn has_column(&mut self, selector: &str, column: &str, cells: &[&str]) {
        let found = visible(&format!("{selector} td[data-column='{column}']"));
        self.gives(&format!("{found}.map(e => e.innerText.trim())"), json!(cells)).await;
    }

    /// Waits for a link or a button that begins with `text`, and clicks it.
    pub async fn click(&mut self, text: &str) {
        let found = format!("{}.find(e => e.innerText.startsWith({}))", visible("a, button"), json!(text));
        self.gives(&format!("{found}.click(), true"), json!(true)).await;
    }
}

fn visible(selector: &str) -> String {
    format!("[...document.querySelectorAll({})].filter(e => e.checkVisibility())", json!(selector))
}

impl Drop for Browser {
    fn drop(&mut self) {
        // The browser may have ended already.
        let _ = kill_process_group(Pid::from_child(&self.process), Signal::KILL);
        let _ = self.process.wait();
    }
}
