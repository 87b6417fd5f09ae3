//! The machine, without a node.

use prost::Message as _;
use raft_rocks::RaftMachineStorage;
use raft_rocks_grpc::node::{MachineTester, RowMachine};
use raft_rocks_locks::machine::{Locks, VERSION};
use raft_rocks_locks::proto::Outcome::{self, Conflict, Done, Expired, Outdated};
use raft_rocks_locks::proto::command::Kind;
use raft_rocks_locks::proto::request::Operation::{self, Acquire, Add, Release, Reset};
use raft_rocks_locks::proto::{
    Command, Empty, EnableVersion, ExpireSession, OpenSession, RenewSession, Request,
};
use raft_rocks_testkit::{scratch, small_files};

fn encode(kind: Kind) -> Vec<u8> {
    Command { kind: Some(kind) }.encode_to_vec()
}

fn request(
    session: u64,
    number: u64,
    answered_below: u64,
    name: &str,
    operation: Operation,
) -> Kind {
    Kind::Request(Request {
        session,
        number,
        answered_below,
        name: name.into(),
        operation: Some(operation),
    })
}

/// Returns commands with their replies. The first one has the index 1.
fn script() -> Vec<(Kind, Outcome, u64)> {
    let open = Kind::Open(OpenSession { ttl_ms: 100 });
    let expire = |renewed_at| {
        Kind::Expire(ExpireSession {
            session: 1,
            renewed_at,
        })
    };

    vec![
        (open.clone(), Done, 1),
        (open, Done, 2),
        (request(1, 1, 1, "lock", Acquire(Empty {})), Done, 3),
        (request(2, 1, 1, "lock", Acquire(Empty {})), Conflict, 0),
        (request(2, 2, 1, "lock", Release(Empty {})), Conflict, 0),
        (request(2, 3, 1, "lock", Add(1)), Conflict, 0),
        // Concurrent requests arrive out of order, and one of them twice.
        (request(1, 3, 2, "counter", Add(10)), Done, 10),
        (request(1, 2, 2, "counter", Add(1)), Done, 11),
        (request(1, 3, 2, "counter", Add(10)), Done, 10),
        (request(1, 4, 4, "counter", Add(u64::MAX)), Conflict, 0),
        (request(1, 2, 2, "counter", Add(1)), Outdated, 0),
        // The first timer has missed the renewal at the index 12.
        (Kind::Renew(RenewSession { session: 1 }), Done, 1),
        (expire(1), Conflict, 0),
        (expire(12), Done, 1),
        (request(1, 4, 4, "counter", Add(1)), Expired, 0),
        (request(2, 4, 4, "lock", Acquire(Empty {})), Done, 16),
        (Kind::Enable(EnableVersion { version: 2 }), Done, 2),
        (request(2, 5, 5, "counter", Reset(Empty {})), Done, 0),
    ]
}

#[test]
fn requests_run_once_and_only_the_last_reply_of_a_live_session_remains() {
    let dir = scratch().unwrap();
    let options = small_files().with_column_families(Locks::new(VERSION).families());
    let storage = RaftMachineStorage::create(&dir, options).unwrap();
    let mut tester = MachineTester::with_storage(Locks::new(VERSION), storage.clone());

    for (kind, outcome, value) in script() {
        let reply = tester.apply(encode(kind.clone())).unwrap();
        assert_eq!((reply.outcome(), reply.value), (outcome, value), "{kind:?}");
    }

    let database = storage.store().database();
    assert_eq!(database.scan("replies", ..).unwrap().count(), 1);
}

#[test]
fn replicas_of_the_lock_service_agree() {
    let commands = Vec::from_iter(script().into_iter().map(|(kind, ..)| encode(kind)));

    let new_machine = || Locks::new(VERSION);
    MachineTester::check(new_machine, &commands, |locks, _| Ok(locks.leases.clone())).unwrap();
}

#[test]
fn leader_refuses_the_commands_that_a_member_could_not_apply() {
    let without_operation = Kind::Request(Request {
        name: "lock".into(),
        ..Request::default()
    });

    for mut command in [
        b"no command".to_vec(),
        Command::default().encode_to_vec(),
        encode(without_operation),
        encode(request(1, 1, 1, "", Add(1))),
        encode(request(1, 1, 1, "counter", Reset(Empty {}))),
        encode(Kind::Enable(EnableVersion {
            version: VERSION + 1,
        })),
    ] {
        Locks::new(VERSION).check_command(&mut command).unwrap_err();
    }
}
