//! Replaces a damaged or lost store: the node joins its cluster again with an empty one.
//!
//! Raft allows no other way back: a store that lacks acknowledged entries or votes must not take part
//! again under its id. The leader assigns a new one, and removes the old one once this node has
//! caught up ([`JoinOptions::replaces`](raft_rocks_driver::JoinOptions::replaces)).
//!
//! Invariants:
//! 1. A store is set aside only while the other nodes have a leader. If the stores of a majority are
//!    damaged, each stays where it is.
//! 2. A store that was set aside is not opened again as a member: the [`Record`] has a later id.
//! 3. The last store with data that the others may still need is kept. It is deleted when another one is
//!    set aside, after the node has been a voter again.
//! 4. A damaged record counts as none, so it has a checksum: a wrong id in it would condemn an intact
//!    store.
//! 5. A record with peers but no store means that a replacement was interrupted, and never that the
//!    node is new.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, anyhow, bail, ensure};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use raft_rocks::tools::{self, describe};
use raft_rocks_driver::{Consistency, Node, NodeInfo, StartError, node_number};
use raft_rocks_grpc::proto::{Member, StatusResponse};
use raft_rocks_grpc::{ClusterClient, Tls};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::time::{Instant, interval, sleep};

use crate::hex::to_hex;
use crate::kv::Machine;
use crate::settings::config::{OnDamage, Settings};

/// The record's file in the data directory.
const FILE: &str = "member.toml";
/// The store that was set aside, in the data directory.
const SET_ASIDE: &str = "store.damaged";

/// Starts the first line, which has the hash of the others. Records of earlier versions lack it.
const CHECKSUM: &str = "# sha256 ";

const DAY: u64 = 24 * 60 * 60;

/// Time for the other nodes to elect a leader.
const LEADER_TICKS: u64 = 100;
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How often the record is compared with the membership.
const INTERVAL: Duration = Duration::from_secs(1);

/// Describes a node and its cluster outside of the store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The node's latest id.
    pub id: u64,
    /// The addresses of the other members.
    pub peers: Vec<String>,
    /// The id of the cluster.
    #[serde(default)]
    cluster: String,
    /// The latest id under which it was a voter, or 0 since its store was set aside.
    #[serde(default)]
    voter_id: u64,
    /// When its stores were set aside, in seconds since 1970.
    #[serde(default)]
    replaced_at: Vec<u64>,
    /// When its store was repaired, in seconds since 1970.
    #[serde(default)]
    repaired_at: Vec<u64>,
}

/// Returns the path of the record.
pub fn record_path(dir: &Path) -> PathBuf {
    dir.join(FILE)
}

impl Record {
    /// Reads the record. Without one, returns a record without id and peers.
    ///
    /// # Errors
    /// The file cannot be read or is invalid.
    pub fn read(dir: &Path) -> anyhow::Result<Self> {
        let path = record_path(dir);
        let text = match fs::read_to_string(&path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Record::default()),
            text => text.with_context(|| format!("reading {}", path.display()))?,
        };
        let invalid = || {
            format!(
                "{}: invalid; delete it if the store is intact",
                path.display()
            )
        };
        let body = match text
            .strip_prefix(CHECKSUM)
            .and_then(|rest| rest.split_once('\n'))
        {
            Some((checksum, body)) if checksum == hash(body) => body,
            Some(_) => return Err(anyhow!("wrong checksum")).with_context(invalid),
            None => &text,
        };
        toml::from_str(body).with_context(invalid)
    }

    /// Returns whether the node has been a member of a cluster with others.
    pub fn has_peers(&self) -> bool {
        !self.peers.is_empty()
    }

    /// Returns whether the store of node `id` was set aside.
    pub fn has_replaced(&self, id: u64) -> bool {
        node_number(self.id) == node_number(id) && self.id > id
    }

    /// Returns the number of repairs within the last day.
    pub fn repairs(&mut self) -> anyhow::Result<usize> {
        let now = seconds_since_1970()?;
        self.repaired_at.retain(|at| at + DAY > now);
        Ok(self.repaired_at.len())
    }

    /// Records a repair of the store in this directory.
    pub fn add_repair(mut self, dir: &Path) -> anyhow::Result<()> {
        self.repaired_at.push(seconds_since_1970()?);
        self.write(dir)
    }

    fn write(&self, dir: &Path) -> anyhow::Result<()> {
        let (path, new) = (record_path(dir), dir.join("member.toml.new"));
        let body = toml::to_string(self)?;
        let text = format!("{CHECKSUM}{}\n{body}", hash(&body));
        let write = || {
            let mut file = File::create(&new)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            fs::rename(&new, &path)?;
            File::open(dir)?.sync_all()
        };
        write().with_context(|| format!("writing {}", path.display()))
    }
}

fn hash(text: &str) -> String {
    to_hex(&Sha256::digest(text))
}

/// The store is an earlier one of its node, which has replaced it.
#[derive(Debug, thiserror::Error)]
#[error(
    "node {by} has replaced this store of node {stored}, which may lack votes; delete the store to \
     copy the data from the other members"
)]
pub struct Replaced {
    /// The node of the store.
    pub stored: u64,
    /// The node's latest id.
    pub by: u64,
}

/// Keeps the record up to date with the membership.
pub async fn keep_record(node: Node<Machine>, dir: PathBuf, tls: Option<Tls>) {
    let mut period = interval(INTERVAL);
    let mut recorded = None;
    loop {
        period.tick().await;
        let Ok(status) = node.status().await else {
            return;
        };
        let (id, membership) = (status.raft.id, status.raft.membership);
        let mut others = membership.nodes;
        if !status.removed && !others.iter().any(|member| member.id == id) {
            // A new node does not know the others yet.
            continue;
        }
        others.retain(|member| member.id != id);
        if status.removed {
            match successor(id, node.address(), &others, tls.as_ref()).await {
                Successor::None => others.clear(),
                Successor::Unknown => continue,
                Successor::Id(_) => return,
            }
        }
        let is_voter = status.raft.conf_state.get_voters().contains(&id);
        let current = Record {
            id,
            peers: others.into_iter().map(|member| member.address).collect(),
            cluster: to_hex(&membership.cluster_id),
            voter_id: if is_voter { id } else { 0 },
            replaced_at: Vec::new(),
            repaired_at: Vec::new(),
        };
        if recorded.as_ref() == Some(&current) {
            continue;
        }
        let (dir, mut record) = (dir.clone(), current.clone());
        let update = move || {
            let known = Record::read(&dir).unwrap_or_default();
            record.replaced_at = known.replaced_at;
            record.repaired_at = known.repaired_at;
            record.voter_id = record.voter_id.max(known.voter_id);
            record.write(&dir)
        };
        match tokio::task::spawn_blocking(update).await {
            Ok(Ok(())) if status.removed => return,
            Ok(Ok(())) => recorded = Some(current),
            Ok(Err(e)) => tracing::warn!(
                "a damaged store could not be replaced: {}",
                describe(e.as_ref())
            ),
            // The process ends.
            Err(_) => return,
        }
    }
}

/// Waits until the node was removed because a later store has replaced this one, which is an older copy.
pub async fn replaced_by_later_store(node: &Node<Machine>, tls: Option<&Tls>) -> Replaced {
    let mut period = interval(INTERVAL);
    loop {
        period.tick().await;
        let Ok(status) = node.status().await else {
            // The node has stopped.
            return std::future::pending().await;
        };
        if !status.removed {
            continue;
        }
        let (stored, nodes) = (status.raft.id, status.raft.membership.nodes);
        match successor(stored, node.address(), &nodes, tls).await {
            Successor::Unknown => {}
            Successor::None => return std::future::pending().await,
            Successor::Id(by) => return Replaced { stored, by },
        }
    }
}

/// The member that has replaced a removed node.
enum Successor {
    /// No member has responded.
    Unknown,
    None,
    Id(u64),
}

/// Finds the successor of the node `id` with the same address: one at another address is another machine,
/// which must not be replaced by this one.
async fn successor(id: u64, address: &str, others: &[NodeInfo], tls: Option<&Tls>) -> Successor {
    let mut found = Successor::Unknown;
    for other in others.iter().filter(|other| other.id != id) {
        let Ok(client) = ClusterClient::connect(&other.address, tls.cloned()).await else {
            continue;
        };
        let Ok(status) = client.with_timeout(RETRY_PAUSE * 10).status().await else {
            continue;
        };
        let is_later = |member: &&Member| {
            node_number(member.id) == node_number(id) && member.id > id && member.address == address
        };
        if let Some(later) = status.members.iter().find(is_later) {
            return Successor::Id(later.id);
        }
        found = Successor::None;
    }
    found
}

/// Returns whether an error means that the node's data is damaged or lost.
pub fn is_damage(error: &anyhow::Error) -> bool {
    let source = error
        .downcast_ref::<io::Error>()
        .and_then(io::Error::get_ref);
    let source = source.and_then(|source| source.downcast_ref::<raft_rocks::Error>());
    let store = error.downcast_ref().or(source);
    store.is_some_and(raft_rocks::Error::is_damage)
        || error.is::<Replaced>()
        || error.downcast_ref().is_some_and(StartError::is_damage)
}

/// Removes the store in the data directory from the page cache, so that the next read is from the disk.
pub fn forget_cached_pages(dir: &Path) {
    let directories = ["store", "store/db", "store/snapshots"].map(|name| dir.join(name));
    let logs = tools::wal_dir(&dir.join("store")).ok();
    for directory in directories.into_iter().chain(logs) {
        let files = fs::read_dir(directory).into_iter().flatten().flatten();
        for file in files.filter_map(|file| File::open(file.path()).ok()) {
            // Without success, the second open reads the same pages as the first.
            let _ = posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
        }
    }
}

/// Checks that the data can be copied from other members, and returns the node's record. This node
/// must have stopped or be removed: otherwise its own vote may keep their leader.
///
/// # Errors
/// Returns why not.
pub async fn check_replaceable(settings: &Settings) -> anyhow::Result<Record> {
    let record = check_allowed(settings)?;
    await_leader(settings, &record).await?;
    Ok(record)
}

/// Checks that settings and limits allow a replacement, and returns the node's record.
///
/// # Errors
/// Returns why not.
pub fn check_allowed(settings: &Settings) -> anyhow::Result<Record> {
    let config = &settings.config;
    ensure!(
        config.on_damage == OnDamage::Heal,
        "--on-damage refuse: the store is kept as it is"
    );
    let mut record = Record::read(&config.dir)?;
    ensure!(
        record.has_peers(),
        "the node has no other members to copy the data from"
    );
    let now = seconds_since_1970()?;
    record.replaced_at.retain(|at| at + DAY > now);
    ensure!(
        record.replaced_at.len() < settings.replacements_max,
        "the store was replaced {} times within a day; check the disk",
        record.replaced_at.len()
    );
    Ok(record)
}

/// Sets the damaged store aside, so that the next start joins the cluster with an empty one.
///
/// # Errors
/// The store cannot be replaced now, and has not changed.
pub async fn set_store_aside(settings: &Settings, damage: &str) -> anyhow::Result<()> {
    let dir = &settings.config.dir;
    let mut record = check_replaceable(settings).await?;
    let (store, kept) = (dir.join("store"), dir.join(SET_ASIDE));
    let set_aside = || -> anyhow::Result<()> {
        if kept.exists() && record.voter_id != record.id {
            // This store holds a copy, perhaps an incomplete one.
            return Ok(tools::delete(&store)?);
        }
        if kept.exists() {
            tools::delete(&kept)?;
        }
        Ok(fs::rename(&store, &kept)?)
    };
    set_aside().with_context(|| format!("setting {} aside", store.display()))?;
    record.replaced_at.push(seconds_since_1970()?);
    // The next store is incomplete until the node is a voter again.
    record.voter_id = 0;
    record.write(dir)?;
    tracing::error!(
        "the store was damaged: {damage}; the node joins its cluster again as a replacement of node \
         {} and copies the data. No committed write is lost. The damaged store is kept in {}",
        record.id,
        kept.display()
    );
    Ok(())
}

fn seconds_since_1970() -> anyhow::Result<u64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs())
}

/// Waits until the other members have a leader.
async fn await_leader(settings: &Settings, record: &Record) -> anyhow::Result<()> {
    let timeout = Duration::from_millis(LEADER_TICKS * settings.config.tick_ms);
    let deadline = Instant::now() + timeout;
    while Instant::now() < deadline {
        for peer in &record.peers {
            let client = ClusterClient::connect(peer, settings.tls.clone()).await;
            let Ok(client) = client else { continue };
            let mut client = client.with_timeout(RETRY_PAUSE * 10);
            // Unlike the status, a read proves that a majority is running.
            if client.read(Consistency::Linearizable).await.is_ok()
                && let Ok(status) = client.status().await
            {
                return check_membership(record, peer, &status);
            }
        }
        sleep(RETRY_PAUSE).await;
    }
    bail!(
        "the other members have no leader: {}; start a majority of them",
        record.peers.join(", ")
    )
}

/// Checks that this node can return to the cluster of a peer.
pub fn check_membership(
    record: &Record,
    peer: &str,
    status: &StatusResponse,
) -> anyhow::Result<()> {
    let is_this = |member: &Member| node_number(member.id) == node_number(record.id);
    ensure!(
        to_hex(&status.cluster_id) == record.cluster && status.members.iter().any(is_this),
        "the cluster of {peer} does not have this node as a member"
    );
    ensure!(
        status.replaces_members,
        "{peer} runs an earlier version, which cannot replace members; upgrade all nodes first"
    );
    Ok(())
}
