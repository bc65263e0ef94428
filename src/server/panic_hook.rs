//! Ends the process when it loses a thread or a task that the node needs.
//!
//! Every thread is needed, and so is a task that was started with [`quorate_frontend::spawn_permanent`] or
//! [`quorate_frontend::spawn_transient`]. A panic in any other task is only logged and counted, so that a request that
//! finds a bug there cannot stop the node.
//!
//! The process aborts, because an orderly shutdown could wait forever for the lost thread. Like any crash, this loses
//! no acknowledged write.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_frontend::LostTask;
use quorate_report::escape::escape_output;

use crate::log_queue::{self, LinePriority};

static PANICS: AtomicU64 = AtomicU64::new(0);

/// Replaces the default panic hook, which also blocks for as long as standard error does.
pub fn install() {
    std::panic::set_hook(Box::new(|info| {
        PANICS.fetch_add(1, Ordering::Relaxed);
        let lost_task = info.payload().downcast_ref::<LostTask>();
        let is_fatal = lost_task.is_some() || tokio::task::try_id().is_none();
        let priority = if is_fatal { LinePriority::High } else { LinePriority::Normal };
        // The panic may have come from within `tracing`.
        let write = |text: String| log_queue::write_stderr(escape_output(text.as_bytes()).as_bytes(), priority);
        let thread = std::thread::current();
        let reason = lost_task.map_or_else(|| info.to_string().replace('\n', " "), ToString::to_string);
        write(format!("thread {}: {reason}\n", thread.name().unwrap_or("without a name")));
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            write(backtrace.to_string());
        }
        if is_fatal {
            write("error: the node has lost a thread or task that it needs; start it again, and report this\n".into());
            log_queue::flush();
            std::process::abort();
        }
    }));
}

/// Returns the number of panics that this process has survived.
pub(crate) fn panics() -> u64 {
    PANICS.load(Ordering::Relaxed)
}
