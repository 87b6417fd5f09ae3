//! `verify`: reads the whole store and lists the corruption.

use anyhow::Result;
use serde_json::{Value, json};

use super::incomplete;
use super::read::StoreReader;
use crate::args::{Common, Store};
use crate::exit::Exit;
use crate::output;
use crate::scan::GroupScan;

pub fn run(common: &Common, store: &Store) -> Result<Exit> {
    let reader = StoreReader::open(common, &store.dir)?;
    let (scans, diagnosis) = reader.diagnose()?;

    // Corruption takes precedence, and can make the records of a group unreadable.
    let mut exit = diagnosis.plan.exit;
    let mut incomplete_groups = Vec::new();
    let is_backup = reader.view.check_restored().is_err();
    if exit == Exit::Sound && is_backup {
        incomplete_groups = incomplete::groups(&reader.view)?;
        exit = incomplete::report(&incomplete_groups);
    }

    if common.json {
        let mut document = diagnosis.json();
        if let Value::Object(fields) = &mut document {
            let groups = scans.iter().map(group_json).collect::<Vec<_>>();
            fields.insert("groups".to_owned(), groups.into());
            fields.insert("incomplete_groups".to_owned(), incomplete_groups.into());
            fields.insert("exit_code".to_owned(), (exit as u8).into());
        }
        output::print_json(&document)?;
        return Ok(exit);
    }

    for scan in &scans {
        let group = scan.states.group;
        let log = &scan.log;
        outln!(
            "group {group}: {} entries, {} bytes",
            log.entries,
            log.bytes
        );
    }

    for finding in &diagnosis.findings {
        outln!("{finding}");
    }
    let left_out: u64 = scans.iter().map(|scan| scan.log.problems_left_out).sum();
    if left_out > 0 {
        outln!("{left_out} more places are corrupt");
    }

    if exit == Exit::Sound {
        outln!("sound");
    } else if exit == Exit::Incomplete {
        outln!("sound, but incomplete");
    } else if matches!(exit, Exit::Failed | Exit::Newer) {
        eprintln!("the store was not verified; `raft-rocks-ctl doctor` explains the remedies");
    } else {
        eprintln!("the store is corrupt; `raft-rocks-ctl doctor` explains the remedies");
    }
    Ok(exit)
}

fn group_json(scan: &GroupScan) -> Value {
    json!({
        "group": scan.states.group,
        "entries": scan.log.entries,
        "bytes": scan.log.bytes,
        "sound": scan.refusal.is_none(),
        "problems_left_out": scan.log.problems_left_out,
    })
}
