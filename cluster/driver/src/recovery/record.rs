//! The file next to the store that lists its groups and their members.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::error::{RecoveryError, Result, blocking};
use crate::model::identity::Identity;
use crate::model::ids::{GroupId, NodeId};
use crate::model::membership::NodeInfo;

const FILE: &str = "member.toml";
/// The prefix of the file's first line, which has the hash of the other lines.
const CHECKSUM: &str = "# sha256 ";
const DAY_SECONDS: u64 = 24 * 60 * 60;

/// The reason why a group no longer needs its replica on this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Ending {
    /// The group has committed the removal of the node.
    Removed,
    /// The application has begun to destroy the replica.
    Destroying,
}

/// The node of one group. The default describes a group that has not been joined yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct GroupRecord {
    /// The node's latest id, or 0.
    pub id: NodeId,
    /// The addresses of the other members.
    pub peers: Vec<String>,
    /// The id of the cluster in hexadecimal digits.
    pub cluster: String,
    /// The latest id under which the node was a voter, or 0 since its store was set aside.
    pub voter_id: NodeId,
    /// An index that the node had applied when it first recorded other voters; `None` while there
    /// are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared_at: Option<u64>,
    /// The reason why the replica has ended, if it has. `peers` is empty then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ending: Option<Ending>,
}

impl GroupRecord {
    /// Describes the node `id` among `members`.
    pub fn new(id: NodeId, cluster_id: &[u8], members: &[NodeInfo]) -> Self {
        let others = members
            .iter()
            .filter(|member| member.id.number() != id.number());
        GroupRecord {
            id,
            peers: others.map(|member| member.address.clone()).collect(),
            cluster: to_hex(cluster_id),
            ..GroupRecord::default()
        }
    }

    /// Ends the replica, so that it neither prevents a replacement of the store nor returns after
    /// one.
    pub fn end(&mut self, ending: Ending) {
        self.peers.clear();
        self.ending = Some(ending);
    }

    /// Returns whether the node has been a member of a cluster with others.
    pub fn has_peers(&self) -> bool {
        self.id != 0 && !self.peers.is_empty()
    }

    /// Returns whether the node is the only member of its cluster, so that its store has the only
    /// copy of the data.
    pub fn is_alone(&self) -> bool {
        self.id != 0 && self.peers.is_empty() && self.ending.is_none()
    }

    /// Returns the id of the cluster, which is empty if it is unknown.
    pub fn cluster_id(&self) -> Vec<u8> {
        let byte = |digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 16).ok();
        self.cluster.as_bytes().chunks(2).filter_map(byte).collect()
    }

    /// Returns whether this is the node with this identity.
    pub fn describes(&self, stored: &Identity) -> bool {
        self.id == stored.node_id && self.cluster_id() == stored.cluster_id
    }

    /// Returns whether this node has replaced the store with this identity.
    pub fn has_replaced(&self, stored: &Identity) -> bool {
        self.cluster == to_hex(&stored.cluster_id)
            && self.id.number() == stored.node_id.number()
            && self.id > stored.node_id
    }

    /// Returns whether the node has been a voter with its current store, which has therefore caught
    /// up.
    pub fn was_voter(&self) -> bool {
        self.id != 0 && self.voter_id == self.id
    }
}

/// The state of a host outside of its store.
///
/// Invariants:
/// 1. The record lists every group that can hold anything: a group is listed durably before its
///    first write, and until its destruction is durable. Only the store can complete a record that
///    was lost.
/// 2. A store that was set aside is not opened again as a member: the record has a later id.
/// 3. If a recorded group with peers is missing from the store, it has lost its replica, and is
///    never bootstrapped.
/// 4. The file has a checksum, because a wrong id could make an intact store look replaced. A
///    corrupt record is ignored, and is overwritten only by one that was completed from the store.
/// 5. A replica counts as removed only if its group has retired the recorded id. A member that
///    merely lacks this id may lag behind its join.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Record {
    pub groups: BTreeMap<GroupId, GroupRecord>,
    /// When stores were set aside, in seconds since 1970.
    pub replaced_at: Vec<u64>,
    /// When the store was repaired or verified.
    pub repaired_at: Vec<u64>,
}

/// The layout of the file. The keys of a TOML table are strings.
#[derive(Serialize, Deserialize)]
struct Layout {
    replaced_at: Vec<u64>,
    repaired_at: Vec<u64>,
    groups: BTreeMap<String, GroupRecord>,
}

impl Record {
    fn parse(text: &str) -> Result<Self, String> {
        let checked = text
            .strip_prefix(CHECKSUM)
            .and_then(|rest| rest.split_once('\n'));
        let body = match checked {
            Some((checksum, body)) if checksum == hash(body) => body,
            Some(_) => return Err("wrong checksum".to_owned()),
            None => return Err("no checksum".to_owned()),
        };

        let layout: Layout = toml::from_str(body).map_err(|e| e.message().to_owned())?;
        let mut groups = BTreeMap::new();
        for (name, group) in layout.groups {
            let id = name.parse().map_err(|_| format!("invalid group {name}"))?;
            groups.insert(id, group);
        }
        Ok(Record {
            groups,
            replaced_at: layout.replaced_at,
            repaired_at: layout.repaired_at,
        })
    }

    fn into_text(self) -> io::Result<String> {
        let layout = Layout {
            replaced_at: self.replaced_at,
            repaired_at: self.repaired_at,
            groups: self
                .groups
                .into_iter()
                .map(|(id, group)| (id.to_string(), group))
                .collect(),
        };
        let body = toml::to_string(&layout).map_err(io::Error::other)?;
        Ok(format!("{CHECKSUM}{}\n{body}", hash(&body)))
    }

    /// Lists a group of the store. A record that knows the same node or a later one stays as it is.
    pub fn learn(&mut self, group: GroupId, stored: GroupRecord) {
        let known = self.groups.entry(group).or_default();
        let is_other_node = known.cluster != stored.cluster
            || (known.ending.is_some() && known.id.number() != stored.id.number());
        if stored.id != 0 && (is_other_node || known.id < stored.id) {
            *known = stored;
        }
    }
}

/// Returns a group that has lost its only member if the store is missing. No other group may then
/// copy its data into a new store, because the old one could not return afterwards.
pub(super) fn lost_with_store(record: &Record) -> Option<GroupId> {
    let (group, _) = record.groups.iter().find(|(_, known)| known.is_alone())?;
    Some(*group)
}

/// Returns how many of these times lie within the last day.
pub(super) fn count_recent(times: &[u64]) -> usize {
    times.iter().filter(|at| is_recent(**at)).count()
}

/// Adds the current time, and forgets those before the last day.
pub(super) fn add_now(times: &mut Vec<u64>) {
    times.retain(|at| is_recent(*at));
    times.push(seconds_since_1970());
}

fn is_recent(at: u64) -> bool {
    at.saturating_add(DAY_SECONDS) > seconds_since_1970()
}

fn seconds_since_1970() -> u64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH);
    elapsed.unwrap_or_default().as_secs()
}

pub(super) fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn hash(text: &str) -> String {
    to_hex(&Sha256::digest(text))
}

/// The record in memory and its file. Concurrent changes share a write.
pub(super) struct RecordFile {
    dir: PathBuf,
    state: Mutex<State>,
    /// The version in the file, locked during a write.
    written: Arc<tokio::sync::Mutex<u64>>,
}

struct State {
    record: Record,
    /// Counts the changes of `record`.
    version: u64,
    /// The reason why the file is ignored. It is cleared once the store has supplied a member.
    defect: Option<String>,
}

impl RecordFile {
    /// Reads the record in `dir`. One that is missing, unreadable or corrupt lists no groups.
    pub fn read(dir: &Path) -> Self {
        let read = match fs::read_to_string(dir.join(FILE)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Record::default()),
            Err(e) => Err(e.to_string()),
            Ok(text) => Record::parse(&text),
        };
        let defect = read.as_ref().err().cloned();
        if let Some(defect) = &defect {
            log::warn!("{} is ignored: {defect}", dir.join(FILE).display());
        }

        let state = State {
            record: read.unwrap_or_default(),
            version: 0,
            defect,
        };
        RecordFile {
            dir: dir.to_owned(),
            state: Mutex::new(state),
            written: Arc::default(),
        }
    }

    pub fn get<R>(&self, read: impl FnOnce(&Record) -> R) -> R {
        read(&self.state.lock().record)
    }

    pub fn group(&self, group: GroupId) -> Option<GroupRecord> {
        self.get(|record| record.groups.get(&group).cloned())
    }

    /// Changes the record in memory. A change without an effect causes no write.
    pub fn change(&self, change: impl FnOnce(&mut Record)) {
        self.change_part(Record::clone, change);
    }

    /// Like [`change`](Self::change), but cheaper. The function must change only this group.
    pub fn change_group(&self, group: GroupId, change: impl FnOnce(&mut Record)) {
        self.change_part(|record| record.groups.get(&group).cloned(), change);
    }

    /// Applies `change`, and raises the version if that has altered the result of `part`.
    fn change_part<P: Eq>(&self, part: impl Fn(&Record) -> P, change: impl FnOnce(&mut Record)) {
        let mut state = self.state.lock();
        let before = part(&state.record);
        change(&mut state.record);
        if part(&state.record) != before {
            state.version += 1;
        }
    }

    /// Replaces the description of a listed node by that of the running one. Returns whether it has
    /// changed.
    pub fn update(&self, group: GroupId, mut current: GroupRecord) -> bool {
        let mut state = self.state.lock();
        let Some(known) = state.record.groups.get_mut(&group) else {
            return false;
        };

        // The same node keeps its history: that it was a voter, and since when it has had other
        // voters.
        if known.id == current.id && known.cluster == current.cluster {
            if known.was_voter() {
                current.voter_id = current.id;
            }
            if current.shared_at.is_some() && known.shared_at.is_some() {
                current.shared_at = known.shared_at;
            }
        }

        let has_changed = *known != current;
        *known = current;
        if has_changed {
            state.version += 1;
        }
        has_changed
    }

    /// Records that a group has retired this id, unless the host has another one by now.
    pub fn retire(&self, group: GroupId, id: NodeId) {
        self.change_group(group, |record| {
            if let Some(known) = record.groups.get_mut(&group)
                && known.id == id
                && known.ending.is_none()
            {
                log::warn!(
                    "group {group} has removed node {id}, so a new store does not copy this group"
                );
                known.end(Ending::Removed);
            }
        });
    }

    /// Adds the groups of the store in one change, so that no saved record lists only some of them.
    pub fn complete(&self, stored: Vec<(GroupId, GroupRecord)>) {
        if stored.is_empty() {
            return;
        }

        let has_member = stored.iter().any(|(_, group)| group.id != 0);
        self.change(|record| {
            for (id, group) in stored {
                record.learn(id, group);
            }
        });
        if has_member {
            self.state.lock().defect = None;
        }
    }

    /// Fails if the file is corrupt and the store has not replaced its content.
    pub fn check(&self) -> Result<()> {
        let Some(cause) = self.state.lock().defect.clone() else {
            return Ok(());
        };
        let path = self.dir.join(FILE);
        Err(RecoveryError::InvalidRecord { path, cause })
    }

    /// Makes all earlier changes durable.
    pub async fn save(&self) -> Result<()> {
        self.check()?;

        // Another caller may write this version while this one waits for the lock.
        let needed_version = self.state.lock().version;
        let mut written = Arc::clone(&self.written).lock_owned().await;
        if *written >= needed_version {
            return Ok(());
        }

        let (record, version) = {
            let state = self.state.lock();
            (state.record.clone(), state.version)
        };
        let dir = self.dir.clone();
        blocking(move || {
            write(&dir, record).map_err(RecoveryError::io("write", &dir.join(FILE)))?;
            *written = version;
            Ok(())
        })
        .await
    }

    /// Tries to save the record, and returns whether it is durable. A failure is only logged, so a
    /// full disk cannot stop the node.
    pub async fn save_or_warn(&self) -> bool {
        let saved = self.save().await;
        if let Err(e) = &saved {
            log::warn!(
                "cannot save the record that the replacement of a corrupt store would need: {e}"
            );
        }
        saved.is_ok()
    }
}

/// Replaces the file atomically and durably.
fn write(dir: &Path, record: Record) -> io::Result<()> {
    let new = dir.join("member.toml.new");
    let mut file = File::create(&new)?;
    file.write_all(record.into_text()?.as_bytes())?;
    file.sync_all()?;
    fs::rename(&new, dir.join(FILE))?;
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ids::GENERATION;

    fn member(id: u64, cluster: u8) -> GroupRecord {
        GroupRecord {
            peers: vec!["b:1".to_owned()],
            ..GroupRecord::new(NodeId(id), &[cluster], &[])
        }
    }

    #[test]
    fn layout_of_the_file_is_stable() {
        let body = "replaced_at = [5]\nrepaired_at = []\n\n[groups.0]\nid = 3\npeers = [\"b:1\"]\ncluster = \"01\"\nvoter_id = 0\n";
        // The body alone lacks the checksum.
        assert!(Record::parse(body).is_err());

        let text = format!("{CHECKSUM}{}\n{body}", hash(body));
        let record = Record::parse(&text).unwrap();
        assert_eq!(record.groups, [(GroupId(0), member(3, 1))].into());
        assert_eq!(record.into_text().unwrap(), text);
    }

    #[test]
    fn corrupt_record_is_refused_or_unchanged() {
        for groups in [&[0, 7][..], &[u64::MAX]] {
            let groups = groups
                .iter()
                .map(|group| (GroupId(*group), member(3, 1)))
                .collect();
            let record = Record {
                groups,
                ..Record::default()
            };
            let text = record.clone().into_text().unwrap();
            assert_eq!(Record::parse(&text).as_ref(), Ok(&record));

            // Truncate the file at each byte, and flip a bit in each byte.
            for at in 0..text.len() {
                let mut flipped = text.clone().into_bytes();
                flipped[at] ^= 1;
                for corrupt in [&text[..at], str::from_utf8(&flipped).unwrap()] {
                    assert!(Record::parse(corrupt).is_err(), "{corrupt}");
                }
            }
        }
    }

    /// The record knows a replacement of node 3 in cluster 1. That outdates the first store of node
    /// 3 in this cluster, but not a store of node 3 in cluster 2.
    #[test]
    fn later_id_condemns_only_a_store_of_the_same_cluster() {
        let stored = |cluster| Identity {
            node_id: NodeId(3),
            cluster_id: vec![cluster],
            ..Identity::default()
        };
        let mut record = Record::default();
        record.learn(GroupId(0), member(GENERATION + 3, 1));
        record.learn(GroupId(0), member(3, 1));

        assert!(record.groups[&GroupId(0)].has_replaced(&stored(1)));
        assert!(!record.groups[&GroupId(0)].has_replaced(&stored(2)));

        record.learn(GroupId(0), member(3, 2));
        assert_eq!(record.groups[&GroupId(0)], member(3, 2));
    }

    #[tokio::test]
    async fn corrupt_file_stays_until_the_store_lists_a_member() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE), "corrupt").unwrap();
        let file = RecordFile::read(dir.path());

        file.complete(vec![(GroupId(1), GroupRecord::default())]);
        assert!(matches!(
            file.save().await,
            Err(RecoveryError::InvalidRecord { .. })
        ));

        file.complete(vec![(GroupId(2), member(3, 1))]);
        file.save().await.unwrap();
        assert_eq!(
            RecordFile::read(dir.path()).get(Record::clone),
            file.get(Record::clone)
        );
    }
}
