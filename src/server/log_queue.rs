//! The queues through which a node writes to its standard streams, so that their reader can neither block nor fail it.
//!
//! Each stream has a bounded channel and a thread. A line that does not fit, or whose write fails, is dropped and
//! counted. `tracing-appender` has the same design, but bounds no bytes, does not count failed writes, and prints to
//! standard output when it cannot flush.
//!
//! # Limitations
//!
//! A process that is killed loses its queued lines.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{self, SyncSender};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use rustix::io::Errno;

/// Maximum size of a queue. Half of it holds minutes of a troubled node's log.
const QUEUE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The least that a line counts toward the size of its queue, which bounds the number of lines.
const LINE_BYTES_MIN: usize = 512;
/// The longest wait for a stream's queued lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

static STDERR: OnceLock<LogQueue> = OnceLock::new();
static STDOUT: OnceLock<LogQueue> = OnceLock::new();
static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);

/// The share of a queue that a line may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinePriority {
    /// Half of the queue, for lines that clients can cause.
    Normal,
    /// All of the queue, for the audit entries of operators and the reason for an exit.
    High,
}

/// Starts the threads. Until then, lines are written directly.
pub fn start() -> io::Result<()> {
    let mut stderr = LineWriter::default();
    let mut reported = 0;
    let queue = LogQueue::start("stderr", move |line, queued_bytes| {
        if stderr.write(io::stderr().as_fd(), line) && queued_bytes == 0 && dropped_lines() > reported {
            let lines = dropped_lines() - reported;
            reported += lines;
            tracing::warn!(lines, "dropped log lines that could not be written; check the log's reader or disk");
        }
    })?;
    let stderr = STDERR.get_or_init(|| queue);
    let mut stdout = LineWriter::default();
    let queue = LogQueue::start("stdout", move |line, _| {
        // Both streams often lead to one file or terminal.
        stderr.flush();
        stdout.write(io::stdout().as_fd(), line);
    })?;
    STDOUT.get_or_init(|| queue);
    Ok(())
}

/// Returns whether this process writes through the queues.
#[must_use]
pub fn is_started() -> bool {
    STDERR.get().is_some()
}

/// Queues a line, which includes its newline, for standard error.
pub fn write_stderr(line: &[u8], priority: LinePriority) {
    if let Some(queue) = STDERR.get() {
        return queue.push(line, priority);
    }
    LineWriter::default().write(io::stderr().as_fd(), line);
}

/// Queues a line, which includes its newline, for standard output.
pub fn write_stdout(line: &[u8]) {
    if let Some(queue) = STDOUT.get() {
        return queue.push(line, LinePriority::High);
    }
    LineWriter::default().write(io::stdout().as_fd(), line);
}

/// Waits until the queued lines are written, but at most a few seconds.
pub fn flush() {
    STDERR.get().into_iter().chain(STDOUT.get()).for_each(LogQueue::flush);
}

/// Counts lines of another log that were dropped.
pub(crate) fn count_dropped_lines(lines: u64) {
    DROPPED_LINES.fetch_add(lines, Ordering::Relaxed);
}

/// Returns the number of lines that this process has dropped.
pub(crate) fn dropped_lines() -> u64 {
    DROPPED_LINES.load(Ordering::Relaxed)
}

/// A writer for `tracing` that queues each write as one line for standard error.
#[derive(Debug)]
pub struct QueuedStderr;

impl io::Write for QueuedStderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        write_stderr(line, LinePriority::Normal);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The sending end of one stream's queue.
struct LogQueue {
    lines: SyncSender<Vec<u8>>,
    /// The size of the lines that are queued or being written.
    bytes: Arc<AtomicUsize>,
}

impl LogQueue {
    /// Starts a thread that calls `write` with each line and the size of those behind it.
    fn start(name: &str, mut write: impl FnMut(&[u8], usize) + Send + 'static) -> io::Result<Self> {
        let (lines, line_rx) = mpsc::sync_channel::<Vec<u8>>(QUEUE_BYTES_MAX / LINE_BYTES_MIN);
        let queue = Self { lines, bytes: Arc::default() };
        let bytes = queue.bytes.clone();
        thread::Builder::new().name(name.to_owned()).spawn(move || {
            for line in line_rx {
                let size = line.len().max(LINE_BYTES_MIN);
                write(&line, bytes.load(Ordering::Acquire) - size);
                bytes.fetch_sub(size, Ordering::AcqRel);
            }
        })?;
        Ok(queue)
    }

    fn push(&self, line: &[u8], priority: LinePriority) {
        let limit = match priority {
            LinePriority::Normal => QUEUE_BYTES_MAX / 2,
            LinePriority::High => QUEUE_BYTES_MAX,
        };
        let size = line.len().max(LINE_BYTES_MIN);
        if self.bytes.fetch_add(size, Ordering::AcqRel) + size > limit || self.lines.try_send(line.to_vec()).is_err() {
            self.bytes.fetch_sub(size, Ordering::AcqRel);
            DROPPED_LINES.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn flush(&self) {
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        while self.bytes.load(Ordering::Acquire) > 0 && Instant::now() < deadline {
            thread::sleep(POLL_INTERVAL);
        }
    }
}

/// A writer that starts a new line after one that was cut short.
#[derive(Default)]
struct LineWriter {
    is_torn: bool,
}

impl LineWriter {
    /// Returns whether the line was written, and otherwise counts it.
    fn write(&mut self, stream: BorrowedFd<'_>, line: &[u8]) -> bool {
        let separator: &[u8] = if self.is_torn { b"\n" } else { b"" };
        for mut rest in [separator, line] {
            while !rest.is_empty() {
                match rustix::io::write(stream, rest) {
                    Ok(written @ 1..) => {
                        rest = &rest[written..];
                        self.is_torn = !rest.is_empty();
                    }
                    // The parent process may have made the stream nonblocking.
                    Err(Errno::AGAIN | Errno::INTR) => thread::sleep(POLL_INTERVAL),
                    Ok(_) | Err(_) => {
                        DROPPED_LINES.fetch_add(1, Ordering::Relaxed);
                        return false;
                    }
                }
            }
        }
        true
    }
}
