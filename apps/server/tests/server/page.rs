//! The status page, in a browser.
//!
//! `scripts/setup clients` installs `chromedriver` and Chromium. Without them the test is
//! skipped, but fails under `RAFT_ROCKS_FORBID_SKIPS=true`.

use std::process::Command;

use fantoccini::{Client, ClientBuilder, Locator};
use hyper_util::client::legacy::connect::HttpConnector;
use raft_rocks_server::testing::{Server, free_address};
use raft_rocks_testkit::cluster::Program;
use raft_rocks_testkit::environment::skip;
use raft_rocks_testkit::until;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::harness::{Cluster, until_reply};

/// A browser with its driver.
struct Browser {
    page: Client,
    _driver: Program,
    _logs: TempDir,
}

impl Browser {
    /// Returns `None` if no browser is installed.
    async fn start() -> Option<Self> {
        let address = free_address();
        let (_, port) = address.rsplit_once(':').unwrap();
        let mut command = Command::new("chromedriver");
        command.arg(format!("--port={port}"));

        let logs = TempDir::new().unwrap();
        let driver = match Program::start_alone(&mut command, logs.path().join("log")) {
            Ok(driver) => driver,
            Err(e) => {
                skip("the status page needs chromedriver", e);
                return None;
            }
        };

        let mut capabilities = serde_json::Map::new();
        let mut arguments = vec![
            "--headless",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--no-first-run",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
        ];
        // The sandbox does not support root.
        if nix::unistd::geteuid().is_root() {
            arguments.push("--no-sandbox");
        }
        let options = json!({ "args": arguments });
        capabilities.insert("goog:chromeOptions".to_owned(), options);
        capabilities.insert("goog:loggingPrefs".to_owned(), json!({ "browser": "ALL" }));

        let url = format!("http://{address}");
        let page = until("a browser", || async {
            let mut builder = ClientBuilder::new(HttpConnector::new());
            builder.capabilities(capabilities.clone());
            builder.connect(&url).await.ok()
        });
        let page = page.await;
        Some(Browser {
            page,
            _driver: driver,
            _logs: logs,
        })
    }

    async fn shows(&self, selector: &str, part: &str) {
        let what = format!("{part:?} in {selector}");
        until(&what, || async {
            // The element is missing or stale while a page loads.
            let element = self.page.find(Locator::Css(selector)).await.ok()?;
            element.text().await.ok()?.contains(part).then_some(())
        })
        .await;
    }

    async fn run(&self, script: &str) -> Value {
        self.page.execute(script, Vec::new()).await.unwrap()
    }

    async fn open(&self, node: &Server) {
        self.page
            .goto(&format!("http://{}/", node.http))
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn page_shows_changes_of_cluster() {
    let Some(browser) = Browser::start().await else {
        return;
    };
    let cluster = Cluster::of(3, "--tick-ms 100");

    let waiting = cluster.start(4, "--await-invitation");
    browser.open(&waiting).await;
    browser.shows("#health", "it has no cluster yet").await;

    // A follower links to the leader, which alone knows the progress.
    until_reply(&cluster.nodes[0], "RAFTTRANSFER 1", "+OK\r\n");
    browser.open(&cluster.nodes[1]).await;
    browser.shows("#health", "Node 1 is the leader").await;
    browser.shows("#picture", "unknown").await;
    browser
        .run("document.querySelector('#members a').click()")
        .await;
    browser.shows("#health", "1 of 3 voters may fail").await;
    browser.shows("#picture", "up to date").await;
    browser.shows("#facts", "leader").await;
    let rows = browser.run("return document.querySelectorAll('#members tr').length");
    assert_eq!(rows.await, 3);

    // The page fits the width of a phone, and loads nothing from other servers.
    browser.page.set_window_size(390, 844).await.unwrap();
    let fits = "return document.documentElement.scrollWidth <= window.innerWidth";
    assert_eq!(browser.run(fits).await, true);
    let foreign = "return performance.getEntriesByType('resource').map(r => r.name)
        .filter(name => !name.startsWith(location.origin))";
    assert_eq!(browser.run(foreign).await, json!([]));

    cluster.nodes[2].process.kill();
    browser.shows("#health", "Unreachable: node 3").await;
    browser.shows("#health", "No other voter may fail").await;

    cluster.nodes[0].process.kill();
    browser.shows("#health", "No response from this node").await;
    browser.page.close().await.unwrap();
}
