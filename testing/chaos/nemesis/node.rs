//! The process under test, which serves the registers with the TCP transport of the guide, or
//! with the gRPC runtime.

mod common;
mod durable;
#[cfg(feature = "grpc")]
mod grpc;
#[path = "../../../crates/node/examples/replicated_map.rs"]
#[expect(dead_code, reason = "only the transport is used")]
mod guide;
mod host;
mod machines;
mod raw;

use std::io::Write;
use std::process::ExitCode;
use std::time::SystemTime;

use raft_rocks_node::MachineResult;
use raft_rocks_testkit::slow_syncs;

use self::common::{emit, report};
use self::durable::Server;
use self::host::HostServer;
use self::machines::{InMemory, InStore};
use self::raw::RawServer;
use crate::protocol::{Event, Kind, Settings};

// An image in memory syncs so fast that a power cut rarely finds a write that is submitted on a
// majority, but not durable yet.
slow_syncs!();

/// Runs a node until it is killed or fails.
pub fn main(settings: &str) -> ExitCode {
    let print_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        emit(&Event::Failed(panic.to_string()));
        print_panic(panic);
    }));

    run(settings).unwrap_or_else(|error| report(&*error))
}

fn run(settings: &str) -> MachineResult<ExitCode> {
    let settings: Settings = serde_json::from_str(settings)?;
    init_logger(settings.epoch);
    slow_syncs::delay_by(settings.setup.sync_delay);

    match settings.setup.kind {
        Kind::RawNodes => RawServer::start(settings).map(RawServer::serve),
        Kind::DurableNode if settings.setup.has_data_in_store => {
            Server::<InStore>::start(settings).map(Server::serve)
        }
        Kind::DurableNode => Server::<InMemory>::start(settings).map(Server::serve),
        Kind::Hosts if settings.setup.has_data_in_store => {
            HostServer::<InStore>::start(settings).map(HostServer::serve)
        }
        Kind::Hosts => HostServer::<InMemory>::start(settings).map(HostServer::serve),
        #[cfg(feature = "grpc")]
        Kind::Grpc => grpc::run(settings),
        #[cfg(not(feature = "grpc"))]
        Kind::Grpc => Err("this program lacks the gRPC runtime".into()),
    }
}

fn init_logger(epoch: SystemTime) {
    let filter = env_logger::Env::default().default_filter_or("info,raft_rocks=debug");
    env_logger::Builder::from_env(filter)
        .format(move |out, record| {
            let seconds = epoch.elapsed().unwrap_or_default().as_secs_f64();
            writeln!(out, "{seconds:8.3} {:5} {}", record.level(), record.args())
        })
        .init();
}
