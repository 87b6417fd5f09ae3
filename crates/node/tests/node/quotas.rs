//! Machines whose own files meet a full disk or quota during a snapshot.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raft_rocks_node::{Context, FrozenState, MachineResult, StateMachine};

use crate::harness::Cluster;

/// A machine without a state, whose second snapshot fails. The first one is that of the bootstrap.
#[derive(Clone)]
struct Starved {
    failure: io::ErrorKind,
    freezes: bool,
    snapshots: Arc<AtomicU64>,
}

impl Starved {
    fn write(&self) -> MachineResult<()> {
        match self.snapshots.fetch_add(1, Ordering::Relaxed) {
            1 => Err(io::Error::from(self.failure).into()),
            _ => Ok(()),
        }
    }
}

impl StateMachine for Starved {
    type Output = ();

    fn apply(&mut self, _: &[u8], _: &mut Context) -> MachineResult<()> {
        Ok(())
    }

    fn snapshot(&self, _: &mut dyn Write, _: &Context) -> MachineResult<()> {
        self.write()
    }

    fn freeze(&mut self, _: &Context) -> MachineResult<Option<FrozenState>> {
        if !self.freezes {
            return Ok(None);
        }
        let machine = self.clone();
        Ok(Some(Box::new(move |_| machine.write())))
    }

    fn restore(&mut self, _: &mut dyn Read, _: &mut Context) -> MachineResult<()> {
        Ok(())
    }
}

/// Regression: a full quota stopped the node.
#[test]
fn snapshot_is_postponed_for_a_full_disk_or_quota_and_no_other_error() {
    use io::ErrorKind::{PermissionDenied, QuotaExceeded, StorageFull};

    for (failure, is_postponed) in [
        (StorageFull, true),
        (QuotaExceeded, true),
        (PermissionDenied, false),
    ] {
        for freezes in [false, true] {
            let machine = Starved {
                failure,
                freezes,
                snapshots: Arc::default(),
            };
            let mut cluster = Cluster::with_families(&[]);
            cluster.bootstrap_with(1, || machine.clone());

            cluster.join_with(2, machine.clone());
            cluster.wait_seconds(10);

            let has_joined = cluster.node(2).storage().applied_index() > 0;
            assert_eq!(
                has_joined,
                is_postponed,
                "{failure}: {:?}",
                cluster.errors()
            );
            assert_eq!(cluster.errors().is_empty(), is_postponed, "{failure}");
        }
    }
}
