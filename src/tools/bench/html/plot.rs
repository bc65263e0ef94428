//! Scales, axes and lines of SVG plots.

use super::markup::{HtmlPage, coord, escape};

/// Width of every plot in SVG units, small enough to keep the text legible on a phone.
pub(super) const WIDTH: f64 = 520.0;

/// The rectangular drawing area of a plot, in SVG units.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Panel {
    pub(super) left: f64,
    pub(super) top: f64,
    pub(super) right: f64,
    pub(super) bottom: f64,
}

/// A linear or logarithmic mapping from data values to positions (0 to 1) on a plot axis.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Scale {
    /// A linear axis from 0 to the given maximum.
    Linear(f64),
    /// A logarithmic axis between two positive values.
    Logarithmic(f64, f64),
}

/// Maximum number of grid lines on a linear axis.
const TICKS_MAX: usize = 6;

impl Scale {
    /// Returns a linear scale from 0 to a round number that is at least the largest value.
    pub(super) fn linear(values: impl Iterator<Item = f64>) -> Self {
        let max = values.filter(|value| value.is_finite()).fold(0.0, f64::max);
        let max = if max > 0.0 { max } else { 1.0 };
        let step = tick_step(max);
        Self::Linear((max / step).ceil() * step)
    }

    /// Returns a logarithmic scale between round numbers (1, 2, 5, 10, ...) that enclose all positive values.
    pub(super) fn logarithmic(values: impl Iterator<Item = f64> + Clone) -> Self {
        let usable = |value: &f64| value.is_finite() && *value > 0.0;
        let min = values.clone().filter(usable).fold(f64::INFINITY, f64::min);
        let max = values.filter(usable).fold(0.0, f64::max);
        let (min, max) = if min.is_finite() { (min, max) } else { (1.0, 10.0) };
        let low = nice_floor(min);
        let mut high = low;
        while high < max * (1.0 - 1e-9) || high <= low {
            high = next_nice(high);
        }
        Self::Logarithmic(low, high)
    }

    /// Returns the position of `value` on the axis, clamped to the range 0 to 1.
    pub(super) fn normalize(self, value: f64) -> f64 {
        let fraction = match self {
            Self::Linear(max) => value / max,
            Self::Logarithmic(low, high) => (value.max(low) / low).ln() / (high / low).ln(),
        };
        if fraction.is_finite() { fraction.clamp(0.0, 1.0) } else { 0.0 }
    }

    /// Returns the values at which grid lines are drawn.
    pub(super) fn ticks(self) -> Vec<f64> {
        match self {
            Self::Linear(max) => {
                let step = tick_step(max);
                (0..=TICKS_MAX * 2).map(|n| n as f64 * step).take_while(|value| *value <= max * 1.000_1).collect()
            }
            Self::Logarithmic(low, high) => {
                let all: Vec<f64> = std::iter::successors(Some(low), |at| Some(next_nice(*at)))
                    .take_while(|at| *at <= high * 1.01)
                    .collect();
                if all.len() <= TICKS_MAX + 2 {
                    return all;
                }
                // Too many ticks: keep only the powers of ten, which are few even from 0.001 to a billion.
                all.into_iter().filter(|value| (value.log10() - value.log10().round()).abs() < 1e-6).collect()
            }
        }
    }
}

/// Returns a tick spacing of 1, 2 or 5 times a power of ten that covers `max` with at most [`TICKS_MAX`] ticks.
fn tick_step(max: f64) -> f64 {
    let rough = max / (TICKS_MAX as f64 - 1.0);
    let power = 10_f64.powf(rough.log10().floor());
    let steps = [1.0, 2.0, 5.0, 10.0].map(|times| times * power);
    steps.into_iter().find(|step| *step >= rough * (1.0 - 1e-9)).unwrap_or(10.0 * power)
}

/// Rounds `value` down to 1, 2 or 5 times a power of ten.
fn nice_floor(value: f64) -> f64 {
    let power = 10_f64.powf(value.log10().floor());
    let rounds = [5.0, 2.0, 1.0].map(|times| times * power);
    rounds.into_iter().find(|round| *round <= value * (1.0 + 1e-9)).unwrap_or(power)
}

/// Returns the successor of `value` in the sequence 1, 2, 5, 10, 20 and so on.
fn next_nice(value: f64) -> f64 {
    let power = 10_f64.powf((value * (1.0 + 1e-9)).log10().floor());
    match value / power {
        times if times < 1.5 => 2.0 * power,
        times if times < 3.5 => 5.0 * power,
        _ => 10.0 * power,
    }
}

impl Panel {
    pub(super) fn x(self, fraction: f64) -> f64 {
        self.left + fraction * (self.right - self.left)
    }

    pub(super) fn y(self, fraction: f64) -> f64 {
        self.bottom - fraction * (self.bottom - self.top)
    }

    /// Draws horizontal grid lines with their values on the left, and `label` above the panel unless it is empty.
    pub(super) fn y_axis(self, page: &mut HtmlPage, scale: Scale, label: &str, format: impl Fn(f64) -> String) {
        for value in scale.ticks() {
            let y = self.y(scale.normalize(value));
            write_line(page, "grid", (self.left, y), (self.right, y));
            write_text(page, "end", self.left - 6.0, y + 4.0, &format(value));
        }
        if !label.is_empty() {
            write_text(page, "value", self.left, self.top - 8.0, label);
        }
    }

    /// Draws the horizontal axis with its ticks and labels.
    pub(super) fn x_axis(self, page: &mut HtmlPage, ticks: &[(f64, String)], label: &str) {
        write_line(page, "axis", (self.left, self.bottom), (self.right, self.bottom));
        for (fraction, name) in ticks {
            let x = self.x(*fraction);
            write_line(page, "axis", (x, self.bottom), (x, self.bottom + 4.0));
            write_text(page, "middle", x, self.bottom + 17.0, name);
        }
        write_text(page, "middle", f64::midpoint(self.left, self.right), self.bottom + 34.0, label);
    }

    /// Draws a line through points whose coordinates are normalized to the range 0 to 1.
    pub(super) fn line(self, page: &mut HtmlPage, class: &str, points: impl Iterator<Item = (f64, f64)>) {
        let points: Vec<String> = points.map(|(x, y)| format!("{},{}", coord(self.x(x)), coord(self.y(y)))).collect();
        match points.as_slice() {
            [] => {}
            // A line with one point would be invisible, so draw a dot.
            [point] => {
                let (x, y) = point.split_once(',').unwrap_or(("0", "0"));
                page.line(&format!("<circle class=\"line {class}\" cx=\"{x}\" cy=\"{y}\" r=\"2\"/>"));
            }
            points => page.line(&format!("<polyline class=\"line {class}\" points=\"{}\"/>", points.join(" "))),
        }
    }
}

/// Draws a straight line between two points. The CSS class determines its style.
pub(super) fn write_line(page: &mut HtmlPage, class: &str, from: (f64, f64), to: (f64, f64)) {
    let [x1, y1, x2, y2] = [from.0, from.1, to.0, to.1].map(coord);
    page.line(&format!("<line class=\"{class}\" x1=\"{x1}\" x2=\"{x2}\" y1=\"{y1}\" y2=\"{y2}\"/>"));
}

/// Draws SVG text at the given coordinates. The CSS class determines its alignment.
pub(super) fn write_text(page: &mut HtmlPage, class: &str, x: f64, y: f64, content: &str) {
    page.line(&format!("<text class=\"{class}\" x=\"{}\" y=\"{}\">{}</text>", coord(x), coord(y), escape(content)));
}

/// Truncates `name` with an ellipsis so that it fits in a width of `units` at font size 12.
pub(super) fn truncate_label(name: &str, units: f64) -> String {
    // A character of this size is about seven units wide.
    let max_chars = (units / 7.0).floor().max(1.0);
    if name.chars().count() as f64 <= max_chars {
        return name.to_owned();
    }
    let mut kept: String =
        name.chars().zip(1_u32..).take_while(|(_, at)| f64::from(*at) < max_chars).map(|(c, _)| c).collect();
    kept.push('\u{2026}');
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_close(found: &[f64], expected: &[f64]) {
        assert_eq!(found.len(), expected.len(), "{found:?} and {expected:?}");
        for (found, expected) in found.iter().zip(expected) {
            assert!((found - expected).abs() < 1e-6 * expected.abs().max(1.0), "{found} and {expected}");
        }
    }

    #[test]
    fn ticks_are_round_numbers() {
        assert_close(&Scale::linear([93.0].into_iter()).ticks(), &[0.0, 20.0, 40.0, 60.0, 80.0, 100.0]);
        assert_close(&Scale::linear([0.0].into_iter()).ticks(), &[0.0, 0.2, 0.4, 0.6, 0.8, 1.0]);
        assert_close(&Scale::linear(std::iter::empty()).ticks(), &[0.0, 0.2, 0.4, 0.6, 0.8, 1.0]);
        assert_close(&Scale::linear([f64::NAN, f64::INFINITY, 4.0].into_iter()).ticks(), &[0.0, 1.0, 2.0, 3.0, 4.0]);
        assert_close(&Scale::logarithmic([0.3, 7.0].into_iter()).ticks(), &[0.2, 0.5, 1.0, 2.0, 5.0, 10.0]);
        assert_close(&Scale::logarithmic([0.01, 5000.0].into_iter()).ticks(), &[0.01, 0.1, 1.0, 10.0, 100.0, 1000.0]);
        assert_close(&Scale::logarithmic([3.0, 3.0].into_iter()).ticks(), &[2.0, 5.0]);
        assert_close(&Scale::logarithmic(std::iter::empty()).ticks(), &[1.0, 2.0, 5.0, 10.0]);
        for max in [1e-9, 0.7, 3.0, 19.0, 1e12] {
            let ticks = Scale::linear([max].into_iter()).ticks();
            assert!((3..=TICKS_MAX + 1).contains(&ticks.len()), "{max}: {ticks:?}");
        }
    }

    #[test]
    fn coordinates_are_clamped_to_the_panel() {
        let panel = Panel { left: 10.0, top: 0.0, right: 110.0, bottom: 50.0 };
        let scale = Scale::Linear(10.0);
        assert!((panel.x(scale.normalize(5.0)) - 60.0).abs() < 1e-9);
        assert!((panel.y(scale.normalize(1e9)) - 0.0).abs() < 1e-9);
        assert!((panel.y(scale.normalize(f64::NAN)) - 50.0).abs() < 1e-9);
        assert!((Scale::Logarithmic(1.0, 100.0).normalize(10.0) - 0.5).abs() < 1e-9);
        assert!((Scale::Logarithmic(1.0, 100.0).normalize(0.0) - 0.0).abs() < 1e-9);
    }

    #[test]
    fn long_labels_are_truncated_with_an_ellipsis() {
        assert_eq!(truncate_label("short", 100.0), "short");
        assert_eq!(truncate_label("a name that is too long", 49.0), "a name\u{2026}");
    }
}
