//! A replicated counter that survives corruption and moves, without code for either.

use std::{error::Error, io, time::Duration};

use raft_rocks::node::{Context, MachineResult, StateMachine};
use raft_rocks_driver::recovery::{RecoveryOptions, supervise};
use raft_rocks_driver::{HostOptions, JoinOptions, NodeId, NodeOptions, Origin};

struct Counter(u64);

impl StateMachine for Counter {
    type Output = String;

    fn apply(&mut self, _: &[u8], _: &mut Context) -> MachineResult<String> {
        self.0 += 1;
        Ok(self.0.to_string())
    }

    fn snapshot(&self, out: &mut dyn io::Write, _: &Context) -> MachineResult<()> {
        Ok(write!(out, "{}", self.0)?)
    }

    fn restore(&mut self, snapshot: &mut dyn io::Read, _: &mut Context) -> MachineResult<()> {
        self.0 = io::read_to_string(snapshot)?.parse()?;
        Ok(())
    }
}

/// Counts forever. The first process has no `seed`; the others have the address of a member.
pub async fn run(dir: &str, address: &str, seed: Option<&str>) -> Result<(), Box<dyn Error>> {
    let (host, _port) = raft_rocks_driver_grpc::listen(HostOptions::new(address), None).await?;
    let join = |seed: &str| Origin::Join(vec![seed.to_owned()], JoinOptions::default());
    supervise(&host, dir, RecoveryOptions::default(), async |store| {
        let options = NodeOptions::default();
        let origin = seed.map_or(Origin::Bootstrap(NodeId(1)), join);
        let node = store.start(0, Counter(0), options, origin).await?;
        loop {
            if let Ok(Some(count)) = node.propose([]).await.map(|applied| applied.output) {
                println!("node {} counts {}", node.id(), String::from_utf8(count)?);
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await
}
