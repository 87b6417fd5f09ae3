//! `repair`: carries out the repair that `doctor` shows, after an undo copy.

use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use raft_rocks::tools::Locked;
use serde_json::{Value, json};

use super::read::StoreReader;
use crate::args::{Common, RepairArgs};
use crate::diagnosis::Diagnosis;
use crate::directory::check_owner;
use crate::exit::Exit;
use crate::online;
use crate::output;
use crate::progress;
use crate::repair_plan::{RepairPlan, StoreRepair};
use crate::scan::GroupScan;
use crate::supply::Supplies;

enum Outcome {
    /// The store needs no repair.
    Sound,
    /// The plan has obstacles.
    Impossible,
    /// `--yes` is missing.
    DryRun,
    /// The repair is lossy and `--accept-loss` is missing.
    NotAccepted,
    /// The repair has run. The path is that of the undo copy.
    Done(PathBuf),
}

pub fn run(common: &Common, args: &RepairArgs) -> Result<Exit> {
    let dir = &args.store.dir;
    check_owner(dir)?;
    let locked = Locked::take(dir).with_context(|| format!("locking {}", dir.display()))?;

    let reader = StoreReader::locked(common, &locked)?;
    let scans = reader.scan()?;
    let supplies = online::fetch_supplies(&args.supply, &reader.view, &scans)?;
    let diagnosis = Diagnosis::new(&reader.view, &scans, &supplies);

    let plan = &diagnosis.plan;
    let outcome = if diagnosis.findings.is_empty() {
        Outcome::Sound
    } else if !plan.obstacles.is_empty() {
        Outcome::Impossible
    } else if !args.yes {
        Outcome::DryRun
    } else if plan.is_lossy() && !args.accept_loss {
        Outcome::NotAccepted
    } else {
        check_snapshot_files_exist(common, dir, &scans)?;
        Outcome::Done(repair(common, args, locked, reader, plan, &supplies)?)
    };

    if !matches!(outcome, Outcome::Done(_)) {
        report(common, &diagnosis, &outcome, plan.exit)?;
        return Ok(plan.exit);
    }

    // Some corruption shows only in a store that opens.
    let (_, repaired) = StoreReader::open(common, dir)?.diagnose()?;
    report(common, &diagnosis, &outcome, repaired.plan.exit)?;
    if !repaired.findings.is_empty() {
        eprintln!("The store has further corruption; run `raft-rocks-ctl doctor` again.");
    }
    if let Some(refusal) = &repaired.restart_refusal {
        eprintln!("The node cannot restart: {}.", refusal.text);
        if refusal.needs_remedy {
            eprintln!("`raft-rocks-ctl doctor` lists the choices.");
        }
    }
    Ok(repaired.plan.exit)
}

/// Refuses to discard a snapshot whose file is missing.
///
/// A store does not record its `snapshot_dir`, so the file may be intact in another place. Without
/// the record of that snapshot, the next open would delete the file, which the undo copy lacks.
fn check_snapshot_files_exist(common: &Common, store: &Path, scans: &[GroupScan]) -> Result<()> {
    let dir = common.snapshot_dir(store);
    let missing: Vec<String> = scans
        .iter()
        .filter_map(|scan| scan.states.snapshot.as_ref().ok()?.file.as_ref())
        .map(|file| dir.join(&file.name))
        .filter(|path| !path.exists())
        .map(|path| path.display().to_string())
        .collect();

    ensure!(
        missing.is_empty(),
        "the store is unchanged: snapshot files are missing, but may be intact elsewhere; name the \
         node's snapshot directory with --snapshots, or confirm the loss by creating an empty file \
         at each of these paths: {}",
        missing.join(", ")
    );
    Ok(())
}

/// Carries out the plan and returns the path of the undo copy.
fn repair(
    common: &Common,
    args: &RepairArgs,
    locked: Locked,
    reader: StoreReader,
    plan: &RepairPlan,
    supplies: &Supplies,
) -> Result<PathBuf> {
    let undo = match &args.undo {
        Some(dir) => dir.clone(),
        None => undo_dir(&args.store.dir)?,
    };
    let copying = progress::activity("making the undo copy");
    locked
        .backup(&undo)
        .context("making the undo copy, whose place --undo can change; the store is unchanged")?;
    drop(copying);

    let partly_changed = || {
        let undo = undo.display();
        format!("repairing the store; it may be changed in part, the undo copy is {undo}")
    };
    match &plan.store {
        StoreRepair::Nothing => {}
        StoreRepair::WriteCurrent(manifest) => locked
            .write_current(manifest)
            .with_context(partly_changed)?,
        StoreRepair::AcceptLoss => locked
            .accept_loss(&reader.view)
            .with_context(partly_changed)?,
    }
    let has_refused_files = reader.view.is_refused_for_entry_files();
    drop(reader);

    let changes = plan.changes();
    let snapshots = common.snapshots.as_deref();
    let editor = if has_refused_files {
        locked.edit_despite_entry_files(snapshots)
    } else {
        locked.edit(snapshots)
    };
    let editor = editor.with_context(partly_changed)?;

    // One atomic write takes the lost entries out of all logs. If the repair is interrupted after
    // it, the next one finds corrupt files that no log needs, and only replaces them.
    if !changes.is_empty() {
        editor.write(&changes).with_context(partly_changed)?;
    }

    for (group, supply) in supplies {
        if !supply.entries.is_empty() {
            let healed = editor.heal(*group, &supply.entries);
            healed.with_context(partly_changed)?;
        }
    }
    if !supplies.is_empty() || plan.replaces_sst_files {
        editor
            .replace_corrupt_sst_files()
            .with_context(partly_changed)?;
    }
    Ok(undo)
}

/// Returns an unused path next to the store with the time in its name.
fn undo_dir(dir: &Path) -> Result<PathBuf> {
    let store = dir.canonicalize()?;
    let mut seconds = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();

    // An interrupted repair may have made its copy within the same second.
    loop {
        let mut name = store.clone().into_os_string();
        name.push(format!(".undo-{seconds}"));
        if !Path::new(&name).exists() {
            return Ok(name.into());
        }
        seconds += 1;
    }
}

fn report(common: &Common, diagnosis: &Diagnosis, outcome: &Outcome, exit: Exit) -> Result<()> {
    let (name, undo) = match outcome {
        Outcome::Sound => ("sound", None),
        Outcome::Impossible => ("impossible", None),
        Outcome::DryRun => ("dry run", None),
        Outcome::NotAccepted => ("not accepted", None),
        Outcome::Done(undo) => ("done", Some(undo.display().to_string())),
    };

    if common.json {
        let mut document = diagnosis.json();
        if let Value::Object(fields) = &mut document {
            fields.insert("outcome".to_owned(), name.into());
            fields.insert("undo".to_owned(), json!(undo));
            fields.insert("exit_code".to_owned(), (exit as u8).into());
        }
        return output::print_json(&document);
    }

    let state = if undo.is_some() { "done" } else { "to do" };
    for step in &diagnosis.plan.steps {
        outln!("{state}: {step}");
    }
    for obstacle in &diagnosis.plan.obstacles {
        outln!("impossible: {obstacle}");
    }

    match outcome {
        Outcome::Sound => outln!("sound"),
        Outcome::Impossible => {
            eprintln!("The store is unchanged. `raft-rocks-ctl doctor` lists other remedies.");
        }
        Outcome::DryRun => eprintln!("The store is unchanged. Add --yes to repair it."),
        Outcome::NotAccepted => eprintln!(
            "The store is unchanged: the repair loses data that this node acknowledged. Read the \
             output of `raft-rocks-ctl doctor`, then add --accept-loss."
        ),
        Outcome::Done(undo) => eprintln!(
            "The undo copy is {}. You can undo the repair only until the node starts again: replace \
             the store with the copy, and rename its file `unrestored-backup` to `move-confirmed`. \
             If the store was an unconfirmed copy itself, delete that file instead.",
            undo.display()
        ),
    }
    Ok(())
}
