//! The timeline plot of a run: throughput, p99 latency and errors per second, with markers for injected faults.

use super::markup::{HtmlPage, format_compact, format_millis, legend_entry};
use super::plot::{Panel, Scale, WIDTH, truncate_label, write_line, write_text};
use crate::report::{FaultEvent, RunReport, SecondStats};

const LEFT: f64 = 52.0;
const RIGHT: f64 = WIDTH - 14.0;
/// Height of each timeline panel. `GAP` is the space above a panel for its label.
const PANEL_HEIGHT: f64 = 84.0;
const GAP: f64 = 28.0;
/// Height of one fault label above the plot. Faults beyond `EVENT_LINES_MAX` get a marker but no label.
const EVENT_LINE: f64 = 15.0;
const EVENT_LINES_MAX: usize = 8;
/// Maximum number of points per plotted line. More would be illegible and enlarge the file.
const POINTS_MAX: usize = 600;

/// A series of the timeline plot: CSS class, label, value accessor and number formatter.
type Series = (&'static str, &'static str, fn(&SecondStats) -> f64, fn(f64) -> String);

/// Writes the timeline plot of a run, or a notice if it has no per-second data.
pub(super) fn figure(page: &mut HtmlPage, run: &RunReport) {
    if run.timeline.is_empty() {
        page.line("<p>The run has no per-second data.</p>");
        return;
    }
    let seconds = downsample(&run.timeline);
    let span = span(run);
    let named = run.events.len().min(EVENT_LINES_MAX);
    let top = 8.0 + named as f64 * EVENT_LINE;
    let has_errors = run.timeline.iter().any(|second| second.errors > 0);
    let panels = if has_errors { 3 } else { 2 };
    let panel = |index: u32| {
        let upper = top + GAP + f64::from(index) * (PANEL_HEIGHT + GAP);
        Panel { left: LEFT, top: upper, right: RIGHT, bottom: upper + PANEL_HEIGHT }
    };
    let last = panel(panels - 1);
    let subtitle = format!("{} s, {} successful operations/s", format_compact(run.seconds), format_compact(run.rate()));
    let legend: String = [("s1", "operations per second"), ("s2", "99th percentile"), ("sbad", "errors per second")]
        .into_iter()
        .filter(|(class, _)| has_errors || *class != "sbad")
        .map(|(class, name)| legend_entry(class, name))
        .collect();
    page.open_plot("", "Second by second", &subtitle, &legend, (WIDTH, last.bottom + 40.0));
    let series: [Series; 3] = [
        ("s1", "operations/s", |second| second.operations.saturating_sub(second.errors) as f64, format_compact),
        ("s2", "p99, ms", |second| second.p99_us as f64, format_millis),
        ("sbad", "errors/s", |second| second.errors as f64, format_compact),
    ];
    for (index, (class, name, value, format)) in (0..panels).zip(series) {
        let panel = panel(index);
        let scale = match index {
            // Latency during a stall can be a thousand times the normal value, and both must be visible.
            1 => Scale::logarithmic(seconds.iter().map(value).filter(|us| *us > 0.0)),
            _ => Scale::linear(seconds.iter().map(value)),
        };
        panel.y_axis(page, scale, name, format);
        let points = seconds.iter().map(|second| ((second.at as f64 + 0.5) / span, scale.normalize(value(second))));
        panel.line(page, class, points);
    }
    let ticks = Scale::linear([span].into_iter()).ticks().into_iter().filter(|tick| *tick <= span * 1.001);
    let ticks: Vec<(f64, String)> = ticks.map(|tick| (tick / span, format_compact(tick))).collect();
    last.x_axis(page, &ticks, "seconds");
    events(page, &run.events, span, (panel(0).top, last.bottom));
    page.close_plot();
}

/// Returns the length of the time axis in seconds.
fn span(run: &RunReport) -> f64 {
    let last = run.timeline.last().map_or(1.0, |second| second.at as f64 + 1.0);
    let span = if run.seconds.is_finite() { last.max(run.seconds) } else { last };
    span.max(1.0)
}

/// Draws a vertical line for each fault, with labels staggered so that they do not overlap.
fn events(page: &mut HtmlPage, events: &[FaultEvent], span: f64, (top, bottom): (f64, f64)) {
    let panel = Panel { left: LEFT, top, right: RIGHT, bottom };
    for (index, event) in events.iter().enumerate() {
        let fraction = if event.at.is_finite() { (event.at / span).clamp(0.0, 1.0) } else { 0.0 };
        let x = panel.x(fraction);
        let line = (index as f64).min(EVENT_LINES_MAX as f64 - 1.0);
        let from = 8.0 + line * EVENT_LINE;
        write_line(page, "event", (x, from), (x, bottom));
        if index < EVENT_LINES_MAX {
            let name = format!("{} at {} s", event.description, format_compact(event.at));
            // Put the label on the side with enough space.
            match fraction > 0.6 {
                true => write_text(page, "event end", x - 4.0, from + 10.0, &truncate_label(&name, x - 4.0)),
                false => write_text(page, "event", x + 4.0, from + 10.0, &truncate_label(&name, WIDTH - x - 4.0)),
            }
        }
    }
}

/// Reduces a timeline to at most `POINTS_MAX` points, keeping each group's mean throughput and its worst latency and
/// error count.
fn downsample(seconds: &[SecondStats]) -> Vec<SecondStats> {
    let group = seconds.len().div_ceil(POINTS_MAX).max(1);
    let worst = |group: &[SecondStats]| {
        let mean = |value: fn(&SecondStats) -> u64| group.iter().map(value).sum::<u64>() / (group.len() as u64).max(1);
        let max = |value: fn(&SecondStats) -> u64| group.iter().map(value).max().unwrap_or(0);
        SecondStats {
            at: group.first().map_or(0, |second| second.at),
            operations: mean(|second| second.operations),
            errors: max(|second| second.errors),
            p50_us: max(|second| second.p50_us),
            p99_us: max(|second| second.p99_us),
            max_us: max(|second| second.max_us),
        }
    };
    seconds.chunks(group).map(worst).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn downsampling_preserves_latency_spikes() {
        let seconds: Vec<SecondStats> =
            (0..5000).map(|at| SecondStats { at, operations: 10, p99_us: 5, ..SecondStats::default() }).collect();
        assert_eq!(downsample(&seconds[..POINTS_MAX]).len(), POINTS_MAX);
        let mut seconds = seconds;
        seconds[2718].p99_us = 9000;
        let thin = downsample(&seconds);
        assert!(thin.len() <= POINTS_MAX);
        assert_eq!(thin.iter().map(|second| second.p99_us).max(), Some(9000));
    }
}
