//! A transport between the hosts of one process. Use `raft-rocks-driver-grpc` between processes.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};

use parking_lot::Mutex;
use raft_rocks_driver::{Host, HostOptions, Lane, Packet, SendError, StartError, Transport};

const QUEUED_PACKETS_MAX: usize = 4096;

/// A bounded queue for each address and lane, so that a slow receiver delays no other.
type Queues = HashMap<(String, Lane), SyncSender<Packet>>;

/// A network whose clones reach the same hosts.
#[derive(Clone, Default)]
pub struct LocalNetwork(Arc<Mutex<Queues>>);

impl LocalNetwork {
    /// Creates a host at the address in its options, where it replaces an earlier one.
    pub fn host(&self, options: HostOptions) -> Result<Host, StartError> {
        let address = options.address.clone();
        let host = Host::new(Arc::new(self.clone()), options)?;
        for lane in [Lane::Messages, Lane::Snapshots] {
            let (queue, packets) = sync_channel(QUEUED_PACKETS_MAX);
            self.0.lock().insert((address.clone(), lane), queue);
            let handle = host.transport_handle();
            std::thread::spawn(move || {
                for packet in packets.iter().take_while(|_| handle.is_open()) {
                    // The driver tolerates the loss of a refused packet.
                    let _ = handle.receive(packet);
                }
            });
        }
        Ok(host)
    }
}

impl Transport for LocalNetwork {
    fn send(&self, address: &str, packet: Packet) -> Result<(), SendError> {
        let queues = self.0.lock();
        let queue = queues.get(&(address.to_owned(), packet.lane()));
        match queue.ok_or(SendError::Unreachable)?.try_send(packet) {
            Ok(()) => Ok(()),
            Err(TrySendError::Full(_)) => Err(SendError::Full),
            Err(TrySendError::Disconnected(_)) => Err(SendError::Unreachable),
        }
    }
}
