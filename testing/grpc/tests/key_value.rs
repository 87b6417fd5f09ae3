//! The three terminals of the chapter "A cluster over gRPC".
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may panic"
)]

use std::process::Command;

use raft_rocks_testkit::{OutputLines, Process, free_addresses, until_blocking};

/// A running program, which a drop kills.
struct Terminal {
    process: Process,
    output: OutputLines,
}

impl Terminal {
    fn open(command: &mut Command) -> Terminal {
        let (process, output) = Process::with_lines(command).unwrap();
        Terminal { process, output }
    }

    fn ask(&mut self, request: &str) -> String {
        self.process.send(request).unwrap();

        let response = self.output.next().unwrap().unwrap();
        println!("{request}: {response}");
        response
    }

    /// Repeats a request, because an election can make it fail.
    fn ask_until(&mut self, request: &str, expected: &str) {
        let expected = format!("Ok({expected:?})");
        until_blocking(request, || (self.ask(request) == expected).then_some(()));
    }

    fn press_ctrl_d(mut self) {
        assert!(self.process.wait().unwrap().success());
    }
}

#[test]
fn three_processes_form_a_cluster_that_survives_a_kill() {
    let root = tempfile::tempdir().unwrap();
    let seeds = free_addresses(3).unwrap();
    let start = |number: usize| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_key-value"));
        command.current_dir(&root).arg(format!("data/{number}"));
        command.arg(number.to_string()).arg(&seeds[number - 1]);
        Terminal::open(command.args(&seeds))
    };

    let [mut first, mut second, mut third] = [1, 2, 3].map(start);
    for terminal in [&mut first, &mut second, &mut third] {
        terminal.ask_until("voters", "[]");
    }
    assert_eq!(second.ask("init"), r#"Ok("created")"#);
    for terminal in [&mut first, &mut second, &mut third] {
        terminal.ask_until("voters", "[1, 2, 3]");
    }

    first.ask_until("put colour=blue", "stored");
    for terminal in [&mut first, &mut second] {
        let is_rejected = |text: &String| text.contains("Rejected") && text.contains("KEY=VALUE");
        until_blocking("a refusal", || {
            Some(terminal.ask("put colour")).filter(is_rejected)
        });
    }

    drop(second);
    third.ask_until("get colour", "blue");
    third.ask_until("put colour=red", "stored");
    let mut second = start(2);
    second.ask_until("get colour", "red");

    for terminal in [first, second, third] {
        terminal.press_ctrl_d();
    }
}
