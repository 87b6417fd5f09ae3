//! The network between nodes: a proxy in front of each node's port for other nodes.
//!
//! Invariants:
//! 1. All traffic to a node passes its proxy, because nodes advertise the addresses of the proxies.
//! 2. A rule holds for one direction: the data that `from` sends over its connections to `to`.
//!    Nodes respond over their own connections, so one direction can be cut alone.
//! 3. A rule takes effect at once, on open connections too.
//! 4. A connection from an unknown process is closed.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::AbortHandle;

use crate::dialer::Dialers;

const CHUNK_BYTES: usize = 16 << 10;

/// A fault of one direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Connections are closed.
    Cut,
    /// Data does not arrive until the rule ends; connections stay open.
    Stall,
    /// Data arrives late.
    Delay(Duration),
    /// New connections lead to this address.
    Redirect(SocketAddr),
}

/// The sending and the receiving node.
pub type Direction = (usize, usize);
type Rules = BTreeMap<Direction, Rule>;

/// Returns both directions between each node of `left` and each of `right`.
pub fn between(left: &[usize], right: &[usize]) -> Vec<Direction> {
    let pairs = left.iter();
    let pairs = pairs.flat_map(|from| right.iter().map(|to| (*from, *to)));
    pairs
        .flat_map(|(from, to)| [(from, to), (to, from)])
        .collect()
}

/// Counts the traffic that rules have affected.
#[derive(Default)]
struct Effects {
    redirected: AtomicU64,
    blocked: AtomicU64,
    delayed: AtomicU64,
}

/// All proxies of a cluster.
pub struct Network {
    rules: Arc<watch::Sender<Rules>>,
    dialers: Dialers,
    effects: Arc<Effects>,
    proxies: Vec<AbortHandle>,
}

impl Drop for Network {
    fn drop(&mut self) {
        self.proxies.iter().for_each(AbortHandle::abort);
    }
}

impl Network {
    /// Creates a network without proxies.
    pub fn new(dialers: Dialers) -> Self {
        Network {
            rules: Arc::new(watch::Sender::new(Rules::new())),
            dialers,
            effects: Arc::default(),
            proxies: Vec::new(),
        }
    }

    /// Starts a proxy at `address` for node `to`, which listens at `upstream`.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub async fn proxy(
        &mut self,
        to: usize,
        address: SocketAddr,
        upstream: SocketAddr,
    ) -> io::Result<()> {
        let listener = TcpListener::bind(address).await?;
        let proxy = Proxy {
            rules: Arc::clone(&self.rules),
            dialers: self.dialers.clone(),
            effects: Arc::clone(&self.effects),
            to,
            upstream,
        };
        self.proxies
            .push(tokio::spawn(Arc::new(proxy).run(listener)).abort_handle());
        Ok(())
    }

    /// Sets the rule of these directions.
    pub fn set(&self, directions: impl IntoIterator<Item = Direction>, rule: Rule) {
        let directions: Vec<_> = directions.into_iter().collect();
        self.rules.send_modify(|rules| {
            rules.extend(directions.into_iter().map(|direction| (direction, rule)));
        });
    }

    /// Returns the number of redirected connections so far.
    pub fn redirected(&self) -> u64 {
        self.effects.redirected.load(Ordering::Relaxed)
    }

    /// Returns the number of refused connections and of dropped or stalled chunks so far.
    pub fn blocked(&self) -> u64 {
        self.effects.blocked.load(Ordering::Relaxed)
    }

    /// Returns the number of delayed chunks so far.
    pub fn delayed(&self) -> u64 {
        self.effects.delayed.load(Ordering::Relaxed)
    }

    /// Removes all rules.
    pub fn heal(&self) {
        self.rules.send_modify(Rules::clear);
    }
}

struct Proxy {
    rules: Arc<watch::Sender<Rules>>,
    dialers: Dialers,
    effects: Arc<Effects>,
    to: usize,
    upstream: SocketAddr,
}

impl Proxy {
    async fn run(self: Arc<Self>, listener: TcpListener) {
        loop {
            let Ok((stream, from)) = listener.accept().await else {
                // Without file descriptors, for instance, the next call fails at once too.
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            // Errors are expected: nodes are killed and connections cut.
            tokio::spawn(Arc::clone(&self).serve(stream, from));
        }
    }

    /// Identifies the sender of a connection, and forwards its data.
    ///
    /// Finding the sender is slow on a busy machine, so each connection has its own task. Otherwise
    /// handshakes would time out, and their repetitions would keep the accept queue full.
    async fn serve(self: Arc<Self>, stream: TcpStream, from: SocketAddr) -> io::Result<()> {
        let dialers = self.dialers.clone();
        let to = stream.local_addr()?;
        let Some(from) = tokio::task::spawn_blocking(move || dialers.find(from, to)).await? else {
            return Ok(());
        };

        let link = Link {
            direction: (from, self.to),
            rules: self.rules.subscribe(),
            effects: Arc::clone(&self.effects),
            redirect: None,
        };
        link.connect(stream, self.upstream).await
    }
}

/// A proxied connection.
#[derive(Clone)]
struct Link {
    direction: Direction,
    rules: watch::Receiver<Rules>,
    effects: Arc<Effects>,
    /// The address that the connection was redirected to.
    redirect: Option<SocketAddr>,
}

impl Link {
    fn rule(&mut self) -> Option<Rule> {
        self.rules.borrow_and_update().get(&self.direction).copied()
    }

    fn redirect_by(rule: Option<Rule>) -> Option<SocketAddr> {
        match rule {
            Some(Rule::Redirect(to)) => Some(to),
            _ => None,
        }
    }

    async fn connect(mut self, stream: TcpStream, upstream: SocketAddr) -> io::Result<()> {
        let rule = self.rule();
        if rule == Some(Rule::Cut) {
            self.effects.blocked.fetch_add(1, Ordering::Relaxed);
            return Ok(());
        }

        self.redirect = Self::redirect_by(rule);
        let other = TcpStream::connect(self.redirect.unwrap_or(upstream)).await?;
        if self.redirect.is_some() {
            self.effects.redirected.fetch_add(1, Ordering::Relaxed);
        }

        stream.set_nodelay(true)?;
        other.set_nodelay(true)?;
        let (near, near_out) = stream.into_split();
        let (far, far_out) = other.into_split();
        let back = self.clone();
        // The end of one direction closes both.
        tokio::select! {
            result = self.forward(near, far_out) => result,
            result = back.forward(far, near_out) => result,
        }
    }

    async fn forward(mut self, mut from: OwnedReadHalf, mut to: OwnedWriteHalf) -> io::Result<()> {
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            let read = tokio::select! {
                read = from.read(&mut chunk) => Some(read?),
                changed = self.rules.changed() => changed.map(|()| None).map_err(io::Error::other)?,
            };
            if !self.wait_for_permission(read.is_some()).await? {
                return Ok(());
            }
            match read.map(|read| chunk.get(..read).unwrap_or_default()) {
                Some([]) => return Ok(()),
                Some(bytes) => to.write_all(bytes).await?,
                None => {}
            }
        }
    }

    /// Waits until the rule lets pending data through. Returns `false` if the rule closes the
    /// connection.
    async fn wait_for_permission(&mut self, has_data: bool) -> io::Result<bool> {
        loop {
            let rule = self.rule();
            if has_data && matches!(rule, Some(Rule::Cut | Rule::Stall)) {
                self.effects.blocked.fetch_add(1, Ordering::Relaxed);
            }
            if rule == Some(Rule::Cut) || Self::redirect_by(rule) != self.redirect {
                return Ok(false);
            }
            match rule {
                Some(Rule::Stall) if has_data => {
                    self.rules.changed().await.map_err(io::Error::other)?;
                }
                Some(Rule::Delay(by)) if has_data => {
                    self.effects.delayed.fetch_add(1, Ordering::Relaxed);
                    tokio::time::sleep(by).await;
                    return Ok(true);
                }
                _ => return Ok(true),
            }
        }
    }
}
