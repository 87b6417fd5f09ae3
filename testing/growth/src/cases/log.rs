//! The log of one group.

use std::time::Duration;

use anyhow::Result;
use raft_rocks::raft::{RawNode, Storage};
use raft_rocks::{RaftMachineStorage, StateIndex, VerifyOnOpen, raft_config};

use crate::case::{Case, case};
use crate::clock::{mean, once, repeated};
use crate::run::{Run, entries, entry, hard_state, index, members, options};

pub const CASES: &[Case] = &[
    case("append N entries", 1000, |run| {
        let log = run.log(0)?;
        let entries = entries(0..run.n, 1);
        once(|| Ok(log.append(&entries)?))
    }),
    case("append an entry of N bytes", 65_536, |run| {
        let log = run.log(0)?;
        let mut entry = [entry(0, 1, run.n)];
        mean(20, |number| {
            entry[0].index = index(number);
            Ok(log.append(&entry)?)
        })
    }),
    case("append an entry after N", 5000, |run| {
        let log = run.log(run.n)?;
        mean(200, |number| {
            Ok(log.append(&[entry(run.n + number, 1, 0)])?)
        })
    }),
    case("replace the last of N entries", 5000, |run| {
        let log = run.log(run.n)?;
        mean(200, |number| {
            Ok(log.append(&[entry(run.n - 1, 2 + number, 0)])?)
        })
    }),
    case("replace N entries by one", 5000, |run| {
        let log = run.log(run.n)?;
        once(|| Ok(log.append(&[entry(0, 2, 0)])?))
    }),
    case("replace the last entry N times, and close", 500, |run| {
        let log = run.log(10)?;
        once(|| {
            for term in 2..run.n {
                log.append(&entries(8..10, 2 * term))?;
                log.append(&entries(8..9, 2 * term + 1))?;
            }
            Ok(log.close()?)
        })
    }),
    case("set_hard_state after N entries", 5000, |run| {
        let log = run.log(run.n)?;
        mean(200, |number| {
            Ok(log.set_hard_state(&hard_state(2 + number, 1))?)
        })
    }),
    case("commit and apply N entries", 5000, |run| {
        let log = run.log(run.n)?;
        let last = index(run.n - 1);
        once(|| Ok(log.batch().set_commit(last).set_applied(last).write()?))
    }),
    case("read N cached entries", 100, |run| {
        let log = run.log(run.n)?;
        repeated(|| Ok(log.read_entries(log.log_range(), None)?))
    }),
    case("read a cached entry of N bytes", 65_536, |run| {
        let log = run.log(0)?;
        log.append(&[entry(0, 1, run.n)])?;
        repeated(|| Ok(log.read_entries(log.log_range(), None)?))
    }),
    case("read N stored entries", 1000, |run| {
        let log = run.reopen(run.applied_log(run.n)?)?;
        repeated(|| Ok(log.read_entries(log.log_range(), None)?))
    }),
    case("read one of N stored entries", 5000, |run| {
        let log = run.reopen(run.applied_log(run.n)?)?;
        let size_of_one = 0;
        repeated(|| Ok(log.read_entries(any_index(run)..index(run.n), size_of_one)?))
    }),
    case("entry_bytes of N stored entries", 5000, |run| {
        let log = run.reopen(run.applied_log(run.n)?)?;
        repeated(|| Ok(log.entry_bytes(log.log_range())?))
    }),
    case("compact N entries", 5000, |run| {
        let log = run.applied_log(run.n)?;
        once(|| Ok(log.compact(index(run.n))?))
    }),
    case("open with N applied entries", 5000, |run| {
        run.applied_log(run.n)?.close()?;
        once(|| run.group())
    }),
    case("open with N uncommitted entries", 5000, |run| {
        run.log(run.n)?.close()?;
        once(|| run.group())
    }),
    case("close with N entries", 5000, |run| {
        let log = run.log(run.n)?;
        once(|| Ok(log.close()?))
    }),
    case("start_node with N entries", 5000, |run| {
        let log = run.log(run.n)?;
        once(|| start_node(log))
    }),
    case("write_ready with N entries", 1000, |run| {
        let mut node = start_node(run.log(0)?)?;
        node.campaign()?;
        for entry in entries(0..run.n, 1) {
            node.propose(Vec::new(), entry.data.to_vec())?;
        }
        let ready = node.ready();
        once(|| Ok(node.store().write_ready(&ready)?))
    }),
    case("term of one of N terms", 10_000, |run| {
        let log = log_of_terms(run)?;
        repeated(|| Ok(log.term(any_index(run))?))
    }),
    case("append a new term after N terms", 10_000, |run| {
        let log = log_of_terms(run)?;
        mean(200, |number| {
            let number = run.n + number;
            Ok(log.append(&[entry(number, number + 1, 0)])?)
        })
    }),
    case("compact one of N terms", 10_000, |run| {
        let log = log_of_terms(run)?;
        mean(20, |number| Ok(log.compact(index(number + 1))?))
    }),
    case("open with N terms", 10_000, |run| {
        open_terms(run, VerifyOnOpen::default())
    }),
    case("open with N terms, Full", 10_000, |run| {
        open_terms(run, VerifyOnOpen::Full)
    }),
];

fn any_index(run: &Run) -> u64 {
    index(fastrand::u64(..run.n))
}

fn start_node(log: RaftMachineStorage) -> Result<RawNode<RaftMachineStorage>> {
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    Ok(log.start_node(&raft_config(1), StateIndex::Store, &logger)?)
}

/// Returns a log of N applied entries, each of its own term, as after many failed elections.
fn log_of_terms(run: &Run) -> Result<RaftMachineStorage> {
    let log = run.log(0)?;
    let entries = Vec::from_iter((0..run.n).map(|number| entry(number, number + 1, 0)));
    log.append(&entries)?;
    log.set_hard_state(&hard_state(run.n, index(run.n - 1)))?;
    log.create_snapshot(index(run.n - 1), &members(), &[])?;
    Ok(log)
}

fn open_terms(run: &Run, verify: VerifyOnOpen) -> Result<Duration> {
    log_of_terms(run)?.close()?;
    let mut options = options();
    options.verify = verify;
    once(|| Ok(run.store_with(options)?.group(0)?))
}
