//! `quorate top --keys`: the busiest keys and partitions.

use std::time::Duration;

use quorate_client::Client;
use quorate_protocol::wire::{Gathered, HotKeys};
use quorate_report::escape::escape_line;
use quorate_report::requests::{KEY_COLUMNS, NO_HOT_KEY, PARTITION_COLUMNS, hot_keys_json, key_row, partition_row};

use super::terminal::{Terminal, TerminalEvent};
use super::{ShutdownSignals, TopArgs};
use crate::exit_code::CommandOutcome;
use crate::output::{self, Colors, TextStyle};
use crate::text_table::TextTable;

/// The least time that a single report covers. It finds a key with 20 requests per second.
const WINDOW_MIN: Duration = Duration::from_secs(5);

/// Prints one report, after waiting for samples unless the nodes already have them.
pub(super) async fn print_once(client: &Client, args: &TopArgs) -> anyhow::Result<CommandOutcome> {
    let mut hot = client.hot_keys().await?;
    if let Some(rest) = WINDOW_MIN.max(args.interval).checked_sub(hot.result.window) {
        tokio::time::sleep(rest).await;
        hot = client.hot_keys().await?;
    }
    if args.json {
        let mut json = hot_keys_json(&hot.result);
        json["warnings"] = hot.warnings.into();
        output::print_json(&json)?;
    } else {
        output::print((render(&hot, output::terminal_width()).join("\n") + "\n").as_bytes())?;
    }
    Ok(CommandOutcome::Success)
}

/// Redraws the report every interval until the user quits or a signal arrives.
pub(super) async fn watch_live(client: &Client, interval: Duration) -> anyhow::Result<CommandOutcome> {
    let mut hot = client.hot_keys().await?;
    let mut signals = ShutdownSignals::listen()?;
    let mut terminal = Terminal::enter()?;
    loop {
        let (columns, rows) = Terminal::size();
        terminal.draw(&render(&hot, Some(columns)), rows)?;
        let refresh = async {
            tokio::time::sleep(interval).await;
            client.hot_keys().await
        };
        tokio::select! {
            next = refresh => {
                hot = next.unwrap_or_else(|error| {
                    Gathered { warnings: vec![error.to_string()], ..Gathered::default() }
                });
            }
            event = terminal.next_event() => if event == TerminalEvent::Quit {
                return Ok(CommandOutcome::Success);
            },
            () = signals.wait() => return Ok(CommandOutcome::Success),
        }
    }
}

fn render(Gathered { result: hot, warnings }: &Gathered<HotKeys>, width: Option<usize>) -> Vec<String> {
    let colors = Colors::for_stdout();
    let title = format!("Busiest keys of the last {} s, estimated from 1 in 16 requests", hot.window.as_secs());
    let mut lines = vec![colors.paint(TextStyle::Bold, &title)];
    lines.extend(warnings.iter().map(|warning| colors.paint(TextStyle::Warn, &escape_line(warning.as_bytes()))));
    if hot.keys.is_empty() {
        lines.push(NO_HOT_KEY.to_owned());
    } else {
        lines.extend(TextTable::new(&KEY_COLUMNS, hot.keys.iter().map(key_row).collect()).render(width, colors).0);
    }
    lines.extend([String::new(), colors.paint(TextStyle::Bold, "Busiest and largest partitions")]);
    let partitions = TextTable::new(&PARTITION_COLUMNS, hot.partitions.iter().map(partition_row).collect());
    lines.extend(partitions.render(width, colors).0);
    lines
}
