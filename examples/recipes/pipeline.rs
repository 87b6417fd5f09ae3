use raft_rocks::raft::StateRole;
use raft_rocks::raft::eraftpb::Message;

use super::node::Node;
use super::support::Result;

/// The end of a submitted write, and the messages that have waited for it.
pub struct Written {
    result: raft_rocks::Result<()>,
    number: u64,
    term: u64,
    messages: Vec<Message>,
}

/// Replaces [`Node::handle_readies`] for a node that continues while its writes are synced. Each
/// start of a node needs a new pipeline, and must not get the `Written` of an earlier one.
#[derive(Default)]
pub struct Pipeline {
    pending_writes: usize,
    durable_term: u64,
}

impl Pipeline {
    /// Advances the node's clock. raft-rs requires a durable log from a node that wins an election.
    pub fn tick(&self, node: &mut Node) {
        if self.pending_writes == 0 || node.raw.raft.state == StateRole::Leader {
            node.raw.tick();
        }
    }

    /// Submits the results of all inputs. `notify` runs on a thread of the store, and sends its
    /// argument to the node's thread without blocking.
    pub fn submit_readies(
        &mut self,
        node: &mut Node,
        notify: impl Fn(Written) + Clone + Send + 'static,
    ) -> Result<()> {
        while node.raw.has_ready() {
            let mut ready = node.raw.ready();
            let (number, term) = (ready.number(), node.raw.raft.term);
            let (mut early, mut messages) =
                (ready.take_messages(), ready.take_persisted_messages());
            let is_durable = self.pending_writes == 0 && !ready.must_sync() && ready.hs().is_none();
            if is_durable {
                early.append(&mut messages);
            } else {
                // A sole voter leads before its term is durable.
                if term > self.durable_term {
                    messages.append(&mut early);
                }
                let notify = notify.clone();
                node.raw.store().submit_ready(&ready, move |result| {
                    notify(Written {
                        result,
                        number,
                        term,
                        messages,
                    });
                })?;
                self.pending_writes += 1;
            }
            // Only a snapshot blocks the node: raft-rs cannot count it as applied before it is durable.
            let has_snapshot = !ready.snapshot().is_empty();
            if has_snapshot {
                node.raw.store().wait_until_durable()?;
                node.restore()?;
            }
            let committed = ready.take_committed_entries();
            node.raw.advance_append_async(ready);
            if is_durable || has_snapshot {
                node.raw.on_persist_ready(number);
            }
            node.send(early);
            node.apply(&committed)?;
        }
        node.snapshot_and_compact()
    }

    /// Handles the end of a write. Call it in the order of the notifications, and then submit the
    /// next Readies. After an error, drop the node and open its store again.
    pub fn on_written(&mut self, node: &mut Node, written: Written) -> Result<()> {
        written.result?;
        self.pending_writes -= 1;
        self.durable_term = written.term;
        node.raw.on_persist_ready(written.number);
        node.send(written.messages);
        Ok(())
    }
}
