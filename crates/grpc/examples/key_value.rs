//! A replicated key-value service, which reads its requests from standard input.
//!
//! The chapter "A cluster over gRPC" explains this program.

use raft_rocks_grpc::node::{Context, MachineResult, RowMachine};
use raft_rocks_grpc::{Consistency, Node, Options};
use tokio::io::{AsyncBufReadExt, BufReader, stdin};

const VALUES: &str = "values";

struct KeyValue;

impl RowMachine for KeyValue {
    type Output = String;

    fn families(&self) -> Vec<&str> {
        vec![VALUES]
    }

    // An error of `apply` would stop every node, so the leader refuses a bad command first.
    fn check_command(&self, command: &mut Vec<u8>) -> MachineResult<()> {
        parse(command).map(drop)
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<String> {
        let (key, value) = parse(command)?;
        context.put(VALUES, key, value);
        Ok("stored".into())
    }
}

fn parse(command: &[u8]) -> MachineResult<(&str, &str)> {
    let pair = str::from_utf8(command)?.split_once('=');
    Ok(pair.ok_or("expected KEY=VALUE")?)
}

#[tokio::main]
async fn main() -> MachineResult<()> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let arguments = Vec::from_iter(std::env::args());
    let [_, dir, number, address, seeds @ ..] = arguments.as_slice() else {
        return Err("usage: key_value DIR NUMBER ADDRESS SEED...".into());
    };

    let options = Options::new(address).number(number.parse()?).seeds(seeds);
    let node = Node::start(dir, KeyValue, options).await?;

    let mut lines = BufReader::new(stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        println!("{:?}", respond(&node, &line).await);
    }
    Ok(node.shutdown().await?)
}

async fn respond(node: &Node<KeyValue>, line: &str) -> MachineResult<String> {
    match line.split_once(' ').unwrap_or((line, "")) {
        ("init", "") => Ok(node.init().await.map(|()| "created".into())?),
        ("voters", "") => Ok(format!("{:?}", node.status().voters())),
        ("put", assignment) => Ok(node.propose(assignment).await?),
        ("get", key) => {
            let value = node
                .rows(Consistency::Linearizable)
                .await?
                .get(VALUES, key)?;
            Ok(String::from_utf8(value.ok_or("no such key")?)?)
        }
        _ => Err("expected init, voters, put KEY=VALUE or get KEY".into()),
    }
}
