//! `quorate watch`: prints the change feed of a table as JSON lines.
//!
//! A separate thread prints the events and saves the cursor, so that a full pipe or a slow disk stalls neither the
//! connections nor the handling of signals.

mod cursor_file;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::Args;
use quorate_client::{
    ClientError, ClientItemStore, FeedError, ItemChange, TableName, Versions, Watch, WatchCheckpoint, WatchCursor,
    WatchError, WatchEvent,
};
use serde::Serialize;
use serde_json::Value as Json;
use tokio::sync::{mpsc, oneshot};

use self::cursor_file::CursorFile;
use super::address::{DEFAULT_TABLE, from_base64, invalid_base64, parse_table_name};
use super::connection::Connector;
use super::exit_code::CommandOutcome;
use super::output;
use super::signals::{self, SignalListener};

/// Maximum number of events that wait to be printed. Each can hold a whole item.
const QUEUED_EVENTS_MAX: usize = 16;
/// The time for which the queued events may still be printed after a signal.
const STOP_GRACE: Duration = Duration::from_secs(2);

/// Print the changes of a table as they happen.
///
/// Prints one JSON object per line. A "change" has the current state of an item that was written, deleted or has
/// expired. A "checkpoint" comes first and then every second, and has a cursor from which a later run can resume.
/// Its `lag_ms` says how far the output may be behind, or is null if that is unknown.
///
/// Every write that is acknowledged with a W of at least 2 is followed by a change with that state or a later one. If
/// a change may be missing, the cursor has expired and the exit code is 9. A change can be repeated, and there is no
/// order between items.
///
/// --cursor-file counts a line as delivered once it is in the file or pipe. If the reader of a pipe must not lose lines
/// when it crashes, let it store the cursors of the checkpoints, and pass the last one to --cursor.
#[derive(Debug, Args)]
pub(crate) struct WatchArgs {
    /// Table to watch.
    #[arg(long, default_value = DEFAULT_TABLE, value_name = "TABLE", value_parser = parse_table_name)]
    table: TableName,
    /// Watch only keys with this prefix.
    #[arg(long, default_value = "", value_name = "KEY", hide_default_value = true, allow_hyphen_values = true)]
    prefix: String,
    /// Decode --prefix from base64, for binary keys.
    #[arg(long, requires = "prefix")]
    base64: bool,
    /// Also print the items that exist. Has no effect when resuming from a cursor.
    #[arg(long)]
    snapshot: bool,
    /// Resume from the cursor in this file if it exists, and save each checkpoint to it.
    #[arg(long, value_name = "PATH")]
    cursor_file: Option<PathBuf>,
    /// Resume from the cursor of a checkpoint.
    #[arg(long, value_name = "CURSOR", conflicts_with = "cursor_file")]
    cursor: Option<WatchCursor>,
    /// Exit at the first checkpoint after N changes or, with `snapshot`, after the end of the snapshot.
    #[arg(long, value_name = "N|snapshot", value_parser = ExitAfter::parse, requires_if("snapshot", "snapshot"))]
    exit_after: Option<ExitAfter>,
}

/// The condition on which the command ends. It ends only at a checkpoint, so that a later run makes progress.
#[derive(Debug, Clone, Copy)]
enum ExitAfter {
    Changes(u64),
    Snapshot,
}

impl ExitAfter {
    fn parse(text: &str) -> Result<Self, &'static str> {
        match text {
            "snapshot" => Ok(Self::Snapshot),
            _ => text.parse().map(Self::Changes).map_err(|_| "expected a number of changes, or `snapshot`"),
        }
    }

    fn is_met(self, changes: u64, cursor: &WatchCursor) -> bool {
        match self {
            Self::Changes(min) => changes >= min,
            Self::Snapshot => !cursor.is_in_snapshot(),
        }
    }
}

/// Runs `quorate watch`.
pub(crate) fn run(args: &WatchArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let prefix = match args.base64 {
        true => from_base64(&args.prefix).ok_or_else(|| invalid_base64("--prefix", &args.prefix))?,
        false => args.prefix.clone().into(),
    };
    let file = args.cursor_file.as_deref().map(CursorFile::open).transpose()?;
    let cursor = file.as_ref().and_then(CursorFile::cursor).or(args.cursor.as_ref()).cloned();
    connector.with_client(None, async |client| {
        let watch = client.watch(&args.table).prefix(prefix);
        let watch = if args.snapshot { watch.snapshot() } else { watch };
        let watch = if let Some(cursor) = cursor { watch.after(cursor) } else { watch };
        let watch = watch.start().map_err(|error| args.convert_error(error))?;
        args.follow(watch, file).await
    })
}

impl WatchArgs {
    /// Prints events until the watch ends, the output fails or a signal arrives.
    async fn follow(&self, watch: Watch<ClientItemStore>, file: Option<CursorFile>) -> anyhow::Result<CommandOutcome> {
        let mut signals = SignalListener::new()?;
        let (events, queue) = mpsc::channel(QUEUED_EVENTS_MAX);
        let (finish, mut printed) = oneshot::channel();
        let spawned = std::thread::Builder::new().spawn(move || finish.send(print_events(queue, file)).is_ok());
        spawned.context("cannot start a thread")?;
        let signal = tokio::select! {
            (read, printed) = async { (self.read_events(watch, events).await, (&mut printed).await) } => {
                return printed?.and(read).map(|()| CommandOutcome::Success);
            }
            signal = signals.next() => signal,
        };
        if let Ok(printed) = tokio::time::timeout(STOP_GRACE, printed).await {
            printed??;
        }
        // A signal is the normal end of a watch, unless `--exit-after` names another end.
        Ok(self.exit_after.map_or(CommandOutcome::Success, |_| signals::outcome_of(signal.as_raw())))
    }

    /// Passes events to the printing thread until that has failed or `--exit-after` is met.
    async fn read_events(
        &self,
        mut watch: Watch<ClientItemStore>,
        events: mpsc::Sender<(WatchEvent, Instant)>,
    ) -> anyhow::Result<()> {
        let mut changes = 0;
        loop {
            let event = match watch.next().await {
                Ok(event) => event,
                Err(error @ WatchError::Unavailable(_)) => {
                    output::print_stderr(&format!("warning: {error}; still trying"));
                    continue;
                }
                Err(error) => return Err(self.convert_error(error)),
            };
            let is_last = match &event {
                WatchEvent::Change(_) => {
                    changes += 1;
                    false
                }
                WatchEvent::Checkpoint(checkpoint) => {
                    self.exit_after.is_some_and(|condition| condition.is_met(changes, &checkpoint.cursor))
                }
            };
            if events.send((event, Instant::now())).await.is_err() || is_last {
                return Ok(());
            }
        }
    }

    /// Converts an error to the type that determines its exit code, and names the cursor file if that is the cause.
    fn convert_error(&self, error: WatchError<ClientError>) -> anyhow::Error {
        match (error, &self.cursor_file) {
            (WatchError::Store(error) | WatchError::Unavailable(error), _) => error.into(),
            (WatchError::Feed(error @ (FeedError::CursorExpired | FeedError::Cursor(_))), Some(path)) => {
                let message = format!("cannot use {}: {error}; to start over, remove that file", path.display());
                anyhow::Error::from(error).context(message)
            }
            (WatchError::Feed(error), _) => error.into(),
        }
    }
}

/// One line of output.
#[derive(Serialize)]
#[serde(tag = "type", rename_all = "lowercase")]
enum Line {
    Change {
        #[serde(flatten)]
        key: Json,
        #[serde(flatten)]
        sort: Json,
        deleted: bool,
        #[serde(flatten)]
        item: Json,
    },
    Checkpoint {
        cursor: String,
        snapshot: bool,
        lag_ms: Option<u64>,
        cut_off: bool,
    },
}

impl Line {
    fn change(ItemChange { address, item }: ItemChange) -> Self {
        let field = |name: &str, bytes: &[u8]| match std::str::from_utf8(bytes) {
            Ok(text) => Json::from_iter([(name, text)]),
            Err(_) => Json::from_iter([(format!("{name}_base64"), output::base64(bytes))]),
        };
        let item = Versions::from(item);
        Self::Change {
            key: field("key", address.key()),
            sort: field("sort", address.sort()),
            deleted: item.is_absent(),
            item: output::versions_json(&item),
        }
    }

    fn checkpoint(checkpoint: &WatchCheckpoint) -> Self {
        Self::Checkpoint {
            cursor: checkpoint.cursor.to_string(),
            snapshot: checkpoint.cursor.is_in_snapshot(),
            lag_ms: checkpoint.lag_ms(),
            cut_off: checkpoint.is_cut_off,
        }
    }

    fn print(&self) -> anyhow::Result<()> {
        output::print((serde_json::to_string(self)? + "\n").as_bytes())
    }
}

fn print_events(mut events: mpsc::Receiver<(WatchEvent, Instant)>, mut file: Option<CursorFile>) -> anyhow::Result<()> {
    while let Some((event, queued_at)) = events.blocking_recv() {
        match event {
            WatchEvent::Change(change) => Line::change(change).print()?,
            WatchEvent::Checkpoint(mut checkpoint) => {
                // The first checkpoint promises all later writes, so it must survive a crash before it is shown.
                if let Some(file) = file.as_mut().filter(|file| file.cursor().is_none()) {
                    file.save(&checkpoint.cursor)?;
                }
                checkpoint.lag = checkpoint.lag.map(|lag| lag + queued_at.elapsed());
                // Later ones are printed first, which fails if the reader of a pipe has died with unread changes.
                Line::checkpoint(&checkpoint).print()?;
                if let Some(file) = &mut file {
                    file.save(&checkpoint.cursor)?;
                }
            }
        }
    }
    Ok(())
}
