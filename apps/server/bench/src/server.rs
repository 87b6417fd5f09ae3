//! Three nodes of raft-rocks-server.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use raft_rocks_server::testing::{self, start_cluster};
use raft_rocks_testkit::DEADLINE;
use raft_rocks_testkit::cluster::Cluster;
use redis::aio::MultiplexedConnection;
use tempfile::TempDir;

use crate::args::Args;

const NODES: u64 = 3;

/// A running cluster.
pub struct Server {
    pub nodes: Vec<testing::Server>,
    pub processes: Cluster,
}

impl Server {
    /// Starts a new cluster.
    pub fn start(program: &Path, dir: &Path) -> Result<Server> {
        std::fs::create_dir_all(dir)?;
        let processes = Cluster::new(TempDir::new_in(dir)?, NODES)?;

        let flags = "--durability=high --consistency=high --log-level=warn";
        let nodes = start_cluster(program, &processes, NODES, flags);
        Ok(Server { nodes, processes })
    }

    /// Returns the client address of the leader.
    pub async fn leader(&self) -> Result<String> {
        let first = self.nodes.first().context("the cluster has no node")?;
        let mut connection = connect(&first.redis).await?;
        let command = redis::cmd("RAFTLEADER");
        let leader: Option<String> = command.query_async(&mut connection).await?;
        leader.context("raft-rocks-server has no leader")
    }
}

/// Returns the path of the server. By default it is next to this program, where cargo puts both.
pub fn program(args: &Args) -> Result<PathBuf> {
    let program = match &args.server {
        Some(program) => program.clone(),
        None => std::env::current_exe()?.with_file_name("raft-rocks-server"),
    };
    let hint = "build it: cargo build --release --package raft-rocks-server";
    ensure!(
        program.exists(),
        "{} does not exist; {hint}",
        program.display()
    );
    Ok(program)
}

pub async fn connect(address: &str) -> Result<MultiplexedConnection> {
    let client = redis::Client::open(format!("redis://{address}/"))?;
    // The client's defaults, such as 500 ms for a response, would end a run at the first slow sync.
    let config = redis::AsyncConnectionConfig::new()
        .set_connection_timeout(Some(DEADLINE))
        .set_response_timeout(Some(DEADLINE));
    Ok(client
        .get_multiplexed_async_connection_with_config(&config)
        .await?)
}
