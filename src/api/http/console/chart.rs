//! A time series chart as inline SVG.
//!
//! The lines are drawn in an inner SVG that stretches to the size of the panel. The labels are outside of it and are
//! placed by percentages, so they keep their size on every screen.

use std::fmt::Write as _;

use askama::Template;
use quorate_protocol::wire::SAMPLE_INTERVAL;

/// The height of the inner SVG, as in `chart.html`.
const HEIGHT: f64 = 200.0;
const SAMPLES_PER_MINUTE: usize = 12;
const _: () = assert!(SAMPLE_INTERVAL.as_secs() * SAMPLES_PER_MINUTE as u64 == 60);

/// Returns the length of the time axis for this many samples. It grows with the history of a cluster that has just
/// started, in steps that keep its three parts whole minutes.
pub(super) fn axis_minutes(samples: usize) -> usize {
    samples.div_ceil(SAMPLES_PER_MINUTE).max(1).next_multiple_of(3)
}

/// One line of a chart.
pub(super) struct Series {
    pub(super) name: &'static str,
    /// The CSS class for the color.
    pub(super) class: &'static str,
    /// The current value, for the legend.
    pub(super) current: String,
    /// The height of the line at each sample, newest first. `None` is a gap.
    pub(super) values: Vec<Option<f64>>,
}

/// A chart with its heading, current value and legend.
#[derive(Template)]
#[template(path = "chart.html")]
pub(super) struct Chart {
    pub(super) title: &'static str,
    pub(super) current: String,
    /// The CSS class of `current`.
    pub(super) tone: &'static str,
    /// The text after `current`, such as its unit.
    pub(super) unit: String,
    /// A figure for the whole time axis.
    pub(super) summary: String,
    /// The length of the time axis.
    pub(super) minutes: usize,
    /// The lines, from the lowest to the highest.
    pub(super) series: Vec<Series>,
    /// Formats a value for the vertical axis.
    pub(super) format: fn(f64) -> String,
    /// For each sample, whether its values lack some of the nodes.
    pub(super) is_partial: Vec<bool>,
}

impl Chart {
    /// Returns the width of the inner SVG. Each sample is one unit to the left of the next newer one.
    const fn width(&self) -> usize {
        self.minutes * SAMPLES_PER_MINUTE - 1
    }

    fn peak(&self) -> f64 {
        self.series.iter().flat_map(|series| series.values.iter().flatten().copied()).fold(0.0, f64::max)
    }

    /// Returns the top of the vertical axis: a round number of at least 1, whose half is round too.
    fn top(&self) -> f64 {
        let peak = self.peak().max(1.0);
        let decade = 10_f64.powf(peak.log10().floor());
        [1.0, 2.0, 3.0, 4.0, 6.0, 8.0]
            .map(|step| step * decade)
            .into_iter()
            .find(|top| *top >= peak)
            .unwrap_or(10.0 * decade)
    }

    /// Returns the position in percent and the label of each horizontal grid line.
    fn ticks(&self) -> Vec<(u8, String)> {
        let mut ticks = vec![(100, "0".to_owned())];
        let top = self.top();
        let label = |value| if self.peak() > 0.0 { (self.format)(value) } else { String::new() };
        ticks.extend([(50, label(top / 2.0)), (0, label(top))]);
        ticks
    }

    /// Returns the class, the line and the area of each series, in drawing order.
    fn paths(&self) -> Vec<(&'static str, String, String)> {
        let scale = HEIGHT / self.top();
        let paths = self.series.iter().enumerate().rev().filter_map(|(index, series)| {
            // Lines that are always zero are drawn once and in gray, so that a red one does not suggest errors.
            let is_zero = !series.values.iter().flatten().any(|value| *value > 0.0);
            if is_zero && index > 0 {
                return None;
            }
            let mut line = String::new();
            let mut area = String::new();
            for (start, end) in runs(series.values.iter().map(Option::is_some)) {
                let mut points = String::new();
                for (age, value) in (start..).zip(series.values[start..end].iter().flatten()) {
                    write!(points, " {} {:.0}", self.width() - age, HEIGHT - value * scale).ok()?;
                }
                // The empty segment makes a single point visible.
                write!(line, "M{points}h0").ok()?;
                write!(area, "M{points}V{HEIGHT}H{}Z", self.width() - start).ok()?;
            }
            Some((if is_zero { "zero" } else { series.class }, line, area))
        });
        paths.collect()
    }

    /// Returns the left edge and the width of each part of the time axis in which nodes are missing.
    fn partial_spans(&self) -> Vec<(usize, usize)> {
        let spans = runs(self.is_partial.iter().copied()).into_iter();
        spans.map(|(start, end)| (self.width().saturating_sub(end), end.min(self.width()) - start)).collect()
    }

    /// Returns the text alternative of the picture. The current values are text already.
    fn description(&self) -> String {
        let peak = (self.format)(self.peak());
        format!("{} in the last {} minutes, with a peak of {peak}", self.title, self.minutes)
    }
}

/// Returns the start and the end of each run of `true`.
fn runs(flags: impl Iterator<Item = bool>) -> Vec<(usize, usize)> {
    let mut runs: Vec<(usize, usize)> = Vec::new();
    for (index, _) in flags.enumerate().filter(|(_, flag)| *flag) {
        match runs.last_mut() {
            Some((_, end)) if *end == index => *end += 1,
            _ => runs.push((index, index + 1)),
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_is_scaled_to_a_round_top_and_interrupted_at_gaps() {
        let values = vec![Some(350.0), Some(0.0), None, Some(100.0)];
        let chart = Chart {
            title: "",
            current: String::new(),
            tone: "",
            unit: String::new(),
            summary: String::new(),
            minutes: axis_minutes(170),
            series: vec![Series { name: "", class: "", current: String::new(), values }],
            format: |value| value.to_string(),
            is_partial: vec![false, true, true, false],
        };
        assert_eq!(chart.ticks()[1..], [(50, "200".to_owned()), (0, "400".to_owned())]);
        assert_eq!(chart.paths()[0].1, "M 179 25 178 200h0M 176 150h0");
        assert_eq!(chart.partial_spans(), [(176, 2)]);
    }
}
