//! The process that runs the command of `quorate lock`, and stops it before the lease ends.
//!
//! The command stays in the process group of `quorate lock`, so terminals and job control work as usual. The supervisor
//! leaves that group, and adopts orphans so that it also finds descendants that have detached themselves.

use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, set_child_subreaper, setsid, wait};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::unix::pipe;
use tokio::signal::unix::{SignalKind, signal};

use crate::exit_code::CommandOutcome;
use crate::output;
use crate::signals::{self, SignalListener};

/// The interval at which processes that were told to stop are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A message from `quorate lock` to its supervisor, sent as one line of JSON.
#[derive(Serialize, Deserialize)]
pub(super) enum Instruction {
    /// The lease ends at this [`monotonic_time`].
    LeaseEnd(Duration),
    /// Send this signal to the command.
    Signal(i32),
}

impl Instruction {
    pub(super) async fn send(&self, pipe: &mut pipe::Sender) -> io::Result<()> {
        pipe.write_all((serde_json::to_string(self)? + "\n").as_bytes()).await
    }
}

struct Supervisor {
    instructions: Lines<BufReader<pipe::Receiver>>,
    lease: Duration,
    lease_end: Duration,
}

/// Runs `command` until it exits, the lease is about to end or `quorate lock` is gone. Leaves no descendant behind.
pub(super) async fn run(pipe: &Path, lease: Duration, command: &[OsString]) -> anyhow::Result<CommandOutcome> {
    // A service manager signals all processes at once, which must not end the supervisor before the command.
    let _signals = SignalListener::new()?;
    let pipe = pipe::OpenOptions::new().open_receiver(pipe).context("cannot open the pipe from `quorate lock`")?;
    let mut supervisor = Supervisor { instructions: BufReader::new(pipe).lines(), lease, lease_end: Duration::ZERO };
    let outcome = supervisor.run_command(command).await;
    stop_descendants(supervisor.time_until_kill().min(supervisor.grace_period()))?;
    // Printing can block, so it comes last.
    if matches!(outcome, Ok(CommandOutcome::LeaseLost)) {
        output::print_stderr(
            "error: the lease was lost, so the command was stopped; check the cluster or raise --lease",
        );
    }
    outcome
}

impl Supervisor {
    /// Returns the time until SIGKILL, which leaves the processes a tenth of the lease to exit.
    fn time_until_kill(&self) -> Duration {
        self.lease_end.saturating_sub(monotonic_time() + self.lease / 10)
    }

    /// Returns the time from SIGTERM to SIGKILL.
    fn grace_period(&self) -> Duration {
        self.lease * 15 / 100
    }

    /// Returns the next instruction, or `None` if `quorate lock` is gone.
    async fn receive(&mut self) -> io::Result<Option<Instruction>> {
        Ok(self.instructions.next_line().await?.map(|line| serde_json::from_str(&line)).transpose()?)
    }

    async fn run_command(&mut self, command: &[OsString]) -> anyhow::Result<CommandOutcome> {
        let mut exits = signal(SignalKind::child())?;
        if let Some(Instruction::LeaseEnd(end)) = self.receive().await? {
            self.lease_end = end;
        }
        if self.time_until_kill() <= self.grace_period() {
            return Ok(CommandOutcome::LeaseLost);
        }
        let (program, arguments) = command.split_first().expect("clap requires a command");
        let child = match Command::new(program).args(arguments).spawn() {
            Ok(child) => Pid::from_child(&child),
            Err(error) => {
                output::print_error(&anyhow::anyhow!("cannot run {}: {error}", program.display()));
                return Ok(CommandOutcome::Exited(if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 }));
            }
        };
        setsid().context("cannot leave the process group of the command")?;
        loop {
            let until_stop = self.time_until_kill().saturating_sub(self.grace_period());
            tokio::select! {
                biased;
                instruction = self.receive() => match instruction? {
                    Some(Instruction::LeaseEnd(end)) => self.lease_end = end,
                    Some(Instruction::Signal(number)) => {
                        send_signal(child, Signal::from_named_raw(number).context("invalid signal number")?);
                    }
                    None => return Ok(CommandOutcome::LeaseLost),
                },
                () = tokio::time::sleep(until_stop) => return Ok(CommandOutcome::LeaseLost),
                _ = exits.recv() => while let Some((pid, status)) = wait(WaitOptions::NOHANG)? {
                    match (status.exit_status(), status.terminating_signal()) {
                        (Some(code), _) if pid == child => return Ok(CommandOutcome::Exited(u8::try_from(code)?)),
                        (_, Some(signal)) if pid == child => return Ok(signals::outcome_of(signal)),
                        _ => {}
                    }
                }
            }
        }
    }
}

/// Returns the time of the monotonic clock, which all processes of a machine share.
pub(super) fn monotonic_time() -> Duration {
    clock_gettime(ClockId::Monotonic).try_into().expect("the monotonic clock is not negative")
}

/// Makes this process the parent of every descendant whose own parent exits.
pub(super) fn adopt_orphans() -> anyhow::Result<()> {
    set_child_subreaper(Some(getpid())).context("cannot adopt the processes that the command leaves behind")
}

/// Sends SIGTERM to all descendants, and SIGKILL after `grace_period`. Blocks until none is left.
pub(super) fn stop_descendants(grace_period: Duration) -> anyhow::Result<()> {
    let kill_at = monotonic_time() + grace_period;
    let mut first_signal = Some(Signal::TERM);
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some(_)) => continue,
            Ok(None) => {}
            Err(Errno::CHILD) => return Ok(()),
            Err(error) => return Err(error).context("cannot wait for the command"),
        }
        if let Some(signal) = if monotonic_time() < kill_at { first_signal.take() } else { Some(Signal::KILL) } {
            descendants()?.for_each(|pid| send_signal(pid, signal));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Sends a signal unless the process has exited or belongs to another user. Only waiting is possible in both cases.
fn send_signal(pid: Pid, signal: Signal) {
    kill_process(pid, signal).unwrap_or_default();
}

fn descendants() -> anyhow::Result<impl Iterator<Item = Pid>> {
    let all = procfs::process::all_processes().context("cannot list the processes of the command")?;
    // A process can exit while the list is read.
    let mut others: Vec<_> =
        all.filter_map(|process| process.ok()?.stat().ok()).map(|stat| (stat.pid, stat.ppid)).collect();
    let mut found = vec![getpid().as_raw_nonzero().get()];
    let mut visited = 0;
    while let Some(&parent) = found.get(visited) {
        found.extend(others.extract_if(.., |(_, ppid)| *ppid == parent).map(|(pid, _)| pid));
        visited += 1;
    }
    Ok(found.into_iter().skip(1).filter_map(Pid::from_raw))
}
