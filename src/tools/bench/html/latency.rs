//! The plot of latency by percentile. The axis spaces 90, 99, 99.9 and so on evenly, to emphasize tail latency.

use super::markup::{HtmlPage, format_millis, legend_entry};
use super::plot::{Panel, Scale, WIDTH};
use crate::report::{LatencyDistribution, RunReport};

const HEIGHT: f64 = 300.0;
const PANEL: Panel = Panel { left: 52.0, top: 26.0, right: WIDTH - 14.0, bottom: HEIGHT - 40.0 };
/// Highest plotted percentile, as a number of nines (99.9999). A one-minute run has too few samples for more.
const NINES_MAX: f64 = 6.0;
/// Number of points on the latency plot for each additional nine of the percentile, such as between p99 and p99.9.
const POINTS_PER_NINE: u32 = 24;

/// Writes the latency plot of a run, or a notice if no request completed.
pub(super) fn figure(page: &mut HtmlPage, run: &RunReport) {
    let Some(all) = run.all() else { return };
    if all.latency.count() == 0 {
        page.line("<p>No request completed, so there are no latencies.</p>");
        return;
    }
    // The intended and actual send times differ only in an open loop.
    let mut curves = vec![("s1", "from the intended send time", &all.latency)];
    if run.schedule.is_some() && all.service.count() > 0 {
        curves.push(("s2 dashed", "from the actual send time", &all.service));
    }
    let legend: String = match curves.len() {
        1 => legend_entry("s1", "from request to reply"),
        _ => curves.iter().map(|(class, name, _)| legend_entry(class, name)).collect(),
    };
    let nines = nines_of(all.latency.count());
    let points = |distribution: &LatencyDistribution| -> Vec<(f64, f64)> {
        steps(nines).map(|nine| (nine / nines, distribution.quantile(1.0 - 10_f64.powf(-nine)) as f64)).collect()
    };
    let series: Vec<(&str, Vec<(f64, f64)>)> =
        curves.iter().map(|(class, _, distribution)| (*class, points(distribution))).collect();
    let scale = Scale::logarithmic(series.iter().flat_map(|(_, points)| points.iter().map(|(_, us)| *us)));
    let subtitle = format!(
        "p50 {} ms, p99 {} ms, max {} ms",
        format_millis(all.latency.quantile(0.5) as f64),
        format_millis(all.latency.quantile(0.99) as f64),
        format_millis(all.latency.max() as f64)
    );
    page.open_plot("", "Latency by percentile", &subtitle, &legend, (WIDTH, HEIGHT));
    PANEL.y_axis(page, scale, "ms", format_millis);
    PANEL.x_axis(page, &ticks(nines), "percentile");
    for (class, points) in series {
        PANEL.line(page, class, points.into_iter().map(|(x, us)| (x, scale.normalize(us))));
    }
    page.close_plot();
}

/// Returns the highest latency percentile worth plotting for `count` samples. The percentile is expressed as a number
/// of nines, where 3 means p99.9, and is at least p99.
fn nines_of(count: u64) -> f64 {
    (count as f64).log10().clamp(2.0, NINES_MAX)
}

/// Returns the percentiles to plot as numbers of nines: 0 is the minimum, 1 is p90 and 2 is p99.
fn steps(nines: f64) -> impl Iterator<Item = f64> {
    let step = 1.0 / f64::from(POINTS_PER_NINE);
    let inner = (0_u32..).map(move |n| f64::from(n) * step).take_while(move |nine| *nine < nines);
    inner.chain([nines])
}

/// Returns the positions and labels of the ticks on the percentile axis.
fn ticks(nines: f64) -> Vec<(f64, String)> {
    let half = 2_f64.log10();
    let named = [
        (0.0, "0"),
        (half, "50"),
        (1.0, "90"),
        (2.0, "99"),
        (3.0, "99.9"),
        (4.0, "99.99"),
        (5.0, "99.999"),
        (6.0, "99.9999"),
    ];
    let visible = named.into_iter().filter(|(nine, _)| *nine <= nines + 1e-9);
    visible.map(|(nine, name)| (nine / nines, name.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentile_axis_is_limited_by_sample_count() {
        assert!((nines_of(1) - 2.0).abs() < 1e-9);
        assert!((nines_of(10_000) - 4.0).abs() < 1e-9);
        assert!((nines_of(u64::MAX) - NINES_MAX).abs() < 1e-9);
        let names: Vec<String> = ticks(3.2).into_iter().map(|(_, name)| name).collect();
        assert_eq!(names, ["0", "50", "90", "99", "99.9"]);
        assert!(ticks(6.0).iter().all(|(fraction, _)| (0.0..=1.0).contains(fraction)));
        assert_eq!(steps(2.0).count(), 49);
    }
}
