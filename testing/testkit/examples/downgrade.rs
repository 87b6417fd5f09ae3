//! One run of an application on a store that another build has written. `scripts/downgrade`
//! compiles this program against the current code and the last release, and lets them take turns.
//!
//! `downgrade DIR own|borrowed closed|killed STEP...` opens or creates the store in `DIR`, and
//! compares its contents with those at the end of the previous run. It then makes each
//! [step](make_step) in all groups, and ends by a close or by SIGKILL. Each failure is a panic.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may stop"
)]

// The test kit of the release has its own version of these modules, and both builds need the same.
#[path = "../src/fixtures/contents.rs"]
mod contents;
#[path = "../src/fixtures/plain_loop.rs"]
#[expect(
    dead_code,
    unused_imports,
    reason = "the fixtures need more of this module"
)]
mod plain_loop;

use std::fs;
use std::path::Path;

use nix::sys::signal::{Signal, raise};
use raft_rocks::ErrorKind;

use self::contents::{assert_same_contents, describe};
use self::plain_loop::{Database, GROUPS_WITH_FAMILY, History, Host, Location, Replica};

fn main() {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let [dir, database, end, steps @ ..] = arguments.as_slice() else {
        panic!("usage: downgrade DIR own|borrowed closed|killed STEP...");
    };
    let database = match database.as_str() {
        "own" => Database::Own,
        "borrowed" => Database::Borrowed,
        other => panic!("unknown database {other}"),
    };

    let dir = Path::new(dir);
    let contents_file = dir.join("contents.txt");
    let host = if contents_file.exists() {
        let host = Host::open(dir, database);
        let expected = fs::read_to_string(&contents_file).unwrap();
        assert_same_contents(&describe(&host.store), &expected);
        host
    } else {
        Host::create(dir, database)
    };

    for step in steps {
        for group in 0..GROUPS_WITH_FAMILY {
            make_step(&host, group, step);
        }
    }
    fs::write(contents_file, describe(&host.store)).unwrap();

    match end.as_str() {
        "closed" => host.close(),
        "killed" => raise(Signal::SIGKILL).unwrap(),
        other => panic!("unknown end {other}"),
    }
}

fn make_step(host: &Host, group: u64, step: &str) {
    let start = || Replica::start(host, group);
    match step {
        "create" => create(host, group, 1),
        "destroy" => host.store.destroy_group(group).unwrap(),
        // The group gets another node id, another history and another location of its data.
        "recreate" => create(host, group, 2),
        // A start completes an interrupted restore or import.
        "start" => drop(start()),
        "vote" => start().vote(),
        // These entries contain at least one configuration change.
        "append" => start().append(7),
        "snapshot" => start().create_snapshot(),
        "compact" => start().compact(),
        "install" => start().install_snapshot(),
        "receive" => start().store_snapshot_and_stop(),
        "fall-back" => start_with_older_external_data(host, group),
        other => panic!("unknown step {other}"),
    }
}

fn create(host: &Host, group: u64, node: u64) {
    let location = Location::ALL[(group + node) as usize % Location::ALL.len()];
    Replica::create(host, History { group, node }, location);
}

/// Starts a group with its external data at each index back to the snapshot.
///
/// A start must have the members of its index, so a stale record of former members shows. It may
/// be refused only where the release refuses it too: before an applied configuration change.
fn start_with_older_external_data(host: &Host, group: u64) {
    let (history, location) = host.settings(group);
    if location != Location::External {
        return;
    }

    let storage = host.store.group(group).unwrap();
    let snapshot_index = storage.snapshot_metadata().unwrap().index;
    let commit_index = storage.hard_state().commit;

    for index in (snapshot_index..commit_index).rev() {
        Replica::reset_external_data(host, group, index);
        let Err(error) = Replica::try_start(host, group, history.node) else {
            continue;
        };

        let is_before_change = history.members_at(index) != history.members_at(commit_index);
        let may_be_refused = is_before_change && index != snapshot_index;
        assert!(may_be_refused, "group {group} at index {index}: {error}");
        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
    }
}
