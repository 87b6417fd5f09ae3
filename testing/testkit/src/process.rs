//! Child processes that end with their owner, and the counters of a process.

use std::io::{self, BufRead, BufReader, Lines, Write};
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::thread::{self, JoinHandle};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// The lines that a [`Process`] prints. Those from before a kill remain readable.
pub type OutputLines = Lines<BufReader<ChildStdout>>;

/// A child process. The drop kills it.
pub struct Process {
    child: Child,
    reader: Option<JoinHandle<()>>,
}

impl Process {
    /// Starts a program with the input and output that `command` names.
    pub fn start(command: &mut Command) -> io::Result<Self> {
        let child = command.spawn().map_err(|error| {
            let program = command.get_program().display();
            io::Error::new(error.kind(), format!("cannot start {program}: {error}"))
        })?;
        Ok(Process {
            child,
            reader: None,
        })
    }

    /// Starts a program with pipes as its input and output, and returns the lines of the output.
    pub fn with_lines(command: &mut Command) -> io::Result<(Self, OutputLines)> {
        let mut process = Process::start(command.stdin(Stdio::piped()).stdout(Stdio::piped()))?;

        let output = process
            .child
            .stdout
            .take()
            .ok_or(io::ErrorKind::BrokenPipe)?;
        Ok((process, BufReader::new(output).lines()))
    }

    /// Starts a program, and a thread that passes each line of its output to `on_line`.
    pub fn spawn(
        command: &mut Command,
        on_line: impl FnMut(String) + Send + 'static,
    ) -> io::Result<Self> {
        let (mut process, lines) = Process::with_lines(command)?;

        let lines = lines.map_while(Result::ok);
        process.reader = Some(thread::spawn(move || lines.for_each(on_line)));
        Ok(process)
    }

    /// Returns the process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Writes a line to the program's input.
    pub fn send(&mut self, line: &str) -> io::Result<()> {
        let input = self.child.stdin.as_mut().ok_or(io::ErrorKind::BrokenPipe)?;
        input.write_all(format!("{line}\n").as_bytes())
    }

    /// Returns the exit status if the program has ended.
    pub fn exit_status(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        Ok(kill(Pid::from_raw(self.id().cast_signed()), signal)?)
    }

    /// Sends SIGKILL, and returns at once. The program completes at most its running system calls.
    pub fn kill(&mut self) -> io::Result<()> {
        self.child.kill()
    }

    /// Closes the program's input. Waits until it has ended, and `on_line` has got its last line.
    pub fn wait(&mut self) -> io::Result<ExitStatus> {
        let status = self.child.wait()?;
        if let Some(reader) = self.reader.take() {
            reader
                .join()
                .map_err(|_| io::Error::other("the reader has panicked"))?;
        }
        Ok(status)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.kill().and_then(|()| self.wait()));
    }
}

/// Returns the number that follows `label` in a file of Linux such as `/proc/self/status`.
pub fn proc_counter(path: &str, label: &str) -> io::Result<u64> {
    let text = std::fs::read_to_string(path)?;
    let mut words = text.split_whitespace().skip_while(|word| *word != label);
    let number = words.nth(1).and_then(|word| word.parse().ok());
    number.ok_or_else(|| io::Error::other(format!("{path} has no number after {label}")))
}
