//! Drives a headless Chromium through its DevTools protocol.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use tests::requests::eventually;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Split};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

/// The protocol's pipes are the descriptors 3 and 4. Only `rebound.test` resolves, so the browser calls no other host.
const START: &str = "exec chromium --headless --no-sandbox --disable-gpu --disable-dev-shm-usage --no-proxy-server \
    --disable-background-networking --host-resolver-rules='MAP rebound.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1' \
    --remote-debugging-pipe --user-data-dir=\"$0\" 3<&0 4>&1 >/dev/null 2>&1";
const REPLY_LIMIT: Duration = Duration::from_secs(90);

pub(crate) struct Browser {
    process: Child,
    replies: Split<BufReader<ChildStdout>>,
    /// The last request.
    request: Value,
}

impl Browser {
    pub(crate) async fn start(profile: &Path) -> Result<Self> {
        let mut command = Command::new("sh");
        command.args(["-c", START]).arg(profile).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.kill_on_drop(true).spawn()?;
        let replies = BufReader::new(process.stdout.take().context("no pipe")?).split(0);
        let mut browser = Self { process, replies, request: json!({"id": 1}) };
        let tab = browser.call("Target.createTarget", json!({"url": "about:blank"})).await?;
        let tab = browser
            .call("Target.attachToTarget", json!({"targetId": tab["targetId"], "flatten": true}))
            .await?;
        browser.request["sessionId"] = tab["sessionId"].clone();
        Ok(browser)
    }

    async fn call(&mut self, method: &str, parameters: Value) -> Result<Value> {
        self.request["method"] = method.into();
        self.request["params"] = parameters;
        self.process
            .stdin
            .as_mut()
            .context("no pipe")?
            .write_all(format!("{}\0", self.request).as_bytes())
            .await?;
        loop {
            let reply = timeout(REPLY_LIMIT, self.replies.next_segment()).await??;
            let mut reply: Value =
                serde_json::from_slice(&reply.context("chromium has ended; is it installed?")?)?;
            ensure!(reply["error"].is_null(), "{method}: {reply}");
            if !reply["id"].is_null() {
                return Ok(reply["result"].take());
            }
        }
    }

    pub(crate) async fn open(&mut self, url: &str) -> Result<()> {
        self.call("Page.navigate", json!({"url": url})).await.map(drop)
    }

    pub(crate) async fn evaluate(&mut self, expression: &str) -> Result<Value> {
        Ok(self.call("Runtime.evaluate", json!({"expression": expression})).await?["result"]["value"].take())
    }

    pub(crate) async fn wait_for_text(&mut self, wanted: &str) -> Result<()> {
        eventually(&format!("the page shows {wanted:?}"), async || {
            let text = self.evaluate("document.body.innerText").await?;
            ensure!(text.as_str().is_some_and(|text| text.contains(wanted)), "{text}");
            Ok(())
        })
        .await
    }

    /// Checks that the page fits into `width`, and saves a screenshot in `target/tmp`.
    pub(crate) async fn expect_fits(&mut self, name: &str, width: u32) -> Result<()> {
        let screen = json!({"width": width, "height": 700, "deviceScaleFactor": 1, "mobile": true});
        self.call("Emulation.setDeviceMetricsOverride", screen).await?;
        let picture = self.call("Page.captureScreenshot", json!({"captureBeyondViewport": true})).await?;
        let picture = BASE64_STANDARD.decode(picture["data"].as_str().context("no screenshot")?)?;
        std::fs::write(Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}.png")), picture)?;
        let needed = self.evaluate("document.documentElement.scrollWidth").await?;
        ensure!(needed == width, "the page needs {needed} of {width} pixels");
        Ok(())
    }
}
