//! The connected clients, for CLIENT LIST and CLIENT KILL.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::reply::Protocol;
use crate::settings::tokens::{Token, name_of};

/// Which replies a client does not get.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Silence {
    /// It gets all replies.
    #[default]
    None,
    /// It does not get the replies to this many next commands.
    Next(u8),
    /// It gets none.
    All,
}

impl Silence {
    /// Counts one reply, which may end the silence.
    pub fn count_reply(&mut self) {
        match self {
            Silence::None | Silence::All => {}
            Silence::Next(0 | 1) => *self = Silence::None,
            Silence::Next(left) => *left -= 1,
        }
    }

    /// Returns whether the client gets the next reply.
    pub fn allows_reply(self) -> bool {
        self == Silence::None
    }
}

/// Selects clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientFilter {
    /// The ids of the clients; `None`: any.
    pub ids: Option<BTreeSet<u64>>,
    /// The address of the client, `host:port`; `None`: any.
    pub address: Option<Bytes>,
    /// Name of the clients' token; `None`: any.
    pub user: Option<Bytes>,
    /// Whether normal clients are selected; there are no others.
    pub is_normal: bool,
}

impl Default for ClientFilter {
    fn default() -> Self {
        ClientFilter {
            ids: None,
            address: None,
            user: None,
            is_normal: true,
        }
    }
}

impl ClientFilter {
    fn includes(&self, client: &Client) -> bool {
        let has_id = |ids: &BTreeSet<u64>| ids.contains(&client.id);
        let has_address = |address: &Bytes| *address == client.peer;
        let has_user = |user: &Bytes| user == name_of(client.activity.lock().token.as_ref());
        self.is_normal
            && self.ids.as_ref().is_none_or(has_id)
            && self.address.as_ref().is_none_or(has_address)
            && self.user.as_ref().is_none_or(has_user)
    }
}

/// A connected client.
#[derive(Debug)]
pub struct Client {
    pub id: u64,
    /// Its address, `host:port`.
    pub peer: String,
    connected: Instant,
    activity: Mutex<Activity>,
    /// Notified when another client ends this one.
    pub killed: Notify,
}

/// The properties of a client that change while it is connected.
#[derive(Clone, Debug)]
struct Activity {
    name: String,
    command: &'static str,
    last_command_at: Instant,
    /// Version of the protocol.
    protocol: Protocol,
    /// The token with which it has authenticated.
    token: Option<Arc<Token>>,
}

impl Client {
    /// Records a command.
    pub fn record(&self, command: &'static str) {
        let mut activity = self.activity.lock();
        activity.command = command;
        activity.last_command_at = Instant::now();
    }

    /// Returns the name that the client has given itself, or an empty one.
    pub fn name(&self) -> String {
        self.activity.lock().name.clone()
    }

    pub fn set_protocol(&self, protocol: Protocol) {
        self.activity.lock().protocol = protocol;
    }

    pub fn set_name(&self, name: String) {
        self.activity.lock().name = name;
    }

    pub fn set_token(&self, token: Option<&Arc<Token>>) {
        self.activity.lock().token = token.cloned();
    }

    /// Appends a line of CLIENT LIST.
    pub fn describe(&self, out: &mut String) {
        let Activity {
            name,
            command,
            last_command_at,
            protocol,
            token,
        } = self.activity.lock().clone();
        let Client { id, peer, .. } = self;
        let age = self.connected.elapsed().as_secs();
        let idle = last_command_at.elapsed().as_secs();
        let version = protocol.version();
        let user = name_of(token.as_ref());

        // Writing to a string cannot fail.
        let _ = writeln!(
            out,
            "id={id} addr={peer} name={name} age={age} idle={idle} flags=N db=0 cmd={command} user={user} resp={version}"
        );
    }
}

/// All connected clients.
#[derive(Debug, Default)]
pub struct Clients(Mutex<BTreeMap<u64, Arc<Client>>>);

impl Clients {
    pub fn add(&self, id: u64, peer: String) -> Arc<Client> {
        let now = Instant::now();
        let client = Arc::new(Client {
            id,
            peer,
            connected: now,
            activity: Mutex::new(Activity {
                name: String::new(),
                command: "NULL",
                last_command_at: now,
                protocol: Protocol::default(),
                token: None,
            }),
            killed: Notify::new(),
        });

        self.0.lock().insert(id, Arc::clone(&client));
        client
    }

    pub fn remove(&self, id: u64) {
        self.0.lock().remove(&id);
    }

    /// Returns the selected clients, the oldest first.
    pub fn select(&self, filter: &ClientFilter) -> Vec<Arc<Client>> {
        let clients = self.0.lock();
        let selected = clients.values().filter(|client| filter.includes(client));
        selected.cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns for each of the next replies whether the client gets it.
    fn next_replies<const N: usize>(mut silence: Silence) -> [bool; N] {
        std::array::from_fn(|_| {
            let is_allowed = silence.allows_reply();
            silence.count_reply();
            is_allowed
        })
    }

    #[test]
    fn silence_ends_after_next_reply() {
        assert_eq!(
            next_replies::<4>(Silence::Next(2)),
            [false, false, true, true]
        );
        assert_eq!(next_replies::<3>(Silence::All), [false; 3]);
    }
}
