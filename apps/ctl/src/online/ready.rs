//! `ready`: a probe for readiness, and the wait between the steps of a rolling restart.

use std::time::Duration;

use anyhow::Result;
use raft_rocks_grpc::Tls;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::change::report;
use crate::args::Common;
use crate::args::online::{ReadyArgs, Target};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub async fn run(common: &Common, args: &ReadyArgs) -> Result<()> {
    let target = &args.target;
    let tls = target.tls.read()?;
    let deadline = Instant::now() + target.timeout();

    // A node that restarts may not listen yet, so a failed connection is repeated too.
    while let Err(error) = check(target, tls.as_ref()).await {
        if !args.wait || Instant::now() >= deadline {
            return Err(error);
        }
        sleep(POLL_INTERVAL).await;
    }

    let line = format!("the node at {} is ready", target.node);
    report(common, &json!({ "ready": true }), &line)
}

async fn check(target: &Target, tls: Option<&Tls>) -> Result<()> {
    let client = target.connect(tls).await?;
    Ok(client.check_ready().await?)
}
