//! Progress reporting on standard error: a bar on a terminal, otherwise a plain line every few seconds.

use std::io;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use super::{output, units};

/// The interval between progress lines when standard error is not a terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// The unit label for progress that is measured in seconds.
const SECONDS: &str = "s";
/// The unit label for progress that is measured in bytes.
const BYTES: &str = "B";

/// Displays the progress of a long-running command toward a known total.
pub(super) struct ProgressReporter {
    verb: &'static str,
    unit: &'static str,
    total: u64,
    /// The amount of work that was already done when the command resumed. It is excluded from the displayed rate.
    initial: u64,
    started: Instant,
    last_logged: Instant,
    /// The progress bar, if standard error is a terminal.
    bar: Option<ProgressBar>,
}

impl ProgressReporter {
    pub(super) fn new(verb: &'static str, unit: &'static str, total: u64, initial: u64) -> Self {
        let template = format!("{verb} {{wide_bar}} {{pos}}/{{len}} {unit}  {{per_sec}}  ETA {{eta}}  {{msg}}");
        Self::with_template(&template, verb, unit, total, initial)
    }

    /// Creates a reporter for a task that lasts `total` seconds. It shows no rate or ETA.
    pub(super) fn for_seconds(verb: &'static str, total: u64) -> Self {
        let template = format!("{verb} {{wide_bar}} {{pos}}/{{len}} {SECONDS}  {{msg}}");
        Self::with_template(&template, verb, SECONDS, total, 0)
    }

    /// Creates a reporter for a transfer, whose size is given later by [`Self::set_total`].
    pub(super) fn for_bytes(verb: &'static str) -> Self {
        let template = format!("{verb} {{wide_bar}} {{bytes}}/{{total_bytes}}  {{bytes_per_sec}}  ETA {{eta}}");
        Self::with_template(&template, verb, BYTES, 1, 0)
    }

    pub(super) fn set_total(&mut self, total: u64) {
        self.total = total;
        if let Some(bar) = &self.bar {
            bar.set_length(total);
        }
    }

    fn with_template(template: &str, verb: &'static str, unit: &'static str, total: u64, initial: u64) -> Self {
        let now = Instant::now();
        let bar = output::is_terminal(&io::stderr()).then(|| {
            let bar = ProgressBar::with_draw_target(Some(total), ProgressDrawTarget::stderr());
            bar.set_style(ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar()));
            // The bar is first drawn by an update, when the total is known.
            if initial > 0 {
                bar.set_position(initial);
                bar.reset_eta();
            }
            bar
        });
        Self { verb, unit, total, initial, started: now, last_logged: now, bar }
    }

    /// Updates the progress display with the amount of work completed. `message` supplies additional text, such as
    /// error counts.
    pub(super) fn update(&mut self, done: u64, message: impl FnOnce() -> String) {
        if let Some(bar) = &self.bar {
            bar.set_position(done);
            bar.set_message(output::render(message().as_bytes()));
        } else if self.last_logged.elapsed() >= LOG_INTERVAL {
            self.last_logged = Instant::now();
            output::print_stderr(&self.plain_line(done, self.started.elapsed(), &message()));
        }
    }

    /// Prints a line to standard error without garbling the progress bar.
    pub(super) fn println(&self, text: &str) {
        match &self.bar {
            Some(bar) => bar.suspend(|| output::print_stderr(text)),
            None => output::print_stderr(text),
        }
    }

    /// Clears the progress bar from the terminal.
    pub(super) fn finish(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }

    /// Formats a progress line such as `importing: 1200 of 5000 lines (24%), 240/s, 16s left; 3 skipped`.
    fn plain_line(&self, done: u64, elapsed: Duration, message: &str) -> String {
        let Self { verb, unit, total, .. } = self;
        let percent = done.saturating_mul(100).checked_div(*total).unwrap_or(100);
        let suffix = if message.is_empty() { String::new() } else { format!("; {message}") };
        if *unit == SECONDS {
            return format!("{verb}: {done} of {total} {unit}{suffix}");
        }
        let rate = done.saturating_sub(self.initial) as f64 / elapsed.as_secs_f64().max(0.001);
        let remaining = match total.saturating_sub(done) as f64 / rate {
            remaining if remaining.is_finite() && remaining < 1e9 => {
                let remaining = Duration::from_secs_f64(remaining.ceil());
                format!(", {} left", humantime::format_duration(remaining))
            }
            _ => String::new(),
        };
        if *unit == BYTES {
            let [done, total, rate] = [done, *total, done / elapsed.as_secs().max(1)].map(units::bytes);
            return format!("{verb}: {done} of {total} ({percent}%), {rate}/s{remaining}{suffix}");
        }
        format!("{verb}: {done} of {total} {unit} ({percent}%), {rate:.0}/s{remaining}{suffix}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_line_shows_rate_and_eta_of_the_current_run() {
        let mut progress = ProgressReporter::new("importing", "lines", 5000, 1000);
        progress.bar = None;
        let line = progress.plain_line(2000, Duration::from_secs(10), "3 errors");
        assert_eq!(line, "importing: 2000 of 5000 lines (40%), 100/s, 30s left; 3 errors");
        let line = progress.plain_line(1000, Duration::ZERO, "-");
        assert_eq!(line, "importing: 1000 of 5000 lines (20%), 0/s; -");
        let line = ProgressReporter::for_seconds("measuring", 10).plain_line(5, Duration::from_secs(5), "900/s");
        assert_eq!(line, "measuring: 5 of 10 s; 900/s");
        assert!(ProgressReporter::new("x", "y", 0, 0).plain_line(0, Duration::ZERO, "").contains("(100%)"));
    }
}
