//! Processes that take requests on their standard input, for the demo and the nemesis.

use std::io::{self, BufRead, BufReader, Write};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread::{self, JoinHandle};

/// A child process. The drop kills it.
pub struct Process {
    child: Child,
    reader: Option<JoinHandle<()>>,
}

impl Process {
    /// Starts a program, and a thread that passes each line of its output to `on_line`.
    pub fn spawn(
        command: &mut Command,
        on_line: impl FnMut(String) + Send + 'static,
    ) -> io::Result<Self> {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;

        let output = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let lines = BufReader::new(output).lines().map_while(Result::ok);
        let reader = Some(thread::spawn(move || lines.for_each(on_line)));
        Ok(Process { child, reader })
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

    /// Sends SIGKILL, and returns at once. The program completes at most its running system calls.
    pub fn kill(&mut self) -> io::Result<()> {
        self.child.kill()
    }

    /// Waits until the program has ended, and `on_line` has got its last line.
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
