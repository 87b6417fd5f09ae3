//! One client connection, whose requests are answered in order.
//!
//! Pipelined requests are batched: consecutive writes become one command in the log, consecutive
//! reads one read of the state. Memory is bounded: the input by the limits of a request and of
//! reading ahead, the output because no request is executed until the previous replies are sent.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::budget::{FREE_BYTES, Share};
use super::clients::{Client, Silence};
use super::command::{Command, ControlCommand, Conversion, Parsed, ReadCommand};
use super::reply::{Protocol, Reply};
use super::request::{Input, Received};
use super::session::{ClientContext, Session};
use super::table::parse;
use super::transaction::Transaction;
use super::{cluster, control, data, transaction};
use crate::kv::{Operation, OperationResult};
use crate::settings::config::ClientLimits;
use crate::settings::tokens::Login;

/// Timeout for the rest of a request after its first byte.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for authentication, if a token is required.
const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Size of one read from the socket.
const READ_BYTES: usize = 16 << 10;
/// Memory of an argument besides its bytes.
const ARGUMENT_BYTES: usize = 96;
/// Buffer size of an idle connection.
const IDLE_BYTES: usize = 2 << 10;
/// Replies are sent once they reach this size.
const SEND_BYTES: usize = 64 << 10;

/// A connection reads ahead up to this fraction of the memory of all connections: 8 MiB by default.
const READ_AHEAD_FRACTION: usize = 32;

/// Requests in one batch.
const BATCH_REQUESTS_MAX: usize = 256;
/// Size of a batch of writes; a single write may be larger.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// Refused commands after which the client is logged.
const REFUSALS_LOGGED: u32 = 100;

/// Consecutive requests of one kind.
enum RequestBatch {
    Empty,
    Reads(Vec<ReadCommand>),
    Writes(WriteBatch),
}

impl RequestBatch {
    fn len(&self) -> usize {
        match self {
            RequestBatch::Empty => 0,
            RequestBatch::Reads(reads) => reads.len(),
            RequestBatch::Writes(writes) => writes.conversions.len(),
        }
    }
}

/// Consecutive writes, which become one command in the log.
struct WriteBatch {
    operations: Vec<Operation>,
    /// One for each operation.
    conversions: Vec<Conversion>,
    /// The sum of the operations' weights; see [`data::weight_of`].
    bytes: usize,
}

/// The state of one client connection.
pub struct Connection<S> {
    stream: S,
    context: Arc<ClientContext>,
    session: Session,
    transaction: Transaction,
    input: Input,
    /// Encoded replies that are not sent yet.
    out: BytesMut,
    batch: RequestBatch,
    input_share: Share,
    output_share: Arc<Mutex<Share>>,
    shutdown: watch::Receiver<bool>,
    /// Start of the time in which the client must authenticate.
    login_started: Instant,
    /// Arrival of an incomplete request.
    partial_since: Option<Instant>,
    /// Whether a request of the current pipeline has waited for a leader in vain.
    has_timed_out: bool,
}

enum NextStep {
    /// Receive until the input has this length.
    Receive(usize),
    Close,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    pub fn new(
        stream: S,
        client: Arc<Client>,
        context: Arc<ClientContext>,
        shutdown: watch::Receiver<bool>,
    ) -> Self {
        let session = Session {
            client,
            protocol: Protocol::default(),
            login: Login::new(context.frontend.settings().tokens.as_deref()),
            wrong_tokens: 0,
            refusals: 0,
            silence: Silence::None,
            is_closing: false,
        };

        Connection {
            stream,
            session,
            transaction: Transaction::default(),
            input: Input::default(),
            out: BytesMut::new(),
            batch: RequestBatch::Empty,
            input_share: context.budget.share(),
            output_share: Arc::new(Mutex::new(context.budget.share())),
            context,
            shutdown,
            login_started: Instant::now(),
            partial_since: None,
            has_timed_out: false,
        }
    }

    /// Serves requests until the client disconnects or breaks the framing, or the server shuts
    /// down.
    ///
    /// # Errors
    /// The connection failed or timed out.
    pub async fn serve(mut self) -> io::Result<()> {
        loop {
            let next = self.execute_received().await?;
            self.send().await?;
            self.output_share.lock().release();

            let NextStep::Receive(needed) = next else {
                let closed = timeout(self.limits().send_timeout, self.stream.shutdown());
                return closed.await.map_err(|_| timed_out("closing"))?;
            };
            if !self.receive(needed).await? {
                return Ok(());
            }
        }
    }

    /// Executes all complete requests in the input.
    async fn execute_received(&mut self) -> io::Result<NextStep> {
        loop {
            self.follow_token_changes();

            let received = self.input.next(self.session.limits());
            if !matches!(received, Ok(Received::Part { .. })) {
                self.partial_since = None;
            }

            match received {
                Ok(Received::Part { needed }) => {
                    self.run_batch().await?;
                    return Ok(NextStep::Receive(needed));
                }
                Ok(Received::Request(words)) if words.is_empty() => continue,
                Ok(Received::Request(words)) if is_http(&words) => {
                    self.log_closed(&"HTTP request");
                    return Ok(NextStep::Close);
                }
                Ok(Received::Request(words)) => match self.parse(words) {
                    Ok(command) => self.execute(command).await?,
                    Err(error) => {
                        self.count_refusal(&error);
                        self.transaction.invalidate();
                        self.reply_after_batch(error).await?;
                    }
                },
                Ok(Received::Unbalanced) => {
                    self.transaction.invalidate();
                    let error = Reply::error("Protocol error: unbalanced quotes in request");
                    self.reply_after_batch(error).await?;
                }
                Ok(Received::Skipped(problem)) => {
                    self.transaction.invalidate();
                    self.reply_after_batch(Reply::error(problem)).await?;
                }
                Err(error) => {
                    self.log_closed(&error);
                    self.reply_after_batch(Reply::error(error)).await?;
                    return Ok(NextStep::Close);
                }
            }

            if self.session.is_closing {
                return Ok(NextStep::Close);
            }
        }
    }

    /// Updates the client's rights if the tokens have changed. A client that loses rights also
    /// loses its transaction.
    fn follow_token_changes(&mut self) {
        if !self.session.login.is_outdated() {
            return;
        }

        let former_rights = self.session.login.rights();
        self.session.update_rights();
        let rights = self.session.login.rights();
        if rights >= former_rights {
            return;
        }

        if rights.is_some() {
            // The queued commands may need more rights than the client has now.
            self.transaction.invalidate();
        } else {
            // An open transaction would refuse the AUTH that the client has to send.
            self.transaction = Transaction::default();
        }
        self.login_started = Instant::now();
    }

    fn limits(&self) -> &ClientLimits {
        &self.context.frontend.settings().limits
    }

    /// Parses a request, and records its command for CLIENT LIST. The outer error is a refusal,
    /// which aborts a transaction.
    fn parse(&self, words: Vec<Bytes>) -> Result<Parsed, Reply> {
        let words = self.transaction.copy_if_open(words);
        let (name, parsed) = parse(words, &self.session.login);
        self.session.client.record(name);
        parsed
    }

    /// Logs a client that repeats commands that the server does not have: some libraries never
    /// stop.
    fn count_refusal(&mut self, error: &Reply) {
        self.session.refusals = self.session.refusals.saturating_add(1);
        if self.session.refusals == REFUSALS_LOGGED
            && let Reply::Error(error) = error
        {
            let peer = &self.session.client.peer;
            // The arguments may be secret.
            let error = error.split(", with args").next().unwrap_or_default();
            self.context.refused.warn(|| {
                format!("client {peer}: {REFUSALS_LOGGED} refused commands, the last: {error}")
            });
        }
    }

    fn log_closed(&self, cause: &dyn std::fmt::Display) {
        let peer = &self.session.client.peer;
        self.context
            .broken
            .warn(|| format!("closed the connection from {peer}: {cause}"));
    }

    /// Queues a command in the open transaction, adds it to the batch, or executes it at once.
    async fn execute(&mut self, command: Parsed) -> io::Result<()> {
        let bypasses_queue = command.as_ref().is_ok_and(Command::bypasses_queue);
        if self.transaction.is_open() && !bypasses_queue {
            let reply = self.transaction.add(command);
            return self.reply_after_batch(reply).await;
        }

        let command = match command {
            Ok(command) => command,
            Err(error) => return self.reply_after_batch(error).await,
        };

        if !self.joins_batch(&command) {
            self.run_batch().await?;
            if self.has_timed_out && self.needs_leader(&command) {
                if let Command::Transaction(command) = &command {
                    self.transaction.record_failure(command);
                }
                return self.reply(Reply::error(data::LEADER_UNKNOWN)).await;
            }
        }

        let started = Instant::now();
        let reply = match command {
            Command::Read(read) => match self.find_cursor(&read).await {
                Ok(()) => return self.add_read(read).await,
                Err(error) => error,
            },
            Command::Write(operation, conversion) => {
                return self.add_write(operation, conversion).await;
            }
            Command::Keys(pattern) => data::keys(&self.context, pattern, &self.output_share).await,
            Command::Control(command) => {
                if command == ControlCommand::Reset {
                    self.transaction = Transaction::default();
                    // RESET logs the client out, so its time to authenticate starts again.
                    if self.session.login.rights().is_some() {
                        self.login_started = Instant::now();
                    }
                }
                let reply = control::execute(&self.context, &mut self.session, command).await;
                self.within_budget(reply)
            }
            // The future is boxed, because its size would add to every idle connection.
            Command::Cluster(command) => Box::pin(cluster::execute(&self.context, command)).await,
            Command::Transaction(command) => {
                let share = &self.output_share;
                let executed =
                    transaction::execute(&self.context, &mut self.transaction, command, share);
                Box::pin(executed).await
            }
        };

        if let Reply::Error(_) = reply {
            self.notice_timeout(started);
        }
        // A batch is still waiting if the cursor of a SCAN was evicted after `joins_batch`.
        self.reply_after_batch(reply).await
    }

    /// Returns whether a command is added to a batch without a request to the cluster.
    fn joins_batch(&self, command: &Command) -> bool {
        match command {
            Command::Read(read) => self.unknown_cursor(read).is_none(),
            Command::Write(..) => true,
            _ => false,
        }
    }

    /// Returns whether a command waits for a leader in order to read or write keys.
    fn needs_leader(&self, command: &Command) -> bool {
        match command {
            Command::Transaction(command) => self.transaction.needs_leader(command),
            Command::Read(_) | Command::Write(..) | Command::Keys(_) => true,
            Command::Control(_) | Command::Cluster(_) => false,
        }
    }

    /// Returns the cursor of a SCAN whose key this node does not know.
    fn unknown_cursor(&self, read: &ReadCommand) -> Option<u64> {
        let ReadCommand::Scan { cursor, .. } = *read else {
            return None;
        };
        // Cursor 0 starts an iteration, and has no key.
        if cursor == 0 || self.context.cursors.get(cursor).is_some() {
            return None;
        }
        Some(cursor)
    }

    /// Searches the key of a SCAN's cursor, if this node does not know it.
    async fn find_cursor(&mut self, read: &ReadCommand) -> Result<(), Reply> {
        match self.unknown_cursor(read) {
            Some(cursor) => data::find_cursor(&self.context, cursor).await,
            None => Ok(()),
        }
    }

    /// Reserves memory for a reply and its encoded copy. Returns the reply, or an error if the
    /// budget is exhausted.
    fn within_budget(&self, reply: Reply) -> Reply {
        if self.output_share.lock().try_hold(2 * reply.bytes()) {
            reply
        } else {
            data::no_memory()
        }
    }

    /// Adds a read to the batch. First runs a batch that is full or holds writes.
    async fn add_read(&mut self, read: ReadCommand) -> io::Result<()> {
        if let RequestBatch::Reads(reads) = &mut self.batch
            && reads.len() < BATCH_REQUESTS_MAX
        {
            reads.push(read);
            return Ok(());
        }

        self.run_batch().await?;
        self.batch = RequestBatch::Reads(vec![read]);
        Ok(())
    }

    /// Adds a write to the batch. First runs a batch that is full or holds reads.
    async fn add_write(&mut self, operation: Operation, conversion: Conversion) -> io::Result<()> {
        let size = data::size_of(&operation);
        let weight = data::weight_of(&operation);
        if let RequestBatch::Writes(batch) = &mut self.batch
            && batch.operations.len() < BATCH_REQUESTS_MAX
            && batch.bytes + size <= BATCH_BYTES_MAX
        {
            batch.bytes += weight;
            batch.operations.push(operation);
            batch.conversions.push(conversion);
            return Ok(());
        }

        self.run_batch().await?;
        self.batch = RequestBatch::Writes(WriteBatch {
            operations: vec![operation],
            conversions: vec![conversion],
            bytes: weight,
        });
        Ok(())
    }

    /// Executes the waiting requests, and replies to each.
    async fn run_batch(&mut self) -> io::Result<()> {
        match std::mem::replace(&mut self.batch, RequestBatch::Empty) {
            RequestBatch::Empty => Ok(()),
            batch if self.has_timed_out => {
                for _ in 0..batch.len() {
                    self.reply(Reply::error(data::LEADER_UNKNOWN)).await?;
                }
                Ok(())
            }
            RequestBatch::Writes(writes) => self.run_writes(writes).await,
            RequestBatch::Reads(reads) => self.run_reads(reads.into()).await,
        }
    }

    async fn run_writes(&mut self, writes: WriteBatch) -> io::Result<()> {
        let started = Instant::now();
        let written = data::write(&self.context, &writes.operations, &self.output_share).await;
        let mut results = match written {
            Ok(results) => results.into_iter(),
            Err(error) => {
                self.notice_timeout(started);
                for _ in writes.conversions {
                    self.reply(error.clone()).await?;
                }
                return Ok(());
            }
        };

        for conversion in writes.conversions {
            // There is one result per operation.
            let result = results.next().unwrap_or(OperationResult::Skipped);
            self.reply(conversion.convert(result)).await?;
        }
        Ok(())
    }

    /// Executes reads, in several rounds if their replies are large.
    async fn run_reads(&mut self, reads: Arc<[ReadCommand]>) -> io::Result<()> {
        let mut done = 0;
        while done < reads.len() {
            let started = Instant::now();
            let replies = data::read(&self.context, &reads, done, &self.output_share).await;
            done += replies.len();
            if let Some(Reply::Error(_)) = replies.first() {
                self.notice_timeout(started);
            }

            for reply in replies {
                self.reply(reply).await?;
            }
        }
        Ok(())
    }

    /// Records whether a failed request has used up most of its timeout.
    ///
    /// The other commands of the pipeline then do not wait for a leader again. The client gets no
    /// reply while they wait, and may have a timeout of its own.
    fn notice_timeout(&mut self, started: Instant) {
        let timeout = self.limits().request_timeout;
        // The runtime gives up before the deadline if no further attempt fits.
        self.has_timed_out |= started.elapsed() >= timeout / 2;
    }

    /// Replies to the waiting requests first, so that all replies keep their order.
    async fn reply_after_batch(&mut self, reply: Reply) -> io::Result<()> {
        self.run_batch().await?;
        self.reply(reply).await
    }

    /// Adds a reply to the output, unless the client has turned replies off.
    async fn reply(&mut self, reply: Reply) -> io::Result<()> {
        self.context.commands.fetch_add(1, Ordering::Relaxed);
        let is_wanted = self.session.silence.allows_reply();
        self.session.silence.count_reply();
        if !is_wanted {
            return Ok(());
        }

        reply.encode(self.session.protocol, &mut self.out);
        if self.out.len() >= SEND_BYTES {
            self.send().await?;
        }
        Ok(())
    }

    /// Sends the output in parts, each with its own timeout. Reads ahead while the socket is full.
    async fn send(&mut self) -> io::Result<()> {
        let send_timeout = self.limits().send_timeout;
        let mut sent = 0;
        while sent < self.out.len() {
            let end = self.out.len().min(sent + SEND_BYTES);
            let client = Arc::clone(&self.session.client);
            let part = poll_fn(|task| {
                let result = self.poll_send(task, &mut sent, end);
                if result.is_pending() {
                    self.read_ahead(task)?;
                }
                result
            });
            let result = tokio::select! {
                biased;
                result = timeout(send_timeout, part) => result,
                () = client.killed.notified() => return Err(io::ErrorKind::ConnectionAborted.into()),
            };

            let Ok(result) = result else {
                self.log_closed(&"it does not read its replies");
                return Err(timed_out("sending replies"));
            };
            if result.is_err() && self.input.bytes.len() >= self.read_ahead_bytes_max() {
                self.log_closed(
                    &"it sent too long a pipeline before it read a reply; split the pipeline",
                );
            }
            result?;
        }

        // A connection keeps only a small buffer between its requests.
        if self.out.capacity() > IDLE_BYTES {
            self.out = BytesMut::new();
        } else {
            self.out.clear();
        }
        Ok(())
    }

    /// Sends the replies from `sent` to `end`.
    fn poll_send(
        &mut self,
        task: &mut Context<'_>,
        sent: &mut usize,
        end: usize,
    ) -> Poll<io::Result<()>> {
        while let Some(rest @ [_, ..]) = self.out.get(*sent..end) {
            match ready!(Pin::new(&mut self.stream).poll_write(task, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => *sent += written,
            }
        }
        // The TLS layer may still have bytes in its buffer.
        Pin::new(&mut self.stream).poll_flush(task)
    }

    fn read_ahead_bytes_max(&self) -> usize {
        self.limits().buffer_bytes / READ_AHEAD_FRACTION
    }

    /// Buffers the requests that have arrived: many clients read no reply until they have sent a
    /// whole pipeline.
    fn read_ahead(&mut self, task: &mut Context<'_>) -> io::Result<()> {
        let bytes_max = self.read_ahead_bytes_max();
        let is_served = self.session.login.rights().is_some() && !*self.shutdown.borrow();
        while is_served && self.input.bytes.len() < bytes_max {
            // Leave half of the budget to replies, which must be sent before this memory is freed.
            if !self.context.budget.is_half_free()
                || !self.input_share.try_hold(self.input_memory())
            {
                break;
            }

            self.input.bytes.reserve(READ_BYTES);
            let mut bounded = (&mut self.stream).take(READ_BYTES as u64);
            let read = pin!(bounded.read_buf(&mut self.input.bytes)).poll(task)?;
            if !matches!(read, Poll::Ready(1..)) {
                break;
            }
            self.has_timed_out = false;
        }
        Ok(())
    }

    /// Returns the memory of the input after the next read. The buffer grows with the received
    /// bytes, not with declared lengths, and at most to twice their number.
    fn input_memory(&self) -> usize {
        let arguments = self.input.arguments_after(READ_BYTES) * ARGUMENT_BYTES;
        2 * (self.input.bytes.len() + READ_BYTES) + arguments
    }

    /// Receives until the input has `needed` bytes. Returns `false` at the end of the connection.
    async fn receive(&mut self, needed: usize) -> io::Result<bool> {
        let deadline = self.receive_deadline();
        self.has_timed_out = false;
        if self.input.bytes.is_empty() && self.input.bytes.capacity() > IDLE_BYTES {
            self.input.bytes = BytesMut::new();
            self.input_share.release();
        }

        while self.input.bytes.len() < needed {
            let held = self.input_memory();
            if held > FREE_BYTES && !self.input_share.hold(held).await {
                return Err(timed_out("waiting for memory"));
            }

            let is_idle = self.input.bytes.is_empty();
            let capacity = if is_idle { IDLE_BYTES } else { READ_BYTES };
            self.input.bytes.reserve(capacity);
            let bounded = (&mut self.stream).take(READ_BYTES as u64);
            tokio::pin!(bounded);
            let read = tokio::select! {
                biased;
                () = self.session.client.killed.notified() => return Ok(false),
                read = timeout_at(deadline, bounded.read_buf(&mut self.input.bytes)) => read,
                _ = self.shutdown.wait_for(|shutdown| *shutdown) => return Ok(false),
            };
            let read_bytes = read.map_err(|_| timed_out("waiting for a request"))??;
            if read_bytes == 0 {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns until when the connection waits for input. Starts the timeout of an incomplete
    /// request.
    fn receive_deadline(&mut self) -> Instant {
        if self.session.login.rights().is_none() {
            return self.login_started + AUTHENTICATION_TIMEOUT;
        }

        let now = Instant::now();
        // A large transaction must not keep shared memory for the whole idle timeout.
        if self.input.bytes.is_empty() && self.transaction.holds_memory() {
            return now + REQUEST_TIMEOUT;
        }
        if self.input.bytes.is_empty() {
            return now + self.limits().idle_timeout;
        }
        *self.partial_since.get_or_insert(now) + REQUEST_TIMEOUT
    }
}

/// Returns whether the words begin a line of an HTTP request. A browser could send one for a
/// malicious page, and its body would be executed as commands. Redis closes such connections too.
fn is_http(words: &[Bytes]) -> bool {
    let first = words.first().map(|word| word.to_ascii_uppercase());
    first.is_some_and(|first| first == b"POST" || first == b"HOST:")
}

fn timed_out(activity: &str) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("timeout while {activity}"))
}
