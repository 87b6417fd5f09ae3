//! The value of [`Options::force_new_cluster`](crate::Options::force_new_cluster).

use std::fmt;
use std::num::NonZeroU64;

use crate::error::{Error, Result};

/// The one node that may force a new cluster, and the cluster that it replaces.
pub(crate) struct Survivor {
    pub former_cluster: String,
    pub number: u64,
}

impl Survivor {
    /// Parses `CLUSTER/NUMBER`. The name of a bare `DurableNode`'s cluster can contain slashes.
    pub(crate) fn parse(text: &str) -> Result<Survivor> {
        if let Some((cluster, number)) = text.rsplit_once('/')
            && let Ok(number) = number.parse::<NonZeroU64>()
        {
            return Ok(Survivor {
                former_cluster: cluster.to_owned(),
                number: number.get(),
            });
        }

        Err(Error::invalid(format!(
            "force_new_cluster is {text:?}; pass CLUSTER/NUMBER, with the id of the former cluster \
             and the number of the surviving node"
        )))
    }

    /// Returns the steps that force a new cluster, for the remedy of an error.
    pub(crate) fn advice(&self) -> String {
        let number = self.number;
        format!("start it as node {number} with the option force_new_cluster {self}")
    }
}

impl fmt::Display for Survivor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.former_cluster, self.number)
    }
}
