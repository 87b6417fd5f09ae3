//! The processes of one node, one after the other.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use nix::sys::signal::Signal;
use nix::unistd::Pid;
use parking_lot::Mutex;

use crate::process::Process;
use crate::wait::until_blocking;

/// A program that can be restarted, with one log for all its processes. Each call concerns the
/// latest process. The drop kills that, and prints the log during a panic.
///
/// Invariants:
/// 1. At most one process runs: each start kills the former one.
/// 2. A thread that waits for output keeps no other thread from a kill or a restart.
pub struct Program {
    log_path: PathBuf,
    latest: Mutex<Option<Arc<Run>>>,
}

/// A started process, which may have exited since.
struct Run {
    process: Mutex<Process>,
    /// The unread output of a terminal.
    lines: Option<Mutex<Receiver<String>>>,
    /// The length of the log before this process.
    log_start: usize,
}

impl Program {
    pub(super) fn new(log_path: PathBuf) -> Self {
        Program {
            log_path,
            latest: Mutex::default(),
        }
    }

    /// Starts a program outside a cluster, such as a client, like [`start`](Self::start).
    pub fn start_alone(command: &mut Command, log_path: PathBuf) -> io::Result<Self> {
        let program = Program::new(log_path);
        program.start(command)?;
        Ok(program)
    }

    /// Starts a process without input, whose output and errors go to the log.
    pub fn start(&self, command: &mut Command) -> io::Result<()> {
        let log = self.open_log()?;
        command.stdin(Stdio::null());
        command.stdout(log.try_clone()?).stderr(log);
        self.replace_process(None, || Process::start(command))
    }

    /// Starts a process that gets the lines of [`send`](Self::send), and a thread that passes each
    /// line of its output to `on_line`. Its errors go to the place that `command` names.
    pub fn start_with_reader(
        &self,
        command: &mut Command,
        on_line: impl FnMut(String) + Send + 'static,
    ) -> io::Result<()> {
        self.replace_process(None, || Process::spawn(command, on_line))
    }

    /// Like [`start_with_reader`](Self::start_with_reader), but keeps the output for
    /// [`ask`](Self::ask) and [`next_line`](Self::next_line).
    pub fn start_terminal(&self, command: &mut Command) -> io::Result<()> {
        let (sender, lines) = channel();
        let on_line = move |line| drop(sender.send(line));
        self.replace_process(Some(lines), || Process::spawn(command, on_line))
    }

    fn replace_process(
        &self,
        lines: Option<Receiver<String>>,
        start: impl FnOnce() -> io::Result<Process>,
    ) -> io::Result<()> {
        self.kill();

        let log_start = fs::metadata(&self.log_path).map_or(0, |log| log.len() as usize);
        let run = Run {
            process: Mutex::new(start()?),
            lines: lines.map(Mutex::new),
            log_start,
        };
        *self.latest.lock() = Some(Arc::new(run));
        Ok(())
    }

    fn latest(&self) -> io::Result<Arc<Run>> {
        let latest = self.latest.lock().clone();
        latest.ok_or_else(|| io::Error::other("the program was never started"))
    }

    /// Returns the process id.
    pub fn pid(&self) -> io::Result<Pid> {
        let id = self.latest()?.process.lock().id();
        Ok(Pid::from_raw(id.cast_signed()))
    }

    /// Writes a line to the input.
    pub fn send(&self, line: &str) -> io::Result<()> {
        self.latest()?.process.lock().send(line)
    }

    /// Returns the next line of a terminal, or `None` at its end or after `timeout`.
    pub fn next_line(&self, timeout: Duration) -> Option<String> {
        let run = self.latest().ok()?;
        run.lines.as_ref()?.lock().recv_timeout(timeout).ok()
    }

    /// Writes a line to a terminal, and returns the next line of the same process, or `None` if
    /// that ends first. The requests of several threads take turns.
    pub fn ask(&self, request: &str) -> Option<String> {
        let run = self.latest().ok()?;
        let lines = run.lines.as_ref()?.lock();

        run.process.lock().send(request).ok()?;
        lines.recv().ok()
    }

    /// Sends a signal, such as SIGSTOP for a pause, and returns at once. Does nothing after the
    /// exit, when another process may have the same id.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        let run = self.latest()?;
        let mut process = run.process.lock();
        if process.exit_status()?.is_none() {
            process.signal(signal)?;
        }
        Ok(())
    }

    /// Kills the process (SIGKILL), if there is one, and waits for its exit.
    pub fn kill(&self) {
        if let Ok(run) = self.latest() {
            let mut process = run.process.lock();
            // Both fail only if the process is gone.
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// Closes the input. Waits until the process has exited, and its reader has got the last line.
    pub fn close(&self) -> io::Result<ExitStatus> {
        self.latest()?.process.lock().wait()
    }

    /// Returns the exit status of a process that has exited.
    pub fn exit_status(&self) -> Option<ExitStatus> {
        self.latest().ok()?.process.lock().exit_status().ok()?
    }

    /// Waits until the process exits by itself.
    ///
    /// # Panics
    /// It did not within [`DEADLINE`](crate::DEADLINE).
    pub fn wait(&self) -> ExitStatus {
        until_blocking("the end of the process", || self.exit_status())
    }

    /// Polls until there is a result, such as the response to a probe for readiness.
    ///
    /// # Errors
    /// The process has exited first, with this status.
    ///
    /// # Panics
    /// Neither happened within [`DEADLINE`](crate::DEADLINE).
    pub fn wait_for<T>(
        &self,
        condition: &str,
        mut poll: impl FnMut() -> Option<T>,
    ) -> Result<T, ExitStatus> {
        until_blocking(condition, || match poll() {
            Some(result) => Some(Ok(result)),
            None => self.exit_status().map(Err),
        })
    }

    /// Waits until [`log`](Self::log) contains `text`.
    ///
    /// # Panics
    /// It did not within [`DEADLINE`](crate::DEADLINE).
    pub fn wait_for_text(&self, text: &str) {
        until_blocking(&format!("{text:?} in {}", self.log_path.display()), || {
            self.log().contains(text).then_some(())
        });
    }

    /// Opens the log for appending.
    pub fn open_log(&self) -> io::Result<File> {
        if let Some(dir) = self.log_path.parent() {
            fs::create_dir_all(dir)?;
        }
        File::options()
            .create(true)
            .append(true)
            .open(&self.log_path)
    }

    /// Returns the part of the log since the latest start.
    pub fn log(&self) -> String {
        self.log_from(self.latest().map_or(0, |run| run.log_start))
    }

    fn log_from(&self, start: usize) -> String {
        let bytes = fs::read(&self.log_path).unwrap_or_default();
        String::from_utf8_lossy(bytes.get(start..).unwrap_or_default()).into_owned()
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() && self.log_path.exists() {
            eprintln!("--- {}\n{}", self.log_path.display(), self.log_from(0));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use nix::sys::signal::kill;

    use super::*;

    fn shell(script: &str) -> Command {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]);
        shell
    }

    #[test]
    fn restart_kills_the_former_process_and_hides_its_log() {
        let dir = tempfile::tempdir().unwrap();
        let mut first = shell("echo first; exec sleep 600");
        let program = Program::start_alone(&mut first, dir.path().join("log")).unwrap();
        program.wait_for_text("first");
        let former = program.pid().unwrap();

        program.start(&mut shell("echo second; exit 3")).unwrap();

        assert!(kill(former, None).is_err());
        let exit = program.wait_for("nothing", || None::<()>).unwrap_err();
        assert_eq!(exit.code(), Some(3));
        assert_eq!(program.log(), "second\n");
    }

    #[test]
    fn kill_ends_a_request_without_a_response() {
        let dir = tempfile::tempdir().unwrap();
        let program = Program::new(dir.path().join("log"));
        let mut silent = shell("read line; echo got $line >&2; read line");
        silent.stderr(program.open_log().unwrap());
        program.start_terminal(&mut silent).unwrap();

        thread::scope(|scope| {
            let request = scope.spawn(|| program.ask("ping"));
            program.wait_for_text("got ping");
            program.kill();
            assert_eq!(request.join().unwrap(), None);
        });
    }
}
