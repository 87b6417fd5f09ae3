//! Transactions: the commands between MULTI and EXEC become one command in the log.
//!
//! Invariants:
//! 1. The commands between MULTI and EXEC are applied together or not at all. After a refused one,
//!    EXEC applies none.
//! 2. No watched key has changed between WATCH and EXEC: this node would have noticed it. When the
//!    commands are applied, each key has the same value and expiry as at EXEC, which all nodes
//!    check. It may have changed and changed back in between, but the client cannot have seen that.
//! 3. Memory is bounded: queued commands do not keep the buffers in which they were received.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;
use parking_lot::Mutex;

use super::budget::{FREE_BYTES, Share};
use super::command::{
    Command, ControlCommand, Conversion, Parsed, ReadCommand, TransactionCommand,
};
use super::data;
use super::reply::Reply;
use super::session::ClientContext;
use crate::kv::{Condition, Operation, RESULT_BYTES_MAX, Reader, Watch, WatchedKey};

/// Size of all commands of a transaction, which become one entry of the log.
const QUEUE_BYTES_MAX: usize = 2 << 20;
/// Size of all watched keys, which become a part of the same entry.
const WATCHED_BYTES_MAX: usize = 1 << 20;
/// Size of the watched values, which all nodes compare.
const WATCHED_VALUE_BYTES_MAX: usize = 16 << 20;
/// Memory of a command or a watched key, besides its contents.
const ITEM_BYTES: usize = 256;
/// Memory of each further word of a command, besides its contents.
const WORD_BYTES: usize = 96;

/// The transaction of a connection.
#[derive(Debug, Default)]
pub struct Transaction {
    /// The commands since MULTI, or `None` outside of a transaction.
    queue: Option<Queue>,
    watches: Vec<Watch>,
    watched_bytes: usize,
    /// A key could not be watched, so the next EXEC executes nothing.
    has_failed_watch: bool,
}

/// The commands between MULTI and EXEC.
#[derive(Debug)]
struct Queue {
    steps: Vec<Step>,
    operations: Vec<Operation>,
    /// Size in the log.
    bytes: usize,
    memory: usize,
    share: Share,
    /// A command was refused, so EXEC executes none.
    is_invalid: bool,
}

/// How EXEC gets the reply to a queued command.
#[derive(Debug)]
enum Step {
    /// The reply is converted from the result of the next operation.
    Convert(Conversion),
    /// The reply is already known, because the command is invalid or does not use the state.
    Reply(Reply),
}

impl Transaction {
    /// Returns whether the client is between MULTI and EXEC.
    pub fn is_open(&self) -> bool {
        self.queue.is_some()
    }

    /// Makes the next EXEC fail, because a command was refused.
    pub fn invalidate(&mut self) {
        if let Some(queue) = &mut self.queue {
            queue.invalidate();
        }
    }

    /// Copies the words of a request that may be queued, so that they do not keep the input buffer.
    pub fn copy_if_open(&self, mut words: Vec<Bytes>) -> Vec<Bytes> {
        if self.is_open() {
            for word in &mut words {
                *word = Bytes::copy_from_slice(word);
            }
        }
        words
    }

    /// Queues a command between MULTI and EXEC, or the error of its arguments.
    pub fn add(&mut self, command: Parsed) -> Reply {
        let Some(queue) = &mut self.queue else {
            return Reply::error("no transaction");
        };
        let added = match command {
            Ok(command) => queue.add(command),
            Err(error) => queue.add_reply(error),
        };
        match added {
            Ok(()) => Reply::Status("QUEUED"),
            Err(error) => {
                queue.invalidate();
                error
            }
        }
    }

    /// Returns whether the queue uses memory that other connections may need.
    pub fn holds_memory(&self) -> bool {
        let queue = self.queue.as_ref();
        queue.is_some_and(|queue| queue.memory > FREE_BYTES)
    }

    /// Returns whether a command makes a request to the cluster in the current state.
    pub fn needs_leader(&self, command: &TransactionCommand) -> bool {
        match command {
            TransactionCommand::Watch(_) => !self.is_open(),
            TransactionCommand::Execute => self.is_open(),
            _ => false,
        }
    }

    /// Records that a command has found no leader. A failed WATCH makes the next EXEC fail, and a
    /// failed EXEC ends the transaction.
    pub fn record_failure(&mut self, command: &TransactionCommand) {
        match command {
            TransactionCommand::Watch(_) => self.has_failed_watch = true,
            TransactionCommand::Execute => *self = Transaction::default(),
            _ => {}
        }
    }

    fn unwatch(&mut self) {
        self.watches = Vec::new();
        self.watched_bytes = 0;
        self.has_failed_watch = false;
    }
}

impl Queue {
    fn new(share: Share) -> Self {
        Queue {
            steps: Vec::new(),
            operations: Vec::new(),
            bytes: 0,
            memory: 0,
            share,
            is_invalid: false,
        }
    }

    fn add(&mut self, command: Command) -> Result<(), Reply> {
        let (operation, conversion) = match command {
            Command::Write(operation, conversion) => (operation, conversion),
            Command::Read(read) => operation_of(read)?,
            Command::Control(control) => return self.add_reply(reply_to(control)?),
            Command::Transaction(TransactionCommand::Unwatch) => return self.add_reply(Reply::OK),
            Command::Keys(_) | Command::Cluster(_) | Command::Transaction(_) => {
                return Err(not_allowed());
            }
        };

        // An invalid queue still accepts commands, but need not store them.
        if !self.is_invalid {
            let mut words = 0;
            operation.visit(|_| words += 1);
            self.reserve(data::size_of(&operation), words)?;
            self.operations.push(operation);
            self.steps.push(Step::Convert(conversion));
        }
        Ok(())
    }

    fn add_reply(&mut self, reply: Reply) -> Result<(), Reply> {
        if !self.is_invalid {
            self.reserve(reply.bytes(), 0)?;
            self.steps.push(Step::Reply(reply));
        }
        Ok(())
    }

    /// Counts a command against the size limit of the transaction, and reserves its memory.
    fn reserve(&mut self, bytes: usize, words: usize) -> Result<(), Reply> {
        self.bytes += bytes;
        self.memory += bytes + ITEM_BYTES + words * WORD_BYTES;

        if self.bytes > QUEUE_BYTES_MAX {
            let error = format!("the transaction exceeds {QUEUE_BYTES_MAX} bytes; split it");
            return Err(Reply::error(error));
        }
        if !self.share.try_hold(self.memory) {
            return Err(data::no_memory());
        }
        Ok(())
    }

    fn invalidate(&mut self) {
        self.is_invalid = true;
        self.steps = Vec::new();
        self.operations = Vec::new();
        self.memory = 0;
        self.share.release();
    }
}

/// Returns the reply to a control command, or an error if a transaction cannot contain it.
fn reply_to(command: ControlCommand) -> Result<Reply, Reply> {
    match command {
        ControlCommand::Ping(None) => Ok(Reply::Status("PONG")),
        ControlCommand::Ping(Some(text)) | ControlCommand::Echo(text) => Ok(Reply::Bulk(text)),
        ControlCommand::Select(database) if database == "0" => Ok(Reply::OK),
        _ => Err(not_allowed()),
    }
}

fn not_allowed() -> Reply {
    Reply::error("Command not allowed inside a transaction")
}

/// Converts a read into an operation, so that it sees the earlier writes of its transaction.
fn operation_of(read: ReadCommand) -> Result<(Operation, Conversion), Reply> {
    Ok(match read {
        ReadCommand::View(key, view, conversion) => (Operation::View { key, view }, conversion),
        ReadCommand::GetMany(keys) => (Operation::Get(keys), Conversion::Plain),
        ReadCommand::Exists(keys) => (Operation::Exists(keys), Conversion::Plain),
        ReadCommand::Count => (Operation::Count, Conversion::Plain),
        ReadCommand::RandomKey | ReadCommand::Scan { .. } => return Err(not_allowed()),
    })
}

/// Executes a command about the transaction of a connection.
pub async fn execute(
    context: &ClientContext,
    transaction: &mut Transaction,
    command: TransactionCommand,
    share: &Mutex<Share>,
) -> Reply {
    match command {
        TransactionCommand::Begin if transaction.is_open() => {
            Reply::error("MULTI calls can not be nested")
        }
        TransactionCommand::Begin => {
            transaction.queue = Some(Queue::new(context.budget.share()));
            Reply::OK
        }
        TransactionCommand::Watch(_) if transaction.is_open() => {
            Reply::error("WATCH inside MULTI is not allowed")
        }
        TransactionCommand::Watch(keys) => match watch(context, transaction, keys).await {
            Ok(()) => Reply::OK,
            Err(error) => {
                transaction.has_failed_watch = true;
                error
            }
        },
        TransactionCommand::Unwatch => {
            transaction.unwatch();
            Reply::OK
        }
        TransactionCommand::Discard => match transaction.queue.take() {
            None => Reply::error("DISCARD without MULTI"),
            Some(_) => {
                transaction.unwatch();
                Reply::OK
            }
        },
        TransactionCommand::Execute => match transaction.queue.take() {
            None => Reply::error("EXEC without MULTI"),
            Some(mut queue) => {
                queue.is_invalid |= transaction.has_failed_watch;
                let watches = std::mem::take(&mut transaction.watches);
                transaction.unwatch();
                run(context, queue, &watches, share).await
            }
        },
    }
}

/// Watches keys from now on.
async fn watch(
    context: &ClientContext,
    transaction: &mut Transaction,
    keys: Vec<Bytes>,
) -> Result<(), Reply> {
    let bytes: usize = keys.iter().map(|key| key.len() + ITEM_BYTES).sum();
    if transaction.watched_bytes + bytes > WATCHED_BYTES_MAX {
        return Err(Reply::error("too many watched keys"));
    }

    // A watched key must not keep the buffer in which it was received.
    let keys: Vec<_> = keys.iter().map(|key| Bytes::copy_from_slice(key)).collect();
    let watch = data::query(context, || {
        let keys = keys.clone();
        move |reader: &Reader| reader.watch(keys)
    });
    let watch = watch.await?.map_err(data::read_error)?;

    transaction.watches.push(watch);
    transaction.watched_bytes += bytes;
    Ok(())
}

/// Returns the conditions under which the watched keys are unchanged, or `None` if one has changed.
async fn conditions(
    context: &ClientContext,
    watches: &[Watch],
) -> Result<Option<Vec<Condition>>, Reply> {
    if watches.is_empty() {
        return Ok(Some(Vec::new()));
    }

    let keys: BTreeSet<_> = watches.iter().flat_map(Watch::keys).cloned().collect();
    let values = data::query(context, || {
        let keys = keys.clone();
        move |reader: &Reader| read_watched_values(reader, keys)
    });
    match values.await?.map_err(data::read_error)? {
        WatchedValues::TooLarge => {
            let error = format!("the watched values exceed {WATCHED_VALUE_BYTES_MAX} bytes");
            Err(Reply::error(error))
        }
        WatchedValues::Changed => Ok(None),
        // Check the watches only after the query, when they include all changes up to its state.
        WatchedValues::Versions(_) if watches.iter().any(Watch::has_changed) => Ok(None),
        WatchedValues::Versions(conditions) => Ok(Some(conditions)),
    }
}

/// The values of the watched keys at EXEC.
enum WatchedValues {
    /// Each condition has the current version of a key.
    Versions(Vec<Condition>),
    /// A key has appeared or disappeared. This includes an expiry, which no watch reports.
    Changed,
    /// The values exceed [`WATCHED_VALUE_BYTES_MAX`].
    TooLarge,
}

fn read_watched_values(reader: &Reader, keys: BTreeSet<WatchedKey>) -> io::Result<WatchedValues> {
    let mut conditions = Vec::new();
    let mut bytes = 0;
    for WatchedKey { key, has_existed } in keys {
        let entry = reader.get(&key)?;
        if entry.is_some() != has_existed {
            return Ok(WatchedValues::Changed);
        }

        bytes += entry.as_ref().map_or(0, |entry| entry.data.len());
        if bytes > WATCHED_VALUE_BYTES_MAX {
            return Ok(WatchedValues::TooLarge);
        }

        let version = entry.map(|entry| entry.version());
        conditions.push(Condition { key, version });
    }
    Ok(WatchedValues::Versions(conditions))
}

/// Executes the queue for EXEC. The reply is a null array if a watched key has changed.
async fn run(
    context: &ClientContext,
    queue: Queue,
    watches: &[Watch],
    share: &Mutex<Share>,
) -> Reply {
    if queue.is_invalid {
        let error = "EXECABORT Transaction discarded because of previous errors.";
        return Reply::Error(error.to_owned());
    }

    if queue.operations.iter().any(Operation::returns_value)
        && let Err(error) = data::reserve_reply_memory(context, share, RESULT_BYTES_MAX).await
    {
        return error;
    }

    let deadline = context.frontend.deadline();
    let conditions = match conditions(context, watches).await {
        Ok(Some(conditions)) => conditions,
        Ok(None) => return Reply::NullArray,
        Err(error) => return error,
    };

    let mut results = Vec::new();
    if !queue.operations.is_empty() || !conditions.is_empty() {
        let frontend = &context.frontend;
        let branch = frontend.execute_if(&conditions, &queue.operations, &[], deadline);
        match branch.await {
            Ok(branch) if branch.is_taken => results = branch.results,
            Ok(_) => return Reply::NullArray,
            Err(error) => return data::frontend_error(error),
        }
    }

    let mut results = results.into_iter();
    let mut replies = Vec::new();
    for step in queue.steps {
        replies.push(match step {
            Step::Reply(reply) => reply,
            // There is one result per operation.
            Step::Convert(conversion) => results
                .next()
                .map_or(Reply::Null, |result| conversion.convert(result)),
        });
    }
    Reply::Array(replies)
}
