//! The locks and counters, and the history of their changes.

use prost::Message as _;
use raft_rocks_grpc::Rows;
use raft_rocks_grpc::node::{Context, MachineResult};

use crate::proto::request::Operation;
use crate::proto::{Changes, Item, Outcome, Reply, Request, Session};

/// The items by their names.
pub const ITEMS: &str = "items";
/// The changed items by the index of their command, and then by their names.
pub const CHANGES: &str = "changes";

/// The number of log indexes whose changes a watcher can still get. Like all settings of a machine,
/// it has to be the same on all members.
const HISTORY_LEN: u64 = 10_000;
/// The most log indexes in one response to a watcher.
const PAGE_LEN: u64 = 1_000;

/// Runs the operation of a request.
pub fn operate(
    request: &Request,
    session: &mut Session,
    context: &mut Context,
) -> MachineResult<Reply> {
    let name = &request.name;
    let item = match context.get(ITEMS, name)? {
        Some(row) => Item::decode(&*row)?,
        None => Item::default(),
    };
    let is_counter = item.holder == 0;

    match request.operation {
        Some(Operation::Acquire(_)) if item.value == 0 => {
            // The log index grows with each grant, also across the restore of a backup.
            let token = context.index();
            put(name, token, request.session, context);
            session.locks.push(name.clone());
            Ok(Reply::done(token))
        }
        Some(Operation::Release(_)) if item.holder == request.session => {
            delete(name, context);
            session.locks.retain(|lock| lock != name);
            Ok(Reply::done(0))
        }
        Some(Operation::Add(amount @ 1..)) if is_counter && amount <= u64::MAX - item.value => {
            let sum = item.value + amount;
            put(name, sum, 0, context);
            Ok(Reply::done(sum))
        }
        Some(Operation::Reset(_)) if is_counter => {
            delete(name, context);
            Ok(Reply::done(0))
        }
        _ => Ok(Reply::refused(Outcome::Conflict)),
    }
}

fn put(name: &str, value: u64, holder: u64, context: &mut Context) {
    let item = Item {
        name: name.to_owned(),
        value,
        holder,
        index: context.index(),
    };

    context.put(ITEMS, name, item.encode_to_vec());
    record_change(&item, context);
}

pub fn delete(name: &str, context: &mut Context) {
    let deletion = Item {
        name: name.to_owned(),
        index: context.index(),
        ..Item::default()
    };

    context.delete(ITEMS, name);
    record_change(&deletion, context);
}

/// Adds a change to the history, and deletes the changes that are too old.
fn record_change(item: &Item, context: &mut Context) {
    let key = [&item.index.to_be_bytes(), item.name.as_bytes()].concat();
    context.put(CHANGES, key, item.encode_to_vec());

    let first_kept = item.index.saturating_sub(HISTORY_LEN);
    context.delete_range(CHANGES, ..first_kept.to_be_bytes());
}

/// Returns all items, and the position that they have.
pub fn list(rows: &Rows) -> MachineResult<Changes> {
    let mut items = Vec::new();
    for row in rows.scan(ITEMS, ..)? {
        items.push(Item::decode(&*row?.1)?);
    }

    let index = rows.index();
    Ok(Changes { items, index })
}

/// Returns the next changes after a position, or `None` if that position is not in the history.
pub fn changes_after(position: u64, rows: &Rows) -> MachineResult<Option<Changes>> {
    let history = rows.index().saturating_sub(HISTORY_LEN)..=rows.index();
    if !history.contains(&position) {
        return Ok(None);
    }

    let index = rows.index().min(position + PAGE_LEN);
    let keys = (position + 1).to_be_bytes()..(index + 1).to_be_bytes();
    let mut items = Vec::new();
    for row in rows.scan(CHANGES, keys)? {
        items.push(Item::decode(&*row?.1)?);
    }
    Ok(Some(Changes { items, index }))
}
