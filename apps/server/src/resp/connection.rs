//! The connection of one Redis client.
//!
//! The connection reads a piece of input, and executes its complete requests as a batch. Consecutive
//! writes of a batch share one log entry, and consecutive reads share one view of the map.
//!
//! Invariants:
//! 1. Commands take effect in their order, and each gets one reply, until the connection closes.
//! 2. If the node fails a read or a write, those that wait behind it are not executed. Each could
//!    otherwise wait for its own timeout, and take effect long after its client has given up.
//! 3. The memory is limited to one request, one batch and [`OUTPUT_BYTES_MAX`], plus one reply.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::command::{Command, parse};
use super::read::Read;
use super::reply::{Protocol, Reply};
use super::request::Decoder;
use crate::kv::Write;
use crate::service::{RequestError, Service, View};

/// The most input of one batch. With the start of a large request that has arrived earlier, its
/// writes stay below the runtime's limit for a command.
const READ_BYTES: usize = 64 << 10;
/// The unsent replies at which the connection stops executing. Many clients send a whole pipeline
/// before they read, so stopping at the first full socket buffer would be a deadlock.
const OUTPUT_BYTES_MAX: usize = 8 << 20;
/// The time after which a client that does not read its replies is disconnected.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for which a closing connection discards input.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause in the input that ends a failed pipeline.
const PIPELINE_PAUSE: Duration = Duration::from_millis(10);
/// The longest time for which a failure affects later input, because some clients never pause.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause in the input that ends a transaction without `EXEC`.
const TRANSACTION_PAUSE: Duration = Duration::from_millis(500);

const NO_TRANSACTIONS: &str = "this server has no transactions, so it refuses this one and closes \
                               the connection; with redis-py, use pipeline(transaction=False)";
const NO_MULTI: &str = "this connection has had no MULTI, so its commands were executed one by one";

enum State {
    Serving,
    /// The node has failed a command, and the rest of its pipeline gets `refusal`.
    Failed {
        refusal: Reply,
        since: Instant,
    },
    /// All commands are refused until the transaction ends. If the connection closed at once,
    /// redis-cli would connect again, and send the rest as ordinary commands.
    InTransaction,
    /// The connection ends after this batch.
    Closing,
}

pub struct Connection {
    stream: TcpStream,
    service: Arc<Service>,
    stop: CancellationToken,
    protocol: Protocol,
    input: BytesMut,
    output: BytesMut,
    /// The received commands that have no reply yet.
    batch: VecDeque<Command>,
    /// The view of the current run of reads.
    view: Option<View>,
    state: State,
}

impl Connection {
    pub fn new(stream: TcpStream, service: Arc<Service>, stop: CancellationToken) -> Self {
        Connection {
            stream,
            service,
            stop,
            protocol: Protocol::Resp2,
            input: BytesMut::new(),
            output: BytesMut::new(),
            batch: VecDeque::new(),
            view: None,
            state: State::Serving,
        }
    }

    pub async fn run(mut self) {
        if let Err(error) = self.serve().await {
            log::debug!("the connection of a Redis client has failed: {error}");
        }
    }

    async fn serve(&mut self) -> io::Result<()> {
        let mut decoder = Decoder::default();

        while !matches!(self.state, State::Closing) && self.receive().await? {
            self.decode_batch(&mut decoder);

            while let Some(command) = self.batch.pop_front() {
                self.execute(command).await;
                self.send_until(OUTPUT_BYTES_MAX).await?;
            }
            self.view = None;
            self.end_failure().await;
        }

        self.close().await
    }

    /// Sends replies until more input arrives. Returns `false` at its end, at the node's stop, and
    /// after a pause in a transaction.
    async fn receive(&mut self) -> io::Result<bool> {
        let is_in_transaction = matches!(self.state, State::InTransaction);
        let (reader, mut writer) = self.stream.split();
        let mut reader = reader.take(READ_BYTES as u64);

        free_if_empty(&mut self.input);
        self.input.reserve(READ_BYTES);

        loop {
            free_if_empty(&mut self.output);

            tokio::select! {
                // Sending comes first, because it reveals a client that has gone.
                biased;
                sent = writer.write_buf(&mut self.output), if !self.output.is_empty() => sent?,
                () = self.stop.cancelled() => return Ok(false),
                received = reader.read_buf(&mut self.input) => return Ok(received? > 0),
                () = sleep(TRANSACTION_PAUSE), if is_in_transaction => return Ok(false),
            };
        }
    }

    /// Serves again unless the failed pipeline continues. The last replies are not sent yet, so a
    /// client that waits for them cannot have sent its next attempt.
    async fn end_failure(&mut self) {
        let State::Failed { since, .. } = self.state else {
            return;
        };

        let has_paused = timeout(PIPELINE_PAUSE, self.stream.peek(&mut [0]))
            .await
            .is_err();
        if has_paused || since.elapsed() > FAILURE_TIMEOUT {
            self.state = State::Serving;
        }
    }

    fn decode_batch(&mut self, decoder: &mut Decoder) {
        loop {
            match decoder.next(&mut self.input) {
                Ok(Some(words)) => self.batch.extend(parse(&words)),
                Ok(None) => return,
                Err(error) => {
                    self.batch.push_back(Command::Close(Reply::error(error)));
                    return;
                }
            }
        }
    }

    async fn execute(&mut self, command: Command) {
        if !matches!(command, Command::Read(_)) {
            self.view = None;
        }

        match self.refuse_by_state(command) {
            Command::Write(write) => self.write(write).await,
            Command::Read(read) => match self.read(read).await {
                Ok(reply) => self.reply(&reply),
                Err(error) => self.fail(&error, 1),
            },
            Command::Admin(admin) => match admin.execute(&self.service).await {
                Ok(reply) => self.reply(&reply),
                Err(error) => self.reply(&Reply::from(&error)),
            },
            Command::Hello(protocol) => self.hello(protocol),
            Command::Constant(reply) => self.reply(&reply),
            Command::BeginTransaction => {
                self.reply(&Reply::error(NO_TRANSACTIONS));
                self.state = State::InTransaction;
            }
            Command::EndTransaction => self.reply(&Reply::error(NO_MULTI)),
            Command::Close(reply) => {
                self.reply(&reply);
                self.batch.clear();
                self.state = State::Closing;
            }
        }
    }

    /// Returns `command`, or its refusal if the state does not allow it.
    fn refuse_by_state(&self, command: Command) -> Command {
        match (&self.state, &command) {
            (_, Command::Close(_)) => command,
            (State::InTransaction, Command::EndTransaction) => {
                Command::Close(Reply::error(NO_TRANSACTIONS))
            }
            (State::InTransaction, _) => Command::Constant(Reply::error(NO_TRANSACTIONS)),
            (State::Failed { refusal, .. }, Command::Write(_) | Command::Read(_)) => {
                Command::Constant(refusal.clone())
            }
            _ => command,
        }
    }

    /// Applies `first` together with the writes that follow it directly.
    async fn write(&mut self, first: Write) {
        let mut writes = vec![first];
        while let Some(next) = self.batch.pop_front() {
            let Command::Write(write) = next else {
                self.batch.push_front(next);
                break;
            };
            writes.push(write);
        }

        match self.service.write(&writes).await {
            Ok(outcomes) => {
                for outcome in outcomes {
                    self.reply(&outcome.into());
                }
            }
            Err(error) => self.fail(&error, writes.len()),
        }
    }

    async fn read(&mut self, read: Read) -> Result<Reply, RequestError> {
        let view = match &self.view {
            Some(view) => view,
            None => self.view.insert(self.service.view().await?),
        };
        view.read(move |rows| read.execute(rows)).await
    }

    /// Gives `error` to `count` commands, and refuses the later reads and writes of the pipeline.
    fn fail(&mut self, error: &RequestError, count: usize) {
        let reply = Reply::from(error);
        for _ in 0..count {
            self.reply(&reply);
        }

        let refusal = match error {
            RequestError::Runtime(error) if error.is_outcome_unknown() => {
                Reply::error("not executed, because an earlier command has an unknown outcome")
            }
            _ => reply,
        };
        let since = Instant::now();
        self.state = State::Failed { refusal, since };
    }

    fn hello(&mut self, protocol: Option<Protocol>) {
        self.protocol = protocol.unwrap_or(self.protocol);

        self.reply(&Reply::Map(vec![
            ("server", Reply::text("raft-rocks")),
            ("version", Reply::text(env!("CARGO_PKG_VERSION"))),
            ("proto", Reply::Integer(self.protocol as i64)),
            ("mode", Reply::text("standalone")),
        ]));
    }

    fn reply(&mut self, reply: &Reply) {
        reply.encode(self.protocol, &mut self.output);
    }

    /// Sends replies until at most `bytes` are left.
    async fn send_until(&mut self, bytes: usize) -> io::Result<()> {
        while self.output.len() > bytes {
            timeout(SEND_TIMEOUT, self.stream.write_buf(&mut self.output)).await??;
        }
        Ok(())
    }

    /// Sends the last replies. The system resets a connection that is closed with unread input, and
    /// the client could then lose them, so the rest of a refused request is discarded first.
    async fn close(&mut self) -> io::Result<()> {
        let has_unread_input = matches!(self.state, State::Closing);
        let (mut reader, mut writer) = self.stream.split();

        let send = async {
            writer.write_all_buf(&mut self.output).await?;
            writer.shutdown().await
        };
        let discard = async {
            if has_unread_input {
                let mut nowhere = tokio::io::sink();
                let _ = timeout(LINGER_TIMEOUT, tokio::io::copy(&mut reader, &mut nowhere)).await;
            }
        };

        let (sent, ()) = tokio::join!(timeout(SEND_TIMEOUT, send), discard);
        sent?
    }
}

/// Keeps an idle connection from holding the memory of its largest request or reply.
fn free_if_empty(buffer: &mut BytesMut) {
    if buffer.is_empty() {
        *buffer = BytesMut::new();
    }
}
