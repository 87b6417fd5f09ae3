//! A member of the cluster: its disk, and the processes that run on it one after the other.

use std::collections::HashMap;
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use parking_lot::Mutex;
use raft_rocks_testkit::address_variables;
use raft_rocks_testkit::cluster::Program;

use crate::history::History;
use crate::protocol::{
    Admin, EXIT_STORAGE_FULL, Endpoint, Event, Request, Response, SETTINGS_VARIABLE, Settings,
    Start,
};
use crate::volume::Volume;

/// Longer than a node's own timeout, which is two seconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The most requests without a response. They fit in the pipe, so a node that hangs blocks nothing.
const PENDING_MAX: usize = 1000;

/// The handlers of the missing responses, by the numbers of their requests.
type Pending = Mutex<HashMap<u64, Box<dyn FnOnce(Response) + Send>>>;

/// The faults that can explain the end of a process.
#[derive(Clone, Copy, Default)]
struct Excuses {
    was_killed: bool,
    has_met_full_disk: bool,
}

impl Excuses {
    fn explain(self, status: ExitStatus) -> bool {
        match status.code() {
            Some(code) => self.has_met_full_disk && code == i32::from(EXIT_STORAGE_FULL),
            None => self.was_killed && status.signal() == Some(Signal::SIGKILL as i32),
        }
    }
}

/// The state of a process whose end has not been judged yet.
struct Running {
    pending: Arc<Pending>,
    requests: u64,
    excuses: Excuses,
}

struct State {
    /// The settings of the next process.
    settings: Settings,
    running: Option<Running>,
    /// Whether a fault keeps the supervisor from starting a process.
    is_held_down: bool,
    is_disk_full: bool,
    /// The exit that the current fault may cause, in any number of processes.
    allowed_exit: Option<AllowedExit>,
}

struct AllowedExit {
    code: u8,
    has_occurred: bool,
}

/// Invariants:
/// 1. Each end of a process is either explained by a fault, or a failure in the history.
/// 2. No process outlives the supervisor's thread, even if the nemesis is killed.
pub struct Member {
    pub id: u64,
    program: Arc<Program>,
    /// Locked during each start, signal and end of the program, so that `running` matches it.
    state: Mutex<State>,
    pub volume: Mutex<Volume>,
    history: Arc<Mutex<History>>,
}

impl Member {
    pub fn new(
        settings: Settings,
        volume: Volume,
        program: Arc<Program>,
        history: Arc<Mutex<History>>,
    ) -> Self {
        Member {
            id: settings.id,
            program,
            state: Mutex::new(State {
                settings,
                running: None,
                is_held_down: false,
                is_disk_full: false,
                allowed_exit: None,
            }),
            volume: Mutex::new(volume),
            history,
        }
    }

    /// Starts a process, unless one runs or the member is held down.
    pub fn supervise(&self, addresses: &[String]) -> Result<()> {
        let mut state = self.state.lock();
        if state.running.is_some() && self.program.exit_status().is_none() {
            return Ok(());
        }

        self.reap(&mut state)?;
        if !state.is_held_down {
            state.running = Some(self.spawn(&state, addresses)?);
            state.settings.start = Start::Restart;
        }
        Ok(())
    }

    /// Adds a line about a fault to the log of the processes.
    pub fn note(&self, text: &str) -> Result<()> {
        Ok(writeln!(self.program.open_log()?, "NEMESIS {text}")?)
    }

    fn spawn(&self, state: &State, addresses: &[String]) -> Result<Running> {
        // This path stays valid if a build replaces the program during a long run.
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0(format!("{} (node {})", env!("CARGO_PKG_NAME"), self.id))
            .env(SETTINGS_VARIABLE, serde_json::to_string(&state.settings)?)
            .envs(address_variables(addresses))
            .stderr(self.program.open_log()?);
        end_with_this_thread(&mut command);

        let pending = Arc::new(Pending::default());
        let on_line = {
            let id = self.id;
            let pending = Arc::clone(&pending);
            let history = Arc::clone(&self.history);
            move |line: String| handle_output(id, &line, &pending, &history)
        };
        self.program.start_with_reader(&mut command, on_line)?;

        Ok(Running {
            pending,
            requests: 0,
            excuses: Excuses {
                was_killed: false,
                has_met_full_disk: state.is_disk_full,
            },
        })
    }

    /// Waits for the end of the process, if there is one, and judges it (invariant 1).
    fn reap(&self, state: &mut State) -> Result<()> {
        let Some(running) = state.running.take() else {
            return Ok(());
        };
        let status = self.program.close()?;

        if let Some(allowed) = &mut state.allowed_exit
            && status.code() == Some(allowed.code.into())
        {
            allowed.has_occurred = true;
            return Ok(());
        }

        let mut history = self.history.lock();
        if !running.excuses.explain(status) {
            history.failures.push(format!(
                "node {} has ended with {status}, which no fault explains",
                self.id
            ));
        } else if status.code().is_some() {
            history.counts.stops_on_full_disks += 1;
        }
        Ok(())
    }

    /// Sends a request, or refuses it if that is impossible. `on_response` is dropped if the
    /// process ends before its response.
    pub fn send(&self, request: &Request, on_response: impl FnOnce(Response) + Send + 'static) {
        let mut state = self.state.lock();
        let running = match &mut state.running {
            Some(running)
                if !running.excuses.was_killed && running.pending.lock().len() < PENDING_MAX =>
            {
                running
            }
            _ => return on_response(Response::Refused),
        };

        running.requests += 1;
        running
            .pending
            .lock()
            .insert(running.requests, Box::new(on_response));

        // The write fails if the process has ended, which the supervisor will notice.
        let line = serde_json::json!([running.requests, request]).to_string();
        drop(self.program.send(&line));
    }

    /// Sends a request, and waits for its response.
    pub fn ask(&self, request: &Request) -> Response {
        let (sender, receiver) = mpsc::channel();
        self.send(request, move |response| drop(sender.send(response)));
        receiver
            .recv_timeout(RESPONSE_TIMEOUT)
            .unwrap_or(Response::Unknown)
    }

    /// Makes a call of the runtime's operator, and waits for its response.
    pub fn admin(&self, call: Admin) -> Response {
        self.ask(&Request::Admin(call))
    }

    pub fn is_ready(&self) -> bool {
        self.admin(Admin::CheckReady) == Response::Done
    }

    /// Returns the number of requests without a response, or `None` if the member is down.
    pub fn backlog(&self) -> Option<usize> {
        let state = self.state.lock();
        Some(state.running.as_ref()?.pending.lock().len())
    }

    /// Kills the process, and holds the member down until [`release`](Self::release).
    pub fn kill(&self) -> Result<()> {
        let mut state = self.state.lock();
        state.is_held_down = true;

        if let Some(running) = &mut state.running {
            running.excuses.was_killed = true;
            self.program.signal(Signal::SIGKILL)?;
        }
        Ok(())
    }

    /// Waits until a killed process has ended.
    pub fn wait(&self) -> Result<()> {
        self.reap(&mut self.state.lock())
    }

    /// Lets processes end with this exit code, or with `None` no longer. The supervisor restarts
    /// them as always.
    pub fn allow_exit(&self, code: Option<u8>) {
        self.state.lock().allowed_exit = code.map(|code| AllowedExit {
            code,
            has_occurred: false,
        });
    }

    /// Returns whether a process has ended with the code of [`allow_exit`](Self::allow_exit).
    pub fn has_exited(&self) -> bool {
        let state = self.state.lock();
        let allowed = state.allowed_exit.as_ref();
        allowed.is_some_and(|allowed| allowed.has_occurred)
    }

    pub fn endpoint(&self) -> Result<Endpoint> {
        let endpoint = self.state.lock().settings.endpoint.clone();
        endpoint.context("this fault needs the gRPC runtime")
    }

    /// Changes the endpoint of later processes.
    pub fn set_endpoint(&self, endpoint: Endpoint) {
        self.state.lock().settings.endpoint = Some(endpoint);
    }

    /// Kills the process, and starts the next one on an empty volume, with these seeds.
    pub fn wipe(&self, seeds: Vec<SocketAddr>) -> Result<()> {
        self.kill()?;
        self.wait()?;

        self.volume.lock().wipe()?;
        self.note("has wiped the volume")?;
        self.history.lock().counts.wiped_volumes += 1;

        // The causes of the former store's exits are gone with it.
        self.allow_exit(None);
        self.set_endpoint(Endpoint {
            seeds,
            ..self.endpoint()?
        });
        self.release();
        Ok(())
    }

    pub fn release(&self) {
        self.state.lock().is_held_down = false;
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        let state = self.state.lock();
        if state.running.is_some() {
            self.program.signal(signal)?;
        }
        Ok(())
    }

    /// Tells this and later processes that their messages do not reach the nodes `ids`. With the
    /// transport of the guide, they drop those themselves.
    pub fn set_unreachable(&self, ids: &[u64]) {
        self.state.lock().settings.unreachable = ids.to_vec();
        self.send(&Request::SetUnreachable(ids.to_vec()), drop);
    }

    /// Slows the syncs of the running process by `extra`, beyond the delay of its setup.
    pub fn slow_syncs_by(&self, extra: Duration) {
        let delay = self.state.lock().settings.setup.sync_delay + extra;
        self.send(&Request::SetSyncDelay(delay), drop);
    }

    pub fn fill_disk(&self, free_bytes: u64) -> Result<()> {
        let mut state = self.state.lock();
        state.is_disk_full = true;
        if let Some(running) = &mut state.running {
            running.excuses.has_met_full_disk = true;
        }
        drop(state);

        self.volume.lock().fill(free_bytes)
    }

    pub fn free_disk(&self) -> Result<()> {
        self.volume.lock().free()?;
        self.state.lock().is_disk_full = false;
        Ok(())
    }

    /// Records that the process has recovered, so that a past full disk explains no further stop.
    pub fn forget_full_disk(&self) {
        if let Some(running) = &mut self.state.lock().running {
            running.excuses.has_met_full_disk = false;
        }
    }

    /// Ends the process, and verifies the store.
    pub fn retire(&self) -> Result<()> {
        self.kill()?;
        self.wait()?;

        let verified = self.volume.lock().verify();
        verified
            .with_context(|| format!("the store of node {} fails its verification", self.id))?;
        self.history.lock().counts.verified_stores += 1;
        Ok(())
    }
}

impl Drop for Member {
    /// Ends the process before the unmount of its volume.
    fn drop(&mut self) {
        self.program.kill();
    }
}

pub fn ids(members: &[Arc<Member>]) -> Vec<u64> {
    members.iter().map(|member| member.id).collect()
}

/// Lets the kernel kill the process when the thread that starts it ends, even during a pause.
#[expect(
    unsafe_code,
    reason = "between fork and exec, the closure makes only system calls"
)]
fn end_with_this_thread(command: &mut Command) {
    let parent = Pid::this();
    let in_child = move || {
        set_pdeathsig(Signal::SIGKILL)?;

        // The parent may have ended before the call.
        if Pid::parent() != parent {
            return Err(std::io::ErrorKind::Interrupted.into());
        }
        Ok(())
    };
    unsafe { command.pre_exec(in_child) };
}

fn handle_output(id: u64, line: &str, pending: &Pending, history: &Mutex<History>) {
    let event = serde_json::from_str(line)
        .unwrap_or_else(|_| Event::Failed(format!("invalid output {line:?}")));
    match event {
        Event::Response { number, response } => {
            let on_response = pending.lock().remove(&number);
            if let Some(on_response) = on_response {
                on_response(response);
            }
        }
        Event::Installed { messages } => {
            let counts = &mut history.lock().counts;
            counts.snapshots += 1;
            counts.snapshot_messages += messages;
        }
        Event::Compared { intervals } => history.lock().counts.compared_intervals += intervals,
        Event::SharedBatch => history.lock().counts.shared_batches += 1,
        Event::Fetched => history.lock().counts.fetches += 1,
        Event::SnapshotSent => history.lock().counts.sent_snapshots += 1,
        Event::Compacted => history.lock().counts.compactions += 1,
        Event::Failed(reason) => history.lock().failures.push(format!("node {id}: {reason}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_fault_explains_only_its_own_kind_of_stop() {
        let exit = |code: u8| ExitStatus::from_raw(i32::from(code) << 8);
        let signal = |signal: Signal| ExitStatus::from_raw(signal as i32);

        for (was_killed, has_met_full_disk) in [(false, false), (true, false), (false, true)] {
            let excuses = Excuses {
                was_killed,
                has_met_full_disk,
            };

            assert_eq!(excuses.explain(signal(Signal::SIGKILL)), was_killed);
            assert_eq!(excuses.explain(exit(EXIT_STORAGE_FULL)), has_met_full_disk);
            for status in [exit(0), exit(1), signal(Signal::SIGABRT)] {
                assert!(!excuses.explain(status), "{status}");
            }
        }
    }
}
