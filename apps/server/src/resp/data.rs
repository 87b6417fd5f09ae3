//! Commands that read or write keys and values.

use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use raft_rocks_grpc::ErrorKind;

use super::budget::Share;
use super::command::{Conversion, ReadCommand, TimeUnit};
use super::cursors::{Cursors, cursor_of};
use super::glob;
use super::reply::Reply;
use super::session::ClientContext;
use crate::kv::{Operation, OperationResult, Reader, VALUE_BYTES_MAX};
use crate::service::address::PublishedAddresses;
use crate::service::frontend::FrontendError;
use crate::status::NodeInfo;

/// The error of a node that knows no leader; the command was not executed.
pub const LEADER_UNKNOWN: &str = "leader not known";
/// Size limit of one reply.
const REPLY_BYTES_MAX: usize = 16 << 20;
/// Size limit of the values in the reply to MGET.
const MGET_BYTES_MAX: usize = REPLY_BYTES_MAX / 2;
/// Size limit of the reply to KEYS.
const KEYS_BYTES_MAX: usize = REPLY_BYTES_MAX / 4;
/// Assumed size of an operation in the log, besides its keys and values.
const OPERATION_BYTES: usize = 32;
/// Keys that one call of SCAN visits.
const SCANNED_MAX: usize = 1_000;
/// Keys among which RANDOMKEY chooses.
const RANDOM_KEYS: usize = 100;
/// Assumed size of a value that an operation changes in part.
const REWRITTEN_BYTES: u64 = 4 << 10;
/// Size at which one read of the state stops collecting replies.
const BATCH_REPLY_BYTES: usize = 64 << 10;
/// Size of the values after which one read of the state stops, whether it returns them or not.
const BATCH_READ_BYTES: usize = 4 << 20;
/// Size of the values that one command reads without returning them.
const READ_BYTES_MAX: usize = 64 << 20;

/// Returns the approximate size of an operation in the log.
pub fn size_of(operation: &Operation) -> usize {
    let mut payload = 0;
    operation.visit(|word| payload += word.len());
    payload + OPERATION_BYTES
}

/// Returns the bytes for which an operation counts in a batch of writes.
///
/// An operation that returns a value fills its batch, because the results of a batch must fit into
/// a packet. An operation that can write a long value for a short request counts with that value.
pub fn weight_of(operation: &Operation) -> usize {
    if operation.returns_value() {
        return VALUE_BYTES_MAX;
    }

    let written = match operation {
        Operation::SetRange { offset, .. } => *offset,
        Operation::SetBit { offset, .. } => offset / 8,
        Operation::Copy { .. } | Operation::Rename { .. } => u64::MAX,
        // These operations write the whole value again.
        Operation::Append { .. }
        | Operation::Expire { .. }
        | Operation::ExpireIf { .. }
        | Operation::Persist(_) => REWRITTEN_BYTES,
        _ => 0,
    };
    let written = usize::try_from(written).unwrap_or(usize::MAX);
    size_of(operation) + written.min(VALUE_BYTES_MAX)
}

/// Applies operations as one command and returns one result each.
///
/// # Errors
/// The error reply.
pub async fn write(
    context: &ClientContext,
    operations: &[Operation],
    share: &Mutex<Share>,
) -> Result<Vec<OperationResult>, Reply> {
    // Reserve the memory first: once the write is applied, its reply cannot be refused.
    if operations.iter().any(Operation::returns_value) {
        reserve_reply_memory(context, share, VALUE_BYTES_MAX).await?;
    }

    let results = context.frontend.execute(operations).await;
    results.map_err(frontend_error)
}

impl Conversion {
    /// Returns the reply for the result of an operation.
    pub fn convert(self, result: OperationResult) -> Reply {
        match (self, result) {
            (Conversion::Flag, OperationResult::Done) => Reply::Integer(1),
            (Conversion::Flag, OperationResult::Skipped) => Reply::Integer(0),
            (Conversion::Type, OperationResult::Integer(existing)) => {
                Reply::Status(if existing > 0 { "string" } else { "none" })
            }
            (Conversion::Encoding, OperationResult::Integer(1..)) => Reply::text("raw"),
            (Conversion::Encoding | Conversion::Existing, OperationResult::Integer(0)) => {
                Reply::Null
            }
            (Conversion::Time(unit), OperationResult::Integer(ms)) => {
                Reply::Integer(round_time(ms, unit))
            }
            (_, result) => result_reply(result),
        }
    }
}

fn result_reply(result: OperationResult) -> Reply {
    match result {
        OperationResult::Done => Reply::OK,
        OperationResult::Skipped | OperationResult::Value(None) => Reply::Null,
        OperationResult::Integer(number) => Reply::Integer(number),
        OperationResult::Value(Some(value)) => Reply::Bulk(value),
        OperationResult::Failed(problem) => Reply::Error(problem),
        OperationResult::Values(values) => {
            let replies = values
                .into_iter()
                .map(|value| value.map_or(Reply::Null, Reply::Bulk));
            Reply::Array(replies.collect())
        }
    }
}

/// Executes at least one of the reads from `start` on, all in the same state.
pub async fn read(
    context: &ClientContext,
    reads: &Arc<[ReadCommand]>,
    start: usize,
    share: &Arc<Mutex<Share>>,
) -> Vec<Reply> {
    let rest = reads.len() - start;
    match try_read(context, reads, start, share).await {
        Ok(Some(replies)) => return replies,
        Ok(None) => {}
        Err(error) => return vec![error; rest],
    }

    // The budget could not cover the first reply: wait for enough memory and read again.
    if let Err(error) =
        reserve_reply_memory(context, share, REPLY_BYTES_MAX + BATCH_REPLY_BYTES).await
    {
        return vec![error];
    }
    match try_read(context, reads, start, share).await {
        Ok(Some(replies)) => replies,
        Ok(None) => vec![no_memory()],
        Err(error) => vec![error; rest],
    }
}

/// Reads without waiting for memory. Returns `None` if the budget cannot cover the first reply.
async fn try_read(
    context: &ClientContext,
    reads: &Arc<[ReadCommand]>,
    start: usize,
    share: &Arc<Mutex<Share>>,
) -> Result<Option<Vec<Reply>>, Reply> {
    let replies = query(context, || {
        let reads = Arc::clone(reads);
        let share = Arc::clone(share);
        let cursors = Arc::clone(&context.cursors);
        move |reader: &Reader| {
            let reads = reads.get(start..).unwrap_or_default();
            read_within_budget(reader, reads, &cursors, &mut share.lock())
        }
    });
    replies.await?.map_err(read_error)
}

/// Executes reads until they reach the size of a batch, or the budget is exhausted. Returns `None`
/// if the budget cannot cover the first reply.
fn read_within_budget(
    reader: &Reader,
    reads: &[ReadCommand],
    cursors: &Cursors,
    share: &mut Share,
) -> io::Result<Option<Vec<Reply>>> {
    let mut replies = Vec::new();
    let mut reply_bytes = 0;
    let mut read_bytes = 0;
    for read in reads {
        let reply = run(reader, read, cursors, &mut read_bytes)?;
        reply_bytes += reply.bytes();
        // Encoding holds a second copy.
        if !share.try_hold(2 * reply_bytes) {
            break;
        }

        replies.push(reply);
        if reply_bytes >= BATCH_REPLY_BYTES || read_bytes >= BATCH_READ_BYTES {
            break;
        }
    }
    Ok((!replies.is_empty()).then_some(replies))
}

/// Executes one read and adds the size of the values to `read_bytes`.
fn run(
    reader: &Reader,
    read: &ReadCommand,
    cursors: &Cursors,
    read_bytes: &mut usize,
) -> io::Result<Reply> {
    let get = |key: &[u8], read_bytes: &mut usize| {
        let entry = reader.get(key)?;
        *read_bytes += entry.as_ref().map_or(0, |entry| entry.data.len());
        io::Result::Ok(entry)
    };

    Ok(match read {
        ReadCommand::View(key, view, conversion) => {
            // The remaining time depends on this node's clock, the existence of the key does not.
            let time = reader.now().max(reader.time());
            conversion.convert(view.of(get(key, read_bytes)?, time))
        }
        ReadCommand::GetMany(keys) => get_many(reader, keys)?,
        ReadCommand::Exists(keys) => {
            let mut found = 0;
            for key in keys {
                let entry = get(key, read_bytes)?;
                found += i64::from(entry.is_some());
                if *read_bytes > READ_BYTES_MAX {
                    return Ok(too_long(READ_BYTES_MAX));
                }
            }
            Reply::Integer(found)
        }
        ReadCommand::Count => Reply::count(reader.len()),
        ReadCommand::RandomKey => random_key(reader)?,
        ReadCommand::Scan {
            cursor,
            pattern,
            count,
            includes_strings,
        } => {
            let pattern = pattern.as_deref();
            let is_wanted = |key: &[u8]| {
                *includes_strings && pattern.is_none_or(|pattern| glob::matches(pattern, key))
            };
            // If the cursor's key is unknown, the iteration starts again. SCAN may return a key
            // twice.
            let last = cursors.get(*cursor);
            scan(reader, last.as_deref(), &is_wanted, *count, cursors)?
        }
    })
}

fn get_many(reader: &Reader, keys: &[Bytes]) -> io::Result<Reply> {
    let mut values = Vec::new();
    let mut bytes = 0;
    for key in keys {
        let reply = match reader.get(key)? {
            Some(entry) => Reply::Bulk(entry.data.into()),
            None => Reply::Null,
        };
        bytes += reply.bytes();
        if bytes > MGET_BYTES_MAX {
            return Ok(too_long(MGET_BYTES_MAX));
        }
        values.push(reply);
    }
    Ok(Reply::Array(values))
}

/// Returns one of the first keys after a random prefix.
fn random_key(reader: &Reader) -> io::Result<Reply> {
    let keys = reader.keys();
    let start = fastrand::u16(..).to_be_bytes();
    let mut found = Vec::new();
    // If too few keys follow the prefix, continue with the first key.
    for last in [Some(&start[..]), None] {
        keys.scan(last, &mut |key| {
            found.push(Bytes::copy_from_slice(key));
            if found.len() < RANDOM_KEYS {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        })?;
        if found.len() >= RANDOM_KEYS {
            break;
        }
    }
    Ok(fastrand::choice(found).map_or(Reply::Null, Reply::Bulk))
}

/// Rounds milliseconds to `unit`. A negative number stands for no time, and stays as it is.
fn round_time(ms: i64, unit: TimeUnit) -> i64 {
    let unit_ms = unit.ms();
    match ms {
        ..0 => ms,
        // Redis rounds to the nearest second.
        _ => ms.saturating_add(unit_ms / 2) / unit_ms,
    }
}

/// Visits up to `count` keys after `last`, and replies with the next cursor and the wanted keys.
fn scan(
    reader: &Reader,
    last: Option<&[u8]>,
    is_wanted: &dyn Fn(&[u8]) -> bool,
    count: usize,
    cursors: &Cursors,
) -> io::Result<Reply> {
    let mut found = Vec::new();
    let mut visited = 0;
    let mut bytes = 0;
    let mut stopped_at = None;
    reader.keys().scan(last, &mut |key| {
        visited += 1;
        if is_wanted(key) {
            bytes += key.len();
            found.push(Reply::Bulk(Bytes::copy_from_slice(key)));
        }
        if visited < count.min(SCANNED_MAX) && bytes < BATCH_REPLY_BYTES {
            return ControlFlow::Continue(());
        }
        stopped_at = Some(key.to_vec());
        ControlFlow::Break(())
    })?;

    // Cursor 0 tells the client that the iteration is complete.
    let cursor = stopped_at.map_or(0, |key| cursors.put(key));
    Ok(Reply::Array(vec![
        Reply::text(cursor.to_string()),
        Reply::Array(found),
    ]))
}

/// Finds the key of a cursor that another node has returned, or this one long ago.
///
/// # Errors
/// The error reply.
pub async fn find_cursor(context: &ClientContext, cursor: u64) -> Result<(), Reply> {
    let keys = query(context, || |reader: &Reader| reader.keys()).await?;
    let cursors = Arc::clone(&context.cursors);
    let found = tokio::task::spawn_blocking(move || {
        keys.scan(None, &mut |key| {
            if cursor_of(key) == cursor {
                cursors.put(key.to_vec());
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        })
    });
    if let Ok(Err(e)) = found.await {
        return Err(read_error(e));
    }
    Ok(())
}

/// Returns all matching keys of one state. Scans outside of the state machine, because it can take
/// long.
pub async fn keys(context: &ClientContext, pattern: Bytes, share: &Mutex<Share>) -> Reply {
    if let Err(error) = reserve_reply_memory(context, share, REPLY_BYTES_MAX).await {
        return error;
    }
    let keys = match query(context, || |reader: &Reader| reader.keys()).await {
        Ok(keys) => keys,
        Err(error) => return error,
    };

    let found = tokio::task::spawn_blocking(move || {
        let mut found = Vec::new();
        let mut bytes = 0;
        keys.scan(None, &mut |key| {
            if glob::matches(&pattern, key) {
                let key = Reply::Bulk(Bytes::copy_from_slice(key));
                bytes += key.bytes();
                found.push(key);
            }
            if bytes <= KEYS_BYTES_MAX {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        })?;
        if bytes > KEYS_BYTES_MAX {
            return Ok(Reply::error("too many keys for one reply; use SCAN"));
        }
        Ok(Reply::Array(found))
    });

    match found.await {
        Ok(Ok(reply)) => reply,
        Ok(Err(e)) => read_error(e),
        Err(e) => Reply::error(format!("cannot read the keys: {e}")),
    }
}

/// Reads the state machine, and converts an error into a reply.
pub async fn query<R, Q>(context: &ClientContext, query: impl Fn() -> Q) -> Result<R, Reply>
where
    R: Send + 'static,
    Q: FnOnce(&Reader) -> R + Send + 'static,
{
    context.frontend.query(query).await.map_err(frontend_error)
}

pub fn frontend_error(error: FrontendError) -> Reply {
    match error {
        FrontendError::NotLeader(leader) => redirect_to(leader.as_deref()),
        FrontendError::Unavailable(_) => Reply::error(LEADER_UNKNOWN),
        FrontendError::Request(e)
            if matches!(e.kind(), ErrorKind::Removed | ErrorKind::Stopped) =>
        {
            Reply::error("this node is no longer a member, or has stopped; use another node")
        }
        error => Reply::error(error),
    }
}

fn redirect_to(leader: Option<&NodeInfo>) -> Reply {
    let address = leader.map(|leader| PublishedAddresses::of(leader).client);
    match address.as_deref() {
        // A leader that has just moved is known by its address for nodes alone.
        None | Some("") => Reply::error(LEADER_UNKNOWN),
        Some(address) => Reply::Error(format!("TRY {address}")),
    }
}

/// Waits until the connection's `share` of the memory budget covers a reply of this many bytes.
///
/// # Errors
/// Returns the error reply if other connections do not release enough memory in time.
pub async fn reserve_reply_memory(
    context: &ClientContext,
    share: &Mutex<Share>,
    bytes: usize,
) -> Result<(), Reply> {
    // The lock cannot be held while waiting, so an empty share takes the place of this one.
    let mut own = std::mem::replace(&mut *share.lock(), context.budget.share());
    let held = own.hold(bytes).await;
    *share.lock() = own;
    if !held {
        return Err(no_memory());
    }
    Ok(())
}

pub fn no_memory() -> Reply {
    Reply::error("memory for replies is exhausted; retry later")
}

fn too_long(bytes: usize) -> Reply {
    Reply::error(format!("the values exceed {bytes} bytes; name fewer keys"))
}

/// Logs an error of reading the state machine, and returns a reply without its details.
pub fn read_error(error: io::Error) -> Reply {
    tracing::error!("cannot read the state: {error}");
    Reply::error("cannot read the state; see the log of this node")
}
