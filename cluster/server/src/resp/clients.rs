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
    /// Returns whether the client gets the next reply.
    pub fn takes_reply(&mut self) -> bool {
        match self {
            Silence::None => return true,
            Silence::All => {}
            Silence::Next(0 | 1) => *self = Silence::None,
            Silence::Next(left) => *left -= 1,
        }
        false
    }
}

/// Selects clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// `None`: any.
    pub ids: Option<BTreeSet<u64>>,
    /// `host:port`; `None`: any.
    pub address: Option<Bytes>,
    /// Name of the clients' token; `None`: any.
    pub user: Option<Bytes>,
    /// Whether normal clients are selected; there are no others.
    pub is_normal: bool,
}

impl Default for Wanted {
    fn default() -> Self {
        Wanted {
            ids: None,
            address: None,
            user: None,
            is_normal: true,
        }
    }
}

impl Wanted {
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

/// What a client does.
#[derive(Clone, Debug)]
struct Activity {
    name: String,
    command: &'static str,
    last: Instant,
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
        activity.last = Instant::now();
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
            last,
            protocol,
            token,
        } = self.activity.lock().clone();
        let (id, peer) = (self.id, &self.peer);
        let (age, idle) = (self.connected.elapsed().as_secs(), last.elapsed().as_secs());
        let (version, user) = (protocol.version(), name_of(token.as_ref()));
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
                last: now,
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

    /// Returns the selected clients by age.
    pub fn select(&self, wanted: &Wanted) -> Vec<Arc<Client>> {
        let clients = self.0.lock();
        let selected = clients.values().filter(|client| wanted.includes(client));
        selected.cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_ends_after_next_reply() {
        let mut silence = Silence::Next(2);
        let replies = [(); 4].map(|()| silence.takes_reply());
        assert_eq!(replies, [false, false, true, true]);
        silence = Silence::All;
        assert_eq!([(); 3].map(|()| silence.takes_reply()), [false; 3]);
    }
}
