//! The process of one host in a random run: its store, its calls, and its crashes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::task::Waker;

use fastrand::Rng;
use raft_rocks::{RaftMachineStorage, RaftStore};
use raft_rocks_node::{Envelope, ErrorKind, Host, HostConfig, HostEvent, RequestId, Result};
use raft_rocks_testkit::fail_wal_writes;

use crate::common::logging;
use crate::harness::Node;
use crate::harness::counters::{FAMILY, Machine};
use crate::harness::history::{History, Request};
use crate::harness::probe::Probe;
use crate::harness::running::{notice_entry, notice_tags};
use crate::harness::setup::Setup;
use crate::harness::wire::Inspect;

/// A group without a node, through which a [`Probe`] sees the store.
const UNUSED_GROUP: u64 = 77;

/// The facts that all sites of a run share.
#[derive(Default)]
pub struct Records {
    pub histories: BTreeMap<u64, History>,
    pub events: BTreeMap<&'static str, u64>,
    /// The last entry that the histories have got from each replica, by its group and id.
    reported: BTreeMap<(u64, u64), u64>,
}

impl Records {
    pub fn new(histories: BTreeMap<u64, History>) -> Self {
        Records {
            histories,
            ..Records::default()
        }
    }

    pub fn history(&mut self, group: u64) -> &mut History {
        self.histories.get_mut(&group).unwrap()
    }

    pub fn count(&mut self, event: &'static str) {
        *self.events.entry(event).or_default() += 1;
    }

    /// Passes the newly committed entries of the node `id` to the history of its group.
    fn report_commits(&mut self, id: u64, storage: &RaftMachineStorage) {
        let group = storage.group_id();
        let commit = storage.hard_state().commit;
        let reported = self.reported.insert((group, id), commit).unwrap_or(0);

        let first = storage.log_range().start.max(reported + 1);
        if first <= commit {
            for entry in storage.read_entries(first..commit + 1, None).unwrap() {
                self.history(group).on_committed(&entry);
            }
        }
    }
}

struct Process {
    host: Host<Machine>,
    probe: Rc<Probe>,
    /// The requests without an outcome, by their groups.
    requests: BTreeMap<u64, BTreeMap<RequestId, Request>>,
    is_disk_full: bool,
    /// The syncs of the store that the probe has seen.
    noted_syncs: u64,
    /// The id and the applied index with which the state of each group was last checked.
    checked: BTreeMap<u64, (u64, u64)>,
}

pub struct Site {
    dir: PathBuf,
    setup: Setup,
    config: HostConfig,
    records: Rc<RefCell<Records>>,
    rng: Rng,
    process: Option<Process>,
}

impl Site {
    pub fn new(
        dir: PathBuf,
        setup: Setup,
        config: HostConfig,
        records: Rc<RefCell<Records>>,
        rng: Rng,
    ) -> Self {
        RaftStore::create(&dir, setup.options.clone()).unwrap();
        Site {
            dir,
            setup,
            config,
            records,
            rng,
            process: None,
        }
    }

    pub fn host(&mut self) -> Option<&mut Host<Machine>> {
        Some(&mut self.process.as_mut()?.host)
    }

    pub fn node(&self, group: u64) -> Option<&Node> {
        self.process.as_ref()?.host.get(group).ok()
    }

    /// Starts the host unless it runs. Its syncs end only when it blocks, or with [`Self::sync`].
    pub fn start(&mut self) {
        if self.process.is_some() {
            return;
        }

        let store = RaftStore::open(&self.dir, self.setup.options.clone()).unwrap();
        store.hold_syncs();
        let probe = Probe::new(store.group(UNUSED_GROUP).unwrap(), None);

        let Setup { place, ballast, .. } = self.setup;
        let can_freeze = self.rng.bool();
        let new_machine = move |_| {
            let mut machine = Machine::open(place, PathBuf::new(), ballast);
            machine.can_freeze = can_freeze;
            Ok(machine)
        };
        let mut host = Host::open(store, self.config.clone(), new_machine).unwrap();
        if self.rng.u8(..4) != 0 {
            host.set_waker(Waker::noop().clone());
        }

        for group in host.groups() {
            let node = host.get(group).unwrap();
            let mut records = self.records.borrow_mut();
            records.report_commits(node.status().id, node.storage());
            records
                .history(group)
                .check_start(node.status().id, node.storage());
        }

        probe.synced();
        self.process = Some(Process {
            host,
            probe,
            requests: BTreeMap::new(),
            is_disk_full: false,
            noted_syncs: 0,
            checked: BTreeMap::new(),
        });
    }

    /// Makes a call that blocks for a sync. Returns `None` if the host is down, or its disk has failed.
    pub fn operate(
        &mut self,
        call: impl FnOnce(&mut Host<Machine>) -> Result<()>,
    ) -> Option<Result<()>> {
        let process = self.process.as_mut()?;
        let result = call(&mut process.host);
        process.probe.synced();

        if process.is_disk_full
            && result
                .as_ref()
                .is_err_and(|e| e.kind() == ErrorKind::Failed)
        {
            self.process = None;
            return None;
        }
        Some(result)
    }

    /// Lets `begin` make a request on the node of a group, if that runs.
    pub fn request(
        &mut self,
        group: u64,
        begin: impl FnOnce(&mut Node) -> Option<(RequestId, Request)>,
    ) {
        if let Some(process) = &mut self.process
            && let Ok(node) = process.host.node(group)
        {
            let requests = process.requests.entry(group).or_default();
            requests.extend(begin(node));
        }
    }

    pub fn has_requests(&self) -> bool {
        let mut requests = self
            .process
            .iter()
            .flat_map(|process| process.requests.values());
        requests.any(|of_group| !of_group.is_empty())
    }

    pub fn step(&mut self, envelope: Envelope) {
        let Some(process) = &mut self.process else {
            return;
        };

        let group = envelope.group();
        let had_group = process.host.get(group).is_ok();
        process.host.step(envelope).unwrap();

        match process.host.get(group) {
            Ok(node) => {
                assert!(had_group, "a message has created group {group}");
                let requests = process.requests.entry(group).or_default();
                requests
                    .values_mut()
                    .for_each(|request| notice_entry(request, node));
            }
            Err(_) => self
                .records
                .borrow_mut()
                .count("messages for absent replicas"),
        }
    }

    pub fn tick(&mut self) {
        let Some(Process { host, probe, .. }) = &mut self.process else {
            return;
        };

        let election_ticks = self.config.node.raft.election_tick;
        for group in Vec::from_iter(host.groups()) {
            // raft-rs draws its election timeout without a seed.
            let node = host.node(group).unwrap();
            let timeout = self.rng.usize(election_ticks..2 * election_ticks);
            node.set_election_timeout(timeout).unwrap();

            // The next call of the host reports a failure.
            if self.rng.bool() && node.machine().end_job(|_| Ok(())) {
                let _ = node.wait_for_snapshot();
                probe.synced();
            }
        }
        host.tick();
        check_prefixes(host);
    }

    /// Ends the syncs for which the host waits, and returns whether there may have been any.
    pub fn sync(&mut self) -> bool {
        let Some(process) = &mut self.process else {
            return false;
        };
        let store = process.host.store();
        if store.stats().queued_writes == 0 {
            return false;
        }

        // The next call of the host reports a failure.
        let _ = store.batch().write();
        process.note_syncs();
        true
    }

    /// Lets the host handle its Readies, checks the results, and returns its messages.
    pub fn handle_readies(&mut self) -> Vec<Envelope> {
        let mut sent = Vec::new();
        let Some(process) = &mut self.process else {
            return sent;
        };

        let host = &mut process.host;
        let replica_of = |group| {
            let node = host.get(group).unwrap();
            (group, (node.raw().raft.id, node.storage().clone()))
        };
        let replicas = Rc::new(BTreeMap::from_iter(host.groups().map(replica_of)));

        let report_commits = {
            let replicas = Rc::clone(&replicas);
            let records = Rc::clone(&self.records);
            move || {
                for (id, storage) in replicas.values() {
                    records.borrow_mut().report_commits(*id, storage);
                }
            }
        };

        // A node logs each compaction before it deletes the entries.
        let before_compaction = report_commits.clone();
        logging::listen(move |record| {
            if record.target() == "raft_rocks_node::state::compaction" {
                before_compaction();
            }
        });

        let result = host.handle_readies(|envelope| {
            let group = envelope.group();
            if let Some(forward) = envelope.wire().header.forward {
                notice_tags(process.requests.entry(group).or_default(), &forward);
            }

            let mut records = self.records.borrow_mut();
            records
                .history(group)
                .on_sent(envelope.sender(), &envelope, &replicas[&group].1);
            sent.push(envelope);
        });
        logging::listen(|_| {});
        process.note_syncs();

        report_commits();
        match result {
            Ok(events) => process.check(events, &mut self.records.borrow_mut()),
            Err(error) => {
                assert!(process.is_disk_full && error.is_fatal(), "{error}");
                self.records.borrow_mut().count("failed writes");
                self.process = None;
            }
        }
        sent
    }

    /// Makes all writes fail until the store is opened again.
    pub fn fill_disk(&mut self) {
        if let Some(process) = &mut self.process
            && !std::mem::replace(&mut process.is_disk_full, true)
        {
            fail_wal_writes(process.host.store()).unwrap();
        }
    }

    pub fn end_faults(&mut self) {
        self.process.take_if(|process| process.is_disk_full);
        self.start();
    }

    /// Replaces the directory by its state after a kill, or after a power cut that loses some or all
    /// of the unsynced writes.
    pub fn crash(&mut self) {
        let Some(process) = self.process.take() else {
            return;
        };

        let image = self.dir.with_extension("image");
        let has_lost_writes = process
            .probe
            .write_crash_image(&self.dir, &image, |unsynced| {
                let lengths = [None, Some(unsynced.start), Some(self.rng.u64(unsynced))];
                self.rng.choice(lengths).flatten()
            });
        self.records.borrow_mut().count(match has_lost_writes {
            true => "power cuts that lost writes",
            false => "kills",
        });

        drop(process);
        raft_rocks_testkit::roll_back(&self.dir, &image).unwrap();
        std::fs::remove_dir_all(image).unwrap();
    }
}

impl Process {
    /// Lets the probe note the length of the WAL after a sync, before further writes add to it.
    fn note_syncs(&mut self) {
        let syncs = self.host.store().stats().wal_syncs;
        if std::mem::replace(&mut self.noted_syncs, syncs) != syncs {
            self.probe.synced();
        }
    }

    /// Checks the state of each node, and the events of a call.
    fn check(&mut self, events: Vec<HostEvent<(u64, u64)>>, records: &mut Records) {
        for group in self.host.groups() {
            let node = self.host.get(group).unwrap();
            let history = records.history(group);
            history.check_role(node.raw());
            History::check_own_copy(node.raw());

            let raft = &node.raw().raft;
            let (id, applied) = (raft.id, raft.raft_log.applied);
            if self.checked.insert(group, (id, applied)) != Some((id, applied)) {
                let counters = node.machine().read(&node.storage().reader());
                history.check_membership_data(id, applied, node.membership_data());
                history.check_state(node.raw(), (applied, counters));
            }
        }

        for event in events {
            let HostEvent::Ended {
                group,
                request,
                outcome,
            } = event
            else {
                panic!("{event:?}");
            };
            let request = self
                .requests
                .get_mut(&group)
                .unwrap()
                .remove(&request)
                .unwrap();

            // The replica has been destroyed since the request.
            let Ok(node) = self.host.get(group) else {
                records.count("requests of destroyed replicas");
                continue;
            };
            let applied = node.status().applied_index;
            let kind = records
                .history(group)
                .check_outcome(&request, &outcome, applied);
            if ["results", "forwarded results", "reads"].contains(&kind) {
                records.count(kind);
            }
        }
    }
}

/// Checks that each row in the store belongs to a replica of its host.
fn check_prefixes(host: &Host<Machine>) {
    let stored_groups = host.store().groups().unwrap();
    for row in host.store().database().scan(FAMILY, ..).unwrap() {
        let (key, _) = row.unwrap();
        let group = u64::from_be_bytes(*key.first_chunk().unwrap());
        assert!(
            stored_groups.contains(&group),
            "a row has the prefix of group {group}"
        );
    }
}
