//! Corrupt hosts, which gather reports from the other members and follow the driver's [`remedy`].
//!
//! The simulation keeps the data of a corrupt store, so a repair only reopens it. The checks before
//! a replacement read the stores, and use neither the reports nor the remedy.

use std::collections::BTreeMap;

use raft_rocks_driver::core::Input;
use raft_rocks_driver::recovery::{
    Corruption, GroupReports, Limits, Remedy, Report, Situation, Tried, remedy,
};
use raft_rocks_driver::{Consistency, GroupId};

use super::event::{Event, FollowUp};
use super::{REST_TIMEOUT, Step, World};
use crate::checks::Broken;
use crate::group::Group;
use crate::host::Recovery;
use crate::ids::host_of;
use crate::network::{MILLISECOND, Time};
use crate::node::{Caller, Downtime, Node};
use crate::store::SimStore;

/// The obstacles after which an operator repairs the store.
const OBSTACLES_MAX: u32 = 16;

impl<S: SimStore> World<S> {
    fn recovery(&mut self, host: u64) -> Option<&mut Recovery> {
        self.hosts.get_mut(&host)?.recovery.as_mut()
    }

    /// Returns since when the host of a node knows of corruption.
    fn corrupt_since(&self, id: u64) -> Option<Time> {
        Some(self.hosts.get(&host_of(id))?.recovery.as_ref()?.since)
    }

    pub(super) fn is_corrupt(&self, id: u64) -> bool {
        self.corrupt_since(id).is_some()
    }

    /// Corrupts the host of a node, and sometimes corrupts or crashes another one.
    pub(super) fn corrupt(&mut self, id: u64) -> Result<bool, Broken> {
        if self.is_corrupt(id) {
            return Ok(false);
        }

        let other = self
            .any_running()
            .filter(|other| *other != id && !self.is_corrupt(*other));
        self.corrupt_host(id)?;
        match (other, self.rng.u32(0..4)) {
            (Some(other), 0) => {
                self.count("two hosts corrupt");
                self.corrupt_host(other)?;
                self.request_reports(host_of(other))?;
            }
            (Some(other), 1) => {
                self.count("corruption with a host down");
                self.crash_host(other, Downtime::Long)?;
            }
            _ => {}
        }
        self.request_reports(host_of(id))?;
        Ok(true)
    }

    fn corrupt_host(&mut self, id: u64) -> Step {
        let kinds = [
            Corruption::Latent,
            Corruption::AtStart,
            Corruption::WhileRunning,
            Corruption::Unusable,
        ];
        let corruption = self.rng.choice(kinds).unwrap_or(Corruption::Latent);
        let recovery = Recovery {
            corruption,
            since: self.now,
            stopped: (corruption != Corruption::Latent).then_some(self.group.id),
            is_closed: false,
            tried: Tried::default(),
            limits: Limits {
                is_enabled: self.rng.u32(0..16) != 0,
                repairs_left: self.rng.usize(0..3),
                replacements_left: self.rng.usize(0..16),
            },
            asked_at: 0,
            reports: BTreeMap::new(),
            obstacles: 0,
        };
        self.host(id).recovery = Some(recovery);

        let host = host_of(id);
        self.note(|| format!("host {host} is corrupt: {corruption:?}"));
        self.set_stores_corrupt(host, true)?;
        match corruption {
            Corruption::Latent => Ok(()),
            Corruption::AtStart => self.close(host),
            Corruption::WhileRunning | Corruption::Unusable => self.crash(id, Downtime::Short),
        }
    }

    fn set_stores_corrupt(&mut self, host: u64, is_corrupt: bool) -> Step {
        self.on_host(host, |world, id| {
            if let Some(store) = world.group.nodes.get(&id).and_then(Node::log) {
                store.set_corrupt(is_corrupt);
            }
            Ok(())
        })
    }

    fn close(&mut self, host: u64) -> Step {
        if let Some(recovery) = self.recovery(host) {
            recovery.is_closed = true;
        }
        self.crash_host(host, Downtime::Short)
    }

    /// Asks every node that the host can reach for a linearizable read.
    fn request_reports(&mut self, host: u64) -> Step {
        let runs = |group: &Group<S>| {
            let node = group.node_on(host).and_then(|id| group.nodes.get(&id));
            node.is_some_and(|node| node.running.is_some())
        };
        let asked_at = self.now;
        let is_serving = self.groups().any(runs);
        if let Some(recovery) = self.recovery(host) {
            recovery.asked_at = asked_at;
            recovery.reports = BTreeMap::new();
            recovery.is_closed |= !is_serving && recovery.corruption != Corruption::Latent;
        }

        let at = self.now + self.rng.u64(10 * MILLISECOND..150 * MILLISECOND);
        self.schedule(at, Event::Decide { host });
        self.on_host(host, |world, _| {
            let ids: Vec<u64> = world.group.nodes.keys().copied().collect();
            for id in ids {
                if world.is_paused(id) || world.network.is_cut(host, id) {
                    continue;
                }
                let read = |number| Input::Read(Consistency::Linearizable, number);
                world.enqueue_with(id, read, Caller::Recovery { host, asked_at });
                world.run_turns(id)?;
            }
            Ok(())
        })
    }

    /// Sends the report of a node that has served its read.
    pub(super) fn report_to(&mut self, host: u64, asked_at: Time, id: u64) {
        let running = self.running(id);
        let status = running.map(|running| running.replica.status());
        let Some(status) =
            status.filter(|status| !status.removed && !self.network.is_cut(id, host))
        else {
            return;
        };

        let group = self.group.id;
        let is_intact = !self.is_corrupt(id);
        if let Some(recovery) = self
            .recovery(host)
            .filter(|recovery| recovery.asked_at == asked_at)
        {
            let report = Report::new(&status.raft, is_intact);
            recovery.reports.entry(group).or_default().push(report);
        }
    }

    /// Asks for the next step of a corrupt host, and takes it.
    pub(super) fn decide(&mut self, host: u64) -> Step {
        let Some(remedy) = self.remedy_for(host) else {
            return Ok(());
        };
        self.note(|| format!("host {host}: {remedy:?}"));
        let remedy_helps = self.rng.u32(0..5) == 0;
        let Some(recovery) = self.recovery(host) else {
            return Ok(());
        };

        match remedy {
            Remedy::Replace => return self.replace_host(host),
            Remedy::Reread | Remedy::Repair | Remedy::Verify if remedy_helps => {
                self.count("corrupt store repaired");
                return self.reopen(host);
            }
            Remedy::Reread => recovery.tried.reread = true,
            Remedy::Repair => recovery.tried.repair = true,
            Remedy::Verify => recovery.tried.verify = true,
            Remedy::Close => {
                self.count("corrupt host closed");
                self.close(host)?;
            }
            Remedy::KeepRunning(_) | Remedy::Refuse(_) => {
                recovery.obstacles += 1;
                if recovery.obstacles > OBSTACLES_MAX {
                    return self.reopen(host);
                }
                self.count(match remedy {
                    Remedy::Refuse(_) => "replacement refused",
                    _ => "corrupt host keeps running",
                });
            }
        }
        self.request_reports(host)
    }

    fn remedy_for(&self, host: u64) -> Option<Remedy> {
        let recovery = self.hosts.get(&host)?.recovery.as_ref()?;
        let describe = |group: &Group<S>| {
            let id = group.node_on(host)?;
            let running = group.nodes.get(&id)?.running.as_ref();
            Some(GroupReports {
                group: GroupId(group.id),
                id: Some(id),
                has_ended: false,
                conf_state: running
                    .map(|running| running.replica.peer().members.conf_state().clone()),
                reports: recovery.reports.get(&group.id).cloned().unwrap_or_default(),
            })
        };

        let mut groups: Vec<_> = self.groups().filter_map(describe).collect();
        groups.sort_by_key(|known| known.group);
        Some(remedy(&Situation {
            corruption: recovery.corruption,
            is_serving: !recovery.is_closed,
            tried: recovery.tried,
            limits: recovery.limits,
            groups: &groups,
        }))
    }

    fn reopen(&mut self, host: u64) -> Step {
        self.note(|| format!("host {host} is intact again"));
        self.host(host).recovery = None;
        self.set_stores_corrupt(host, false)?;
        self.on_host(host, Self::start)
    }

    fn replace_host(&mut self, host: u64) -> Step {
        let asked_at = self.recovery(host).map_or(0, |recovery| recovery.asked_at);
        let mut groups = 0;
        self.on_host(host, |world, id| {
            groups += 1;
            world.check_replaceable(id, asked_at)?;
            world.replace_store(id)
        })?;
        self.host(host).recovery = None;

        self.count("corrupt store replaced");
        // The others may forget their last commits.
        self.schedule_follow_up(0..100, FollowUp::CrashAll);
        if groups > 1 {
            self.count("store of several groups replaced");
        }
        Ok(())
    }

    /// Checks that a group can do without the store of a node. Corruption after the request for
    /// reports is a second fault, of which the host cannot know.
    fn check_replaceable(&self, lost: u64, asked_at: Time) -> Step {
        let nodes = &self.group.nodes;
        let checks = &self.group.checks;
        if nodes.get(&lost).is_some_and(|node| node.running.is_some()) {
            return Err(("only a closed store is replaced", format!("{lost} runs")));
        }

        let remains = |id: u64| id != lost && nodes.get(&id).is_some_and(|node| !node.is_lost);
        let is_intact =
            |id: u64| remains(id) && self.corrupt_since(id).is_none_or(|since| since > asked_at);

        // A log that has the last committed entry has all earlier ones.
        if let Some((index, term)) = checks.last_committed_entry() {
            let has = |node: &Node<S>| {
                let durable = node.durable_term(index).filter(|_| remains(node.id));
                durable.is_some_and(|found| found.is_none_or(|found| found == term))
            };
            if !nodes.values().any(has) {
                let found = format!("only {lost} has entry {index}");
                return Err(("a replaced store holds no last copy", found));
            }
        }

        match checks.latest_configuration() {
            Some((_, conf_state)) if !self.can_commit(conf_state, is_intact) => {
                let found = format!("{lost} is replaced in {conf_state:?}\n{}", self.describe());
                Err(("a replaced store leaves an intact quorum", found))
            }
            _ => Ok(()),
        }
    }

    /// Runs until no host is corrupt.
    pub(super) fn finish_recoveries(&mut self) -> Step {
        let deadline = self.now + REST_TIMEOUT;
        while self.hosts.values().any(|host| host.recovery.is_some()) {
            if self.now > deadline {
                return Err(("every recovery ends", self.describe()));
            }
            self.next_event()?;
        }
        Ok(())
    }
}
