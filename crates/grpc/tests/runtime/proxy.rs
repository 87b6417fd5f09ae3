//! A TCP proxy whose open connections can lead elsewhere than its new ones, or nowhere.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::io::InspectReader;
use tokio_util::task::AbortOnDropHandle;

use crate::cluster::new_address;

/// The behaviour of a connection.
#[derive(Clone, Copy, PartialEq)]
pub enum Relay {
    Everything,
    /// The data from the client arrives, but at most `SLOW_BYTES` per `SLOW_INTERVAL`.
    Slowly,
    /// The proxy reads the data from the client, and discards it.
    OnlyResponses,
    /// The data from the client arrives, but that from the server is discarded.
    OnlyRequests,
    /// Each direction carries `SMALL_BYTES_MAX` more, and then discards its data.
    OnlySmall,
    /// The proxy reads the data of both sides, and discards it.
    Nothing,
    /// The connection ends with its next data.
    Close,
}

pub const SMALL_BYTES_MAX: usize = 1 << 20;
const SLOW_BYTES: usize = 16 << 10;
const SLOW_INTERVAL: Duration = Duration::from_millis(10);

struct State {
    /// The addresses to which new connections lead in turn.
    targets: Vec<String>,
    /// The behaviour of each connection so far.
    connections: Vec<Relay>,
    new_connections: Relay,
    /// The bytes that the proxy has read from all clients.
    client_bytes: usize,
}

pub struct Proxy {
    pub address: String,
    state: Arc<Mutex<State>>,
    _task: AbortOnDropHandle<()>,
}

impl Proxy {
    pub async fn new(targets: &[String]) -> Proxy {
        let address = new_address();
        let listener = TcpListener::bind(&address).await.unwrap();
        let state = Arc::new(Mutex::new(State {
            targets: targets.to_vec(),
            connections: Vec::new(),
            new_connections: Relay::Everything,
            client_bytes: 0,
        }));

        let task = tokio::spawn(accept(listener, Arc::clone(&state)));
        Proxy {
            address,
            state,
            _task: AbortOnDropHandle::new(task),
        }
    }

    pub fn set_target(&self, target: &str) {
        self.state.lock().targets = vec![target.to_owned()];
    }

    pub fn set_open_connections(&self, relay: Relay) {
        self.state.lock().connections.fill(relay);
    }

    pub fn set_new_connections(&self, relay: Relay) {
        self.state.lock().new_connections = relay;
    }

    pub fn connection_count(&self) -> usize {
        self.state.lock().connections.len()
    }

    pub fn client_bytes(&self) -> usize {
        self.state.lock().client_bytes
    }
}

async fn accept(listener: TcpListener, state: Arc<Mutex<State>>) {
    while let Ok((client, _)) = listener.accept().await {
        let mut locked = state.lock();
        let number = locked.connections.len();
        let target = locked.targets[number % locked.targets.len()].clone();
        let relay = locked.new_connections;
        locked.connections.push(relay);

        tokio::spawn(connect(client, target, Arc::clone(&state), number));
    }
}

async fn connect(mut client: TcpStream, target: String, state: Arc<Mutex<State>>, number: usize) {
    let Ok(mut server) = TcpStream::connect(target).await else {
        return;
    };
    client.set_nodelay(true).unwrap();
    server.set_nodelay(true).unwrap();

    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();
    let from_client =
        InspectReader::new(from_client, |data| state.lock().client_bytes += data.len());

    let relay = || state.lock().connections[number];
    let responses = || match relay() {
        Relay::Slowly | Relay::OnlyResponses => Relay::Everything,
        Relay::OnlyRequests => Relay::Nothing,
        other => other,
    };
    tokio::select! {
        _ = copy(from_client, to_server, &relay) => {}
        _ = copy(from_server, to_client, responses) => {}
    }

    // The proxy swallows the end of the server's connection too.
    if relay() == Relay::Nothing {
        let _ = tokio::io::copy(&mut client, &mut tokio::io::sink()).await;
    }
}

async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    relay: impl Fn() -> Relay,
) -> std::io::Result<()> {
    let mut pace = tokio::time::interval(SLOW_INTERVAL);
    pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut buffer = vec![0; SLOW_BYTES];
    let mut counted_bytes = 0;

    loop {
        let len = from.read(&mut buffer).await?;
        match relay() {
            _ if len == 0 => return Ok(()),
            Relay::Close => return Ok(()),
            Relay::OnlyResponses | Relay::Nothing => continue,
            Relay::Slowly => {
                pace.tick().await;
            }
            Relay::OnlySmall if counted_bytes >= SMALL_BYTES_MAX => continue,
            Relay::OnlySmall => counted_bytes += len,
            Relay::Everything | Relay::OnlyRequests => {}
        }
        to.write_all(&buffer[..len]).await?;
    }
}
