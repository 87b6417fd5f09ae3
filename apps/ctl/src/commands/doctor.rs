//! `doctor`: explains the corruption and the remedies.

use anyhow::Result;
use serde_json::{Value, json};

use super::read::StoreReader;
use crate::args::{Common, Store};
use crate::diagnosis::Diagnosis;
use crate::diagnosis::finding::Code;
use crate::exit::Exit;
use crate::output;

const REPAIR: &str =
    "repair the store (`raft-rocks-ctl repair STORE --yes`); no acknowledged data is lost";
const REPLACE_GRPC: &str = "start the other members, and once they have a leader, replace the store: \
    move its directory aside, and start the node again; the cluster loses only writes that no other \
    member has";
/// A store that does not open may belong to raft-rocks-grpc too.
const REPLACE: &str = "start the other members, and once they have a leader, replace the node: with \
    raft-rocks-grpc, move the directory aside and start again; otherwise remove the node from the \
    cluster, and add a learner with a new id and an empty directory";
const BACKUP: &str = "if the whole cluster is lost, restore a backup (`raft-rocks-ctl restore BACKUP \
    DIR`) and force a new cluster on it; this loses all writes since the backup";
const COPY_ENTRIES: &str = "copy the entries from a running node of the cluster \
    (`raft-rocks-ctl repair STORE --from HOST:PORT --yes`); nothing is lost";
const ACCEPT: &str = "accept the loss (`raft-rocks-ctl repair STORE --yes --accept-loss`) if this is the \
    only node of its cluster or a majority of the nodes is lost; the node may then vote twice in a \
    term and lack committed entries";

pub fn run(common: &Common, store: &Store) -> Result<Exit> {
    let reader = StoreReader::open(common, &store.dir)?;
    let (_, diagnosis) = reader.diagnose()?;

    if common.json {
        let mut document = diagnosis.json();
        if let Value::Object(fields) = &mut document {
            fields.insert("choices".to_owned(), json!(choices(&diagnosis)));
            fields.insert("open_plan".to_owned(), json!(reader.view.open_plan()));
        }
        output::print_json(&document)?;
    } else {
        print(&diagnosis, reader.view.open_plan())?;
    }
    Ok(diagnosis.plan.exit)
}

fn print(diagnosis: &Diagnosis, open_plan: &[String]) -> Result<()> {
    let Diagnosis { findings, plan, .. } = diagnosis;
    if let Some(cluster) = &diagnosis.grpc_cluster {
        outln!("The store belongs to the cluster {cluster}.");
    }

    if let Some(refusal) = &diagnosis.restart_refusal {
        let reason = &refusal.text;
        outln!("The store is not corrupt, but its node cannot restart: {reason}.");
        if refusal.needs_remedy {
            print_choices(diagnosis)?;
        }
        return Ok(());
    }
    if findings.is_empty() {
        outln!("The store is sound, and will open.");
        for step in open_plan {
            outln!("The next open will {step}.");
        }
        return Ok(());
    }

    if diagnosis.opens {
        outln!("The store opens, but is corrupt. Its node stops when it needs the corrupt data.");
    } else {
        outln!("The node cannot start on this store.");
    }
    for finding in findings {
        outln!();
        outln!("{finding}");
        outln!("  Invariant: {}", finding.code.invariant());
        outln!("  Meaning: {}", finding.meaning);
    }

    if plan.obstacles.is_empty() {
        outln!();
        outln!("Repair:");
        for step in &plan.steps {
            outln!("  - {step}");
        }
    } else {
        outln!();
        outln!("No repair is possible:");
        for obstacle in &plan.obstacles {
            outln!("  - {obstacle}");
        }
    }

    print_choices(diagnosis)
}

fn print_choices(diagnosis: &Diagnosis) -> Result<()> {
    outln!();
    outln!("Choices, best first:");
    for (number, choice) in (1..).zip(choices(diagnosis)) {
        outln!("  {number}. {choice}");
    }
    Ok(())
}

/// Returns what the operator can do, with the best choice first.
fn choices(diagnosis: &Diagnosis) -> Vec<String> {
    match (&diagnosis.restart_refusal, &diagnosis.grpc_cluster) {
        (Some(refusal), Some(cluster)) if refusal.needs_remedy => {
            let force = format!(
                "only if the majority is lost for good: stop all nodes, and start the one with the \
                 data to keep, usually the most recent one, and this one only if it is all that is \
                 left, with the option force_new_cluster {cluster}/NUMBER, where NUMBER is its own; \
                 this loses all writes that its store lacks"
            );
            vec![REPLACE_GRPC.to_owned(), force]
        }
        (Some(refusal), _) => vec![refusal.text.clone()],
        (None, _) => Vec::from_iter(
            choices_for_findings(diagnosis)
                .into_iter()
                .map(String::from),
        ),
    }
}

fn choices_for_findings(diagnosis: &Diagnosis) -> Vec<&str> {
    let replace = match diagnosis.grpc_cluster {
        Some(_) => REPLACE_GRPC,
        None => REPLACE,
    };

    match diagnosis.plan.exit {
        Exit::Sound => vec!["start the node"],
        Exit::Newer => vec!["run the version of raft-rocks that wrote the store, or a newer one"],
        Exit::Failed => {
            vec!["resolve the error, and run this command again; the store may be intact"]
        }
        Exit::Corrupt => vec![REPAIR, replace],
        _ if diagnosis.opens => vec![replace, BACKUP],
        _ => {
            let mut choices = Vec::from_iter(first_remedy(diagnosis));
            choices.extend([replace, BACKUP]);
            if diagnosis.plan.obstacles.is_empty() {
                choices.push(ACCEPT);
            }
            choices
        }
    }
}

/// Returns the lossless remedy of the first finding that has one.
fn first_remedy(diagnosis: &Diagnosis) -> Option<&'static str> {
    let mut codes = diagnosis.findings.iter().map(|finding| finding.code);
    // No copy of entries or snapshots helps while RocksDB refuses the database.
    if codes.clone().any(|code| code == Code::DatabaseCorrupt) {
        return None;
    }
    codes.find_map(|code| remedy(code, diagnosis))
}

/// Returns the lossless remedy for a kind of corruption, if it has one.
fn remedy(code: Code, diagnosis: &Diagnosis) -> Option<&'static str> {
    match code {
        Code::SyncMarkerMissing => Some(
            "if this is a copy of a closed store without the file `sync-marker`, copy that too",
        ),
        Code::SyncMarkerForeign => Some("copy this store's own file `sync-marker` back"),
        Code::SnapshotFile => Some(
            "if the store has its own snapshot directory, name it with --snapshots; otherwise copy the snapshot \
             file back from a backup of this store that has the same file",
        ),
        Code::Hole | Code::EntryCorrupt | Code::SstCorrupt if diagnosis.may_copy_entries => {
            Some(COPY_ENTRIES)
        }
        _ => None,
    }
}
