//! `quorate top`: what every node is doing, live.
//!
//! Every node is asked over its control connection for what its shards have pinned up anyway
//! (`server/shard/status.rs`), so that watching costs a request nothing. Two accounts, a moment apart, make rates and
//! quantiles (`rates`); a minute of them makes the sparklines (`frame`).

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use clap::Args;
use frame::{Glyphs, TopFrame};
use quorate_client::Client;
use terminal::{Terminal, TerminalEvent};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::Instant;
use watch::ClusterMonitor;

use super::connection::Connector;
use super::exit_code::CommandOutcome;
use super::output;
use super::output::Colors;

mod frame;
mod rates;
mod terminal;
mod watch;

/// Between two frames at least: shards say something new four times a second.
const INTERVAL_MIN: Duration = Duration::from_millis(250);
const INTERVAL_MAX: Duration = Duration::from_secs(60);
/// A frame is not kept waiting by a slow node for longer than this, nor for more of the interval than four fifths.
const NODE_TIMEOUT_MAX: Duration = Duration::from_secs(2);

/// Watch every node: requests, latencies, queues, hints.
///
/// Requests are those that a node coordinates, from clients and from nodes that passed them on. Latencies are those of
/// requests that succeeded, to within their histogram's bucket, a factor of two. q or Ctrl-C leaves. Exit code 1 when
/// no node answers.
#[derive(Debug, Args)]
pub(crate) struct TopArgs {
    /// Print one frame as plain text after one interval, and end. So it is when standard output is no terminal.
    #[arg(long)]
    once: bool,
    /// Print that frame as JSON.
    #[arg(long, requires = "once")]
    json: bool,
    /// Between two frames, 250ms to 60s.
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = parse_interval)]
    interval: Duration,
}

/// For clap: a time between two frames.
fn parse_interval(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(time) if (INTERVAL_MIN..=INTERVAL_MAX).contains(&time) => Ok(time),
        Ok(_) => Err("use 250ms to 60s".to_owned()),
        Err(error) => Err(format!("{error}; write a time such as 500ms or 2s")),
    }
}

/// Runs the subcommand.
pub(crate) fn run(args: &TopArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let live = !args.once && io::stdout().is_terminal();
    connector.with_client(None, async |client| match live {
        true => watch_live(client, args.interval).await,
        false => watch_once(client, args).await,
    })
}

/// One frame after one interval.
async fn watch_once(client: &Client, args: &TopArgs) -> anyhow::Result<CommandOutcome> {
    let mut monitor = ClusterMonitor::new(client);
    monitor.poll(NODE_TIMEOUT_MAX).await;
    tokio::time::sleep(args.interval).await;
    monitor.poll(NODE_TIMEOUT_MAX).await;
    if args.json {
        output::print_json(&frame::to_json(&monitor.cluster, args.interval))?;
    } else {
        let (width, colors, interval) = (output::terminal_width(), Colors::for_stdout(), args.interval);
        let frame = TopFrame { width, colors, glyphs: Glyphs::None, interval };
        output::print((frame.render(&monitor.cluster).join("\n") + "\n").as_bytes())?;
    }
    Ok(if monitor.cluster.responding() > 0 { CommandOutcome::Success } else { CommandOutcome::Failed })
}

/// A frame each interval until somebody leaves.
async fn watch_live(client: &Client, interval: Duration) -> anyhow::Result<CommandOutcome> {
    let mut monitor = ClusterMonitor::new(client);
    let mut signals = ShutdownSignals::listen()?;
    // From here on the terminal is ours; it is given back however this function ends.
    let mut terminal = Terminal::enter()?;
    let (timeout, glyphs) = ((interval * 4 / 5).min(NODE_TIMEOUT_MAX), Glyphs::from_locale());
    let outcome = |monitor: &ClusterMonitor| {
        if monitor.cluster.responding() > 0 { CommandOutcome::Success } else { CommandOutcome::Failed }
    };
    loop {
        let next = Instant::now() + interval;
        {
            let mut polling = std::pin::pin!(monitor.poll(timeout));
            loop {
                tokio::select! {
                    () = &mut polling => break,
                    event = terminal.next_event() => if event == TerminalEvent::Quit {
                    return Ok(CommandOutcome::Success);
                },
                    () = signals.wait() => return Ok(CommandOutcome::Success),
                }
            }
        }
        loop {
            let (columns, rows) = Terminal::size();
            let frame = TopFrame { width: Some(columns), colors: Colors::for_stdout(), glyphs, interval };
            terminal.draw(&frame.render(&monitor.cluster), rows)?;
            tokio::select! {
                () = tokio::time::sleep_until(next) => break,
                event = terminal.next_event() => match event {
                    TerminalEvent::Quit => return Ok(outcome(&monitor)),
                    TerminalEvent::Redraw => {}
                },
                () = signals.wait() => return Ok(outcome(&monitor)),
            }
        }
    }
}

/// The signals that end the program; Ctrl-C is a key while the terminal is ours.
struct ShutdownSignals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
}

impl ShutdownSignals {
    fn listen() -> io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    async fn wait(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
            _ = self.hangup.recv() => {}
        }
    }
}
