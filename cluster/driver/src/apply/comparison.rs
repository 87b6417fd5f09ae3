//! Compares the digests of all nodes, to find one whose state has diverged: an entry or a value has
//! changed in its memory or on its disk without an error.
//!
//! Each node sends its digests to the other members. A member with another digest of the same
//! interval responds with its own one, and may object.
//!
//! Invariants:
//! 1. Only digests of the same interval and the same version are compared.
//! 2. A node has diverged only if a majority of the voters object with the same digest. These are
//!    the voters at the interval's end, the same on every node. A wrong leader therefore stops no
//!    follower, and without a majority no node stops.
//! 3. A node objects to one member a day. Two members need two majorities, which have a node in
//!    common, so at most one of them stops: a machine that is not deterministic, or a fault of a
//!    majority, cannot replace all other copies. A restarted node has forgotten its objections.
//! 4. Memory is bounded: a node keeps its last digests, and those of members only if they differ.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use raft::eraftpb::ConfState;
use serde::{Deserialize, Serialize};

use crate::apply::digest::Digest;
use crate::model::RaftId;

/// The number of its own digests that a node keeps for members that lag or were down.
const DIGESTS_MAX: usize = 256;
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// A node's digest, as the others receive it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DigestReport {
    /// The checksums of the driver's and the application's version.
    version: u64,
    pub(crate) digest: Digest,
    /// Whether the sender considers the receiver's state wrong.
    objects: bool,
}

/// The effects of a received digest.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Compared {
    /// The report to send back.
    pub response: Option<DigestReport>,
    /// Whether this is the first difference from the sender.
    pub is_new: bool,
    /// Whether this node has diverged.
    pub has_diverged: bool,
}

/// The digests of one node, compared with those of the other members.
#[derive(Debug, Default)]
pub struct Comparison {
    version: u64,
    own: VecDeque<Interval>,
    /// The member that this node has objected to, and when it did so last.
    objected: Option<(RaftId, Duration)>,
    /// The members whose digests have differed from those of this node.
    pub differing: BTreeSet<RaftId>,
}

/// An interval with this node's digest.
#[derive(Debug)]
struct Interval {
    digest: Digest,
    /// The configuration at its end.
    conf_state: ConfState,
    /// The members that have another digest, each with its checksum if it objects.
    others: BTreeMap<RaftId, Option<u64>>,
}

impl Interval {
    /// Returns whether a majority of the voters, of both halves of a joint configuration, object
    /// with this checksum.
    fn is_refuted(&self, checksum: u64) -> bool {
        let objects = |id: &&RaftId| self.others.get(*id) == Some(&Some(checksum));
        let is_majority =
            |voters: &[RaftId]| voters.iter().filter(objects).count() > voters.len() / 2;
        let voters = self.conf_state.get_voters();
        let outgoing = self.conf_state.get_voters_outgoing();
        // A sole voter refutes no learner, because either of the two may be wrong.
        voters.len() > 1 && is_majority(voters) && (outgoing.is_empty() || is_majority(outgoing))
    }
}

impl Comparison {
    /// Creates a comparison with nodes of the same version.
    pub fn new(application_version: &str) -> Self {
        let driver = crc32c::crc32c(env!("CARGO_PKG_VERSION").as_bytes());
        let application = crc32c::crc32c(application_version.as_bytes());
        Comparison {
            version: u64::from(driver) << 32 | u64::from(application),
            ..Comparison::default()
        }
    }

    /// Adds a digest of this node, and returns the report for the other members.
    pub fn add(&mut self, (digest, conf_state): (Digest, ConfState)) -> DigestReport {
        if self.own.len() >= DIGESTS_MAX {
            self.own.pop_front();
        }

        self.own.push_back(Interval {
            digest,
            conf_state,
            others: BTreeMap::new(),
        });
        DigestReport {
            version: self.version,
            digest,
            objects: false,
        }
    }

    /// Compares the digest of the member `from`. `now` never decreases.
    pub fn receive(&mut self, from: RaftId, report: &DigestReport, now: Duration) -> Compared {
        let other = report.digest;
        let is_same =
            |own: &&mut Interval| (own.digest.first, own.digest.last) == (other.first, other.last);
        let Some(own) = self.own.iter_mut().rfind(is_same) else {
            return Compared::default();
        };
        if report.version != self.version || own.digest == other {
            return Compared::default();
        }

        let is_first_report = !own.others.contains_key(&from);
        let objection = own.others.entry(from).or_default();
        // A report without an objection withdraws none, because reports can be reordered.
        if report.objects {
            *objection = Some(other.checksum);
        }
        let has_diverged = own.is_refuted(other.checksum);

        // One response is enough: the other node responds to it if necessary.
        let response = if is_first_report {
            Some(DigestReport {
                version: self.version,
                digest: own.digest,
                objects: self.try_object(from, now),
            })
        } else {
            None
        };
        Compared {
            response,
            is_new: self.differing.insert(from),
            has_diverged,
        }
    }

    /// Records an objection to the member `to`. Returns `false` instead if this node has objected
    /// to another member within a day.
    fn try_object(&mut self, to: RaftId, now: Duration) -> bool {
        if let Some((member, objected_at)) = self.objected
            && member != to
            && now < objected_at + DAY
        {
            return false;
        }

        self.objected = Some((to, now));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the digest of the ten entries up to `last`.
    fn digest(last: u64, checksum: u64, conf_state: &ConfState) -> (Digest, ConfState) {
        let first = last - 9;
        (
            Digest {
                first,
                last,
                checksum,
            },
            conf_state.clone(),
        )
    }

    /// The comparisons of the nodes 1, 2 and so on.
    struct Nodes(Vec<Comparison>);

    impl Nodes {
        fn new(count: usize) -> Self {
            Nodes((0..count).map(|_| Comparison::new("")).collect())
        }

        /// Exchanges the digests of one interval in random order, some of them twice. Returns the
        /// nodes that have diverged.
        fn exchange(
            &mut self,
            seed: u64,
            last: u64,
            now: Duration,
            checksums: &[u64],
            conf_state: &ConfState,
        ) -> BTreeSet<u64> {
            let mut rng = fastrand::Rng::with_seed(seed);
            let ids = 1..=checksums.len() as u64;
            let mut waiting: Vec<(u64, u64)> = ids.clone().zip(checksums.iter().copied()).collect();
            let mut sent: Vec<(u64, u64, DigestReport)> = Vec::new();
            let mut diverged = BTreeSet::new();

            while !waiting.is_empty() || !sent.is_empty() {
                if !waiting.is_empty() && (sent.is_empty() || rng.bool()) {
                    let (id, checksum) = waiting.swap_remove(rng.usize(..waiting.len()));
                    let report = self.0[id as usize - 1].add(digest(last, checksum, conf_state));
                    let others = ids.clone().filter(|to| *to != id);
                    sent.extend(others.map(|to| (id, to, report.clone())));
                    continue;
                }

                let at = rng.usize(..sent.len());
                let is_duplicated = rng.u8(..) < 20;
                let (from, to, report) = if is_duplicated {
                    sent[at].clone()
                } else {
                    sent.swap_remove(at)
                };
                let compared = self.0[to as usize - 1].receive(from, &report, now);
                sent.extend(compared.response.map(|response| (to, from, response)));
                if compared.has_diverged {
                    diverged.insert(to);
                }
            }
            diverged
        }
    }

    #[test]
    fn only_a_majority_reveals_a_divergence() {
        let voters = |count: u64| ConfState::from(((1..=count).collect::<Vec<_>>(), vec![]));
        let mut joint = voters(3);
        joint.set_voters_outgoing(vec![1, 4, 5]);

        // A case has the checksums of the nodes 1, 2 and so on, and the nodes that must stop.
        for (checksums, conf_state, expected) in [
            (&[7, 7, 7][..], voters(3), &[][..]),
            (&[9, 7, 7], voters(3), &[1]),
            (&[7, 7, 9], voters(3), &[3]),
            (&[9, 8, 7], voters(3), &[]),
            (&[9, 7], voters(2), &[]),
            (&[7, 7, 9, 9], voters(4), &[]),
            (&[7, 7, 7, 9], voters(4), &[4]),
            (&[9, 7], voters(1), &[]),
            // A learner counts for nothing, but can be wrong itself.
            (&[9, 7, 7, 7], voters(2), &[]),
            (&[7, 7, 7, 9], voters(3), &[4]),
            // Node 1 has a majority of one half against it.
            (&[9, 7, 7, 9, 7], joint.clone(), &[]),
            (&[9, 7, 7, 7, 7], joint, &[1]),
        ] {
            for seed in 0..200 {
                let now = Duration::from_secs(seed);
                let found =
                    Nodes::new(checksums.len()).exchange(seed, 10, now, checksums, &conf_state);
                let expected: BTreeSet<u64> = expected.iter().copied().collect();
                assert_eq!(found, expected, "{checksums:?}, seed {seed}");
            }
        }
    }

    #[test]
    fn one_member_diverges_per_day() {
        let conf_state = ConfState::from((vec![1, 2, 3, 4, 5], vec![]));
        for seed in 0..200 {
            let mut nodes = Nodes::new(5);
            let mut exchange = |last, hours: u64, checksums: &[u64]| {
                let now = Duration::from_secs(hours * 60 * 60);
                nodes.exchange(seed, last, now, checksums, &conf_state)
            };

            let both = exchange(10, 0, &[9, 9, 7, 7, 7]);
            assert!(both.len() <= 1, "seed {seed}: {both:?}");
            assert_eq!(exchange(20, 25, &[9, 7, 7, 7, 7]), [1].into());
            // Node 2 stops only once 24 hours have passed since the objections to node 1.
            assert_eq!(exchange(30, 48, &[7, 9, 7, 7, 7]), [].into());
            assert_eq!(exchange(40, 50, &[7, 9, 7, 7, 7]), [2].into());
        }
    }

    #[test]
    fn digests_of_other_intervals_and_versions_are_ignored() {
        let conf_state = ConfState::from((vec![1, 2, 3], vec![]));
        let mut own = Comparison::new("1");
        own.add(digest(10, 7, &conf_state));
        own.add(digest(20, 8, &conf_state));
        let compared = |own: &mut Comparison, version: &str, digest: (Digest, ConfState)| {
            let mut other = Comparison::new(version);
            own.receive(2, &other.add(digest), Duration::ZERO)
        };

        let mut longer = digest(20, 9, &conf_state);
        longer.0.first = 1;
        for (version, other) in [
            ("1", digest(10, 7, &conf_state)),
            ("1", digest(30, 9, &conf_state)),
            ("1", longer),
            ("2", digest(20, 9, &conf_state)),
        ] {
            assert_eq!(compared(&mut own, version, other), Compared::default());
        }
        assert!(compared(&mut own, "1", digest(20, 9, &conf_state)).is_new);
    }
}
