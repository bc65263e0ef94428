//! A minimal init process, for a container in which `quorate` is process 1.
//!
//! The kernel discards every signal for which process 1 has no handler. SIGTERM and Ctrl-C would therefore not stop a
//! command such as `cluster create --wait`. Like tini, process 1 runs the command as a child, forwards signals to it,
//! and exits with its status.

use std::os::unix::process::CommandExt as _;
use std::process::Command;

use anyhow::Context as _;
use rustix::process::{Pid, WaitOptions, kill_process, wait};
use tokio::signal::unix::{SignalKind, signal};

use super::exit_code::CommandOutcome;
use super::signals::{SignalListener, is_from_terminal, outcome_of};

/// Runs this process's command line in a child process, and returns the child's outcome.
pub(super) async fn run() -> anyhow::Result<CommandOutcome> {
    let mut signals = SignalListener::new()?;
    let mut exits = signal(SignalKind::child())?;
    let mut arguments = std::env::args_os();
    let child =
        Command::new(std::env::current_exe()?).arg0(arguments.next().unwrap_or_default()).args(arguments).spawn();
    let child = Pid::from_child(&child.context("failed to start the command as a child of process 1")?);
    loop {
        tokio::select! {
            signal = signals.next() => {
                if !is_from_terminal(signal) {
                    kill_process(child, signal)?;
                }
            }
            _ = exits.recv() => {}
        }
        // Process 1 also inherits orphans, which stay zombies until it waits for them.
        while let Some((pid, status)) = wait(WaitOptions::NOHANG)? {
            match (status.terminating_signal(), status.exit_status()) {
                (Some(signal), _) if pid == child => return Ok(outcome_of(signal)),
                (_, Some(code)) if pid == child => return Ok(CommandOutcome::Exited(u8::try_from(code)?)),
                _ => {}
            }
        }
    }
}
