//! Benchmark progress on standard error: a bar per phase on a terminal, and otherwise a line every five seconds.

use std::io;
use std::time::Instant;

use quorate_bench::observer::{RunObserver, RunPhase, RunProgress};
use quorate_bench::report::SecondStats;
use quorate_protocol::types::plural;

use super::super::output;
use super::super::progress_bar::ProgressReporter;

/// A progress bar for the current phase of a benchmark run. Dropping it removes the bar.
#[derive(Default)]
pub(super) struct ProgressDisplay {
    current: Option<(RunPhase, ProgressReporter)>,
}

impl RunObserver for ProgressDisplay {
    fn on_start(&mut self, _at: Instant) {
        log_unless_terminal("measurement started");
    }

    fn on_progress(&mut self, progress: &RunProgress) {
        let RunProgress { phase, done, total, second } = progress;
        if self.current.as_ref().is_none_or(|(current, _)| current != phase) {
            self.current = None;
            let label = phase_label(*phase);
            let bar = match phase {
                RunPhase::Warmup | RunPhase::Measuring => ProgressReporter::for_seconds(label, *total),
                RunPhase::Loading | RunPhase::Reading | RunPhase::Checking => {
                    log_unless_terminal(&format!("{label} {}", plural(total, "key")));
                    ProgressReporter::new(label, "keys", *total, 0)
                }
            };
            self.current = Some((*phase, bar));
        }
        if let Some((_, bar)) = &mut self.current {
            bar.update(*done, || second.as_ref().map_or_default(format_second));
        }
    }
}

/// Prints `text` if standard error is not a terminal and therefore shows no progress bar.
fn log_unless_terminal(text: &str) {
    if !output::is_terminal(&io::stderr()) {
        output::print_stderr(text);
    }
}

const fn phase_label(phase: RunPhase) -> &'static str {
    match phase {
        RunPhase::Loading => "loading",
        RunPhase::Reading => "reading",
        RunPhase::Warmup => "warming up",
        RunPhase::Measuring => "measuring",
        RunPhase::Checking => "checking",
    }
}

/// Formats the statistics of one second, such as `41234/s, p50 0.71 ms, p99 3.10 ms, 2 errors`.
fn format_second(second: &SecondStats) -> String {
    let SecondStats { operations, errors, p50_us, p99_us, .. } = second;
    let ms = |us: &u64| *us as f64 / 1000.0;
    let errors = if *errors == 0 { String::new() } else { format!(", {}", plural(errors, "error")) };
    format!("{operations}/s, p50 {:.2} ms, p99 {:.2} ms{errors}", ms(p50_us), ms(p99_us))
}
