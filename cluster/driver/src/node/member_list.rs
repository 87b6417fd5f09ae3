//! The hosts of a cluster, as its configuration lists them.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use super::lifecycle::{StartError, invalid};
use crate::model::ids::GENERATION;
use crate::model::{ADDRESS_BYTES_MAX, CHANGES_MAX, NodeNumber};

/// The numbers and addresses of the hosts of a group, for
/// [`Origin::Members`](crate::Origin::Members).
///
/// The number is the identity of a host, which outlasts its volume and its address. The order of
/// the list has no meaning.
///
/// ```
/// use raft_rocks_driver::MemberList;
///
/// let members: MemberList = "1=a:7482,2=b:7482".parse()?;
/// assert_eq!(members, MemberList::new([(2, "b:7482"), (1, "a:7482")])?);
/// # Ok::<(), raft_rocks_driver::StartError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberList(BTreeMap<NodeNumber, String>);

impl MemberList {
    /// Creates a list of 1 to 64 hosts, with numbers from 1 to 999,999,999 and addresses of 1 to
    /// 1,024 bytes.
    ///
    /// # Errors
    /// [`InvalidInput`](crate::ErrorKind::InvalidInput): a value is out of range or occurs twice.
    pub fn new(
        members: impl IntoIterator<Item = (impl Into<NodeNumber>, impl Into<String>)>,
    ) -> Result<Self, StartError> {
        let mut list = BTreeMap::new();
        let mut addresses = BTreeSet::new();
        for (number, address) in members {
            let number: NodeNumber = number.into();
            let address: String = address.into();
            if !(1..GENERATION).contains(&number.0) {
                return Err(invalid("members", "must have numbers from 1 to 999999999"));
            }
            if !(1..=ADDRESS_BYTES_MAX).contains(&address.len()) {
                return Err(invalid("members", "must have addresses of 1 to 1024 bytes"));
            }
            if addresses.contains(&address) || list.contains_key(&number) {
                return Err(invalid("members", "must not repeat a number or an address"));
            }

            addresses.insert(address.clone());
            list.insert(number, address);
        }

        if !(1..=CHANGES_MAX).contains(&list.len()) {
            return Err(invalid("members", "must be 1 to 64 hosts"));
        }
        Ok(MemberList(list))
    }

    /// Returns the address of the host with this number.
    pub fn address(&self, number: NodeNumber) -> Option<&str> {
        self.0.get(&number).map(String::as_str)
    }

    /// Returns the numbers and addresses, by ascending number.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (NodeNumber, &str)> {
        self.0.iter().map(|(number, address)| (*number, &**address))
    }
}

impl FromStr for MemberList {
    type Err = StartError;

    /// Parses `NUMBER=ADDRESS` pairs that are separated by commas.
    fn from_str(text: &str) -> Result<Self, StartError> {
        let malformed = || invalid("members", "must have the form 1=ADDRESS,2=ADDRESS");

        let mut members = Vec::new();
        for member in text.split(',') {
            let (number, address) = member.split_once('=').ok_or_else(malformed)?;
            let number: NodeNumber = number.trim().parse().map_err(|_| malformed())?;
            members.push((number, address.trim()));
        }
        MemberList::new(members)
    }
}
