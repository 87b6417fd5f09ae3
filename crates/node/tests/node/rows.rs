//! Machines whose rows the node snapshots and restores.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::sync_channel;
use std::thread;

use expect_test::expect;
use raft::eraftpb::ConfChangeType::AddLearnerNode;
use raft::eraftpb::{Message, MessageType};
use raft_rocks::Batch;
use raft_rocks::limits::KEY_BYTES_MAX;
use raft_rocks_node::ErrorKind::{Failed, InvalidInput};
use raft_rocks_node::{
    Context, DurableNode, Envelope, MachineResult, MachineTester, Outcome, RowMachine,
};
use raft_rocks_testkit::{Effort, brief_and_thorough};

use crate::common::{copy_live, logging, snapshot};
use crate::harness::counters::{FAMILY, Place};
use crate::harness::probe::IMPORT_MODULE;
use crate::harness::setup::{MIB, Setup};
use crate::harness::wire::envelope_of;
use crate::harness::{Cluster, Load, Node, assert_refused};

const FAMILIES: &[&str] = &["a", "b", "c"];

/// `FAMILY KEY LEN` sets a key to that many bytes of noise, and `FAMILY KEY` deletes it.
struct Tables {
    families: &'static [&'static str],
    /// The number of rows in the first family at each `reload`.
    reloads: Vec<usize>,
}

/// Returns a machine that owns the first `count` of the [`FAMILIES`].
fn tables(count: usize) -> Tables {
    Tables {
        families: &FAMILIES[..count],
        reloads: Vec::new(),
    }
}

impl RowMachine for Tables {
    type Output = ();

    fn families(&self) -> Vec<&str> {
        self.families.to_vec()
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<()> {
        match Vec::from_iter(str::from_utf8(command)?.split(' '))[..] {
            [family, key] => context.delete(family, key),
            [family, key, len] => {
                let mut value = vec![0; len.parse()?];
                fastrand::Rng::with_seed(context.index()).fill(&mut value);
                context.put(family, key, value);
            }
            _ => return Err("unknown command".into()),
        }
        Ok(())
    }

    fn reload(&mut self, context: &Context) -> MachineResult<()> {
        self.reloads
            .push(context.stored()?.scan(self.families[0], ..)?.count());
        Ok(())
    }
}

/// Returns a group whose node 3 has the key `old` in two families, and is stopped. The others have
/// deleted these keys, applied `commands`, and compacted their logs.
fn with_absent_member(commands: &[&str]) -> Cluster<Tables> {
    let mut cluster = Cluster::with_families(FAMILIES);
    cluster.setup.config.kept_entries = Some(0);
    cluster.bootstrap_with(3, || tables(3));
    cluster.apply("a old 1");
    cluster.apply("b old 1");

    cluster.stop(3);
    cluster.wait_seconds(17);
    for command in ["a old", "b old"].iter().chain(commands) {
        cluster.apply(*command);
    }
    cluster
}

fn has_rows_of_leader(cluster: &Cluster<Tables>, id: u64) -> bool {
    FAMILIES
        .iter()
        .all(|family| cluster.rows(id, family) == cluster.rows(1, family))
}

/// The member has an older version, which lacks the empty third family. The snapshot has an empty
/// key and value, and no rows of the second family.
#[test]
fn restore_replaces_all_owned_rows_and_is_followed_by_a_reload() {
    for last_command in ["a small 10", "a large 1000000"] {
        let mut cluster = with_absent_member(&["a  0", last_command]);

        cluster.restart_with(3, tables(2));
        cluster.wait_seconds(1);

        assert!(has_rows_of_leader(&cluster, 3));
        assert_eq!(cluster.node(3).machine().reloads, [1, 2]);
    }
}

/// The store refuses such a key only in the application's own writes.
#[test]
fn long_key_of_a_committed_command_is_applied_and_restored() {
    let mut cluster = Cluster::with_families(FAMILIES);
    cluster.setup.config.envelope_bytes_max = 2 * KEY_BYTES_MAX;
    cluster.bootstrap_with(1, || tables(1));
    let key = "k".repeat(KEY_BYTES_MAX as usize + 1);

    cluster.apply(format!("a {key} 1"));
    cluster.join_with(2, tables(1));
    cluster.wait_seconds(3);

    assert!(cluster.errors().is_empty(), "{:?}", cluster.errors());
    assert!(cluster.snapshot_bytes() > 0);
    assert_eq!(cluster.rows(2, "a").len(), 1);
    assert!(has_rows_of_leader(&cluster, 2));
}

#[test]
fn snapshot_with_an_unknown_family_stops_the_node_and_keeps_its_rows() {
    for command in ["c small 10", "c large 1000000"] {
        let mut cluster = with_absent_member(&[command]);
        cluster.restart_with(3, tables(2));
        cluster.wait_seconds(1);
        assert_refused(
            Err::<(), _>(cluster.member(3).failure.take().unwrap()),
            Failed,
            "\"c\"",
        );

        // The snapshot was not installed, so even the old version starts again.
        cluster.restart_with(3, tables(2));
        assert_eq!(cluster.rows(3, "b").len(), 1);

        cluster.restart_with(3, tables(3));
        cluster.wait_seconds(3);
        assert!(has_rows_of_leader(&cluster, 3));
    }
}

#[test]
fn snapshot_of_another_format_stops_the_node_and_keeps_its_rows() {
    let mut cluster = with_absent_member(&[]);
    for (data, advice) in [("RRROWS\0\x02", "version 2"), ("{}", "no export of rows")] {
        cluster.restart_with(3, tables(2));
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgSnapshot);
        message.from = 1;
        message.to = 3;
        message.set_snapshot(snapshot(99, 1, &[1, 2, 3], data));

        // The node does not look at the snapshot of an earlier term.
        message.term = 1;
        cluster.node(3).step(envelope_of(message.clone())).unwrap();

        message.term = 2;
        message.mut_snapshot().mut_metadata().term = 2;

        let envelope = envelope_of(message);
        assert_refused(cluster.node(3).step(envelope), Failed, advice);
        assert_eq!(cluster.rows(3, "a").len(), 1);
    }
}

/// The restore has four writes: the deletion, two parts of the first family, and the third family.
fn kill_after_any_write_of_a_restore_is_followed_by_a_complete_one(effort: Effort) {
    for writes in effort.choose(2..=2, 1..=4) {
        let mut cluster = with_absent_member(&["a 1 5000000", "a 2 1", "c 1 1"]);
        cluster.restart_with(3, tables(3));
        let writes_left = Cell::new(writes);
        logging::listen(move |record| {
            if record.target() == IMPORT_MODULE {
                writes_left.set(writes_left.get() - 1);
                assert_ne!(writes_left.get(), 0, "a planned panic");
            }
        });
        catch_unwind(AssertUnwindSafe(|| cluster.wait_seconds(1))).unwrap_err();

        let dir = cluster.dir(3);
        let image = dir.with_extension("killed");
        copy_live(cluster.get(3).storage().store(), &dir, &image);
        cluster.stop(3);
        raft_rocks_testkit::roll_back(&dir, &image).unwrap();
        cluster.restart_with(3, tables(3));

        assert!(has_rows_of_leader(&cluster, 3));
    }
}
brief_and_thorough!(kill_after_any_write_of_a_restore_is_followed_by_a_complete_one);

/// The job reads the rows only after 20 more commands, which the learner also gets as entries.
#[test]
fn job_writes_the_rows_from_the_time_of_its_freeze() {
    let mut cluster = Cluster::with(
        1,
        Setup {
            can_freeze: true,
            ..Setup::new(Place::Rows)
        },
    );
    cluster.propose(1);
    cluster.start(2, Node::join).unwrap();
    cluster.change(AddLearnerNode, 2);

    cluster.run(1, Load::writes(20, 2));
    assert!(cluster.finish_job(1));

    assert_eq!(cluster.count(2), 21);
}

/// The scan begins only after later commands, and after the node has stopped.
#[test]
fn pinned_reader_scans_the_state_of_its_read_on_another_thread() {
    let mut cluster = Cluster::with_families(FAMILIES);
    cluster.bootstrap_with(3, || tables(1));
    cluster.apply("a deleted 1");
    cluster.apply("a replaced 1");
    let expected = cluster.rows(1, "a");

    let read = cluster.node(2).read();
    cluster.settle();
    assert_eq!(cluster.outcome(read).unwrap(), Outcome::Readable);
    let reader = cluster.node(2).storage().store().pinned_reader();

    for command in ["a deleted", "a replaced 2", "a new 1"] {
        cluster.apply(command);
    }
    assert_ne!(cluster.rows(2, "a"), expected);
    cluster.members.clear();

    let scan = thread::spawn(move || {
        let forward = reader.scan("a", ..).unwrap().map(Result::unwrap);
        assert_eq!(Vec::from_iter(forward), expected);

        let backward = reader.scan_reverse("a", ..).unwrap().map(Result::unwrap);
        assert!(backward.eq(expected.into_iter().rev()));
        assert_eq!(reader.get("a", "new").unwrap(), None);
    });
    scan.join().unwrap();
}

/// The stored snapshot has the machine's former format, and would suit the learner otherwise.
#[test]
fn machine_with_its_own_snapshots_can_become_a_row_machine() {
    let mut cluster = Cluster::new(1, Place::Store);
    cluster.propose(1);
    cluster.start(2, Node::join).unwrap();
    cluster.lose(Envelope::is_snapshot);
    cluster.change(AddLearnerNode, 2);

    cluster.setup.place = Place::Rows;
    cluster.start(1, Node::restart).unwrap();
    cluster.start(2, Node::restart).unwrap();
    cluster.lose(|_| false);

    cluster.wait_until(|cluster| cluster.count(2) == 1);
    assert!(
        cluster
            .node(2)
            .storage()
            .store()
            .database()
            .get(FAMILY, "x")
            .unwrap()
            .is_some()
    );
}

#[test]
fn start_refuses_families_that_are_missing_or_have_an_owner() {
    let mut cluster = Cluster::<Tables>::with_families(&FAMILIES[..2]);
    let (storage, config) = cluster.open(1);
    let start = |id, machine| {
        DurableNode::bootstrap(storage.store().group(id)?, config.clone(), machine, &[1])
    };

    assert_refused(start(1, tables(0)), InvalidInput, "at least one");
    assert_refused(start(1, tables(3)), InvalidInput, "column_families");

    let owner = start(1, tables(1)).unwrap();
    assert_refused(
        start(2, tables(2)),
        InvalidInput,
        "\"a\" is claimed by group 1",
    );
    drop(owner);
    assert_refused(
        start(2, tables(2)),
        InvalidInput,
        "\"a\" belongs to group 1",
    );

    storage.store().destroy_group(1).unwrap();
    start(2, tables(2)).unwrap();
}

/// Regression: the restore of a joining group replaced the rows of a stopped one.
#[test]
fn stopped_group_keeps_its_families_after_a_reopen() {
    let mut cluster = Cluster::with_families(FAMILIES);
    cluster.bootstrap_with(1, || tables(1));
    cluster.apply("a key 1");
    let (storage, config) = cluster.open(1);
    let other = storage.store().group(7).unwrap();
    let refuse = |start: fn(_, _, _) -> raft_rocks_node::Result<DurableNode<Tables>>| {
        let result = start(other.clone(), config.clone(), tables(2));
        assert_refused(result, InvalidInput, "\"a\" belongs to group 0");
    };

    refuse(DurableNode::join);
    assert_eq!(storage.store().groups().unwrap(), [0]);

    other.initialize_with_conf_state(([1], [])).unwrap();
    refuse(DurableNode::adopt);
    refuse(|storage, config, machine| DurableNode::force_new_cluster(storage, config, machine, 0));

    let mut separate = tables(0);
    separate.families = &["b"];
    DurableNode::adopt(other.clone(), config.clone(), separate).unwrap();
    refuse(DurableNode::restart);

    let owner = DurableNode::restart(storage, config, tables(1)).unwrap();
    assert_eq!(owner.machine().reloads, [1]);
}

/// Regression: the local rows of one member became a part of its replica.
#[test]
fn restart_refuses_to_add_a_family_that_has_local_rows() {
    let mut cluster = Cluster::with_families(FAMILIES);
    cluster.bootstrap_with(1, || tables(1));
    let (storage, config) = cluster.open(1);
    let restart = |machine| DurableNode::restart(storage.clone(), config.clone(), machine);
    storage.batch().put("b", "local", "").write().unwrap();

    assert_refused(restart(tables(2)), InvalidInput, "\"b\" has local rows");
    restart(tables(1)).unwrap();

    storage.batch().delete_range("b", ..).write().unwrap();
    restart(tables(2)).unwrap();
}

const OWNED_BY_GROUP_0: &str = "\"a\" is claimed by group 0";

/// Regression: such writes were accepted, and the replicas differed.
#[test]
fn writes_to_the_families_of_a_running_node_are_refused() {
    let mut cluster = Cluster::with_families(FAMILIES);
    cluster.bootstrap_with(1, || tables(1));
    cluster.apply("a key 1");
    let rows = cluster.rows(1, "a");
    let own = cluster.node(1).storage().clone();
    let store = own.store();
    let changes: [fn(Batch) -> Batch; 3] = [
        |batch| batch.put("a", "key", "local"),
        |batch| batch.delete("a", "key"),
        |batch| batch.delete_range("a", ..),
    ];

    for storage in [own.clone(), store.group(7).unwrap()] {
        for change in changes {
            let batch = || change(storage.batch().put("b", "local", ""));
            for result in [
                batch().write(),
                batch().write_unsynced(),
                batch().submit(drop),
                batch().unchecked().submit(drop),
                store.batch().push(batch()).write(),
                store.batch().push(batch()).submit(drop),
            ] {
                assert_refused(result, InvalidInput, OWNED_BY_GROUP_0);
            }
        }

        let mut tester = MachineTester::with_storage(tables(1), storage);
        assert_refused(tester.apply("a key"), InvalidInput, OWNED_BY_GROUP_0);
    }
    assert_eq!(cluster.rows(1, "a"), rows);
    assert_eq!(cluster.rows(1, "b"), []);

    // The node still works, and holds only its own family, until it stops.
    cluster.apply("a key");
    own.batch().put("b", "local", "").write().unwrap();
    cluster.members.clear();
    own.batch().put("a", "local", "").write().unwrap();
}

/// Another thread submits rows until it is refused. Its batches are large, so that the start is
/// likely to meet one that is checked but not written.
#[test]
fn write_that_races_with_a_start_is_refused_or_precedes_the_reload() {
    const BATCH_ROWS: usize = 2000;

    for _ in 0..10 {
        let mut cluster = Cluster::<Tables>::with_families(FAMILIES);
        let (storage, config) = cluster.open(1);
        let other = storage.store().group(7).unwrap();
        let (sender, next_batch) = sync_channel(0);
        let writer = thread::spawn(move || {
            (0..20)
                .take_while(|number| {
                    let mut batch = other.batch();
                    for row in 0..BATCH_ROWS {
                        batch = batch.put("a", format!("{number} {row}"), "");
                    }
                    let _ = sender.send(());
                    batch.submit(drop).is_ok()
                })
                .count()
        });

        next_batch.into_iter().nth(1).unwrap();
        let node = DurableNode::bootstrap(storage, config, tables(1), &[1]).unwrap();

        let accepted_batches = writer.join().unwrap();
        assert_eq!(node.machine().reloads, [accepted_batches * BATCH_ROWS]);
    }
}

/// Regression: after a rollback, the node's snapshots silently lacked the rows of the new family.
#[test]
fn start_refuses_to_give_up_a_family_that_has_rows() {
    let mut cluster = Cluster::with_families(FAMILIES);
    cluster.bootstrap_with(1, || tables(3));
    cluster.apply("b key 1");

    // The older versions do not know the later families in their options either.
    cluster.setup.options.column_families.pop();
    cluster.restart_with(1, tables(2));
    cluster.setup.options.column_families.pop();
    let (storage, config) = cluster.open(1);

    assert_refused(
        DurableNode::restart(storage, config, tables(1)),
        InvalidInput,
        "no longer names",
    );
}

#[test]
fn change_of_a_family_that_the_machine_does_not_name_stops_the_node() {
    let mut cluster = Cluster::with_families(FAMILIES);
    cluster.bootstrap_with(1, || tables(1));

    cluster.node(1).propose("b key 1").unwrap();

    assert_refused(
        cluster.node(1).handle_readies(drop),
        Failed,
        "RowMachine::families",
    );
    assert_eq!(cluster.rows(1, "b"), []);
}

#[test]
fn format_is_stable_and_each_truncation_is_refused() {
    let mut cluster = Cluster::<Tables>::with_families(FAMILIES);
    let mut tester = MachineTester::with_storage(tables(3), cluster.open(1).0);
    tester.apply("b key 0").unwrap();

    let bytes = tester.snapshot().unwrap();

    let hex = String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}")));
    expect!["5252524f575300010000000000000000020162000000000000000005036b65790000000000000000000000000000000000030000000000000001"].assert_eq(&hex);
    for len in 0..bytes.len() {
        assert_refused(tester.restore(&bytes[..len]), Failed, "restore");
    }
}

#[test]
fn snapshot_of_text_is_compressed() {
    let mut cluster = Cluster::with_families(FAMILIES);
    cluster.bootstrap_with(1, || tables(1));
    cluster.apply(format!("a {} 0", "text".repeat(MIB as usize / 4)));

    cluster.join_with(2, tables(1));

    assert!(has_rows_of_leader(&cluster, 2));
    assert!(cluster.snapshot_bytes() < MIB / 10);
}

/// The third family is not the machine's, so its row does not count.
#[test]
fn join_is_refused_while_the_families_of_the_machine_have_rows() {
    let mut cluster = Cluster::<Tables>::with_families(FAMILIES);
    let (storage, config) = cluster.open(2);
    let batch = storage.batch().put("b", "key", "kept").put("c", "key", "");
    batch.write().unwrap();

    let refusal = DurableNode::join(storage.clone(), config.clone(), tables(2));

    assert_refused(refusal, InvalidInput, "family \"b\" has rows");
    let row = storage.store().database().get("b", "key").unwrap();
    assert_eq!(row.unwrap(), b"kept");

    storage.batch().delete("b", "key").write().unwrap();
    DurableNode::join(storage, config, tables(2)).unwrap();
}
