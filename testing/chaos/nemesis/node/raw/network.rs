//! The messages of all groups, on the transport of the guide.

use std::collections::HashMap;
use std::sync::mpsc::{Sender, SyncSender};
use std::thread;

use raft_rocks::raft::eraftpb::Message;
use raft_rocks_node::{Envelope, MachineResult};
use raft_rocks_testkit::envelope::Wire;

use super::inputs::Input;
use crate::node::guide;
use crate::protocol::Settings;

const ENVELOPE_BYTES_MAX: u64 = 1 << 20;
const IDS_PER_GROUP: u64 = 100;

/// A member of one group. Its Raft id contains the group, so a message needs no further address:
/// 702 is the member of group 7 on node 2.
pub struct Peer {
    pub group: u64,
    pub node: u64,
}

impl Peer {
    pub fn of(id: u64) -> Self {
        Peer {
            group: id / IDS_PER_GROUP,
            node: id % IDS_PER_GROUP,
        }
    }

    pub fn id(&self) -> u64 {
        self.group * IDS_PER_GROUP + self.node
    }
}

/// Invariant: no message arrives twice, because a repeated `MsgReadIndex` can confirm a stale read.
pub struct Network {
    /// The nodes that get no messages from this one.
    pub unreachable: Vec<u64>,
    links: HashMap<u64, SyncSender<Envelope>>,
}

impl Network {
    /// Starts to pass the messages of other nodes and the requests of the nemesis to `inputs`.
    pub fn start(settings: &Settings, inputs: Sender<Input>) -> MachineResult<Self> {
        let (received, _waker) = guide::listen(settings.id, ENVELOPE_BYTES_MAX)?;
        thread::spawn(move || {
            for input in received {
                drop(inputs.send(match input {
                    guide::Input::Line(line) => Input::Line(line),
                    guide::Input::Synced | guide::Input::Dead(_) => continue,
                    guide::Input::Message(envelope) => match envelope.message() {
                        Some(message) => Input::Message(message.clone().into()),
                        None => continue,
                    },
                }));
            }
        });

        Ok(Network {
            unreachable: settings.unreachable.clone(),
            links: HashMap::new(),
        })
    }

    /// Queues the messages, but drops those for an unreachable node or a full queue.
    pub fn send(&mut self, messages: Vec<Message>) -> MachineResult<()> {
        for message in messages {
            let node = Peer::of(message.to).node;
            if !self.unreachable.contains(&node) {
                let link = self.links.entry(node).or_insert_with_key(guide::link);
                // The guide's transport carries only envelopes.
                let envelope = Envelope::from_bytes(&Wire::raft("nemesis", message).encode())?;
                drop(link.try_send(envelope));
            }
        }
        Ok(())
    }
}
