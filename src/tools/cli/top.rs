//! `quorate top`: a live view of every node's load.
//!
//! The command polls each node's control port for the stats that its shards already publish
//! (`server/state/shard_report.rs`), so it adds no work to the request path. `rates` computes rates and quantiles from
//! two consecutive snapshots, and `frame` draws them with sparklines of the recent samples.

use std::io;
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
mod keys;
mod rates;
mod terminal;
mod watch;

/// The minimum refresh interval. Shards publish new stats four times per second.
const INTERVAL_MIN: Duration = Duration::from_millis(250);
const INTERVAL_MAX: Duration = Duration::from_secs(60);
/// The maximum time that a refresh of `quorate top` waits for a slow node. The live display also waits at most 80% of
/// its refresh interval.
const NODE_TIMEOUT_MAX: Duration = Duration::from_secs(2);

/// Show live request rates and latencies of every node.
///
/// Rates count the requests that a node coordinates, including forwarded ones. Latencies cover successful requests and
/// are estimated from histogram buckets, so they are accurate to a factor of two. Queue depths and hints are also
/// shown. Press q or Ctrl-C to quit. The exit code is 1 if no node responds.
#[derive(Debug, Args)]
pub(crate) struct TopArgs {
    /// Show the busiest keys and partitions of the last ten seconds instead. Requires an administrator certificate.
    #[arg(long)]
    keys: bool,
    /// Measure one interval, print it as plain text and exit. Implied if standard output is not a terminal.
    #[arg(long)]
    once: bool,
    /// Print JSON. Requires --once.
    #[arg(long, requires = "once")]
    json: bool,
    /// Refresh interval, 250ms to 60s.
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = parse_interval)]
    interval: Duration,
}

/// Parses the refresh interval for clap.
fn parse_interval(text: &str) -> Result<Duration, String> {
    match quorate_config::parse_duration(text) {
        Ok(time) if (INTERVAL_MIN..=INTERVAL_MAX).contains(&time) => Ok(time),
        Ok(_) => Err("expected an interval from 250ms to 60s".to_owned()),
        Err(error) => Err(format!("{error}; expected a duration such as 500ms or 2s")),
    }
}

/// Runs `quorate top`.
pub(crate) fn run(args: &TopArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let live = !args.once && output::is_terminal(&io::stdout());
    match (args.keys, live) {
        (true, true) => connector.with_admin_client(async |client| keys::watch_live(client, args.interval).await),
        (true, false) => connector.with_admin_client(async |client| keys::print_once(client, args).await),
        (false, true) => connector.with_client(None, async |client| watch_live(client, args.interval).await),
        (false, false) => connector.with_client(None, async |client| watch_once(client, args).await),
    }
}

/// Polls the nodes twice, one interval apart, and prints the resulting rates.
async fn watch_once(client: &Client, args: &TopArgs) -> anyhow::Result<CommandOutcome> {
    let mut monitor = ClusterMonitor::new(client);
    monitor.poll(NODE_TIMEOUT_MAX).await;
    tokio::time::sleep(args.interval).await;
    monitor.poll(NODE_TIMEOUT_MAX).await;
    if args.json {
        output::print_json(&frame::to_json(&monitor.cluster, args.interval))?;
    } else {
        let width = output::terminal_width();
        let colors = Colors::for_stdout();
        let interval = args.interval;
        let frame = TopFrame { width, colors, glyphs: Glyphs::None, interval };
        output::print((frame.render(&monitor.cluster).join("\n") + "\n").as_bytes())?;
    }
    Ok(if monitor.cluster.responding() > 0 { CommandOutcome::Success } else { CommandOutcome::Failed })
}

/// Redraws the screen every interval until the user quits or a signal arrives.
async fn watch_live(client: &Client, interval: Duration) -> anyhow::Result<CommandOutcome> {
    let mut monitor = ClusterMonitor::new(client);
    let mut signals = ShutdownSignals::listen()?;
    // Dropping `terminal` restores the screen on every exit path.
    let mut terminal = Terminal::enter()?;
    let timeout = (interval * 4 / 5).min(NODE_TIMEOUT_MAX);
    let glyphs = Glyphs::from_locale();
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

/// Listeners for the signals that end `top`. In raw mode, Ctrl-C arrives as a key press instead.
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
