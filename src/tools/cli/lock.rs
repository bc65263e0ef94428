//! `quorate lock`: runs a command while holding a lock.
//!
//! This process holds the lock. A second one, the supervisor, runs the command and enforces the end of the lease, so
//! that the command also stops in time if this process is killed or suspended.

mod supervisor;

use std::ffi::OsString;
use std::os::fd::AsRawFd as _;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use quorate_client::{ClientError, ClientItemStore, LockError, LockGuard};
use quorate_model::registers::{DEFAULT_LEASE, LEASE_RANGE};
use tokio::net::unix::pipe;
use tokio::signal::unix::{SignalKind, signal};

use self::supervisor::Instruction;
use super::address::AddressArgs;
use super::connection::{Connector, block_on};
use super::exit_code::{CommandOutcome, UsageError};
use super::output;
use super::signals::{self, SignalListener};

/// Run a command while holding a lock.
///
/// Works like flock(1) across machines. Locks are granted in the order of arrival. The command finds its fencing token
/// in the environment variable `QUORATE_FENCE`, and receives the signals HUP, INT, QUIT, TERM, USR1 and USR2.
///
/// If the lease cannot be renewed or this process is killed, the command and all its descendants get SIGTERM and then
/// SIGKILL before the lock can be taken over. So do any descendants that remain when the command exits.
///
/// The exit code is that of the command, or 128 plus the signal that ended it. It is 6 if the lock is busy, 7 if the
/// lease was lost, and 126 or 127 if the command cannot be run or found.
#[derive(Debug, Args)]
#[command(mut_arg("table", |arg| arg.default_value("locks.cas")))]
pub(crate) struct LockArgs {
    #[command(flatten)]
    address: AddressArgs,
    /// Allow other shared holders at the same time.
    #[arg(long, short)]
    shared: bool,
    /// Time for which the lock stays held without a renewal, from 1s to 1h.
    #[arg(long, value_name = "TIME", default_value_t = DEFAULT_LEASE.into())]
    #[arg(value_parser = |text: &str| quorate_config::parse_duration(text).map(humantime::Duration::from))]
    lease: humantime::Duration,
    /// Give up if the lock is still busy after this time. Taking over from a crashed holder can take 1.1 leases longer.
    #[arg(long, short, value_name = "TIME", value_parser = quorate_config::parse_duration)]
    wait: Option<Duration>,
    /// Give up at once if the lock is busy; the same as --wait 0s.
    #[arg(long, short, conflicts_with = "wait")]
    nonblock: bool,
    /// Run as the supervisor, and read instructions from this pipe.
    #[arg(long, hide = true, value_name = "PATH")]
    supervise: Option<PathBuf>,
    /// Command to run, with its arguments.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Runs `quorate lock`.
pub(crate) fn run(args: &LockArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let address = args.address.validate()?;
    let lease = *args.lease;
    address.table().require_linearizable().map_err(|error| UsageError::for_argument("--table", &error))?;
    if !LEASE_RANGE.contains(&lease) {
        return Err(UsageError::for_argument("--lease", &LockError::<ClientError>::InvalidLease(lease)).into());
    }
    supervisor::adopt_orphans()?;
    if let Some(pipe) = &args.supervise {
        return block_on(supervisor::run(pipe, lease, &args.command));
    }
    connector.with_client(None, async |client| {
        let wait = if args.nonblock { Duration::ZERO } else { args.wait.unwrap_or(Duration::MAX) };
        let lock = client.lock(address.clone()).lease(lease).wait(wait);
        let lock = if args.shared { lock.shared() } else { lock };
        let mut signals = SignalListener::new()?;
        let mut received = 0;
        let guard = match lock.acquire_unless(async { received = signals.next().await.as_raw() }).await {
            Ok(guard) => guard,
            Err(LockError::Canceled) => return Ok(signals::outcome_of(received)),
            Err(error @ LockError::Busy) => {
                output::print_stderr(&format!("cannot lock {address:?}: {error}"));
                return Ok(CommandOutcome::ConditionFailed);
            }
            Err(LockError::Store(error)) => return Err(error).context(format!("cannot lock {address:?}")),
            Err(error) => return Err(error).context(format!("cannot lock {address:?}")),
        };
        // The supervisor may itself be suspended or killed. This process then stops the command.
        let lost = async {
            guard.lost().await;
            tokio::time::sleep(lease / 20).await;
        };
        let outcome = tokio::select! {
            biased;
            outcome = run_supervisor(args, &guard, &mut signals) => outcome,
            () = lost => Ok(CommandOutcome::LeaseLost),
        };
        if !matches!(outcome, Ok(CommandOutcome::Exited(_))) {
            supervisor::stop_descendants(Duration::ZERO)?;
        }
        if let Err(error) = guard.release().await {
            output::print_stderr(&format!("warning: {address:?} stays locked until its lease ends: {error}"));
        }
        outcome
    })
}

/// Starts the supervisor, and sends it the end of the lease and the received signals until it exits.
async fn run_supervisor(
    args: &LockArgs,
    guard: &LockGuard<ClientItemStore>,
    signals: &mut SignalListener,
) -> anyhow::Result<CommandOutcome> {
    let mut exits = signal(SignalKind::child())?;
    // The supervisor opens the pipe by its path, so the command inherits neither end.
    let (mut sender, receiver) = pipe::pipe()?;
    let path = format!("/proc/{}/fd/{}", std::process::id(), receiver.as_raw_fd());
    let mut supervisor = Command::new("/proc/self/exe")
        .arg0("quorate")
        .args(["lock", "supervisor", "--supervise", &path, "--lease", &args.lease.to_string(), "--"])
        .args(&args.command)
        .env("QUORATE_FENCE", guard.token().to_string())
        .spawn()
        .context("cannot start the supervisor of the command")?;
    loop {
        if let Some(status) = supervisor.try_wait()? {
            let code = status.code().with_context(|| format!("the supervisor of the command was killed ({status})"))?;
            return Ok(CommandOutcome::Exited(u8::try_from(code)?));
        }
        // The clock is read first, so that a pause between the two calls can only shorten the lease.
        Instruction::LeaseEnd(supervisor::monotonic_time() + guard.remaining()).send(&mut sender).await?;
        tokio::select! {
            _ = exits.recv() => {}
            () = tokio::time::sleep(*args.lease / 50) => {}
            signal = signals.next() => if !signals::is_from_terminal(signal) {
                Instruction::Signal(signal.as_raw()).send(&mut sender).await?;
            }
        }
    }
}
