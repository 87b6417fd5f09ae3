//! The registers on the gRPC runtime, through its public API alone.
//!
//! A thread reads the requests, and starts a task for each. Another task reports the node's
//! snapshots and digests. The process ends when the node stops.

mod sender;

use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

use raft_rocks_grpc::{Consistency, Error, ErrorKind, NewMember, Node, Options};
use raft_rocks_node::MachineResult;
use raft_rocks_testkit::slow_syncs;
use tokio::runtime::{Builder, Handle};
use tokio::time::sleep;

use super::common::{
    TICK, configure, emit, may_be_full_disk, reads_locally, report_digests, store_options,
};
use super::machines::{InMemory, InStore, Registers, decode_row, encode_command};
use crate::certificates;
use crate::protocol::{
    Admin, EXIT_CORRUPT, EXIT_REMOVED, EXIT_SHUT_DOWN, EXIT_STORAGE_FULL, Event, KEYS, Register,
    Replica, Request, Response, Settings,
};

/// As long as the timeout of a `DurableNode`'s requests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

pub fn run(settings: Settings) -> MachineResult<ExitCode> {
    sender::connect_as(settings.id.try_into()?);
    let options = options(&settings)?;

    let tokio = Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    let result = if settings.setup.has_data_in_store {
        tokio.block_on(serve::<InStore>(settings, options))
    } else {
        tokio.block_on(serve::<InMemory>(settings, options))
    };

    // The nemesis decides whether a fault explains one of these codes.
    let Err(error) = result else {
        return Ok(EXIT_SHUT_DOWN.into());
    };
    let store_error = error.node_error().and_then(|error| error.store_error());
    let code = match error.kind() {
        ErrorKind::Removed => EXIT_REMOVED,
        ErrorKind::Corruption => EXIT_CORRUPT,
        _ if store_error.is_some_and(may_be_full_disk) => EXIT_STORAGE_FULL,
        _ => return Err(error.into()),
    };
    log::error!("the node stops: {error}");
    Ok(code.into())
}

fn options(settings: &Settings) -> MachineResult<Options> {
    let endpoint = settings.endpoint.as_ref().ok_or("no endpoint")?;
    let options = Options::new(endpoint.address.to_string())
        .listen_on(endpoint.listen.to_string())
        .seeds(endpoint.seeds.iter().map(SocketAddr::to_string))
        .tls(certificates::read(&endpoint.certificates, settings.id)?)
        .timeout(REQUEST_TIMEOUT)
        .store(store_options(settings.setup))
        .node_config(|config| configure(config, settings.setup));

    if endpoint.has_default_tick {
        return Ok(options);
    }
    Ok(options.tick(TICK))
}

/// Starts the node, and returns the cause of its stop.
async fn serve<M: Registers>(settings: Settings, options: Options) -> Result<(), Error> {
    let node = Node::start(&settings.dir, M::default(), options).await?;

    let reporter = node.clone();
    tokio::spawn(async move { fail_on(report_progress(&reporter).await) });

    let server = node.clone();
    let tokio = Handle::current();
    std::thread::spawn(move || fail_on(read_requests(&server, settings, &tokio)));

    node.stopped().await
}

/// Fails the history after an error.
fn fail_on(result: MachineResult<()>) {
    if let Err(error) = result {
        log::error!("{error}");
        emit(&Event::Failed(error.to_string()));
    }
}

async fn report_progress<M: Registers>(node: &Node<M>) -> MachineResult<()> {
    let mut reported_intervals = 0;
    // The first reload follows the start.
    let mut reported_reloads = 1;

    loop {
        sleep(REPORT_INTERVAL).await;
        if let Some(status) = node.status().raft {
            report_digests(&status, &mut reported_intervals)?;
        }

        let reloads = node.query(Consistency::Local, |machine, _| machine.reloads());
        let reloads = reloads.await.unwrap_or(0);
        while reported_reloads < reloads {
            reported_reloads += 1;
            emit(&Event::Installed { messages: 0 });
        }
    }
}

fn read_requests<M: Registers>(
    node: &Node<M>,
    mut settings: Settings,
    tokio: &Handle,
) -> MachineResult<()> {
    for line in std::io::stdin().lines() {
        let (number, request) = serde_json::from_str(&line?)?;

        // These take effect in their order, which tasks would not keep.
        match &request {
            Request::SetSyncDelay(delay) => slow_syncs::delay_by(*delay),
            Request::SetUnreachable(ids) => settings.unreachable.clone_from(ids),
            _ => {}
        }

        let server = Server {
            node: node.clone(),
            consistency: if reads_locally(&settings) {
                Consistency::Local
            } else {
                Consistency::Linearizable
            },
        };
        tokio.spawn(async move {
            let response = server.respond(request).await.or_else(to_client);
            fail_on(response.map(|response| emit(&Event::Response { number, response })));
        });
    }
    Ok(())
}

/// Serves one request.
struct Server<M> {
    node: Node<M>,
    consistency: Consistency,
}

impl<M: Registers> Server<M> {
    async fn respond(&self, request: Request) -> MachineResult<Response> {
        let node = &self.node;
        let response = match request {
            Request::Swap { key, value } => {
                let old = node.propose(encode_command(key, value)).await?;
                Response::Register(decode_row(Some(&old))?)
            }
            Request::Get { key } => {
                let get = node.query(self.consistency, move |machine, rows| {
                    machine.get(rows, key)
                });
                Response::Register(get.await??)
            }
            Request::GetReplica => Response::Replica(self.replica().await?),
            Request::CheckLead if node.status().leading_term.is_some() => Response::Done,
            Request::CheckLead | Request::AddLearner { .. } | Request::Replace { .. } => {
                Response::Refused
            }
            Request::SetSyncDelay(_) | Request::SetUnreachable(_) => Response::Done,
            Request::HandOver => node.hand_over().await.map(|()| Response::Done)?,
            Request::Admin(call) => {
                let result = self.administer(call).await;
                result.unwrap_or_else(|error| to_operator(call, &error))
            }
        };
        Ok(response)
    }

    async fn replica(&self) -> MachineResult<Replica> {
        let get_all = self.node.query(self.consistency, |machine, rows| {
            MachineResult::from_iter((0..KEYS).map(|key| machine.get(rows, key)))
        });
        let registers: Vec<Register> = get_all.await??;

        let status = self.node.status();
        let applied_index = status.raft.as_ref().map_or(0, |raft| raft.applied_index);
        let swaps = registers.iter().map(|register| register.version).sum();
        let learners = status.members.iter().filter(|member| !member.is_voter);

        Ok(Replica {
            applied_indexes: vec![applied_index, swaps],
            voters: status.voters(),
            learners: learners.map(|member| member.number).collect(),
            registers,
        })
    }

    async fn administer(&self, call: Admin) -> Result<Response, Error> {
        let node = &self.node;
        match call {
            Admin::Init => node.init().await?,
            Admin::CheckReady => node.check_ready().await?,
            Admin::Add { id, address } => {
                let member = NewMember::voter(address.to_string()).number(id);
                node.add(member).await?;
            }
            Admin::Remove { id } => node.remove(id).await?,
            Admin::ConfirmMove => node.confirm_move().await?,
            Admin::Shutdown => node.shutdown().await?,
            Admin::Sync => node.store()?.sync()?,
            Admin::Scrub => return self.scrub().await,
            Admin::GetTerm => {
                let term = node.status().raft.map(|raft| raft.term);
                return Ok(term.map_or(Response::Refused, Response::Term));
            }
        }
        Ok(Response::Done)
    }

    async fn scrub(&self) -> Result<Response, Error> {
        let passes = self.node.store()?.health().scrub_passes;
        self.node.store()?.request_scrub();

        loop {
            let health = self.node.store()?.health();
            if !health.corruption.is_empty() || health.scrub_failure.is_some() {
                log::warn!("the scrub has failed: {health:?}");
                return Ok(Response::Corrupt);
            }
            if health.scrub_passes > passes {
                return Ok(Response::Done);
            }
            sleep(TICK).await;
        }
    }
}

/// Returns the response for an error that the handle documents for any request, and else the error.
fn to_client(error: Box<dyn std::error::Error + Send + Sync>) -> MachineResult<Response> {
    // A read has met a corrupt row. Unless a fault has caused that, the verification fails later.
    let store_kind = error.downcast_ref().map(raft_rocks::Error::kind);
    if store_kind == Some(raft_rocks::ErrorKind::Corruption) {
        return Ok(Response::Refused);
    }

    match error.downcast_ref().map(Error::kind) {
        Some(ErrorKind::OutcomeUnknown) => Ok(Response::Unknown),
        Some(
            ErrorKind::Unavailable
            | ErrorKind::StorageFull
            | ErrorKind::Stopped
            | ErrorKind::Removed,
        ) => Ok(Response::Refused),
        _ => Err(error),
    }
}

/// Logs the error, because the operator only repeats a call until its deadline.
fn to_operator(call: Admin, error: &Error) -> Response {
    log::info!("{call:?} has failed: {error:?}");
    match error.kind() {
        ErrorKind::OutcomeUnknown => Response::Unknown,
        ErrorKind::AlreadyExists => Response::AlreadyExists,
        _ => Response::Refused,
    }
}
