//! The chart of CPU time per operation: one bar per run, stacked by process.

use super::markup::{HtmlPage, coord, escape, format_compact, legend_entry};
use super::plot::{Panel, Scale, WIDTH, truncate_label, write_line, write_text};
use crate::report::{Report, RunReport};

/// Height of a chart row, which consists of a bar and its label.
const ROW_HEIGHT: f64 = 42.0;
const BAR_HEIGHT: f64 = 18.0;
/// Number of bar colors. Any further processes share the last color.
const COLORS: usize = 6;

/// One bar in a benchmark report's CPU chart. It shows the CPU microseconds per operation of one benchmark run, broken
/// down by process.
struct CpuBar<'a> {
    name: &'a str,
    parts: Vec<(usize, f64)>,
}

/// Writes the CPU chart of all runs that have CPU measurements.
pub(super) fn section(page: &mut HtmlPage, report: &Report) {
    let mut names: Vec<&str> = Vec::new();
    // List the servers first, since they are the system under test.
    for servers in [true, false] {
        for process in report.runs.iter().flat_map(|run| &run.processes).filter(|process| process.is_server == servers)
        {
            if !names.contains(&process.name.as_str()) {
                names.push(&process.name);
            }
        }
    }
    let bars: Vec<CpuBar<'_>> = report.runs.iter().filter_map(|run| bar(run, &names)).collect();
    if bars.is_empty() {
        return;
    }
    page.line("<section>");
    page.line("<h2>CPU per operation</h2>");
    figure(page, &bars, &names);
    page.line("</section>");
}

fn bar<'a>(run: &'a RunReport, names: &[&str]) -> Option<CpuBar<'a>> {
    let count = run.all()?.count;
    if count == 0 {
        return None;
    }
    let of = |name: &str| -> u64 { run.processes.iter().filter(|p| p.name == name).map(|p| p.cpu_us).sum() };
    let parts = names.iter().enumerate().map(|(index, name)| (index, of(name) as f64 / count as f64));
    let parts: Vec<(usize, f64)> = parts.filter(|(_, us)| *us > 0.0).collect();
    (!parts.is_empty()).then_some(CpuBar { name: &run.name, parts })
}

impl CpuBar<'_> {
    fn sum(&self) -> f64 {
        self.parts.iter().map(|(_, us)| us).sum()
    }
}

fn figure(page: &mut HtmlPage, bars: &[CpuBar<'_>], names: &[&str]) {
    let panel = Panel { left: 8.0, top: 8.0, right: WIDTH - 58.0, bottom: 8.0 + bars.len() as f64 * ROW_HEIGHT };
    let scale = Scale::linear(bars.iter().map(CpuBar::sum));
    let legend: String = names.iter().enumerate().map(|(index, name)| legend_entry(&color(index), name)).collect();
    let subtitle = "user and system time of each process per completed operation";
    page.open_plot("wide", "Microseconds by process", subtitle, &legend, (WIDTH, panel.bottom + 40.0));
    let ticks = scale.ticks().into_iter().map(|tick| (scale.normalize(tick), format_compact(tick))).collect::<Vec<_>>();
    for (fraction, _) in &ticks {
        let x = panel.x(*fraction);
        write_line(page, "grid", (x, panel.top), (x, panel.bottom));
    }
    for (index, bar) in bars.iter().enumerate() {
        let top = panel.top + index as f64 * ROW_HEIGHT;
        row(page, panel, scale, bar, names, top);
    }
    panel.x_axis(page, &ticks, "microseconds of CPU per operation");
    page.close_plot();
}

fn row(page: &mut HtmlPage, panel: Panel, scale: Scale, bar: &CpuBar<'_>, names: &[&str], top: f64) {
    write_text(page, "value", panel.left, top + 13.0, &truncate_label(bar.name, panel.right - panel.left));
    let upper = top + 18.0;
    let mut so_far = 0.0;
    for (index, us) in &bar.parts {
        let from = panel.x(scale.normalize(so_far));
        let to = panel.x(scale.normalize(so_far + us));
        so_far += us;
        page.line(&format!(
            "<rect class=\"{}\" x=\"{}\" y=\"{}\" width=\"{}\" height=\"{}\"><title>{}: {} us</title></rect>",
            color(*index),
            coord(from),
            coord(upper),
            // Leave a thin gap between the segments.
            coord((to - from - 0.6).max(0.4)),
            coord(BAR_HEIGHT),
            escape(names.get(*index).copied().unwrap_or_default()),
            format_compact(*us)
        ));
    }
    let end = panel.x(scale.normalize(so_far));
    write_text(page, "value", end + 5.0, upper + 13.5, &format!("{} us", format_compact(so_far)));
}

fn color(index: usize) -> String {
    format!("f{}", index.min(COLORS - 1) + 1)
}
