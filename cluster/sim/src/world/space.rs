//! Disks that are small, or that another program has filled.

use raft::GetEntriesContext;
use raft::eraftpb::EntryType;

use super::liveness::WRITE_ELECTIONS;
use super::{Step, World};
use crate::host::DiskLimit;
use crate::ids::host_of;
use crate::network::Time;
use crate::node::Node;
use crate::store::SimStore;

/// The capacity of a small disk, in commands.
const SMALL_CAPACITY: usize = 4;
const SMALL_DISK: DiskLimit = DiskLimit {
    commands: SMALL_CAPACITY,
    until: Time::MAX,
};
const FULL_DISK: DiskLimit = DiskLimit {
    commands: 0,
    until: Time::MAX,
};

impl<S: SimStore> World<S> {
    /// Limits the disk of a node's host, or those of all hosts.
    pub(super) fn take_space(&mut self, id: u64, until: Time) {
        let commands = self.rng.usize(0..=1) * SMALL_CAPACITY;
        let limit = Some(DiskLimit { commands, until });
        if self.rng.u32(0..3) == 0 {
            self.limit_all_disks(limit);
        } else {
            self.limit_disk(id, limit);
        }
    }

    fn limit_disk(&mut self, id: u64, limit: Option<DiskLimit>) {
        self.hosts
            .entry(host_of(id))
            .and_modify(|host| host.disk_limit = limit);
    }

    pub(super) fn limit_all_disks(&mut self, limit: Option<DiskLimit>) {
        self.hosts
            .values_mut()
            .for_each(|host| host.disk_limit = limit);
    }

    /// Passes the host's disk limit to a node's log before a turn. Returns the last index of the
    /// log if the disk has no space at all.
    pub(super) fn limit_log(&self, id: u64) -> Option<u64> {
        let limit = self.hosts.get(&host_of(id))?.disk_limit;
        let in_force = limit.filter(|limit| self.now < limit.until);
        let capacity = in_force.map(|limit| limit.commands);
        let log = self.group.nodes.get(&id)?.log()?;
        log.set_capacity(capacity);
        log.last_index().ok().filter(|_| capacity == Some(0))
    }

    /// Checks that a turn has added no command to a log that was full at this index.
    pub(super) fn check_space(&self, id: u64, full_at: Option<u64>) -> Step {
        let (Some(full_at), Some(log)) = (full_at, self.group.nodes.get(&id).and_then(Node::log))
        else {
            return Ok(());
        };

        let end = log.last_index().unwrap_or(0) + 1;
        let added = log.entries(
            end.min(full_at + 1),
            end,
            None,
            GetEntriesContext::empty(false),
        );
        for entry in added.unwrap_or_default() {
            if entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty() {
                return Err((
                    "a full disk gets no commands",
                    format!("{id} writes {}", entry.index),
                ));
            }
        }
        Ok(())
    }

    /// Shrinks or fills the disks of a cluster at rest, and frees them again.
    pub(super) fn fill_the_disks(&mut self) -> Step {
        let Some(leader) = self.leader() else {
            return Ok(());
        };
        let has_quorum_without_leader = self
            .latest_configuration()
            .is_some_and(|(_, conf_state)| self.can_commit(&conf_state, |voter| voter != leader));

        match self.rng.u32(0..3) {
            0 if has_quorum_without_leader => {
                self.limit_disk(leader, Some(FULL_DISK));
                self.commit_commands(2, "a group leaves a full disk")?;
                self.count("write next to a full disk");
            }
            1 if has_quorum_without_leader => self.elect_on_full_disks(leader)?,
            // The logs of a real host share their capacity, but here each has its own.
            _ if self.group_count() == 1 => {
                self.limit_all_disks(Some(SMALL_DISK));
                self.commit_commands(
                    3 * SMALL_CAPACITY,
                    "a group compacts its log on small disks",
                )?;
                self.count("writes on small disks");
            }
            _ => {}
        }

        self.limit_all_disks(None);
        self.commit_a_write("a group takes writes when space returns")
    }

    fn commit_commands(&mut self, count: usize, rule: &'static str) -> Step {
        (0..count).try_for_each(|_| self.commit_a_write(rule))
    }

    /// Checks that a new leader commits its empty entry, after which it can confirm reads.
    fn elect_on_full_disks(&mut self, leader: u64) -> Step {
        self.limit_all_disks(Some(FULL_DISK));
        let before = self.group.checks.last_committed();
        self.take_down(&[leader])?;
        if !self.run_until(WRITE_ELECTIONS, |world| {
            world.group.checks.last_committed() > before
        })? {
            return Err(("a group elects a leader on full disks", self.describe()));
        }
        self.count("election on full disks");
        self.bring_back(&[leader])
    }
}
