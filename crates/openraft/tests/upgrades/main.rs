//! Logs that an earlier version of the application has written.
#![allow(clippy::unwrap_used, reason = "a test may stop")]

mod logs;
mod lookalikes;

use std::collections::{HashMap, HashSet};
use std::io::Cursor;
use std::net::IpAddr;
use std::path::Path;

use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::{RaftLogReader, Vote};
use raft_rocks_openraft::{LogStorage, Postcard};
use raft_rocks_testkit::scratch;
use serde::{Deserialize, Serialize};

use crate::logs::{Json, append, entries, group, log_id, open, read};

openraft::declare_raft_types!(V1: D = Old, R = ());
openraft::declare_raft_types!(V2: D = New, R = ());
openraft::declare_raft_types!(Tags: D = Tagged, R = ());

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Old {
    Put { key: u8 },
    Touch(u8),
    Patch(Option<Option<u8>>),
    Text(String),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum New {
    Put {
        #[serde(default)]
        ttl: u8,
        key: u8,
    },
    Delete(u8),
    Touch(u8),
    Wide(u128, f64),
    Patch(Option<Option<u8>>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Tagged {
    Unit,
    Route {
        to: IpAddr,
        weights: HashMap<(u8, u8), i64>,
        then: New,
    },
    Document {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        owner: Option<u8>,
        #[serde(flatten)]
        rest: HashMap<String, serde_json::Value>,
    },
    #[serde(untagged)]
    Signed(i64),
    #[serde(untagged)]
    Json(serde_json::Value),
}

#[tokio::test]
async fn entries_survive_new_variants_and_fields() {
    for (old, new) in [
        (Old::Touch(7), New::Touch(7)),
        (Old::Patch(Some(None)), New::Patch(Some(None))),
        (Old::Put { key: 7 }, New::Put { ttl: 0, key: 7 }),
    ] {
        let dir = scratch().unwrap();
        append::<V1>(dir.path(), entries(0, [old])).await;
        let wide = New::Wide(u128::MAX, f64::INFINITY);
        append::<V2>(dir.path(), entries(1, [wide.clone()])).await;
        assert_eq!(read::<V2>(dir.path()).await, entries(0, [new, wide]));
    }
}

#[tokio::test]
async fn types_that_need_names_are_stored() {
    let dir = scratch().unwrap();
    let json = serde_json::json!([null, -1, 0.1, {"a": "b"}]);
    let commands = [
        Tagged::Unit,
        Tagged::Route {
            to: IpAddr::from([127, 0, 0, 1]),
            weights: (0..20).map(|key| ((key, 2), -3)).collect(),
            then: New::Touch(1),
        },
        Tagged::Document {
            owner: None,
            rest: HashMap::from([("body".to_owned(), json.clone())]),
        },
        Tagged::Signed(100),
        Tagged::Json(json),
    ];
    append::<Tags>(dir.path(), entries(0, commands.clone())).await;
    assert_eq!(read::<Tags>(dir.path()).await, entries(0, commands));
}

#[tokio::test]
async fn undecodable_entry_is_no_corruption() {
    let dir = scratch().unwrap();
    append::<V2>(dir.path(), entries(0, [New::Wide(7, 0.1)])).await;
    let error = open::<V1>(dir.path())
        .get_log_state()
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("is intact") && !error.contains("corrupt"),
        "{error}"
    );
    assert_eq!(
        read::<V2>(dir.path()).await,
        entries(0, [New::Wide(7, 0.1)])
    );
}

#[tokio::test]
async fn entry_that_its_codec_would_not_return_is_refused() {
    let dir = scratch().unwrap();
    let patch = entries(0, [Old::Patch(Some(None))]);
    let mut log = LogStorage::<Tags>::with_codec(group(dir.path()), Postcard).unwrap();
    log.blocking_append(entries(0, [Tagged::Unit]))
        .await
        .unwrap_err();
    let flattened = Tagged::Document {
        owner: None,
        rest: HashMap::new(),
    };
    let refused = log.blocking_append(entries(0, [flattened])).await;
    let error = refused.unwrap_err().to_string();
    assert!(error.contains("a flattened struct"), "{error}");
    drop(log);
    assert!(group(dir.path()).log_range().is_empty());

    let mut log = LogStorage::<V1>::with_codec(group(dir.path()), Postcard).unwrap();
    log.blocking_append(patch.clone()).await.unwrap();
    drop(log);
    assert_eq!(read::<V1>(dir.path()).await, patch);
    assert!(open::<V1>(dir.path()).convert_entries().unwrap());
    assert_eq!(
        read::<V2>(dir.path()).await,
        entries(0, [New::Patch(Some(None))])
    );
}

openraft::declare_raft_types!(Subtleties: D = Subtle, R = ());

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Subtle {
    Unit(Option<()>),
    Json(Option<serde_json::Value>, serde_json::Value),
    Flat {
        #[serde(flatten)]
        rest: HashMap<String, Option<Option<u8>>>,
    },
    Untagged(Change),
    Set(HashSet<Option<u8>>),
    #[serde(rename = "no identifier")]
    Renamed(Option<()>),
    Alike(Alike),
    Lenient(#[serde(deserialize_with = "number_or_text")] Option<u8>),
    #[serde(rename(serialize = "one_way"))]
    OneWay,
    Traced {
        alike: Alike,
        #[serde(skip_deserializing)]
        span: Option<u8>,
    },
}

/// Reads a field as applications do that take it from JSON.
fn number_or_text<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<u8>, D::Error> {
    Ok(match Alike::deserialize(from)? {
        Alike::Count(number) => Some(number),
        Alike::Text(text) => text.parse().ok(),
        _ => None,
    })
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Alike {
    Text(String),
    Letter(char),
    Count(u8),
    Limit(Option<u8>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Change {
    Clear(Nothing),
    Set(Vec<u8>),
    Narrow(u8),
    Wide(u64),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Nothing;

/// Each value is stored with the first of MessagePack, the exact encoding and postcard that reads
/// it back unchanged.
#[tokio::test]
async fn default_codec_falls_back_for_values_that_it_would_change() {
    let json = serde_json::json!([null, -1, 0.1, 1.0, {"a": []}]);
    let rest = HashMap::from([("owner".to_owned(), Some(None))]);
    for (command, codec) in [
        // MessagePack keeps these values, even if a set comes back in another order.
        (Subtle::Unit(None), "@msgpack"),
        (
            Subtle::Set((0..50).map(Some).chain([None]).collect()),
            "@msgpack",
        ),
        (Subtle::Untagged(Change::Set(vec![])), "@msgpack"),
        // MessagePack writes a unit struct as an empty array, and would read it as a `Set`.
        (Subtle::Untagged(Change::Clear(Nothing)), "@exact"),
        // MessagePack writes `Some(())` and `Some(None)` as nil, and would read `None`.
        (Subtle::Unit(Some(())), "@exact"),
        (Subtle::Flat { rest }, "@exact"),
        (Subtle::Renamed(Some(())), "@exact"),
        // MessagePack would read these as the earlier variants.
        (Subtle::Alike(Alike::Letter('a')), "@exact"),
        (Subtle::Alike(Alike::Limit(Some(5))), "@exact"),
        // This type fails on an explicit `Some`, so the exact encoding alone would not do.
        (Subtle::Lenient(Some(5)), "@msgpack"),
        // No codec with names can read this variant.
        (Subtle::OneWay, "@postcard"),
        // MessagePack would read `Some(Null)` as `None`.
        (Subtle::Json(Some(serde_json::Value::Null), json), "@exact"),
    ] {
        let dir = scratch().unwrap();
        let written = entries(0, [command.clone()]);
        append::<Subtleties>(dir.path(), written.clone()).await;
        assert_eq!(read::<Subtleties>(dir.path()).await, written, "{command:?}");
        let stored = group(dir.path()).read_entries(1..2, None).unwrap();
        assert_eq!(&*stored[0].context, codec.as_bytes(), "{command:?}");
    }
}

#[tokio::test]
async fn option_is_kept_next_to_a_field_that_is_not_read() {
    let dir = scratch().unwrap();
    let entry = |span| {
        let alike = Alike::Limit(Some(5));
        entries(0, [Subtle::Traced { alike, span }])
    };

    append::<Subtleties>(dir.path(), entry(Some(1))).await;

    assert_eq!(read::<Subtleties>(dir.path()).await, entry(None));
}

/// No codec can tell the untagged `Wide(1)` from `Narrow(1)`, but the storage must accept it.
#[tokio::test]
async fn ambiguous_value_does_not_stop_the_node() {
    let dir = scratch().unwrap();
    let entry = |change| entries(0, [Subtle::Untagged(change)]);
    append::<Subtleties>(dir.path(), entry(Change::Wide(1))).await;
    assert_eq!(
        read::<Subtleties>(dir.path()).await,
        entry(Change::Narrow(1))
    );
}

openraft::declare_raft_types!(Overlaps: D = Vec<Overlap>, R = ());

/// Most of these variants also fit an earlier one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Overlap {
    Delete {
        key: u8,
    },
    Set {
        key: u8,
        value: Option<u8>,
    },

    Unlock {
        lock: u8,
        version: Option<u8>,
    },
    Lock {
        lock: u8,
        owner: u8,
    },

    Renew {
        lease: u8,
        #[serde(default)]
        seconds: u8,
        #[serde(flatten)]
        flat: Empty,
    },
    Grant {
        lease: u8,
        holder: u8,
        #[serde(flatten)]
        flat: Empty,
    },

    Tag {
        #[serde(alias = "labels")]
        tags: HashSet<u8>,
        note: Option<u8>,
    },
    Label {
        labels: HashSet<u8>,
    },

    Traced {
        traced: u8,
        #[serde(skip_deserializing)]
        span: Option<u8>,
    },
    Map(HashMap<String, u8>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Empty {}

/// Appends one entry to a new log, with the default codec or with JSON.
async fn append_overlaps(dir: &Path, is_json: bool, commands: Vec<Overlap>) -> Result<(), String> {
    let mut log = if is_json {
        LogStorage::<Overlaps>::with_codec(group(dir), Json("json")).unwrap()
    } else {
        open(dir)
    };
    let appended = log.blocking_append(entries(0, [commands])).await;
    appended.map_err(|error| error.to_string())
}

/// Regression: `Set` was stored, and read as `Delete`.
#[tokio::test]
async fn value_that_would_lose_a_field_is_refused() {
    let set = |value| Overlap::Set { key: 1, value };
    let grant = Overlap::Grant {
        lease: 1,
        holder: 2,
        flat: Empty {},
    };
    let map = HashMap::from([("key".to_owned(), 1), ("other".to_owned(), 2)]);
    for (command, field) in [
        (set(Some(2)), "value"),
        (set(None), "value"),
        (Overlap::Map(map), "other"),
        // These two would get another field in place of the lost one.
        (Overlap::Lock { lock: 1, owner: 2 }, "owner"),
        (grant, "holder"),
    ] {
        for is_json in [false, true] {
            let dir = scratch().unwrap();
            let commands = vec![Overlap::Delete { key: 1 }, command.clone()];

            let appended = append_overlaps(dir.path(), is_json, commands).await;

            let error = appended.expect_err(field);
            assert!(error.contains(&format!("its field {field:?}")), "{error}");
            assert!(group(dir.path()).log_range().is_empty());
        }
    }
}

/// `Label` returns as `Tag`, with a renamed field, a further one, and its set in another order.
/// `Traced` has a field that its type does not want to read.
#[tokio::test]
async fn value_that_changes_but_keeps_its_fields_is_stored() {
    let label = Overlap::Label {
        labels: (0..50).collect(),
    };
    let traced = Overlap::Traced {
        traced: 1,
        span: Some(2),
    };
    for command in [label, traced] {
        for is_json in [false, true] {
            let dir = scratch().unwrap();

            let appended = append_overlaps(dir.path(), is_json, vec![command.clone()]).await;

            assert_eq!(appended, Ok(()), "{command:?}");
            assert_eq!(group(dir.path()).log_range().count(), 1);
        }
    }
}

#[tokio::test]
async fn log_opens_only_with_the_codec_of_its_entries() {
    let dir = scratch().unwrap();
    let with = |name| LogStorage::<V1>::with_codec(group(dir.path()), Json(name));
    append::<V1>(dir.path(), entries(0, [Old::Touch(0)])).await;
    let unnamed = with("").unwrap_err();
    // Regression: a wrapper that passed on the name of its inner codec was bypassed.
    with("@msgpack").unwrap_err();

    with("json")
        .unwrap()
        .blocking_append(entries(1, [Old::Touch(1)]))
        .await
        .unwrap();
    let default = LogStorage::<V1>::new(group(dir.path())).unwrap_err();
    for error in [unnamed, default, with("other").unwrap_err()] {
        assert!(error.to_string().starts_with("invalid codec"), "{error}");
    }

    let read = with("json").unwrap().try_get_log_entries(..).await.unwrap();
    assert_eq!(read, entries(0, [0, 1].map(Old::Touch)));
}

/// Writes a vote and committed entries in postcard, and purges those up to `purged`.
async fn write_postcard(dir: &Path, commands: &[Old], purged: Option<u64>) {
    let mut log = LogStorage::<V1>::with_codec(group(dir), Postcard).unwrap();
    log.save_vote(&Vote::new(3, 2)).await.unwrap();
    log.blocking_append(entries(0, commands.to_vec()))
        .await
        .unwrap();
    log.save_committed(Some(log_id(commands.len() as u64 - 1)))
        .await
        .unwrap();
    if let Some(index) = purged {
        log.purge(log_id(index)).await.unwrap();
    }
}

#[tokio::test]
async fn postcard_log_is_converted_and_survives_a_later_change_of_types() {
    let dir = scratch().unwrap();
    write_postcard(dir.path(), &[0, 1, 2].map(Old::Touch), Some(0)).await;

    // An open with the wrong types changes no entry.
    drop(open::<V2>(dir.path()));
    let mut log = open::<V1>(dir.path());
    for _ in 0..2 {
        assert!(log.convert_entries().unwrap());
    }
    assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(3, 2)));
    log.save_vote(&Vote::new(4, 1)).await.unwrap();
    drop(log);

    assert_eq!(
        read::<V2>(dir.path()).await,
        entries(1, [1, 2].map(New::Touch))
    );
    let mut log = open::<V2>(dir.path());
    assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(4, 1)));
    assert_eq!(log.read_committed().await.unwrap(), Some(log_id(2)));
    assert_eq!(
        log.get_log_state().await.unwrap().last_purged_log_id,
        Some(log_id(0))
    );
}

/// The log exceeds the 64 MiB that a conversion can write.
#[tokio::test]
async fn postcard_log_that_cannot_be_converted_stays_readable() {
    let dir = tempfile::tempdir().unwrap();
    let commands = [
        Old::Touch(0),
        Old::Text("x".repeat(64 << 20)),
        Old::Touch(2),
    ];
    write_postcard(dir.path(), &commands[..2], None).await;

    let mut log = open::<V1>(dir.path());
    assert!(!log.convert_entries().unwrap());
    log.blocking_append(entries(2, [Old::Touch(2)]))
        .await
        .unwrap();
    assert!(log.try_get_log_entries(..).await.unwrap() == entries(0, commands));
}
