//! A child process of the binary under test, with its output captured in a file. The process is killed on drop.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

pub(crate) use rustix::process::Signal;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, kill_process, prlimit};

use crate::wait_for;

/// The path of the binary under test.
pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_quorate");

/// Returns the binary that runs the nodes and commands of a test cluster. `make release` sets `NEW_QUORATE`.
pub(crate) fn tested_program() -> PathBuf {
    std::env::var_os("NEW_QUORATE").map_or_else(|| PROGRAM.into(), PathBuf::from)
}

/// A restartable child process. All its runs append to the same log file.
#[derive(Debug)]
pub(crate) struct Process {
    program: PathBuf,
    arguments: Vec<OsString>,
    directory: PathBuf,
    log: PathBuf,
    env: Vec<(OsString, OsString)>,
    /// The limit on open files, or `None` to inherit the limit of the test process.
    files_max: Option<u32>,
    /// The position in the log, in bytes, at which the current run starts.
    log_offset: usize,
    child: Option<Child>,
}

impl Process {
    /// Configures a process without starting it. Its output will be appended to `log`.
    pub(crate) fn new(arguments: impl IntoIterator<Item = impl Into<OsString>>, directory: &Path, log: &Path) -> Self {
        let arguments = arguments.into_iter().map(Into::into).collect();
        Self {
            program: tested_program(),
            arguments,
            directory: directory.to_owned(),
            log: log.to_owned(),
            env: Vec::new(),
            files_max: None,
            log_offset: 0,
            child: None,
        }
    }

    /// Replaces the binary, effective at the next start.
    pub(crate) fn set_program(&mut self, program: impl Into<PathBuf>) {
        self.program = program.into();
    }

    /// Adds an argument, effective at the next start.
    pub(crate) fn add_argument(&mut self, argument: impl Into<OsString>) {
        self.arguments.push(argument.into());
    }

    /// Sets an environment variable, effective at the next start.
    pub(crate) fn set_env(&mut self, name: impl Into<OsString>, value: impl Into<OsString>) {
        let name = name.into();
        self.env.retain(|(existing, _)| *existing != name);
        self.env.push((name, value.into()));
    }

    /// Sets the soft and hard limit on open files (`ulimit -n`), effective at the next start.
    pub(crate) fn limit_files(&mut self, files_max: u32) {
        self.files_max = Some(files_max);
    }

    pub(crate) fn start(&mut self) {
        assert!(self.child.is_none(), "the process logging to {} was already started", self.log.display());
        self.log_offset = self.full_log().len();
        let output = OpenOptions::new().create(true).append(true).open(&self.log).expect("failed to open the log");
        let errors: File = output.try_clone().expect("failed to duplicate the log handle");
        let mut command = match self.files_max {
            None => Command::new(&self.program),
            Some(files_max) => {
                // The shell sets the limit and then execs the binary, so the process ID stays the same.
                let mut shell = Command::new("sh");
                shell.args(["-c", &format!("ulimit -n {files_max} && exec \"$0\" \"$@\"")]).arg(&self.program);
                shell
            }
        };
        command.args(&self.arguments).current_dir(&self.directory);
        remove_user_settings(&mut command);
        command.envs(self.env.iter().map(|(name, value)| (name, value)));
        command.stdin(Stdio::null()).stdout(output).stderr(errors);
        self.child = Some(command.spawn().expect("failed to start the binary under test"));
    }

    /// Waits until the output of the current run contains `needle`, and returns that output. Panics if the process
    /// exits first.
    pub(crate) fn wait_for_log(&mut self, needle: &str) -> String {
        wait_for(&format!("{needle:?} in {}", self.log.display()), || {
            let exit_status = self.child.as_mut().and_then(|child| child.try_wait().expect("failed to poll the child"));
            let log = self.log();
            if log.contains(needle) {
                return Ok(log);
            }
            assert!(exit_status.is_none(), "the process exited ({exit_status:?}) without logging {needle:?}:\n{log}");
            Err(log)
        })
    }

    /// Returns the output since the last start.
    pub(crate) fn log(&self) -> String {
        let full = self.full_log();
        String::from_utf8_lossy(full.get(self.log_offset..).unwrap_or_default()).into_owned()
    }

    fn full_log(&self) -> Vec<u8> {
        fs::read(&self.log).unwrap_or_default()
    }

    /// Returns whether the process is alive. A process suspended by a signal counts as alive.
    pub(crate) fn is_running(&mut self) -> bool {
        self.child.as_mut().is_some_and(|child| child.try_wait().expect("failed to poll the child").is_none())
    }

    /// Sends a signal to the running process.
    pub(crate) fn signal(&mut self, signal: Signal) {
        let running = self.is_running();
        let child = self.child.as_ref().expect("cannot signal a process that was not started");
        assert!(running, "cannot signal a process that has exited:\n{}", self.log());
        kill_process(Pid::from_child(child), signal).expect("failed to send the signal");
        if signal == Signal::STOP {
            let process = proc_entry(child);
            wait_for("the process is stopped", || {
                let state = process.stat().map_err(|error| error.to_string())?.state;
                if state == 'T' { Ok(()) } else { Err(format!("its state is {state}")) }
            });
        }
    }

    /// Sets the soft limit on open files of the running process. `None` restores the hard limit.
    pub(crate) fn set_soft_file_limit(&mut self, files_max: Option<u64>) {
        let pid = Pid::from_child(self.child.as_ref().expect("the process was started"));
        let maximum = getrlimit(Resource::Nofile).maximum;
        let limit = Rlimit { current: files_max.or(maximum), maximum };
        prlimit(Some(pid), Resource::Nofile, limit).expect("failed to set the limit");
    }

    /// Returns the resident set size of the running process in bytes.
    pub(crate) fn resident_bytes(&self) -> u64 {
        let child = self.child.as_ref().expect("the process was started");
        let status = proc_entry(child).status().expect("a process has a status until it is waited for");
        status.vmrss.expect("a running process reports VmRSS") * 1024
    }

    /// Returns the largest resident set size that the running process has had, in bytes.
    pub(crate) fn peak_resident_bytes(&self) -> u64 {
        let child = self.child.as_ref().expect("the process was started");
        let status = proc_entry(child).status().expect("a process has a status until it is waited for");
        status.vmhwm.expect("a running process reports VmHWM") * 1024
    }

    /// Returns the targets of the running process's file descriptors, such as a path or `socket:[1234]`.
    pub(crate) fn open_files(&self) -> Vec<PathBuf> {
        let child = self.child.as_ref().expect("the process was started");
        let entries = fs::read_dir(format!("/proc/{}/fd", child.id())).expect("failed to list the file descriptors");
        entries.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok()).collect()
    }

    /// Waits for the process to exit.
    pub(crate) fn wait(&mut self) -> ExitStatus {
        let what = format!("the process logging to {} exits", self.log.display());
        let mut child = self.child.take().expect("the process was started");
        wait_for(&what, || child.try_wait().expect("failed to poll the child").ok_or_else(|| self.log()))
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub(crate) fn terminate(&mut self) -> ExitStatus {
        self.signal(Signal::TERM);
        self.wait()
    }

    /// Sends SIGTERM and asserts that the process exits with code 0.
    pub(crate) fn stop_cleanly(&mut self) {
        assert_eq!(self.terminate().code(), Some(0), "{}", self.log());
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub(crate) fn kill(&mut self) {
        self.signal(Signal::KILL);
        self.wait();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // Ignore errors, because the process may have exited already.
            child.kill().and_then(|()| child.wait()).map_or_default(drop);
        }
        if std::thread::panicking() {
            let log = String::from_utf8_lossy(&self.full_log()).into_owned();
            eprintln!("--- {}\n{log}--- end of {}", self.log.display(), self.log.display());
        }
    }
}

/// Keeps the user's log filters, profile, backup repository and AWS account from reaching a command.
pub(super) fn remove_user_settings(command: &mut Command) {
    let prefixes = ["RUST_LOG", "QUORATE_LOG", "QUORATE_PROFILE", "QUORATE_BACKUP_", "AWS_"];
    for (name, _) in std::env::vars_os() {
        if prefixes.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
}

/// Returns the `/proc` entry of a child process.
fn proc_entry(child: &Child) -> procfs::process::Process {
    procfs::process::Process::new(child.id().cast_signed()).expect("a child stays in /proc until it is waited for")
}
