//! The starts of nodes on stores that other nodes use, and with snapshots of any bytes.

use std::io::{Read, Write};

use raft_rocks::SnapshotReference;
use raft_rocks_node::{Context, DataLocation, MachineResult, StateMachine};

use crate::harness::group::Group;

const FAMILY: &str = "register";
const KEY: &str = "value";

/// A machine with one row in the store. A command replaces its value, which is also its snapshot.
struct Register;

impl StateMachine for Register {
    type Output = ();

    fn location(&self) -> DataLocation {
        DataLocation::Store
    }

    fn has_data(&self, context: &Context) -> MachineResult<bool> {
        Ok(context.get(FAMILY, KEY)?.is_some())
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<()> {
        context.put(FAMILY, KEY, command);
        Ok(())
    }

    fn snapshot(&self, out: &mut dyn Write, context: &Context) -> MachineResult<()> {
        let value = context.get(FAMILY, KEY)?.unwrap_or_default();
        Ok(out.write_all(&value)?)
    }

    fn restore(&mut self, snapshot: &mut dyn Read, context: &mut Context) -> MachineResult<()> {
        let mut value = Vec::new();
        snapshot.read_to_end(&mut value)?;
        context.put(FAMILY, KEY, value);
        Ok(())
    }
}

fn value(group: &Group<Register>, id: u64) -> Vec<u8> {
    group.rows(id, FAMILY).remove(0).1.into()
}

/// The reference has the index and the term of the snapshot that the joining node gets.
///
/// Regression: a value that began like an export stopped each node that joined.
#[test]
fn node_joins_and_restarts_whatever_the_bytes_of_the_snapshot() {
    let reference = SnapshotReference {
        index: 4,
        term: 2,
        ..SnapshotReference::default()
    };

    for command in [b"RRROWS is my value".to_vec(), reference.to_bytes()] {
        let mut group = Group::new(&[FAMILY]);
        group.bootstrap(1, || Register);
        group.apply(command.clone());

        group.join(2, Register);
        assert_eq!(value(&group, 2), command);
        let received = group.node(2).storage().snapshot_metadata().unwrap();
        assert_eq!((received.index, received.term), (4, 2));

        group.apply("later");
        group.restart(2, Register);
        group.wait_seconds(1);
        assert_eq!(value(&group, 2), b"later", "{:?}", group.errors);
    }
}
