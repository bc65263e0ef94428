//! Control of one server process: starting, signaling and killing it.

use std::ffi::OsString;
use std::fs;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use super::error::LocalClusterError;

/// A restartable server child process that is killed on drop.
#[derive(Debug)]
pub(super) struct ServerProcess {
    pub(super) name: String,
    program: PathBuf,
    config: PathBuf,
    log: PathBuf,
    child: Option<Child>,
    state: NodeState,
}

/// An action on a server process during a benchmark: kill, restart, pause or resume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeAction {
    /// Kills the node with SIGKILL.
    Kill,
    /// Restarts a killed node with its existing data.
    Restart,
    /// Pauses the node with SIGSTOP. Its connections stay open.
    Stop,
    /// Resumes a paused node with SIGCONT.
    Continue,
}

impl NodeAction {
    /// Returns the action's name on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::Restart => "restart",
            Self::Stop => "stop",
            Self::Continue => "cont",
        }
    }
}

/// The state in which the actions so far have left a server process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NodeState {
    Running,
    Stopped,
    Killed,
}

impl NodeState {
    /// Returns the state after `action`, or the reason why this state does not allow it.
    pub(crate) const fn after(self, action: NodeAction) -> Result<Self, &'static str> {
        match (action, self) {
            (NodeAction::Restart, Self::Killed) | (NodeAction::Continue, Self::Stopped) => Ok(Self::Running),
            (NodeAction::Restart, _) => Err("the node is already running"),
            (_, Self::Killed) => Err("the node is not running"),
            (NodeAction::Kill, _) => Ok(Self::Killed),
            (NodeAction::Stop, Self::Running) => Ok(Self::Stopped),
            (NodeAction::Stop, Self::Stopped) => Err("the node is already stopped"),
            (NodeAction::Continue, Self::Running) => Err("the node is not stopped"),
        }
    }
}

/// Number of bytes from the end of a server's log that error messages include.
const LOG_TAIL_BYTES: usize = 2000;

impl ServerProcess {
    /// Creates the handle of a Quorate server without starting the process.
    pub(super) fn new(name: &str, program: &Path, dir: &Path) -> Self {
        Self {
            name: name.to_owned(),
            program: program.to_owned(),
            config: dir.join(format!("{name}.toml")),
            log: dir.join(format!("{name}.log")),
            child: None,
            state: NodeState::Killed,
        }
    }

    /// Returns the process ID, or `None` if the server is not running.
    pub(super) fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Starts the server, appending its standard error to the log file.
    fn start(&mut self) -> Result<(), LocalClusterError> {
        let failed = |source| LocalClusterError::Start { program: self.program.clone(), source };
        let output = quorate_pki::files::append(&self.log).map_err(failed)?;
        let mut command = Command::new(&self.program);
        command.args(["server", "--config"]).arg(&self.config);
        // Environment variables override a server's configuration, so do not pass on those of the harness.
        for variable in variables_to_remove(std::env::vars_os().map(|(name, _)| name)) {
            command.env_remove(variable);
        }
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(output);
        // Use a separate process group so that Ctrl-C reaches only the harness, which then stops the servers.
        command.process_group(0);
        self.child = Some(command.spawn().map_err(failed)?);
        Ok(())
    }

    /// Kills, restarts, pauses or resumes the server. Fails if its state does not allow the action.
    pub(super) fn apply(&mut self, action: NodeAction) -> Result<(), LocalClusterError> {
        let invalid = |state| LocalClusterError::InvalidState { node: self.name.clone(), action: action.name(), state };
        let next = self.state.after(action).map_err(invalid)?;
        match action {
            NodeAction::Kill => self.kill(),
            NodeAction::Restart => self.start()?,
            NodeAction::Stop => self.signal(Signal::STOP)?,
            NodeAction::Continue => self.signal(Signal::CONT)?,
        }
        self.state = next;
        Ok(())
    }

    fn signal(&self, signal: Signal) -> Result<(), LocalClusterError> {
        let pid = self.pid().and_then(|pid| i32::try_from(pid).ok()).and_then(Pid::from_raw);
        let sent = pid.ok_or(rustix::io::Errno::SRCH).and_then(|pid| kill_process(pid, signal));
        sent.map_err(|errno| LocalClusterError::Signal { node: self.name.clone(), source: errno.into() })
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub(super) fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            // Ignore errors: the process may already have exited.
            child.kill().and_then(|()| child.wait()).map_or_default(drop);
        }
    }

    /// Returns an error if the server has exited unexpectedly.
    pub(super) fn check_alive(&mut self) -> Result<(), LocalClusterError> {
        let Some(child) = &mut self.child else { return Ok(()) };
        match child.try_wait() {
            Ok(None) => Ok(()),
            Ok(Some(status)) => {
                self.child = None;
                self.state = NodeState::Killed;
                Err(LocalClusterError::Exited {
                    node: self.name.clone(),
                    status: describe_exit(status),
                    log: self.log_tail(),
                })
            }
            Err(source) => Err(LocalClusterError::Signal { node: self.name.clone(), source }),
        }
    }

    /// Returns the end of the server's log.
    pub(super) fn log_tail(&self) -> String {
        let log = fs::read(&self.log).unwrap_or_default();
        let tail = log.get(log.len().saturating_sub(LOG_TAIL_BYTES)..).unwrap_or_default();
        String::from_utf8_lossy(tail).trim().to_owned()
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns the environment variables among `names` that would change a server's behavior.
fn variables_to_remove(names: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let is_override = |name: &OsString| name.to_string_lossy().starts_with("QUORATE_") || name == "RUST_LOG";
    // If the harness runs as a systemd service, these variables are meant for the harness.
    let is_systemd =
        |name: &OsString| matches!(name.to_str(), Some("NOTIFY_SOCKET" | "WATCHDOG_USEC" | "WATCHDOG_PID"));
    names.filter(|name| is_override(name) || is_systemd(name)).collect()
}

fn describe_exit(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => "unknown exit status".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn environment_of_the_harness_does_not_reach_the_servers() {
        let names = ["PATH", "QUORATE_DURABILITY", "RUST_LOG", "NOTIFY_SOCKET", "HOME"];
        let found = variables_to_remove(names.into_iter().map(OsString::from));
        assert_eq!(found, ["QUORATE_DURABILITY", "RUST_LOG", "NOTIFY_SOCKET"].map(OsString::from));
    }

    #[test]
    fn invalid_action_error_reports_the_process_state() {
        let dir = std::env::temp_dir();
        let mut server = ServerProcess::new("n1", Path::new("/nonexistent/quorate"), &dir);
        let error = server.apply(NodeAction::Kill).expect_err("the server is not running");
        assert_eq!(error.to_string(), "cannot kill n1: the node is not running");
        let error = server.start().expect_err("no such program");
        assert!(error.to_string().contains("/nonexistent/quorate"), "{error}");
        fs::remove_file(dir.join("n1.log")).unwrap_or_default();
    }
}
