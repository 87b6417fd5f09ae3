//! A simulated group: its nodes, its clients, and what the checks know about it.

use std::collections::BTreeMap;

use raft_rocks_driver::{DataLocation, NodeOptions};
use raft_storage_conformance::linearizability::Operation;

use super::checks::Checks;
use super::client::Client;
use super::network::Time;
use super::node::{Node, Running};
use super::store::SimStore;
use super::swarm;
use crate::ids::host_of;

pub(crate) struct Group<S: SimStore> {
    pub id: u64,
    pub nodes: BTreeMap<u64, Node<S>>,
    /// The new stores of lost nodes, until they have joined.
    pub joining: BTreeMap<u64, S>,
    pub checks: Checks,
    pub clients: Vec<Client>,
    pub history: Vec<Operation>,
    pub location: DataLocation,
    pub node_options: NodeOptions,
    pub reads_only_until: Time,
    /// The highest term with a leader.
    pub led_term: u64,
}

impl<S: SimStore> Group<S> {
    pub(crate) fn new(id: u64, rng: &mut fastrand::Rng) -> Self {
        let locations = [
            DataLocation::Memory,
            DataLocation::External { applied_index: 0 },
            DataLocation::Store,
        ];
        Group {
            id,
            nodes: BTreeMap::new(),
            joining: BTreeMap::new(),
            checks: Checks::default(),
            clients: (0..4).map(|client| Client::new(client % 2 == 0)).collect(),
            history: Vec::new(),
            location: rng.choice(locations).unwrap_or(DataLocation::Memory),
            node_options: swarm::draw(rng),
            reads_only_until: 0,
            led_term: 0,
        }
    }

    /// Returns the volatile state of a node, if the node runs.
    pub(crate) fn running(&self, id: u64) -> Option<&Running<S>> {
        self.nodes.get(&id)?.running.as_ref()
    }

    /// Returns the node that has its store on this host.
    pub(crate) fn node_on(&self, host: u64) -> Option<u64> {
        let mut nodes = self.nodes.values();
        let node = nodes.find(|node| host_of(node.id) == host && !node.is_lost)?;
        Some(node.id)
    }

    /// Returns the node that runs at this address.
    pub(crate) fn receiver(&self, address: &str) -> Option<u64> {
        let mut nodes = self.nodes.values();
        let node = nodes.find(|node| node.running.is_some() && node.address == address)?;
        Some(node.id)
    }
}
