//! Logging to standard error, with one line per event in one of three formats.
//!
//! ```text
//!   text      2026-11-28T15:04:05.123Z  WARN n1 slow request kind=put outcome=ok elapsed_ms=612.3
//!   json      {"timestamp":"2026-..","level":"WARN","node":"n1","message":"slow request","kind":"put", ..}
//!   journal   <4>n1 slow request kind=put outcome=ok elapsed_ms=612.3
//! ```
//!
//! The systemd journal adds its own timestamp and reads the priority from the line prefix (sd-daemon(3)), so that
//! format needs no library or socket. Every line includes the node name, because logs are usually aggregated. Control
//! characters are escaped so that an event never spans lines.
//!
//! `RUST_LOG` overrides the configured level, as in `RUST_LOG=quorate=debug,quinn=info`.

use std::fmt::{self, Write as _};
use std::io::IsTerminal as _;
use std::time::SystemTime;

use anyhow::Context as _;
use quorate_config::server::LogFormat;
use quorate_report::escape::{escape_line, escape_output};
use quorate_server::log_queue::{self, QueuedStderr};
use serde_json::Value as Json;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// The environment variable that overrides the configured log level.
const FILTER_VARIABLE: &str = "RUST_LOG";
/// The environment variable in which systemd passes the device and inode of the journal stream.
const JOURNAL_VARIABLE: &str = "JOURNAL_STREAM";

/// A handle for changing the log level after [`init`].
pub(super) struct LogHandle(Option<SetFilter>);

/// A callback that replaces the active log filter.
type SetFilter = Box<dyn Fn(EnvFilter) -> Result<(), String>>;

impl LogHandle {
    /// Sets the log level. Fails if `RUST_LOG` overrides it.
    pub(super) fn set_level(&self, level: &str) -> Result<(), String> {
        match &self.0 {
            None => Err(format!("the log level is overridden by {FILTER_VARIABLE}")),
            Some(change) => change(default_filter(level)),
        }
    }
}

/// Returns a filter that logs Quorate at `level` and libraries at `warn`.
///
/// `quinn_proto` is limited to errors because it warns about malformed packets, with which an attacker could flood the
/// log.
fn default_filter(level: &str) -> EnvFilter {
    EnvFilter::new(format!("quorate={level},quinn_proto=error,warn"))
}

/// Starts the log queues and installs the panic hook, in a process that runs nodes.
pub(super) fn start_queues() -> anyhow::Result<()> {
    log_queue::start().context("cannot start the threads of the log")?;
    quorate_server::panic_hook::install();
    Ok(())
}

/// Starts logging to standard error. `node` is `None` in a process that runs several nodes.
pub(super) fn init(node: Option<&str>, level: &str, format: LogFormat) -> LogHandle {
    let directives = std::env::var(FILTER_VARIABLE).ok().filter(|text| !text.trim().is_empty());
    let env_filter = directives.as_ref().map(EnvFilter::try_new);
    let is_reloadable = !matches!(env_filter, Some(Ok(_)));
    let (env_filter, parse_error) = match env_filter {
        Some(Ok(filter)) => (Some(filter), None),
        Some(Err(error)) => (None, Some(error)),
        None => (None, None),
    };
    let log = tracing_subscriber::fmt()
        .with_env_filter(env_filter.unwrap_or_else(|| default_filter(level)))
        .event_format(EventFormatter::new(node, format))
        .with_writer(|| QueuedStderr)
        .with_filter_reloading();
    let handle = log.reload_handle();
    if let Err(error) = log.try_init() {
        tracing::debug!(%error, "logging is already initialized");
    }
    if let Some(error) = parse_error {
        tracing::warn!(%error, "ignoring invalid {FILTER_VARIABLE}; use a filter such as quorate=debug,warn");
    }
    LogHandle(
        is_reloadable.then(|| Box::new(move |filter| handle.reload(filter).map_err(|error| error.to_string())) as _),
    )
}

/// Starts the text log of a client command, unless the process already has a log.
pub(super) fn init_client(filter: EnvFilter) {
    // The report of a failed write would go to standard error too, and panic.
    let log = tracing_subscriber::fmt().log_internal_errors(false).with_env_filter(filter).with_writer(std::io::stderr);
    log.event_format(EventFormatter::new(None, LogFormat::Text)).try_init().unwrap_or_default();
}

/// The format of log lines, after the `auto` setting has been resolved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LineFormat {
    Text { colors: bool },
    Json,
    Journal,
}

impl LineFormat {
    fn resolve(format: LogFormat) -> Self {
        let terminal = || std::io::stderr().is_terminal();
        let plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        match format {
            LogFormat::Text => Self::Text { colors: terminal() && !plain },
            LogFormat::Auto if terminal() => Self::Text { colors: !plain },
            LogFormat::Auto if is_journal() => Self::Journal,
            LogFormat::Journal => Self::Journal,
            LogFormat::Json | LogFormat::Auto => Self::Json,
        }
    }
}

/// Returns whether standard error is connected to the systemd journal. The device and inode must match, because a
/// process with redirected output still inherits `JOURNAL_STREAM` (systemd.exec(5)).
fn is_journal() -> bool {
    let named = std::env::var(JOURNAL_VARIABLE).ok();
    let found = rustix::fs::fstat(std::io::stderr()).map(|file| format!("{}:{}", file.st_dev, file.st_ino)).ok();
    named.is_some() && named == found
}

/// Formats a tracing event as one log line.
#[derive(Debug)]
struct EventFormatter {
    node: Option<String>,
    format: LineFormat,
}

impl EventFormatter {
    fn new(node: Option<&str>, format: LogFormat) -> Self {
        Self { node: node.map(str::to_owned), format: LineFormat::resolve(format) }
    }

    fn format_line(&self, at: SystemTime, level: Level, event_fields: &EventFields) -> String {
        match self.format {
            LineFormat::Json => escape_output(self.format_json(at, level, event_fields).as_bytes()),
            LineFormat::Text { colors } => {
                let time = humantime::format_rfc3339_millis(at);
                match colors {
                    true => format!("\x1b[2m{time}\x1b[0m {} {}", colored_level(level), self.format_text(event_fields)),
                    false => format!("{time} {:>5} {}", level.as_str(), self.format_text(event_fields)),
                }
            }
            LineFormat::Journal => format!("<{}>{}", priority(level), self.format_text(event_fields)),
        }
    }

    /// Formats the node name, the message and the `name=value` fields of an event.
    fn format_text(&self, event: &EventFields) -> String {
        let mut line = self.node.clone().unwrap_or_default();
        if !line.is_empty() {
            line.push(' ');
        }
        line.push_str(&event.message);
        for (name, value) in &event.fields {
            let value = match value {
                Json::String(text) if is_plain(text) => text.clone(),
                value => value.to_string(),
            };
            write!(line, " {name}={value}").expect("writing to a String cannot fail");
        }
        escape_line(line.as_bytes())
    }

    /// Formats an event as a JSON object, with the timestamp, level, node and message first.
    fn format_json(&self, at: SystemTime, level: Level, event: &EventFields) -> String {
        let standard_fields = [
            ("timestamp", Some(Json::from(humantime::format_rfc3339_millis(at).to_string()))),
            ("level", Some(Json::from(level.as_str()))),
            ("node", self.node.clone().map(Json::from)),
            ("message", Some(Json::from(event.message.clone()))),
        ];
        let standard_fields =
            standard_fields.iter().filter_map(|(name, value)| Some(((*name).to_owned(), value.as_ref()?)));
        let fields = event.fields.iter().map(|(name, value)| match *name {
            reserved @ ("timestamp" | "level" | "node" | "message") => (format!("{reserved}_"), value),
            name => (name.to_owned(), value),
        });
        let parts = standard_fields.chain(fields).map(|(name, value)| format!("{}:{value}", Json::from(name)));
        format!("{{{}}}", parts.collect::<Vec<_>>().join(","))
    }
}

impl<S, N> FormatEvent<S, N> for EventFormatter
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, _: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut fields = EventFields::default();
        event.record(&mut fields);
        writeln!(writer, "{}", self.format_line(SystemTime::now(), *event.metadata().level(), &fields))
    }
}

/// The message and structured fields of a tracing event.
#[derive(Debug, Default)]
struct EventFields {
    message: String,
    fields: Vec<(&'static str, Json)>,
}

impl EventFields {
    fn add(&mut self, field: &Field, value: Json) {
        match (field.name(), value) {
            ("message", Json::String(text)) => self.message = text,
            (name, value) => self.fields.push((name, value)),
        }
    }
}

impl Visit for EventFields {
    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, value.into());
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, value.into());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.add(field, format!("{value:?}").into());
    }
}

/// Returns whether a field value can be logged unambiguously without quotes.
fn is_plain(text: &str) -> bool {
    let needs_quotes = |c: char| c.is_whitespace() || c.is_control() || matches!(c, '"' | '=');
    !text.is_empty() && !text.chars().any(needs_quotes)
}

/// Returns the sd-daemon(3) priority of a log level.
fn priority(level: Level) -> u8 {
    match level {
        Level::ERROR => 3,
        Level::WARN => 4,
        Level::INFO => 6,
        _ => 7,
    }
}

fn colored_level(level: Level) -> String {
    let color = match level {
        Level::ERROR => 31,
        Level::WARN => 33,
        Level::INFO => 32,
        _ => 34,
    };
    format!("\x1b[{color}m{:>5}\x1b[0m", level.as_str())
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    fn line(format: LineFormat, node: Option<&str>) -> String {
        let fields = vec![
            ("kind", Json::from("put")),
            ("elapsed_ms", Json::from(612.3)),
            ("peers", Json::from("n2 sent at 0.2, n3 \"silent\"")),
            ("node", Json::from("n9")),
        ];
        let event_fields = EventFields { message: "slow\nrequest".to_owned(), fields };
        let lines = EventFormatter { node: node.map(str::to_owned), format };
        lines.format_line(UNIX_EPOCH + Duration::from_millis(1_700_000_000_123), Level::WARN, &event_fields)
    }

    #[test]
    fn text_and_journal_formats_keep_an_event_on_one_line() {
        let expected = "slow\\nrequest kind=put elapsed_ms=612.3 peers=\"n2 sent at 0.2, n3 \\\"silent\\\"\" node=n9";
        let text = line(LineFormat::Text { colors: false }, Some("n1"));
        assert_eq!(text, format!("2023-11-14T22:13:20.123Z  WARN n1 {expected}"));
        assert_eq!(line(LineFormat::Journal, Some("n1")), format!("<4>n1 {expected}"));
        assert_eq!(line(LineFormat::Journal, None), format!("<4>{expected}"));
        assert!(line(LineFormat::Text { colors: true }, None).contains("\x1b[33m WARN\x1b[0m slow"));
    }

    #[test]
    fn no_format_passes_on_control_or_bidi_characters() {
        let text = "\x1b[2J\u{9b}2J\u{202e}\x7f";
        let fields = vec![("quoted", Json::from(text)), ("plain", Json::from("\u{202e}"))];
        let event = EventFields { message: text.to_owned(), fields };
        for format in [LineFormat::Text { colors: false }, LineFormat::Json, LineFormat::Journal] {
            let line = EventFormatter { node: None, format }.format_line(UNIX_EPOCH, Level::WARN, &event);
            assert!(line.chars().all(|c| matches!(c, ' '..='~')), "{line:?}");
        }
    }

    #[test]
    fn json_format_renames_fields_that_collide_with_standard_ones() {
        let json: Json = serde_json::from_str(&line(LineFormat::Json, Some("n1"))).unwrap();
        assert_eq!(json["timestamp"], "2023-11-14T22:13:20.123Z");
        assert_eq!((json["level"].as_str(), json["node"].as_str()), (Some("WARN"), Some("n1")));
        assert_eq!((json["message"].as_str(), json["node_"].as_str()), (Some("slow\nrequest"), Some("n9")));
        assert_eq!((json["elapsed_ms"].as_f64(), json["kind"].as_str()), (Some(612.3), Some("put")));
    }
}
