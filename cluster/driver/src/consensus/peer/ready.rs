//! The order of a Ready, from top to bottom:
//!
//! 1. [`handle_ready`](Peer::handle_ready) takes it, and holds back the messages that promise
//!    durability.
//! 2. [`submit`](Peer::submit) passes its snapshot, entries and hard state to the store as one
//!    write.
//! 3. raft continues. The other messages, confirmed reads and committed entries are output.
//! 4. The store syncs. Acknowledgements leave from its thread, and
//!    [`on_persisted`](Peer::on_persisted) follows.
//! 5. [`release_persisted`](Peer::release_persisted) notifies raft, and outputs the held messages
//!    and the snapshot.
//!
//! Invariants:
//! 1. A message that promises durability leaves only when its Ready and all earlier ones are
//!    durable. raft-rs releases a leader's messages at once, because responses to a durable vote
//!    elected it; but a single voter elects itself without any. So no message leaves in a term
//!    that is not durable: after a crash that term could have another leader and other entries.
//! 2. The whole content of a Ready is submitted before raft continues. Only a commit without
//!    entries or changes waits for the next write.
//! 3. Configuration changes reach raft in log order when they are committed. Their configuration
//!    and membership are output with the entries, so that the applier records those of its index.
//! 4. After a failed write no message leaves, and every output is an error.
//! 5. No entry is durable before the commits that raft output earlier. In raft-rs a configuration
//!    counts once it is committed. Nodes that keep the entries of two changes but forget the
//!    commits would elect a leader with the old voters, without the entries committed by the new
//!    ones.
//! 6. The commit of a configuration change is synced at once. In an idle group, a node would
//!    otherwise restart in the former configuration, whose majority may be gone.

use std::collections::BTreeMap;

use raft::Ready;
use raft::eraftpb::{Entry, EntryType, Message, MessageType, SnapshotMetadata};

use super::Peer;
use super::members::Members;
use super::output::{Acknowledge, Committed, Output};
use crate::model::{Error, LogStore, Result, bytes_of_entries, decode_change, snapshot_data};

impl<S: LogStore> Peer<S> {
    /// Handles the Readies since the last call, and returns their work.
    pub(crate) fn drain(&mut self, acknowledge: Acknowledge<'_>) -> Result<Output> {
        let drained = match self.core.failure.take() {
            Some(error) => Err(error),
            None => self.handle_readies(acknowledge),
        };
        if let Err(error) = drained {
            // The caller gets the cause only once, but every later call fails too.
            self.core.failure = Some(Error::ShutDown);
            return Err(error);
        }

        self.compaction.plan(&mut self.core, &self.followers);
        Ok(std::mem::take(&mut self.core.out))
    }

    /// Handles Readies until there is none, or until the output has enough committed entries.
    fn handle_readies(&mut self, acknowledge: Acknowledge<'_>) -> Result<()> {
        loop {
            self.release_persisted()?;
            if self.campaigns_after_replay && !self.is_replaying() {
                self.campaigns_after_replay = false;
                self.campaign();
            }

            self.has_more = self.core.raw.has_ready();
            if !self.has_more {
                return Ok(());
            }

            // The limit postpones only a Ready that would add more committed entries.
            let output_bytes = self.core.out.committed_bytes as u64;
            if output_bytes > self.core.options.committed_bytes_max && self.is_replaying() {
                return Ok(());
            }
            self.handle_ready(acknowledge)?;
        }
    }

    /// Returns whether there is more work without another input. One output has
    /// about [`committed_bytes_max`](super::PeerOptions::committed_bytes_max) of entries.
    pub fn has_more(&self) -> bool {
        self.has_more
    }

    /// Returns whether committed entries are left from the start or from the last output.
    pub(super) fn is_replaying(&self) -> bool {
        let log = &self.core.raw.raft.raft_log;
        self.has_more && log.has_next_entries_since(log.applied)
    }

    fn handle_ready(&mut self, acknowledge: Acknowledge<'_>) -> Result<()> {
        #[cfg(feature = "unreleased-raft")]
        if self.core.is_leader() {
            // raft-rs aafb07c resets the limit in `become_follower`, also at its start. It adds the
            // limit to an index, so the sum must fit.
            let limit = self.core.options.apply_unpersisted_max.min(u32::MAX.into());
            self.core
                .raw
                .raft
                .set_max_apply_unpersisted_log_limit(limit);
        }

        let mut ready = self.core.raw.ready();
        let mut messages = ready.take_messages();
        let mut held = ready.take_persisted_messages();
        // No message may leave in a term that is not durable.
        if self.core.raw.raft.term > self.persistence.durable_term() {
            held.append(&mut messages);
        }

        let read_states = ready.take_read_states();
        let committed = ready.take_committed_entries();
        let is_new_change = |entry: &Entry| {
            entry.get_entry_type() != EntryType::EntryNormal
                && entry.index > self.persistence.submitted_commit()
        };
        let must_sync = ready.must_sync() || committed.iter().any(is_new_change);
        self.submit(&ready, must_sync, held, acknowledge)?;
        self.core.raw.advance_append_async(ready);

        // The following steps change raft-rs, which is allowed only once it has the Ready back.
        self.send(messages);
        for state in read_states {
            self.reads
                .on_read_state(&mut self.core, state.index, &state.request_ctx);
        }
        self.output_committed(committed)
    }

    /// Passes a Ready to the store if it must be synced, and holds `messages` until it is durable.
    fn submit(
        &mut self,
        ready: &Ready,
        must_sync: bool,
        mut messages: Vec<Message>,
        acknowledge: Acknowledge<'_>,
    ) -> Result<()> {
        let number = ready.number();
        let snapshot = ready.snapshot().get_metadata();
        let staged = self.staged.take_if(|(index, _)| *index == snapshot.index);
        let staged = staged.map(|(_, staged)| staged);

        // Acknowledgements leave from the thread that syncs, unless they have to stay in order with
        // other messages.
        let is_acknowledgement =
            |message: &Message| message.get_msg_type() == MessageType::MsgAppendResponse;
        let acknowledgements = if must_sync && messages.iter().all(is_acknowledgement) {
            std::mem::take(&mut messages)
        } else {
            Vec::new()
        };

        // A commit alone is written with the next entries, or with an applied index.
        if must_sync {
            let on_durable = acknowledge(number, acknowledgements);
            let commit = self.core.commit();
            self.core
                .store()
                .submit_ready(ready, commit, staged, on_durable)?;
        }
        self.persistence
            .push(&self.core, ready, must_sync, messages);
        Ok(())
    }

    /// Reports that the Ready with this number is durable, or has failed.
    pub(crate) fn on_persisted(&mut self, number: u64, result: raft_rocks::Result<()>) {
        match result {
            Ok(()) => self.persistence.set_durable(number),
            Err(error) => {
                self.core.failure.get_or_insert(error.into());
            }
        }
    }

    /// Releases the messages of each Ready that is durable together with all before it.
    fn release_persisted(&mut self) -> Result<()> {
        while let Some(ready) = self.persistence.pop_durable() {
            self.core.raw.on_persist_ready(ready.number);
            self.send(ready.messages);
            if ready.snapshot.index != 0 {
                self.follow_snapshot(&ready.snapshot)?;
            }
        }
        Ok(())
    }

    /// Adopts the configuration and membership of a stored snapshot.
    fn follow_snapshot(&mut self, metadata: &SnapshotMetadata) -> Result<()> {
        self.core.raw.advance_apply_to(metadata.index);
        let membership = match self.core.store().open_snapshot()? {
            Some((_, mut reader)) => snapshot_data::read_header(&mut reader)?.membership,
            None => self.members.membership().clone(),
        };
        self.members = Members::new(
            &mut self.core,
            metadata.get_conf_state().clone(),
            membership,
        );
        self.core.out.restore = true;
        Ok(())
    }

    /// Adds messages to the output, except for the appends and snapshots that must not leave now.
    fn send(&mut self, messages: Vec<Message>) {
        for mut message in messages {
            self.priorities
                .send(&mut message, self.core.options.priority);
            if message.get_msg_type() == MessageType::MsgAppend {
                self.replication.send(&self.core, &mut message);
                let is_disk_full = self.followers.is_disk_full(message.to);
                if !self
                    .replication
                    .try_admit(&self.core, &message, is_disk_full)
                {
                    continue;
                }
            }
            if message.get_msg_type() == MessageType::MsgSnapshot {
                self.compaction.send_snapshot(&mut self.core, message);
            } else {
                self.core.out.messages.push(message);
            }
        }
    }

    /// Applies the configuration changes among committed entries, and outputs all entries for the
    /// machine.
    fn output_committed(&mut self, entries: Vec<Entry>) -> Result<()> {
        let Some(last) = entries.last().map(|entry| entry.index) else {
            return Ok(());
        };
        self.compaction.on_committed(&entries);

        let mut changes = BTreeMap::new();
        for entry in &entries {
            if let Some((change, context)) = decode_change(entry)? {
                let result = self.members.apply_change(&mut self.core, &change, context);
                self.replication.retain(self.members.conf_state());
                changes.insert(entry.index, result);
            }
        }

        // For raft an entry is applied once its configuration change is; the machine may lag.
        self.core.raw.advance_apply_to(last);
        self.core.out.committed_bytes += bytes_of_entries(&entries);
        let indexes = last + 1 - entries.len() as u64..last + 1;
        self.core.out.committed.push(Committed { indexes, changes });
        Ok(())
    }
}
