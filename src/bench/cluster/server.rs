//! One server process: started, signalled, never left behind.

use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use super::error::LocalClusterError;

/// A node's process, over as many as it is started.
#[derive(Debug)]
pub(crate) struct ServerProcess {
    pub(crate) name: String,
    program: PathBuf,
    arguments: Vec<OsString>,
    log: PathBuf,
    child: Option<Child>,
    is_stopped: bool,
}

/// What can be done to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeAction {
    /// `kill -9`.
    Kill,
    /// Started again, with the data it had.
    Restart,
    /// SIGSTOP: it does nothing, and its connections stay.
    Stop,
    /// SIGCONT: it goes on.
    Continue,
}

impl NodeAction {
    /// As on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::Restart => "restart",
            Self::Stop => "stop",
            Self::Continue => "cont",
        }
    }

    const fn past_tense(self) -> &'static str {
        match self {
            Self::Kill => "killed",
            Self::Restart => "restarted",
            Self::Stop => "stopped",
            Self::Continue => "continued",
        }
    }
}

/// The end of a log that an error shows: the last lines say why.
const LOG_TAIL_BYTES: usize = 2000;

impl ServerProcess {
    /// A node that is not started yet.
    pub(super) fn new(name: &str, program: &Path, dir: &Path) -> Self {
        let config = dir.join(format!("{name}.toml"));
        Self::with_arguments(name, program, vec!["server".into(), "--config".into(), config.into()], dir)
    }

    /// Another program that serves.
    pub(crate) fn with_arguments(name: &str, program: &Path, arguments: Vec<OsString>, dir: &Path) -> Self {
        Self {
            name: name.to_owned(),
            program: program.to_owned(),
            arguments,
            log: dir.join(format!("{name}.log")),
            child: None,
            is_stopped: false,
        }
    }

    /// The process, while there is one.
    pub(super) fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Starts the process.
    pub(crate) fn start(&mut self) -> Result<(), LocalClusterError> {
        if self.child.is_some() {
            return Err(LocalClusterError::InvalidState {
                node: self.name.clone(),
                what: "restart",
                state: "it runs already",
            });
        }
        let failed = |source| LocalClusterError::Start { program: self.program.clone(), source };
        let output = OpenOptions::new().create(true).append(true).open(&self.log).map_err(failed)?;
        let mut command = Command::new(&self.program);
        command.args(&self.arguments);
        // A server takes any field of its configuration from the environment, and what is there is not meant for it.
        for variable in variables_to_remove(std::env::vars_os().map(|(name, _)| name)) {
            command.env_remove(variable);
        }
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(output);
        // In a group of its own: a Ctrl-C at the terminal is ours to answer, by ending the servers.
        command.process_group(0);
        self.child = Some(command.spawn().map_err(failed)?);
        self.is_stopped = false;
        Ok(())
    }

    /// Does something to the process.
    pub(super) fn apply(&mut self, action: NodeAction) -> Result<(), LocalClusterError> {
        let invalid_state =
            |state| LocalClusterError::InvalidState { node: self.name.clone(), what: action.past_tense(), state };
        match (action, self.child.is_some(), self.is_stopped) {
            (NodeAction::Restart, ..) => return self.start(),
            (_, false, _) => return Err(invalid_state("it does not run")),
            (NodeAction::Stop, true, true) => return Err(invalid_state("it stands still already")),
            (NodeAction::Continue, true, false) => return Err(invalid_state("it does not stand still")),
            (NodeAction::Kill, true, _) | (NodeAction::Stop, true, false) | (NodeAction::Continue, true, true) => {}
        }
        match action {
            NodeAction::Kill => self.kill(),
            NodeAction::Stop => self.signal(Signal::STOP)?,
            NodeAction::Continue => self.signal(Signal::CONT)?,
            NodeAction::Restart => {}
        }
        self.is_stopped = action == NodeAction::Stop;
        Ok(())
    }

    fn signal(&self, signal: Signal) -> Result<(), LocalClusterError> {
        let pid = self.pid().and_then(|pid| i32::try_from(pid).ok()).and_then(Pid::from_raw);
        let sent = pid.ok_or(rustix::io::Errno::SRCH).and_then(|pid| kill_process(pid, signal));
        sent.map_err(|errno| LocalClusterError::Signal { node: self.name.clone(), source: errno.into() })
    }

    /// `kill -9`, and waits for the end.
    pub(super) fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            // One that has ended by itself is as good.
            child.kill().and_then(|()| child.wait()).map(drop).unwrap_or_default();
        }
    }

    /// An error, when the process has ended by itself.
    pub(crate) fn check_alive(&mut self) -> Result<(), LocalClusterError> {
        let Some(child) = &mut self.child else { return Ok(()) };
        match child.try_wait() {
            Ok(None) => Ok(()),
            Ok(Some(status)) => {
                self.child = None;
                Err(LocalClusterError::Exited {
                    node: self.name.clone(),
                    how: describe_exit(status),
                    log: self.log_tail(),
                })
            }
            Err(source) => Err(LocalClusterError::Signal { node: self.name.clone(), source }),
        }
    }

    /// The end of what it has printed.
    pub(crate) fn log_tail(&self) -> String {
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

/// The variables that would change what a server does.
fn variables_to_remove(names: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let is_override = |name: &OsString| name.to_string_lossy().starts_with("QUORATE_") || name == "RUST_LOG";
    // systemd's, when the harness itself is a service: they are for the harness.
    let is_systemd =
        |name: &OsString| matches!(name.to_str(), Some("NOTIFY_SOCKET" | "WATCHDOG_USEC" | "WATCHDOG_PID"));
    names.filter(|name| is_override(name) || is_systemd(name)).collect()
}

fn describe_exit(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => "for no reason that the system tells".to_owned(),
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
    fn acts_that_make_no_sense_are_refused_with_the_state() {
        let dir = std::env::temp_dir();
        let mut server = ServerProcess::new("n1", Path::new("/nonexistent/quorate"), &dir);
        let error = server.apply(NodeAction::Kill).expect_err("nothing runs");
        assert_eq!(error.to_string(), "n1 cannot be killed: it does not run");
        let error = server.start().expect_err("no such program");
        assert!(error.to_string().contains("/nonexistent/quorate"), "{error}");
        fs::remove_file(dir.join("n1.log")).unwrap_or_default();
    }
}
