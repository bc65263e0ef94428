//! The access log: one line of JSON per request, in the file `log.access_file`.
//!
//! Requests append their lines to a buffer, which a thread writes five times a second. It opens the file for each
//! write, so the file can be rotated at any time. Lines that do not fit or cannot be written are dropped and counted.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant, UNIX_EPOCH};

use parking_lot::{Mutex, MutexGuard};
use quorate_frontend::RateLimitedLog;
use quorate_frontend::request_record::RequestRecord;
use quorate_protocol::types::WallTime;
use quorate_report::escape::escape_output;

use crate::log_queue::count_dropped_lines;

const WRITE_INTERVAL: Duration = Duration::from_millis(200);
/// The size of the buffer, which holds 160,000 lines per second.
const BUFFER_BYTES_MAX: usize = 8 << 20;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct AccessLog {
    node: String,
    buffer: Arc<Mutex<Buffer>>,
}

#[derive(Debug, Default)]
struct Buffer {
    lines: Vec<u8>,
    is_writing: bool,
}

impl Buffer {
    const fn has_pending_lines(&self) -> bool {
        self.is_writing || !self.lines.is_empty()
    }
}

impl AccessLog {
    pub(super) fn start(path: PathBuf, node: &str) -> Self {
        let buffer = Arc::default();
        let weak = Arc::downgrade(&buffer);
        let writer = thread::Builder::new().name("access-log".to_owned()).spawn(move || run_writer(&path, &weak));
        if let Err(error) = writer {
            tracing::error!(%error, "cannot start the thread of the access log; its lines will be dropped");
        }
        Self { node: node.to_owned(), buffer }
    }

    /// Adds the line of a request that has ended at `now`.
    pub(super) fn write(&self, record: &RequestRecord, now: WallTime) {
        let mut line = Vec::with_capacity(512);
        self.format(&mut line, record, now).expect("writing to a vector cannot fail");
        let mut buffer = lock(&self.buffer);
        if buffer.lines.len() + line.len() > BUFFER_BYTES_MAX {
            return count_dropped_lines(1);
        }
        buffer.lines.extend_from_slice(&line);
    }

    /// Only the reason and the session are encoded as JSON. All other texts are validated names or constants.
    fn format(&self, line: &mut Vec<u8>, record: &RequestRecord, now: WallTime) -> io::Result<()> {
        let RequestRecord { id, client, method, operation, bytes_in, bytes_out, .. } = record;
        let time = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(now.as_millis()));
        write!(line, r#"{{"time":"{time}","node":"{}","request":"{id}","principal":"{client}"#, self.node)?;
        if let Some(source) = record.source {
            write!(line, r#"","source":"{source}"#)?;
        }
        let space = if method.is_empty() { "" } else { " " };
        for part in [r#"","api":""#, record.interface.as_str(), r#"","operation":""#, method, space, operation] {
            line.extend_from_slice(part.as_bytes());
        }
        for part in [r#"","resource":""#, record.resources(), r#"","outcome":""#, record.outcome_name()] {
            line.extend_from_slice(part.as_bytes());
        }
        let micros = record.elapsed.as_micros();
        write!(line, r#"","elapsed_us":{micros},"bytes_in":{bytes_in},"bytes_out":{bytes_out}"#)?;
        if let Some(traceparent) = &record.traceparent {
            write!(line, r#","traceparent":"{traceparent}""#)?;
        }
        if let Some(session) = &record.session {
            let subject = session.subject.as_ref().map(|subject| ("subject", subject.as_str()));
            for (name, text) in [("parent", &*session.parent), ("session", &session.name)].into_iter().chain(subject) {
                write!(line, r#","{name}":"#)?;
                serde_json::to_writer(&mut *line, text)?;
            }
        }
        if !record.reason().is_empty() {
            line.extend_from_slice(br#","reason":"#);
            serde_json::to_writer(&mut *line, record.reason())?;
        }
        line.write_all(b"}\n")
    }

    pub(super) fn flush(&self) {
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        while lock(&self.buffer).has_pending_lines() && Instant::now() < deadline {
            thread::sleep(WRITE_INTERVAL / 20);
        }
    }
}

fn run_writer(path: &Path, buffer: &Weak<Mutex<Buffer>>) {
    let errors = RateLimitedLog::default();
    let mut lines = Vec::new();
    let mut is_torn = false;
    while let Some(buffer) = buffer.upgrade() {
        {
            let mut buffer = lock(&buffer);
            std::mem::swap(&mut buffer.lines, &mut lines);
            buffer.is_writing = true;
        }
        if !lines.is_empty()
            && let Err(error) = append(path, escape_output(&lines).as_bytes(), &mut is_torn)
        {
            count_dropped_lines(lines.split_inclusive(|byte| *byte == b'\n').count() as u64);
            if errors.record().is_some() {
                tracing::warn!(path = %path.display(), %error, "cannot write the access log; check `log.access_file`");
            }
        }
        lines.clear();
        lock(&buffer).is_writing = false;
        thread::sleep(WRITE_INTERVAL);
    }
}

/// Appends `lines`, on a new line if the previous write `is_torn`.
fn append(path: &Path, lines: &[u8], is_torn: &mut bool) -> io::Result<()> {
    let mut file = quorate_pki::files::append(path)?;
    if std::mem::replace(is_torn, true) {
        file.write_all(b"\n")?;
    }
    file.write_all(lines).inspect(|()| *is_torn = false)
}

fn lock(buffer: &Mutex<Buffer>) -> MutexGuard<'_, Buffer> {
    buffer.lock()
}

#[cfg(test)]
mod tests {
    use quorate_frontend::ClientIdentity;
    use quorate_frontend::request_record::{Outcome, next_id};
    use quorate_protocol::wire::ClientInterface;

    use super::*;

    #[test]
    fn terminal_controls_are_escaped() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("access.log");
        let log = AccessLog::start(path.clone(), "n1");
        let started = quorate_protocol::types::Instant::default();
        let mut record = RequestRecord::new(next_id(), ClientInterface::S3, ClientIdentity::Anonymous, started);
        record.set_error(Outcome::Failed, "error", "\x1b\u{9b}\u{202e}");
        log.write(&record, WallTime::from_millis(0));
        while lock(&log.buffer).has_pending_lines() {
            log.flush();
        }
        assert!(std::fs::read_to_string(&path).unwrap().contains(r#""reason":"\u001b\u009b\u202e"}"#));
    }
}
