//! `inspect`: the identity and sizes of a store and the states of its groups, without its entries.

use std::fs;
use std::path::Path;

use anyhow::Result;
use raft_rocks::internal::record;
use raft_rocks::keys;
use raft_rocks::tools::{View, wal_dir};
use serde_json::{Value, json};

use super::read::StoreReader;
use crate::args::{Common, Store};
use crate::exit::Exit;
use crate::output::{self, hex};
use crate::scan::States;

const OPENRAFT_NOTE: &str = "openraft runs this group, so only its application can read the vote and \
    the members; each index and term is one higher than that of openraft";

pub fn run(common: &Common, store: &Store) -> Result<Exit> {
    let reader = StoreReader::open(common, &store.dir)?;
    let mut groups = Vec::new();
    let mut is_corrupt = false;
    for group in reader.groups() {
        let states = States::read(&reader.view, group)?;
        is_corrupt |= !states.faults().is_empty();
        groups.push(states_json(&states));
    }

    let mut document = store_json(&reader.view, &store.dir);
    if let Value::Object(fields) = &mut document {
        let snapshots = common.snapshot_dir(&store.dir);
        fields.insert("snapshot_bytes".to_owned(), bytes_in(&snapshots, "").into());
        fields.insert("groups".to_owned(), groups.into());
    }
    output::print(common, &document)?;

    Ok(match reader.view.refusal() {
        Some(refusal) => Exit::from_store(refusal),
        None if is_corrupt => Exit::Lost,
        None => Exit::Sound,
    })
}

fn store_json(view: &View, dir: &Path) -> Value {
    let format = view.get(keys::FORMAT).ok().flatten();
    let format = format.and_then(|bytes| record::decode_format(&bytes).ok());
    let sync_marker = match view.sync_marker() {
        Ok(None) => Value::Null,
        Ok(Some(marker)) => json!({
            "store_id": hex(&marker.store_id),
            "sequence": marker.sequence,
        }),
        Err(e) => e.to_string().into(),
    };

    let db = dir.join("db");
    let wal_dir = wal_dir(dir).unwrap_or_else(|_| db.clone());

    json!({
        "store_id": format.as_ref().map(|format| hex(&format.store_id)),
        "format": format.as_ref().map(|format| format.version),
        "opens": view.refusal().is_none(),
        "refused_because": view.refusal().map(ToString::to_string),
        "sequence": view.sequence(),
        "sync_marker": sync_marker,
        "column_families": view.families(),
        "sst_bytes": bytes_in(&db, ".sst"),
        "wal_bytes": bytes_in(&wal_dir, ".log"),
    })
}

/// Returns a group's records as JSON, with null for faulty ones and a list of the faults.
pub fn states_json(states: &States) -> Value {
    let first = states.first.as_ref().ok();
    let last = states.last.as_ref().ok();
    let snapshot = states.snapshot.as_ref().ok();

    // These two records of an openraft group have zeros, or the index of the last purge.
    let is_of_raft_rs = !states.is_of_openraft;
    let hard_state = states.hard_state.as_ref().ok().filter(|_| is_of_raft_rs);
    let applied = states.conf_state.as_ref().ok().filter(|_| is_of_raft_rs);
    let conf_state = applied.map(|applied| &applied.conf_state);

    let faults = states.faults().into_iter();
    let faults = faults.map(|(meta, fault)| {
        let key = keys::display(&keys::meta(states.group, meta));
        format!("{key}: {fault}")
    });

    let mut document = json!({
        "group": states.group,
        "first_index": first.map(|first| first.first_index),
        "truncated_term": first.map(|first| first.truncated_term),
        "last_index": last.map(|last| last.last_index),
        "last_term": last.map(|last| last.last_term),
        "term": hard_state.map(|state| state.term),
        "vote": hard_state.map(|state| state.vote),
        "commit": states.commit(),
        "uncommit_index": states.uncommit.as_ref().ok().map(|uncommit| uncommit.uncommit_index),
        "applied": applied.map(|applied| applied.applied),
        "voters": conf_state.map(|conf| &conf.voters),
        "learners": conf_state.map(|conf| &conf.learners),
        "voters_outgoing": conf_state.map(|conf| &conf.voters_outgoing),
        "learners_next": conf_state.map(|conf| &conf.learners_next),
        "snapshot": snapshot.map(|snapshot| json!({
            "index": snapshot.index,
            "term": snapshot.term,
            "file": snapshot.file.as_ref().map(|file| &file.name),
            "bytes": snapshot.file.as_ref().map_or(snapshot.data.len() as u64, |file| file.data_bytes),
        })),
        "problems": faults.collect::<Vec<_>>(),
    });

    if states.is_of_openraft
        && let Value::Object(fields) = &mut document
    {
        fields.insert("note".to_owned(), OPENRAFT_NOTE.into());
    }
    document
}

/// Returns the total size of the files whose names end with `suffix`.
fn bytes_in(dir: &Path, suffix: &str) -> u64 {
    let Ok(listing) = fs::read_dir(dir) else {
        return 0;
    };
    let files = listing
        .flatten()
        .filter(|file| file.file_name().to_string_lossy().ends_with(suffix));
    files
        .filter_map(|file| file.metadata().ok())
        .map(|metadata| metadata.len())
        .sum()
}
