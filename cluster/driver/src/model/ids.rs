//! The ids of groups and nodes.

use std::collections::BTreeMap;
use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Defines a type that is printed, parsed and serialized like its `u64`.
macro_rules! id_type {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        // Messages for operators print lists of ids with `{:?}`.
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.0, f)
            }
        }

        impl FromStr for $name {
            type Err = ParseIntError;

            fn from_str(text: &str) -> Result<Self, ParseIntError> {
                text.parse().map($name)
            }
        }

        impl From<u64> for $name {
            fn from(value: u64) -> Self {
                $name(value)
            }
        }

        impl From<$name> for u64 {
            fn from(id: $name) -> Self {
                id.0
            }
        }

        // The reverse comparison would break type inference for `u64` in the application.
        impl PartialEq<u64> for $name {
            fn eq(&self, other: &u64) -> bool {
                self.0 == *other
            }
        }
    };
}

id_type! {
    /// Identifies a Raft group. A group has the same id on all its hosts.
    ///
    /// The engine takes the inner value: `store.group(group.0)`.
    GroupId
}

id_type! {
    /// Identifies a member of one group, together with its store. An id is never used again.
    ///
    /// Valid ids are from 1 to 2^63 - 1; raft-rs and packets use 0 for "no node". A host may have
    /// a different id in each group. The types of raft-rs contain the inner value.
    ///
    /// A node that returns with a new store keeps its [number](Self::number) and gets a later
    /// generation. The id is `generation * 1_000_000_000 + number`, so operators can read both.
    ///
    /// ```
    /// use raft_rocks_driver::{NodeId, NodeNumber};
    ///
    /// let replacement: NodeId = "1000000003".parse()?;
    /// assert_eq!(replacement.number(), NodeNumber(3));
    /// assert_eq!(replacement.number().first_id(), NodeId(3));
    /// # Ok::<(), std::num::ParseIntError>(())
    /// ```
    NodeId
}

id_type! {
    /// The part of a [`NodeId`] that stays the same when the node replaces a lost store.
    ///
    /// A node's certificate contains its number.
    NodeNumber
}

/// A [`NodeId`] in the form of raft-rs, for the code that works on its messages and configurations.
pub(crate) type RaftId = u64;

/// The difference between the ids of two consecutive generations.
pub(crate) const GENERATION: u64 = 1_000_000_000;

impl NodeId {
    /// Returns the number that the node keeps when it replaces a lost store.
    pub const fn number(self) -> NodeNumber {
        NodeNumber(self.0 % GENERATION)
    }
}

impl NodeNumber {
    /// Returns the id of the node with this number that has never replaced its store.
    pub const fn first_id(self) -> NodeId {
        NodeId(self.0)
    }
}

/// Returns the number of an id in either form.
pub(crate) fn node_number(id: impl Into<NodeId>) -> NodeNumber {
    id.into().number()
}

/// Returns the commit zone of a node. An id without a zone inherits that of the first id with its
/// number.
pub(crate) fn zone_of(zones: &BTreeMap<NodeId, u64>, id: RaftId) -> Option<&u64> {
    let first = node_number(id).first_id();
    zones.get(&NodeId(id)).or_else(|| zones.get(&first))
}
