//! The adapter for openraft 0.9, with its default codec.

use std::io::Cursor;
use std::ops::Range;
use std::time::Duration;

use anyhow::Result;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::{
    CommittedLeaderId, Entry, EntryPayload, LogId, RaftLogReader, RaftTypeConfig, Vote,
};
use raft_rocks_openraft::LogStorage;

use crate::case::{Case, case};
use crate::clock::{mean, once, repeated};
use crate::run::{Run, VALUE_LEN, noise};

openraft::declare_raft_types!(Texts: D = String, R = ());
openraft::declare_raft_types!(Vectors: D = Vec<u8>, R = ());

pub const CASES: &[Case] = &[
    case("append a String of N bytes", 65_536, |run| {
        append_one::<Texts>(run, text(run.n))
    }),
    case("append a Vec<u8> of N bytes", 65_536, |run| {
        append_one::<Vectors>(run, noise(run.n))
    }),
    case("read a String of N bytes", 65_536, |run| {
        read_one::<Texts>(run, text(run.n))
    }),
    case("read a Vec<u8> of N bytes", 65_536, |run| {
        read_one::<Vectors>(run, noise(run.n))
    }),
    case("append N entries", 1000, |run| {
        let mut log = log(run, 0)?;
        let entries = entries(0..run.n, &text(VALUE_LEN));
        once(|| wait(log.blocking_append(entries)))
    }),
    case("read N entries", 100, |run| {
        let mut log = log(run, run.n)?;
        repeated(|| wait(log.try_get_log_entries(..)))
    }),
    case("get_log_state of N entries", 2000, |run| {
        let mut log = log(run, run.n)?;
        repeated(|| wait(log.get_log_state()))
    }),
    case("save_vote after N entries", 2000, |run| {
        let mut log = log(run, run.n)?;
        mean(200, |term| wait(log.save_vote(&Vote::new(term, 1))))
    }),
    case("save and read the commit of N entries", 2000, |run| {
        let mut log = log(run, run.n)?;
        mean(20, |index| {
            wait(log.save_committed(Some(log_id(index))))?;
            wait(log.read_committed())
        })
    }),
    case("truncate N entries", 2000, |run| {
        let mut log = log(run, run.n)?;
        once(|| wait(log.truncate(log_id(0))))
    }),
    case("purge N entries", 2000, |run| {
        let mut log = log(run, run.n)?;
        once(|| wait(log.purge(log_id(run.n - 1))))
    }),
    case("open with N entries", 2000, |run| {
        let store = log(run, run.n)?.store().clone();
        store.close()?;
        once(|| Ok(LogStorage::<Texts>::new(run.group()?)?))
    }),
];

/// The types of an application with openraft's own entries.
trait Types: RaftTypeConfig<NodeId = u64, Entry = Entry<Self>, D: Clone> {}

impl Types for Texts {}
impl Types for Vectors {}

/// Runs a call of the adapter on this thread.
fn wait<T, E: Into<anyhow::Error>>(call: impl Future<Output = Result<T, E>>) -> Result<T> {
    futures_executor::block_on(call).map_err(Into::into)
}

fn text(len: u64) -> String {
    String::from_iter((0..len).map(|_| fastrand::alphanumeric()))
}

fn log_id(index: u64) -> LogId<u64> {
    LogId::new(CommittedLeaderId::new(1, 1), index)
}

fn entries<C: Types>(indexes: Range<u64>, command: &C::D) -> Vec<Entry<C>> {
    let entry = |index| Entry {
        log_id: log_id(index),
        payload: EntryPayload::Normal(command.clone()),
    };
    indexes.map(entry).collect()
}

/// Returns a log with `len` entries of the usual size.
fn log(run: &Run, len: u64) -> Result<LogStorage<Texts>> {
    let mut log = LogStorage::new(run.group()?)?;
    wait(log.blocking_append(entries(0..len, &text(VALUE_LEN))))?;
    Ok(log)
}

fn append_one<C: Types>(run: &Run, command: C::D) -> Result<Duration> {
    let mut log = LogStorage::<C>::new(run.group()?)?;
    let mut entries = entries::<C>(0..20, &command).into_iter();
    mean(20, |_| wait(log.blocking_append(entries.next())))
}

fn read_one<C: Types>(run: &Run, command: C::D) -> Result<Duration> {
    let mut log = LogStorage::<C>::new(run.group()?)?;
    wait(log.blocking_append(entries::<C>(0..1, &command)))?;
    repeated(|| wait(log.try_get_log_entries(..)))
}
