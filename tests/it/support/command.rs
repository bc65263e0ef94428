//! Runs CLI and shell commands to completion and captures their output.

use std::ffi::{OsStr, OsString};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use super::process::{Process, remove_user_settings, tested_program};
use crate::{DEADLINE, wait_for_within};

/// A builder for one invocation of the `quorate` binary.
#[derive(Debug, Clone, Default)]
pub(crate) struct CliCommand {
    /// The binary, or `None` for the one under test.
    program: Option<PathBuf>,
    arguments: Vec<OsString>,
    directory: Option<PathBuf>,
    env: Vec<(OsString, OsString)>,
    input: Vec<u8>,
}

/// The exit code and captured output of a command.
#[derive(Debug)]
pub(crate) struct CommandOutput {
    /// The command line, for failure messages.
    command: String,
    /// The exit code, or `None` if a signal terminated the command.
    pub(crate) code: Option<i32>,
    pub(crate) stdout: Vec<u8>,
    pub(crate) stderr: String,
}

impl CliCommand {
    /// Creates a command without arguments.
    pub(crate) fn new() -> Self {
        Self::default()
    }

    pub(crate) fn args(mut self, arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Self {
        self.arguments.extend(arguments.into_iter().map(|argument| argument.as_ref().to_owned()));
        self
    }

    pub(crate) fn arg(self, argument: impl AsRef<OsStr>) -> Self {
        self.args([argument])
    }

    /// Sets the working directory.
    pub(crate) fn current_dir(mut self, directory: &Path) -> Self {
        self.directory = Some(directory.to_owned());
        self
    }

    /// Sets an environment variable.
    pub(crate) fn env(mut self, name: &str, value: impl Into<OsString>) -> Self {
        self.env.push((name.into(), value.into()));
        self
    }

    /// Runs another binary than the one under test.
    pub(crate) fn program(mut self, program: &Path) -> Self {
        self.program = Some(program.to_owned());
        self
    }

    /// Starts the command in the background. It appends its output to `command.log` in its working directory.
    pub(crate) fn spawn(self) -> Process {
        let directory = self.directory.expect("a background command has a working directory");
        let mut process = Process::new(self.arguments, &directory, &directory.join("command.log"));
        process.set_program(self.program.unwrap_or_else(tested_program));
        for (name, value) in self.env {
            process.set_env(name, value);
        }
        process.start();
        process
    }

    /// Sets the bytes to send to standard input.
    pub(crate) fn stdin(mut self, input: &[u8]) -> Self {
        input.clone_into(&mut self.input);
        self
    }

    /// Runs the command to completion. Panics if it takes longer than `DEADLINE`.
    pub(crate) fn run(self) -> CommandOutput {
        self.run_with_timeout(DEADLINE)
    }

    /// Runs the command to completion. Panics if it takes longer than `deadline`.
    pub(crate) fn run_with_timeout(self, deadline: Duration) -> CommandOutput {
        let command_line: Vec<_> = self.arguments.iter().map(|argument| argument.to_string_lossy()).collect();
        let command_line = format!("quorate {}", command_line.join(" "));
        let mut command = Command::new(self.program.unwrap_or_else(tested_program));
        remove_user_settings(&mut command);
        command.args(&self.arguments).envs(self.env);
        if let Some(directory) = &self.directory {
            command.current_dir(directory);
        }
        run_to_completion(command_line, command, &self.input, deadline)
    }
}

/// Runs `line` with `sh -c`, for example to check a command that the program printed for users to copy.
pub(crate) fn shell(line: &str, directory: &Path) -> CommandOutput {
    shell_with_timeout(line, directory, DEADLINE)
}

/// Runs `line` with `sh -c`. Panics if it takes longer than `deadline`.
pub(crate) fn shell_with_timeout(line: &str, directory: &Path, deadline: Duration) -> CommandOutput {
    let mut command = Command::new("sh");
    command.args(["-c", line]).current_dir(directory).env_remove("QUORATE_PROFILE");
    run_to_completion(line.to_owned(), command, &[], deadline)
}

/// Runs a command with a deadline, draining its output concurrently so that it cannot block on a full pipe.
fn run_to_completion(command_line: String, mut command: Command, input: &[u8], deadline: Duration) -> CommandOutput {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("failed to start the command");
    let mut stdin = child.stdin.take().expect("standard input is a pipe");
    let mut stdout = child.stdout.take().expect("standard output is a pipe");
    let mut stderr = child.stderr.take().expect("standard error is a pipe");
    thread::scope(|scope| {
        scope.spawn(move || {
            // Ignore a broken pipe, because a command may exit without reading its input.
            stdin.write_all(input).unwrap_or_default();
        });
        let stdout = scope.spawn(move || read_all(&mut stdout));
        let stderr = scope.spawn(move || read_all(&mut stderr));
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            wait_for_within(deadline, &command_line, || {
                child.try_wait().expect("failed to poll the child").ok_or_else(|| "still running".to_owned())
            })
        }));
        let Ok(status) = result else {
            child.kill().expect("a running child can be killed");
            let stderr_text = String::from_utf8_lossy(&stderr.join().expect("a reader does not panic")).into_owned();
            panic!("{command_line} timed out; standard error:\n{stderr_text}");
        };
        let stdout = stdout.join().expect("a reader does not panic");
        let stderr = String::from_utf8_lossy(&stderr.join().expect("a reader does not panic")).into_owned();
        CommandOutput { command: command_line, code: status.code(), stdout, stderr }
    })
}

fn read_all(pipe: &mut impl Read) -> Vec<u8> {
    let mut bytes = Vec::new();
    pipe.read_to_end(&mut bytes).expect("failed to read the command's output");
    bytes
}

impl CommandOutput {
    /// Asserts that the command exited with `code`.
    pub(crate) fn expect_code(self, code: i32) -> Self {
        assert_eq!(self.code, Some(code), "{self}");
        self
    }

    /// A check for [`crate::wait_for`], which fails unless the command exited with `code`.
    pub(crate) fn check_code(&self, code: i32) -> Result<(), String> {
        if self.code == Some(code) { Ok(()) } else { Err(self.to_string()) }
    }

    /// Asserts that standard output contains all of `needles`.
    pub(crate) fn expect_stdout(self, needles: &[&str]) -> Self {
        for needle in needles {
            assert!(self.text().contains(needle), "no {needle:?} on standard output of\n{self}");
        }
        self
    }

    /// Asserts that standard error contains all of `needles`.
    pub(crate) fn expect_stderr(self, needles: &[&str]) -> Self {
        for needle in needles {
            assert!(self.stderr.contains(needle), "no {needle:?} on standard error of\n{self}");
        }
        self
    }

    /// Returns standard output as a string.
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.stdout).into_owned()
    }

    /// Returns the lines of an export without its header and trailer.
    pub(crate) fn item_lines(&self) -> Vec<String> {
        self.text().lines().filter(|line| !line.starts_with("{\"export")).map(str::to_owned).collect()
    }

    /// Parses standard output as JSON.
    pub(crate) fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.stdout).unwrap_or_else(|error| panic!("invalid JSON ({error}):\n{self}"))
    }
}

impl std::fmt::Display for CommandOutput {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { command, code, stderr, .. } = self;
        write!(f, "{command}\nexit code {code:?}\nstandard output:\n{}\nstandard error:\n{stderr}", self.text())
    }
}
