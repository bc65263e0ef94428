//! A process of the program under test: started with its output in a file, signalled, and never left behind.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

pub(crate) use rustix::process::Signal;
use rustix::process::{Pid, kill_process};

use crate::wait_for;

/// The program under test.
pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_quorate");

/// One program and its output, over as many processes as it is started.
#[derive(Debug)]
pub(crate) struct Process {
    arguments: Vec<OsString>,
    directory: PathBuf,
    log: PathBuf,
    env: Vec<(OsString, OsString)>,
    /// Files that it may open at once, when that is fewer than this process may.
    files_max: Option<u32>,
    /// Bytes of the log that earlier processes wrote.
    log_offset: usize,
    child: Option<Child>,
}

impl Process {
    /// A program that is not started yet. Its output is appended to `log`.
    pub(crate) fn new(arguments: impl IntoIterator<Item = impl Into<OsString>>, directory: &Path, log: &Path) -> Self {
        let arguments = arguments.into_iter().map(Into::into).collect();
        Self {
            arguments,
            directory: directory.to_owned(),
            log: log.to_owned(),
            env: Vec::new(),
            files_max: None,
            log_offset: 0,
            child: None,
        }
    }

    /// One more argument, from the next start on.
    pub(crate) fn add_argument(&mut self, argument: impl Into<OsString>) {
        self.arguments.push(argument.into());
    }

    /// A variable of its environment, from the next start on.
    pub(crate) fn set_env(&mut self, name: impl Into<OsString>, value: impl Into<OsString>) {
        let name = name.into();
        self.env.retain(|(existing, _)| *existing != name);
        self.env.push((name, value.into()));
    }

    /// Gives it `ulimit -n`, soft and hard, from the next start on.
    pub(crate) fn limit_files(&mut self, files_max: u32) {
        self.files_max = Some(files_max);
    }

    pub(crate) fn start(&mut self) {
        assert!(self.child.is_none(), "{} runs already", self.log.display());
        self.log_offset = self.full_log().len();
        let output = OpenOptions::new().create(true).append(true).open(&self.log).expect("a log in our own directory");
        let errors: File = output.try_clone().expect("another handle of an open file");
        let mut command = match self.files_max {
            None => Command::new(PROGRAM),
            Some(files_max) => {
                // The shell sets the limit and then becomes the program: the same process.
                let mut shell = Command::new("sh");
                shell.args(["-c", &format!("ulimit -n {files_max} && exec \"$0\" \"$@\"")]).arg(PROGRAM);
                shell
            }
        };
        command.args(&self.arguments).current_dir(&self.directory);
        command.env_remove("RUST_LOG").env_remove("QUORATE_PROFILE").env_remove("QUORATE_LOG");
        command.envs(self.env.iter().map(|(name, value)| (name, value)));
        command.stdin(Stdio::null()).stdout(output).stderr(errors);
        self.child = Some(command.spawn().expect("the program under test starts"));
    }

    /// Waits until its output since the last start has these words; all of it. Fails when the process ends before.
    pub(crate) fn wait_for_log(&mut self, needle: &str) -> String {
        wait_for(&format!("{needle:?} in {}", self.log.display()), || {
            let exit_status = self.child.as_mut().and_then(|child| child.try_wait().expect("our own child"));
            let log = self.log();
            if log.contains(needle) {
                return Ok(log);
            }
            assert!(exit_status.is_none(), "the process has ended ({exit_status:?}) without saying {needle:?}:\n{log}");
            Err(log)
        })
    }

    /// What it has said since its last start.
    pub(crate) fn log(&self) -> String {
        let full = self.full_log();
        String::from_utf8_lossy(full.get(self.log_offset..).unwrap_or_default()).into_owned()
    }

    fn full_log(&self) -> Vec<u8> {
        fs::read(&self.log).unwrap_or_default()
    }

    /// Whether it runs (or is stopped by a signal).
    pub(crate) fn is_running(&mut self) -> bool {
        self.child.as_mut().is_some_and(|child| child.try_wait().expect("our own child").is_none())
    }

    /// Sends a signal to the running process.
    pub(crate) fn signal(&mut self, signal: Signal) {
        let running = self.is_running();
        let child = self.child.as_ref().expect("a signal goes to a process that was started");
        assert!(running, "a signal goes to a running process:\n{}", self.log());
        kill_process(Pid::from_child(child), signal).expect("a process of our own");
        if signal == Signal::STOP {
            let process = proc_entry(child);
            wait_for("the process stands still", || {
                let state = process.stat().map_err(|error| error.to_string())?.state;
                if state == 'T' { Ok(()) } else { Err(format!("its state is {state}")) }
            });
        }
    }

    /// Memory that the running process has, bytes.
    pub(crate) fn resident_bytes(&self) -> u64 {
        let child = self.child.as_ref().expect("memory is a running process's");
        let status = proc_entry(child).status().expect("a process has a status until it is waited for");
        status.vmrss.expect("a running process has memory") * 1024
    }

    /// Waits for the end of the process.
    pub(crate) fn wait(&mut self) -> ExitStatus {
        let what = format!("the end of the process of {}", self.log.display());
        let mut child = self.child.take().expect("only what was started ends");
        wait_for(&what, || child.try_wait().expect("our own child").ok_or_else(|| self.log()))
    }

    /// `kill -9`, and the end.
    pub(crate) fn kill(&mut self) {
        self.signal(Signal::KILL);
        self.wait();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // It may have ended by itself, which is as good.
            child.kill().and_then(|()| child.wait()).map(drop).unwrap_or_default();
        }
        if std::thread::panicking() {
            let log = String::from_utf8_lossy(&self.full_log()).into_owned();
            eprintln!("--- {}\n{log}--- end of {}", self.log.display(), self.log.display());
        }
    }
}

/// The process as the kernel tells of it.
fn proc_entry(child: &Child) -> procfs::process::Process {
    procfs::process::Process::new(child.id().cast_signed()).expect("a process is there until it is waited for")
}
