//! A replicated counter that survives corruption and moves, without code for either.

use std::{error::Error, io, time::Duration};

use raft_rocks_driver::recovery::{RecoveryOptions, supervise};
use raft_rocks_driver::{HostOptions, JoinOptions, MemoryMachine, NodeId, NodeOptions, Origin};

struct Counter(u64);

impl MemoryMachine for Counter {
    fn apply(&mut self, _index: u64, _command: &[u8]) -> Vec<u8> {
        self.0 += 1;
        self.snapshot()
    }

    fn snapshot(&self) -> Vec<u8> {
        self.0.to_string().into_bytes()
    }

    fn restore(&mut self, snapshot: &[u8]) -> io::Result<()> {
        let text = String::from_utf8_lossy(snapshot);
        self.0 = text.parse().map_err(io::Error::other)?;
        Ok(())
    }
}

/// Counts forever. The first process has no `seed`; the others have the address of a member.
pub async fn run(dir: &str, address: &str, seed: Option<&str>) -> Result<(), Box<dyn Error>> {
    let (host, _port) = raft_rocks_grpc::listen(HostOptions::new(address), None).await?;
    let join = |seed: &str| Origin::Join(vec![seed.to_owned()], JoinOptions::default());
    supervise(&host, dir, RecoveryOptions::default(), async |store| {
        let (options, origin) = (
            NodeOptions::default(),
            seed.map_or(Origin::Bootstrap(NodeId(1)), join),
        );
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
