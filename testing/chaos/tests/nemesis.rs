//! A short history of each kind, and the ways in which the nemesis has to fail.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, reason = "a test may stop")]

mod support;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use raft_rocks_testkit::environment::seed;
use raft_rocks_testkit::{Process, until_blocking};

use self::support::{command, has_images, lasting_dir, output_of, total};

raft_rocks_testkit::private_mounts!();

fn nemesis(out: &Path, flags: &str) -> Command {
    command(env!("CARGO_BIN_EXE_raft-rocks-node-nemesis"), out, flags)
}

fn paths_in(dir: impl AsRef<Path>) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir)
        .unwrap()
        .flatten()
        .map(|entry| entry.path())
}

/// Returns the letter of a process's state, such as `T` during a pause.
fn state_of(pid: Pid) -> Option<char> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.chars().next()
}

/// Returns the running nodes, whose settings name the directory of their nemesis.
fn nodes_in(out: &Path) -> Vec<Pid> {
    let is_node = |process: &PathBuf| {
        let variables = fs::read(process.join("environ")).unwrap_or_default();
        String::from_utf8_lossy(&variables).contains(out.to_str().unwrap())
    };
    paths_in("/proc")
        .filter(is_node)
        .filter_map(|process| process.file_name()?.to_str()?.parse().ok())
        .map(Pid::from_raw)
        .collect()
}

fn paused_node(out: &Path) -> Pid {
    until_blocking("a pause", || {
        nodes_in(out)
            .into_iter()
            .find(|node| state_of(*node) == Some('T'))
    })
}

/// Returns the files behind all loop devices.
fn attached_images() -> impl Iterator<Item = PathBuf> {
    paths_in("/sys/block")
        .flat_map(|device| fs::read_to_string(device.join("loop/backing_file")))
        .map(PathBuf::from)
}

#[test]
fn short_history_with_each_fault_is_linearizable() {
    let out = lasting_dir();

    let output = output_of(&mut nemesis(&out, "--histories 1"));

    let snapshots = total(&output, "snapshots installed");
    assert!(snapshots > 0);
    assert!(total(&output, "their offers and chunks") > 3 * snapshots);
    assert!(
        out.join(format!("seed-{}-durable-node.svg", seed()))
            .exists()
    );
    if has_images() {
        assert!(total(&output, "power cut of all") > 0);
    }
    fs::remove_dir_all(out).unwrap();
}

/// On a busy machine, the victims of a history may miss too few writes to need a snapshot. Further
/// seeds then follow, each of which has to pass.
#[test]
fn short_history_of_raw_nodes_uses_each_feature_and_is_linearizable() {
    let out = lasting_dir();
    let mut faults = "pause,two-way-partition,kill";
    let mut unused = vec![
        "batches of several groups",
        "asynchronous fetches",
        "snapshots installed",
        "compactions",
    ];
    if has_images() {
        faults = "two-way-partition,cut-one,cut-all";
        unused.push("power cuts in total");
    }

    for offset in 0..5 {
        let seed = seed().wrapping_add(offset);
        let flags = format!("--members raw-nodes --histories 1 --faults {faults} --seed {seed}");
        let output = output_of(&mut nemesis(&out, &flags));

        unused.retain(|feature| total(&output, feature) == 0);
        if unused.is_empty() {
            return fs::remove_dir_all(out).unwrap();
        }
    }
    panic!("no history had {unused:?}");
}

#[test]
fn short_history_of_hosts_is_linearizable() {
    let out = lasting_dir();
    let mut faults = "replacement,kill";
    if has_images() {
        faults = "replacement,cut-all";
    }

    let flags = format!("--members hosts --histories 1 --faults {faults}");
    let output = output_of(&mut nemesis(&out, &flags));

    // The new member gets a snapshot of each group, but a crash may lose the report of some.
    assert!(total(&output, "snapshots installed") > 0);
    fs::remove_dir_all(out).unwrap();
}

#[test]
fn kinds_of_members_take_turns_by_default() {
    let out = tempfile::tempdir().unwrap();
    let output = output_of(&mut nemesis(out.path(), "--histories 2 --faults pause"));
    assert!(output.contains("members: durable-node"));
    assert!(output.contains("members: raw-nodes"));
}

#[test]
fn histories_continue_until_the_wanted_power_cuts() {
    let out = tempfile::tempdir().unwrap();
    if has_images() {
        let flags = "--members raw-nodes --histories 1 --faults cut-one --power-cuts 3";
        let output = output_of(&mut nemesis(out.path(), flags));
        assert!(total(&output, "power cuts in total") >= 3);
    }
}

#[test]
fn replacement_of_fixed_members_is_refused() {
    let out = tempfile::tempdir().unwrap();
    let flags = "--members raw-nodes --faults kill,replacement";

    let refusal = nemesis(out.path(), flags).output().unwrap();

    assert!(!refusal.status.success());
    assert!(String::from_utf8_lossy(&refusal.stderr).contains("replacement does not apply"));
}

/// The second run has the plan of the control, but not its mistake.
#[test]
fn checker_rejects_slow_syncs_only_with_early_acknowledgements() {
    if has_images() {
        let out = lasting_dir();
        let output = output_of(&mut nemesis(&out, "--control early-ack"));
        assert!(output.contains("are not linearizable"));

        let faults = ["cut-all"; 4].join(",");
        let flags = format!("--members raw-nodes --histories 1 --sync-millis 50 --faults {faults}");
        output_of(&mut nemesis(&out, &flags));
        fs::remove_dir_all(out).unwrap();
    }
}

#[test]
fn checker_rejects_the_control_without_syncs() {
    let out = tempfile::tempdir().unwrap();
    if has_images() {
        let output = output_of(&mut nemesis(out.path(), "--control no-sync"));
        assert!(output.contains("are not linearizable"));
    }
}

#[test]
fn checker_rejects_the_control_with_local_reads() {
    let out = tempfile::tempdir().unwrap();
    let output = output_of(&mut nemesis(out.path(), "--control local-reads"));
    assert!(output.contains("are not linearizable"));
}

/// The nemesis finds no `mount`, which has the same effect as a lack of root.
#[test]
fn run_without_images_names_the_missing_faults_and_refuses_to_fake_them() {
    let out = tempfile::tempdir().unwrap();
    let mut kills = nemesis(out.path(), "--histories 1 --faults kill");
    let mut cuts = nemesis(out.path(), "--faults cut-all");

    let output = output_of(kills.env("PATH", out.path()));
    let refusal = cuts.env("PATH", out.path()).output().unwrap();

    assert!(output.contains("left out: power cuts and full disks"));
    assert!(!refusal.status.success());
    assert!(String::from_utf8_lossy(&refusal.stderr).contains("run as root"));
}

/// The test kills a node, although the history has only pauses.
#[test]
fn unexplained_stop_fails_the_history_and_keeps_its_files() {
    let out = tempfile::tempdir().unwrap();
    let mut run =
        Process::spawn(&mut nemesis(out.path(), "--faults pause,pause,pause"), drop).unwrap();

    kill(paused_node(out.path()), Signal::SIGKILL).unwrap();

    assert!(!run.wait().unwrap().success());
    let dir = paths_in(&out).find(|path| path.is_dir()).unwrap();
    let read = |name| fs::read_to_string(dir.join(name)).unwrap();
    assert!(read("history.txt").contains("which no fault explains"));
    assert!(read("plan.txt").contains("make nemesis SEED="));
    assert!(read("node-1.log").contains("started node 1"));
    assert!(dir.join("store-1").is_dir());
}

/// The nemesis gets SIGKILL while a node is paused, so neither can clean up. A loop device stays
/// attached as long as its image is mounted in any namespace.
#[test]
fn killed_nemesis_leaves_no_process_or_mount() {
    let out = tempfile::tempdir().unwrap();
    let run = Process::spawn(&mut nemesis(out.path(), "--faults pause,pause,pause"), drop).unwrap();
    paused_node(out.path());

    // An image's path changes when its tmpfs is unmounted, but its directory keeps its name.
    let name_of = |image: PathBuf| Some(image.parent()?.file_name()?.to_owned());
    let own = Vec::from_iter(
        attached_images()
            .filter(|image| image.starts_with(&out))
            .map(name_of),
    );
    assert_eq!(own.len() >= 3, has_images());

    drop(run);

    until_blocking("the end of all nodes and mounts", || {
        let is_mounted = attached_images().any(|image| own.contains(&name_of(image)));
        (nodes_in(out.path()).is_empty() && !is_mounted).then_some(())
    });
}
