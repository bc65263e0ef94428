//! The signals that `quorate lock` and the init process pass on to their command, and that end a watch.

use std::fs::File;
use std::task::Poll;

use anyhow::Context as _;
use procfs::process::Status;
use quorate_config::proc_file;
use rustix::process::{Signal, getpgrp};
use rustix::termios::tcgetpgrp;
use tokio::signal::unix::{self, SignalKind};

use crate::exit_code::CommandOutcome;

const FORWARDED: [Signal; 6] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2];

/// A listener for the forwarded signals, which no longer end this process.
pub(super) struct SignalListener(Vec<(Signal, unix::Signal)>);

impl SignalListener {
    /// Installs the handlers. A signal that is ignored, as under `nohup`, stays ignored here and in the command.
    pub(super) fn new() -> anyhow::Result<Self> {
        let status = proc_file::read::<Status>("/proc/self/status");
        let ignored = status.context("cannot read the process status; mount /proc")?.sigign;
        let handled = FORWARDED.into_iter().filter(|signal| ignored & (1 << (signal.as_raw() - 1)) == 0);
        let listen = |signal: Signal| Ok((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        handled.map(listen).collect::<anyhow::Result<_>>().map(Self)
    }

    pub(super) async fn next(&mut self) -> Signal {
        std::future::poll_fn(|cx| {
            let ready =
                self.0.iter_mut().find_map(|(signal, stream)| stream.poll_recv(cx).is_ready().then_some(*signal));
            ready.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// Returns whether `signal` presumably came from the keyboard, and has therefore reached the command too. Many programs
/// skip their cleanup on a second interrupt.
pub(super) fn is_from_terminal(signal: Signal) -> bool {
    let is_foreground = |terminal| tcgetpgrp(terminal).is_ok_and(|group| group == getpgrp());
    [Signal::INT, Signal::QUIT].contains(&signal) && File::open("/dev/tty").is_ok_and(is_foreground)
}

/// Returns the outcome with which a shell reports a process that a signal has ended.
pub(super) fn outcome_of(signal: i32) -> CommandOutcome {
    CommandOutcome::Exited(u8::try_from(128 + signal).expect("signal numbers are below 128"))
}
