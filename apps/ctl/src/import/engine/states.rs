//! The states of regions that the user gives, as options or in a file.

use std::collections::BTreeSet;
use std::fs;
use std::num::ParseIntError;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use raft_rocks::internal::record::{ConfState, HardState};
use serde::Deserialize;

use crate::import::layout::{Base, decode_conf_state, decode_hard_state};

#[derive(Args)]
pub struct StateArgs {
    #[command(flatten)]
    options: Region,

    /// The values of all regions, as one JSON object per line with the names of the options:
    /// {"region": 3, "truncated_index": 1100, "truncated_term": 6, "applied": 1200}. Further fields are
    /// voters_outgoing, learners_next, auto_leave, and "skip": true for a region that is no group
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with_all = ["region", "term", "truncated_index", "last_index"]
    )]
    states: Option<PathBuf>,

    /// The key of a region's hard state, an eraftpb.HardState, in hexadecimal
    #[arg(long, value_name = "HEX", conflicts_with_all = ["term", "vote", "commit"])]
    hard_state_key: Option<String>,

    /// The key of a region's configuration, an eraftpb.ConfState, in hexadecimal
    #[arg(long, value_name = "HEX", conflicts_with_all = ["voters", "learners"])]
    conf_state_key: Option<String>,
}

/// The values of one region: the options, or a line of the file.
#[derive(Args, Clone, Default, Deserialize)]
#[group(skip)]
#[serde(default, deny_unknown_fields)]
pub struct Region {
    /// Import only this region, as the group with the same id unless --group is given
    #[arg(long, value_name = "ID")]
    region: Option<u64>,

    /// The group id for the region
    #[arg(long, value_name = "ID", requires = "region")]
    pub group: Option<u64>,

    /// The last entry that the application has compacted, or a later applied one; 0 if it has compacted
    /// none. The log starts after it. Take it from the application: raft-engine can forget a compaction
    #[arg(long, value_name = "INDEX", requires = "truncated_term")]
    truncated_index: Option<u64>,

    /// The term of that entry, also from the application
    #[arg(long, value_name = "TERM", requires = "truncated_index")]
    truncated_term: Option<u64>,

    /// The last index of the log; give it if the application stores it
    #[arg(long, value_name = "INDEX")]
    pub last_index: Option<u64>,

    /// The node's current term, if no key contains the hard state
    #[arg(long, requires_all = ["vote", "commit"])]
    term: Option<u64>,

    /// The node's vote in this term, 0 for none
    #[arg(long, requires = "term")]
    vote: Option<u64>,

    /// The commit index
    #[arg(long, requires = "term")]
    commit: Option<u64>,

    /// The voters at the applied index, if no key contains the configuration
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    voters: Option<Vec<u64>>,

    /// The learners at the applied index
    #[arg(long, value_name = "ID", value_delimiter = ',', requires = "voters")]
    learners: Vec<u64>,

    #[arg(skip)]
    voters_outgoing: Vec<u64>,

    #[arg(skip)]
    learners_next: Vec<u64>,

    #[arg(skip)]
    auto_leave: bool,

    /// The index up to which the state machine's state is durable, or "commit"
    #[arg(long, value_name = "INDEX|commit")]
    applied: Option<Applied>,

    #[arg(skip)]
    skip: bool,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(from = "u64")]
enum Applied {
    Index(u64),
    Commit,
}

impl From<u64> for Applied {
    fn from(index: u64) -> Applied {
        Applied::Index(index)
    }
}

impl FromStr for Applied {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Applied, ParseIntError> {
        match text {
            "commit" => Ok(Applied::Commit),
            index => index.parse().map(Applied::Index),
        }
    }
}

/// The states of a region.
pub struct States {
    pub truncated: Base,
    pub hard_state: HardState,
    pub conf_state: ConfState,
    pub applied: u64,
}

impl StateArgs {
    /// Returns the regions to import with their ids. `found` are those of the source: none of them
    /// is left out unless the user says so.
    pub fn regions(&self, found: &[u64]) -> Result<Vec<(u64, Region)>> {
        match (&self.states, self.options.region, found) {
            (Some(file), ..) => {
                let regions = self.read_file(file, found);
                regions.with_context(|| file.display().to_string())
            }
            (None, Some(id), _) | (None, None, &[id]) => Ok(vec![(id, self.options.clone())]),
            (None, None, []) => Ok(Vec::new()),
            (None, None, _) => bail!(
                "the source has the regions {found:?}; give the values of each in a file with --states, or \
                 import one with --region"
            ),
        }
    }

    /// Reads the file of `--states`, which must have a line for each of the regions `found`.
    fn read_file(&self, file: &Path, found: &[u64]) -> Result<Vec<(u64, Region)>> {
        ensure!(
            !matches!(self.options.applied, Some(Applied::Index(_))),
            "each region has its own applied index; give it in the file instead of --applied"
        );

        let bytes = fs::read(file)?;
        let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
        ensure!(
            !is_malformed,
            "it is not valid {}; save it as UTF-8",
            encoding.name()
        );

        let mut regions = Vec::new();
        let mut listed = BTreeSet::new();
        let mut groups = BTreeSet::new();
        for region in serde_json::Deserializer::from_str(&text).into_iter() {
            let region: Region = region?;
            let id = region.region.context("a line lacks the field \"region\"")?;
            ensure!(listed.insert(id), "region {id} has two lines");
            if !region.skip {
                let group = region.group.unwrap_or(id);
                ensure!(groups.insert(group), "two regions become group {group}");
                regions.push((id, region));
            }
        }

        if let Some(id) = found.iter().find(|id| !listed.contains(id)) {
            bail!(
                "region {id} of the source has no line; add its values, or {{\"region\": {id}, \"skip\": true}} \
                 if it is no group"
            );
        }
        Ok(regions)
    }

    /// Returns the states of a region. Its own values take precedence over the options. `get` reads
    /// a key of the region.
    pub fn states(
        &self,
        region: &Region,
        get: impl Fn(&[u8]) -> Option<Vec<u8>>,
    ) -> Result<States> {
        let record = |key: &str| get(&unhex(key)?).with_context(|| format!("no key {key}"));
        let hard_state = match (region.term, region.vote, region.commit, &self.hard_state_key) {
            (Some(term), Some(vote), Some(commit), _) => HardState { term, vote, commit },
            (None, None, None, Some(key)) => decode_hard_state(&record(key)?).with_context(|| {
                format!(
                    "key {key} contains no eraftpb.HardState; give --term, --vote and --commit instead of the key"
                )
            })?,
            _ => bail!(
                "the hard state is unknown; give --hard-state-key, or --term, --vote and --commit (a node \
                 without its vote may vote twice in a term)"
            ),
        };

        let given = region.conf_state()?.or(self.options.conf_state()?);
        let conf_state = match (given, &self.conf_state_key) {
            (Some(conf_state), _) => conf_state,
            (None, Some(key)) => conf_state_in(&record(key)?, key)?,
            (None, None) => bail!("the members are unknown; give --conf-state-key or --voters"),
        };

        let applied = match region.applied.or(self.options.applied) {
            Some(Applied::Index(index)) => index,
            Some(Applied::Commit) => hard_state.commit,
            None => bail!("the applied index is unknown; give --applied, an index or \"commit\""),
        };

        // rust-protobuf encodes the term 7 and the voters [7] as the same bytes, so a hard state
        // without a commit index may really be a configuration.
        let is_doubtful = hard_state.commit == 0 && (hard_state.vote == 0 || applied > 0);
        ensure!(
            region.term.is_some() || !is_doubtful,
            "the hard state has no commit index, so its key may contain a configuration; give --term, --vote \
             and --commit instead of the key"
        );

        let (index, term) = region.truncated_index.zip(region.truncated_term).context(
            "the start of the log is unknown, because raft-engine can forget a compaction; give \
             --truncated-index and --truncated-term of the last entry that the application has compacted or \
             applied, or 0 and 0 if it has compacted none",
        )?;
        Ok(States {
            truncated: Base { index, term },
            hard_state,
            conf_state,
            applied,
        })
    }
}

impl Region {
    /// Returns the configuration that the user has given, if any.
    fn conf_state(&self) -> Result<Option<ConfState>> {
        let conf_state = ConfState {
            voters: self.voters.clone().unwrap_or_default(),
            learners: self.learners.clone(),
            voters_outgoing: self.voters_outgoing.clone(),
            learners_next: self.learners_next.clone(),
            auto_leave: self.auto_leave,
        };
        ensure!(
            self.voters.is_some() || conf_state == ConfState::default(),
            "the configuration lacks the field \"voters\""
        );
        Ok(self.voters.is_some().then_some(conf_state))
    }
}

/// Decodes the value of `key` as a configuration, unless it could also be a hard state.
fn conf_state_in(bytes: &[u8], key: &str) -> Result<ConfState> {
    let remedy = "give --voters and --learners instead of the key";
    // rust-protobuf encodes the voters [7] and the term 7 as the same bytes.
    ensure!(
        bytes.is_empty() || decode_hard_state(bytes).is_none(),
        "key {key} may contain a hard state instead of a configuration; {remedy}"
    );
    decode_conf_state(bytes)
        .with_context(|| format!("key {key} contains no eraftpb.ConfState; {remedy}"))
}

fn unhex(text: &str) -> Result<Vec<u8>> {
    let digits: Option<Vec<u32>> = text.chars().map(|digit| digit.to_digit(16)).collect();
    let Some((pairs, [])) = digits.as_deref().map(<[u32]>::as_chunks) else {
        bail!("a key must consist of pairs of hexadecimal digits");
    };

    let bytes = pairs
        .iter()
        .map(|[high, low]| u8::try_from(high * 16 + low));
    Ok(bytes.collect::<Result<_, _>>()?)
}
