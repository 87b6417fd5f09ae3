//! `ready` and `ok-to-stop`, the checks before and after the restart of a node.

use anyhow::Result;
use serde_json::json;

use super::change::report;
use super::connection::{Connection, repeat};
use crate::args::Common;
use crate::args::online::{OkToStopArgs, ReadyArgs};

pub async fn ready(common: &Common, args: &ReadyArgs) -> Result<()> {
    let target = &args.target;
    let tls = target.tls.read()?;

    // A node that restarts may not listen yet, so a failed connection is repeated too.
    let check = async || {
        let client = target.connect(tls.as_ref()).await?;
        Ok(client.check_ready().await?)
    };
    repeat(target, check, |_| args.wait).await?;

    let line = format!("the node at {} is ready", target.node);
    report(common, &json!({ "ready": true }), &line)
}

pub async fn ok_to_stop(common: &Common, args: &OkToStopArgs) -> Result<()> {
    let node = Connection::open(&args.target).await?;

    let check = async || {
        let view = node.view().await?;
        let id = match &args.member {
            Some(name) => view.number_of(name)?,
            None => view.status.number(),
        };

        node.client.check_ok_to_stop(id).await?;
        Ok(id)
    };
    let id = repeat(&args.target, check, |_| args.wait).await?;

    let line =
        format!("node {id} may stop now; wait until it is ready again before the next check");
    report(common, &json!({ "id": id, "ok_to_stop": true }), &line)
}
