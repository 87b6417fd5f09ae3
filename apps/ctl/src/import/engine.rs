//! A raft-engine directory, as TiKV and others write it.
//!
//! raft-engine stores entries and application-defined keys. The keys of the hard state and the
//! configuration, if they exist, are therefore options.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use prost::Message as _;
use protobuf::Message as _;
use protobuf::well_known_types::Empty;
use raft_engine::{Config, Engine, MessageExt};
use raft_rocks::raft::eraftpb::Entry;
use raft_rocks::record::{ConfState, HardState};
use tempfile::TempDir;

use super::layout::{Group, Layout, Paths, base_at};
use crate::args::Common;

/// The field number of an entry's index.
const INDEX: u32 = 3;

#[derive(Args)]
pub struct EngineArgs {
    #[command(flatten)]
    pub paths: Paths,

    /// Import only this region, as the group with the same id unless --group is given
    #[arg(long, value_name = "ID")]
    region: Option<u64>,

    /// The group id for the region
    #[arg(long, value_name = "ID", requires = "region")]
    group: Option<u64>,

    /// The key of a region's hard state, an eraftpb.HardState, in hexadecimal
    #[arg(long, value_name = "HEX", conflicts_with_all = ["term", "vote", "commit"])]
    hard_state_key: Option<String>,

    /// The node's current term, if no key contains the hard state
    #[arg(long, requires_all = ["vote", "commit", "region"])]
    term: Option<u64>,

    /// The node's vote in this term, 0 for none
    #[arg(long, requires = "term")]
    vote: Option<u64>,

    /// The commit index
    #[arg(long, requires = "term")]
    commit: Option<u64>,

    /// The key of a region's configuration, an eraftpb.ConfState, in hexadecimal
    #[arg(long, value_name = "HEX", conflicts_with_all = ["voters", "learners"])]
    conf_state_key: Option<String>,

    /// The voters at the applied index, if no key contains the configuration
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    voters: Vec<u64>,

    /// The learners at the applied index
    #[arg(long, value_name = "ID", value_delimiter = ',', requires = "voters")]
    learners: Vec<u64>,

    /// The index up to which the state machine's state is durable, or "commit"
    #[arg(long, value_name = "INDEX|commit")]
    applied: Option<String>,
}

/// An open copy of the directory: raft-engine writes to every directory that it opens.
pub struct RaftEngine {
    engine: Engine,
    states: GivenStates,
    regions: Vec<(u64, u64)>,
    _scratch: TempDir,
}

/// The states by the options.
struct GivenStates {
    hard_state: Given<HardState>,
    conf_state: Given<ConfState>,
    /// `None` for the commit index.
    applied: Option<u64>,
}

enum Given<T> {
    Key(Vec<u8>),
    Value(T),
}

/// Reads any message without decoding its fields: raft's entries implement raft-engine's traits
/// only under one of raft's two codecs.
struct AnyEntry;

impl MessageExt for AnyEntry {
    type Entry = Empty;

    fn index(entry: &Empty) -> u64 {
        let field = entry.get_unknown_fields().get(INDEX);
        field
            .and_then(|values| values.varint.last().copied())
            .unwrap_or(0)
    }
}

impl RaftEngine {
    pub fn open(args: &EngineArgs, common: &Common) -> Result<RaftEngine> {
        let states = GivenStates::from_args(args)?;
        let scratch = TempDir::new_in(&common.scratch)?;
        copy_files(&args.paths.source, scratch.path())?;
        let config = Config {
            dir: scratch.path().to_string_lossy().into_owned(),
            ..Config::default()
        };
        let engine = Engine::open(config).context("opening a copy of the source")?;
        let mut regions = engine.raft_groups();
        regions.sort_unstable();
        let regions = match args.region {
            None => regions.into_iter().map(|region| (region, region)).collect(),
            Some(region) => {
                ensure!(
                    regions.contains(&region),
                    "no region {region}; the source has {regions:?}"
                );
                vec![(region, args.group.unwrap_or(region))]
            }
        };
        Ok(RaftEngine {
            engine,
            states,
            regions,
            _scratch: scratch,
        })
    }

    fn group(&self, region: u64, id: u64) -> Result<Group> {
        let at = |key: &[u8]| {
            let value = self.engine.get(region, key);
            value.with_context(|| format!("region {region} does not have the given key"))
        };
        let hard_state = match &self.states.hard_state {
            Given::Value(state) => state.clone(),
            Given::Key(key) => {
                HardState::decode(at(key)?.as_slice()).context("decoding the hard state")?
            }
        };
        let conf_state = match &self.states.conf_state {
            Given::Value(state) => state.clone(),
            Given::Key(key) => {
                ConfState::decode(at(key)?.as_slice()).context("decoding the configuration")?
            }
        };
        let applied = self.states.applied.unwrap_or(hard_state.commit);
        let (base, last) = match (
            self.engine.first_index(region),
            self.engine.last_index(region),
        ) {
            (Some(1), Some(last)) => ((0, 0), last),
            (Some(first), Some(last)) => (base_at(&self.read(region, first)?, applied)?, last),
            _ => ((0, 0), 0),
        };
        let mut group = Group {
            id,
            base,
            last,
            hard_state,
            conf_state,
            applied,
            snapshot: None,
        };
        group.check().with_context(|| format!("region {region}"))?;
        Ok(group)
    }

    fn read(&self, region: u64, index: u64) -> Result<Entry> {
        let read = self.engine.get_entry::<AnyEntry>(region, index);
        let message = read
            .with_context(|| format!("region {region}: reading entry {index}"))?
            .with_context(|| format!("region {region}: entry {index} is missing"))?;
        let entry = Entry::parse_from_bytes(&message.write_to_bytes()?);
        entry.with_context(|| format!("region {region}: decoding entry {index}"))
    }
}

impl Layout for RaftEngine {
    fn groups(&self) -> Result<Vec<Group>> {
        self.regions
            .iter()
            .map(|(region, id)| self.group(*region, *id))
            .collect()
    }

    fn entry(&self, group: &Group, index: u64) -> Result<Entry> {
        let region = self.regions.iter().find(|(_, id)| *id == group.id);
        let (region, _) = region.context("unknown group")?;
        self.read(*region, index)
    }
}

impl GivenStates {
    fn from_args(args: &EngineArgs) -> Result<GivenStates> {
        let hard_state = match (&args.hard_state_key, args.term, args.vote, args.commit) {
            (Some(key), ..) => Given::Key(unhex(key)?),
            (None, Some(term), Some(vote), Some(commit)) => {
                Given::Value(HardState { term, vote, commit })
            }
            _ => bail!(
                "the hard state is unknown; give --hard-state-key, or --region, --term, --vote and \
                 --commit (a node without its vote may vote twice in a term)"
            ),
        };
        let conf_state = match &args.conf_state_key {
            Some(key) => Given::Key(unhex(key)?),
            None if !args.voters.is_empty() => Given::Value(ConfState {
                voters: args.voters.clone(),
                learners: args.learners.clone(),
                ..ConfState::default()
            }),
            None => bail!("the members are unknown; give --conf-state-key or --voters"),
        };
        let applied = match args.applied.as_deref() {
            Some("commit") => None,
            Some(index) => Some(
                index
                    .parse()
                    .context("parsing --applied, an index or \"commit\"")?,
            ),
            None => bail!("the applied index is unknown; give --applied, an index or \"commit\""),
        };
        Ok(GivenStates {
            hard_state,
            conf_state,
            applied,
        })
    }
}

fn unhex(text: &str) -> Result<Vec<u8>> {
    let digits: Option<Vec<u32>> = text.chars().map(|digit| digit.to_digit(16)).collect();
    let digits = digits
        .filter(|digits| digits.len() % 2 == 0)
        .context("a key must consist of pairs of hexadecimal digits")?;
    let pairs = digits.chunks_exact(2).map(|pair| match pair {
        [high, low] => u8::try_from(high * 16 + low),
        _ => Ok(0),
    });
    Ok(pairs.collect::<Result<_, _>>()?)
}

fn copy_files(from: &Path, to: &Path) -> Result<()> {
    let listing = fs::read_dir(from).with_context(|| format!("listing {}", from.display()))?;
    for file in listing {
        let file = file?;
        if file.file_type()?.is_file() && file.file_name() != "LOCK" {
            let copied = fs::copy(file.path(), to.join(file.file_name()));
            copied.with_context(|| format!("copying {}", file.path().display()))?;
        }
    }
    Ok(())
}
