//! The program: a member of the lock service, or one of its clients.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use raft_rocks_grpc::node::MachineResult;
use raft_rocks_grpc::{Node, Options};
use raft_rocks_locks::client::Client;
use raft_rocks_locks::machine::{Locks, VERSION};
use raft_rocks_locks::proto::request::Operation;
use raft_rocks_locks::proto::{Empty, Outcome};
use raft_rocks_locks::{service, timers};
use tokio::signal::unix::{SignalKind, signal};
use tonic::Code;
use tonic::transport::server::TcpIncoming;

const TTL: Duration = Duration::from_secs(3);

/// A service of locks, counters and watches on loopback.
#[derive(Parser)]
struct Cli {
    /// The addresses of all members, in the order of their numbers
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003"
    )]
    members: Vec<String>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Runs a member until SIGTERM or SIGINT
    Serve(ServeArgs),
    /// Adds to a counter, and prints the sum
    Add { counter: String, amount: u64 },
    /// Waits for a lock, prints its token, and holds it until the process ends
    Hold { lock: String },
    /// Prints all items, and then each change
    Watch,
    /// Opens the operations of a version, once all members run it
    Enable { version: u32 },
}

#[derive(Args)]
struct ServeArgs {
    dir: PathBuf,
    /// The number of this member, from 1
    number: usize,
    /// Behave like the build of an older version
    #[arg(long, default_value_t = VERSION)]
    as_version: u32,
    /// Replace a lost cluster; a start on a restored backup prints the value
    #[arg(long, value_name = "CLUSTER/NUMBER")]
    force_new_cluster: Option<String>,
    /// The interval of ticks, in milliseconds
    #[arg(long, default_value_t = 100)]
    tick_ms: u64,
}

#[tokio::main]
async fn main() -> MachineResult<()> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let Cli { members, command } = Cli::parse();
    let client = Client::new(&members)?;

    match command {
        Command::Serve(args) => serve(args, &members).await?,
        Command::Add { counter, amount } => {
            let session = client.open(TTL).await?;
            println!(
                "{:?}",
                session.execute(&counter, Operation::Add(amount)).await?
            );
        }
        Command::Hold { lock } => hold(&client, &lock).await?,
        Command::Watch => watch(&client).await?,
        Command::Enable { version } => println!("{:?}", client.enable(version).await?),
    }
    Ok(())
}

async fn serve(args: ServeArgs, members: &[String]) -> MachineResult<()> {
    let address = members.get(args.number.wrapping_sub(1));
    let address = address.ok_or("--members has no address for this number")?;

    let mut options = Options::new(address)
        .number(args.number as u64)
        .seeds(members)
        .tick(Duration::from_millis(args.tick_ms));
    if let Some(survivor) = args.force_new_cluster {
        options = options.force_new_cluster(survivor);
    }
    let options = service::with_service_options(options, args.as_version);

    let mut terminate = signal(SignalKind::terminate())?;
    let node = Node::start(args.dir, Locks::new(args.as_version), options).await?;
    tokio::spawn(timers::run(node.clone()));

    let stopper = node.clone();
    tokio::spawn(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = tokio::signal::ctrl_c() => {}
        }
        stopper.shutdown().await
    });
    service::serve(node, TcpIncoming::bind(address.parse()?)?).await
}

async fn hold(client: &Client, lock: &str) -> MachineResult<()> {
    let session = client.open(TTL).await?;
    let mut is_held = false;

    while session.renew().await?.outcome() == Outcome::Done {
        if !is_held {
            let reply = session.execute(lock, Operation::Acquire(Empty {})).await?;
            if reply.outcome() == Outcome::Done {
                println!("token {}", reply.value);
                is_held = true;
            }
        }
        tokio::time::sleep(TTL / 10).await;
    }
    Err("the session has expired".into())
}

async fn watch(client: &Client) -> MachineResult<()> {
    let mut changes = client.list().await?;
    loop {
        for item in &changes.items {
            println!("{item:?}");
        }

        changes = match client.watch(changes.index).await {
            Err(status) if status.code() == Code::OutOfRange => {
                println!("the history is gone; these are all items:");
                client.list().await?
            }
            result => result?,
        };
    }
}
