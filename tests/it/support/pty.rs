//! Runs the binary on a pseudo terminal and captures its output and its changes to the terminal settings.
//!
//! Python's standard library creates the terminal, which avoids another crate and unsafe code. `make deps-system`
//! installs Python.

use std::path::Path;

use serde_json::json;

use super::process::PROGRAM;

/// The number of seconds after which the program is killed.
const TIMEOUT_SECS: u64 = 40;

/// A Python script that runs a program on a new terminal, performs an action once all expected strings have appeared,
/// and prints the result as JSON.
const SCRIPT: &str = r#"
import fcntl, json, os, pty, select, signal, struct, subprocess, sys, termios, time

spec = json.loads(sys.argv[1])
master, slave = pty.openpty()
fcntl.ioctl(slave, termios.TIOCSWINSZ, struct.pack("HHHH", spec["rows"], spec["columns"], 0, 0))
before = termios.tcgetattr(slave)

def own_terminal():
    # A test run in the background of a script inherits an ignored SIGINT.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    os.setsid()
    fcntl.ioctl(0, termios.TIOCSCTTY, 0)

environment = {**os.environ, "TERM": "xterm-256color", "LC_ALL": "C.UTF-8"}
for name in ["NO_COLOR", "RUST_LOG", "QUORATE_LOG", "QUORATE_PROFILE", "JOURNAL_STREAM"]:
    environment.pop(name, None)
child = subprocess.Popen(spec["command"], stdin=slave, stdout=slave, stderr=slave, cwd=spec["directory"],
                         env=environment, preexec_fn=own_terminal)
output, raw, acted = b"", False, False
deadline = time.monotonic() + spec["seconds"]
while time.monotonic() < deadline:
    exited = child.poll() is not None
    ready, _, _ = select.select([master], [], [], 0.02)
    if ready:
        output += os.read(master, 65536)
    raw = raw or not termios.tcgetattr(slave)[3] & termios.ICANON
    text = output.decode("utf-8", "replace")
    if not acted and all(word in text for word in spec["words"]):
        acted = True
        os.write(master, spec["keys"].encode())
        if spec["signal"]:
            child.send_signal(spec["signal"])
    if exited and not ready:
        break
code = child.poll()
if code is None:
    child.kill()
    child.wait()
restored = termios.tcgetattr(slave) == before
print(json.dumps({"code": code, "output": text, "raw": raw, "restored": restored}))
"#;

/// The size of a terminal in characters.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TerminalSize {
    pub(crate) columns: u16,
    pub(crate) rows: u16,
}

/// The action to perform once the program has printed the expected text.
#[derive(Debug, Clone, Copy)]
pub(crate) enum TerminalAction {
    /// Waits for the program to exit.
    Wait,
    /// Types these keys.
    Type(&'static str),
    /// Sends SIGTERM.
    Terminate,
}

/// The result of running a program on a pseudo terminal.
#[derive(Debug)]
pub(crate) struct TerminalOutput {
    /// The exit code, or `None` if the program timed out.
    pub(crate) code: Option<i64>,
    /// The complete output, including escape sequences.
    pub(crate) output: String,
    /// Whether the terminal was in raw mode at any point.
    pub(crate) raw: bool,
    /// Whether the program left the terminal with its original settings.
    pub(crate) restored: bool,
}

impl TerminalOutput {
    /// Returns the output lines without colors and other escape sequences.
    pub(crate) fn lines(&self) -> Vec<String> {
        let mut plain = String::new();
        let mut rest = self.output.chars();
        while let Some(c) = rest.next() {
            match c {
                // Skip through the letter that ends the escape sequence.
                '\u{1b}' => drop(rest.by_ref().skip_while(|c| *c == '[').find(char::is_ascii_alphabetic)),
                '\r' => {}
                c => plain.push(c),
            }
        }
        plain.lines().map(str::to_owned).collect()
    }
}

/// Runs the binary on a pseudo terminal, and performs `action` once it has printed all of `wait_for_text`.
pub(crate) fn run_on_terminal(
    size: TerminalSize,
    directory: &Path,
    arguments: &[&str],
    wait_for_text: &[&str],
    action: TerminalAction,
) -> TerminalOutput {
    let (keys, signal) = match action {
        TerminalAction::Wait => ("", None),
        TerminalAction::Type(keys) => (keys, None),
        TerminalAction::Terminate => ("", Some(15)),
    };
    let command: Vec<&str> = [PROGRAM].into_iter().chain(arguments.iter().copied()).collect();
    let spec = json!({
        "rows": size.rows,
        "columns": size.columns,
        "command": command,
        "directory": directory,
        "seconds": TIMEOUT_SECS,
        "words": wait_for_text,
        "keys": keys,
        "signal": signal,
    });
    let output = std::process::Command::new("python3").args(["-c", SCRIPT, &spec.to_string()]).output();
    let output = output.unwrap_or_else(|error| panic!("python3: {error}; `make deps-system` installs it"));
    let stderr = String::from_utf8_lossy(&output.stderr);
    let report: serde_json::Value = serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|error| panic!("invalid script output: {error}\n{stderr}"));
    TerminalOutput {
        code: report["code"].as_i64(),
        output: report["output"].as_str().unwrap_or_default().to_owned(),
        raw: report["raw"] == true,
        restored: report["restored"] == true,
    }
}
