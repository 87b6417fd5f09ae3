//! The methods that a durable machine has to implement, although the trait has defaults for them.

use std::io::{Read, Write};

use raft_rocks::RaftMachineStorage;
use raft_rocks_node::ErrorKind::InvalidInput;
use raft_rocks_node::{
    Context, DataLocation, DurableNode, MachineResult, MachineTester, NodeConfig, Result,
    StateMachine,
};

use crate::harness::counters::{FAMILY, Place};
use crate::harness::foreign::{IN_MEMORY, Stateless};
use crate::harness::own_machines::Rows;
use crate::harness::{Cluster, assert_refused};

const EXTERNAL: DataLocation = DataLocation::External { applied_index: 0 };
const HAS_DATA: &str = "StateMachine::has_data";
const HISTORY_ID: &str = "StateMachine::history_id";

/// Forwards each of the two calls, unless it has its own answer.
#[derive(Clone)]
struct Wrapper<M> {
    inner: M,
    has_data: Option<fn() -> MachineResult<bool>>,
    answers_history_id: bool,
}

impl<M> Wrapper<M> {
    fn new(inner: M) -> Self {
        Wrapper {
            inner,
            has_data: None,
            answers_history_id: false,
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the inner machine has failed")]
struct InnerError(#[source] Box<dyn std::error::Error + Send + Sync>);

impl<M: StateMachine> StateMachine for Wrapper<M> {
    type Output = M::Output;

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<M::Output> {
        self.inner.apply(command, context)
    }

    fn snapshot(&self, out: &mut dyn Write, context: &Context) -> MachineResult<()> {
        self.inner.snapshot(out, context)
    }

    fn restore(&mut self, snapshot: &mut dyn Read, context: &mut Context) -> MachineResult<()> {
        self.inner.restore(snapshot, context)
    }

    fn location(&self) -> DataLocation {
        self.inner.location()
    }

    fn has_data(&self, context: &Context) -> MachineResult<bool> {
        match self.has_data {
            Some(answer) => answer(),
            None => Ok(self.inner.has_data(context).map_err(InnerError)?),
        }
    }

    fn history_id(&self) -> Option<u64> {
        if self.answers_history_id {
            return None;
        }
        self.inner.history_id()
    }
}

type Start<M> = fn(RaftMachineStorage, NodeConfig, M) -> Result<()>;

/// Returns the result of each kind of start, on a store that suits it. Asserts that a refusal has
/// written nothing.
fn start_in_each_way<M: StateMachine + Clone>(machine: &M) -> Vec<Result<()>> {
    let mut cluster = Cluster::without_nodes(Place::Store);
    cluster.storage(4).bootstrap(([4], []), b"").unwrap();
    for id in [5, 6] {
        let config = cluster.member(id).config();
        let former = IN_MEMORY;
        DurableNode::bootstrap(cluster.storage(id), config, former, &[id]).unwrap();
    }

    let starts: [Start<M>; _] = [
        |s, c, m| DurableNode::bootstrap(s, c, m, &[1]).map(drop),
        |s, c, m| DurableNode::join(s, c, m).map(drop),
        |s, _, m| DurableNode::check_join(&s, &m),
        |s, c, m| DurableNode::adopt(s, c, m).map(drop),
        |s, c, m| DurableNode::restart(s, c, m).map(drop),
        |s, _, m| DurableNode::force_new_cluster(s, NodeConfig::new("next", 6), m, 0).map(drop),
    ];

    let mut results = Vec::new();
    for (id, start) in (1..).zip(starts) {
        let storage = cluster.storage(id);
        let config = cluster.member(id).config();
        let sequence = || storage.store().raw_database().latest_sequence_number();
        let before = sequence();

        let result = start(storage.clone(), config, machine.clone());
        assert!(result.is_ok() || sequence() == before, "{result:?}");
        results.push(result);
    }
    results
}

/// Asserts that each start names exactly the `missing` methods.
#[track_caller]
fn assert_each_start_asks_for(machine: &(impl StateMachine + Clone), missing: &[&str]) {
    for result in start_in_each_way(machine) {
        let error = result.unwrap_err();
        assert_eq!(error.kind(), InvalidInput, "{error}");
        for method in [HAS_DATA, HISTORY_ID] {
            let is_named = error.to_string().contains(method);
            assert_eq!(is_named, missing.contains(&method), "{error}");
        }
    }
}

#[test]
fn each_start_refuses_a_durable_machine_with_the_defaults() {
    assert_each_start_asks_for(&Stateless(DataLocation::Store), &[HAS_DATA]);
    assert_each_start_asks_for(&Stateless(EXTERNAL), &[HAS_DATA, HISTORY_ID]);
}

#[test]
fn each_start_refuses_a_wrapper_that_forwards_a_call_to_its_default() {
    let mut machine = Wrapper::new(Stateless(EXTERNAL));
    machine.answers_history_id = true;
    assert_each_start_asks_for(&machine, &[HAS_DATA]);

    let mut machine = Wrapper::new(Stateless(EXTERNAL));
    machine.has_data = Some(|| Ok(false));
    assert_each_start_asks_for(&machine, &[HISTORY_ID]);
}

#[test]
fn each_start_accepts_a_machine_with_the_methods_that_its_location_requires() {
    for location in [DataLocation::Memory, DataLocation::Store, EXTERNAL] {
        let mut machine = Wrapper::new(Stateless(location));
        if location != DataLocation::Memory {
            machine.has_data = Some(|| Ok(false));
        }
        machine.answers_history_id = location == EXTERNAL;

        for result in start_in_each_way(&machine) {
            result.unwrap();
        }
    }
}

#[test]
fn failure_of_has_data_stops_only_the_starts_that_need_its_answer() {
    let mut machine = Wrapper::new(Stateless(DataLocation::Store));
    machine.has_data = Some(|| Err("the data is incomplete".into()));

    let results = start_in_each_way(&machine);

    let has_started = Vec::from_iter(results.iter().map(Result::is_ok));
    assert_eq!(has_started, [true, false, false, true, true, true]);
}

#[test]
fn wrapper_of_a_row_machine_learns_of_its_rows_from_has_data() {
    let mut cluster = Cluster::without_nodes(Place::Store);
    let storage = cluster.storage(1);
    DurableNode::check_join(&storage, &Wrapper::new(Rows::idle(FAMILY))).unwrap();

    storage.batch().put(FAMILY, "key", "value").write().unwrap();

    let checked = DurableNode::check_join(&storage, &Wrapper::new(Rows::idle(FAMILY)));
    assert_refused(checked, InvalidInput, "a join would replace");
}

#[test]
fn tester_refuses_a_durable_machine_with_the_defaults() {
    let checked = MachineTester::check(|| Stateless(EXTERNAL), &["x"], |_, _| Ok(()));
    assert_refused(checked, InvalidInput, HISTORY_ID);

    let in_store = || Stateless(DataLocation::Store);
    let checked = MachineTester::check_with_families(&[FAMILY], in_store, &["x"], |_, _| Ok(()));
    assert_refused(checked, InvalidInput, HAS_DATA);
}
