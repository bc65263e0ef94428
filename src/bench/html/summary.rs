//! The summary tables of the HTML report.

use std::fmt::Write as _;

use super::markup::{HtmlPage, escape, format_compact, format_millis};
use crate::report::{Report, RunReport};

/// Writes the summary table of the HTML report, with one row per benchmark run.
pub(super) fn runs(page: &mut HtmlPage, report: &Report) {
    if report.runs.is_empty() {
        page.line("<p>The report has no runs.</p>");
        return;
    }
    let columns = [
        "run",
        "ops/s",
        "p50 ms",
        "p90 ms",
        "p99 ms",
        "p99.9 ms",
        "max ms",
        "errors",
        "servers us/op",
        "clients us/op",
        "baseline us/op",
        "x baseline",
    ];
    let caption = "Successful operations per second, latency, and CPU time per operation. The baseline is the CPU \
         time of QUIC and RocksDB alone; the last column divides server and client CPU time by it.";
    let rows = report.runs.iter().map(|run| (!run.invalid.is_empty(), row(report, run)));
    table(page, caption, &columns, rows);
}

fn row(report: &Report, run: &RunReport) -> Vec<String> {
    let baseline = report.baseline.as_ref().and_then(|baseline| baseline.cpu_us_for(run));
    let (servers, clients) = (run.cpu_us(true), run.cpu_us(false));
    let or_dash = |is_known: bool, formatted: String| if is_known { formatted } else { "-".to_owned() };
    let mut cells = vec![run.name.clone(), format_compact(run.rate())];
    if let Ok(all) = run.all().map(|all| &all.latency) {
        let at = |fraction: f64| or_dash(all.count() > 0, format_millis(all.quantile(fraction) as f64));
        cells.extend([at(0.5), at(0.9), at(0.99), at(0.999), at(1.0)]);
    } else {
        cells.extend(std::iter::repeat_n("-".to_owned(), 5));
    }
    let errors: u64 = run.all().map_or(0, |all| all.errors.values().sum());
    cells.push(errors.to_string());
    cells.push(or_dash(servers > 0.0, format_compact(servers)));
    cells.push(or_dash(clients > 0.0, format_compact(clients)));
    cells.push(baseline.map_or_else(|| "-".to_owned(), format_compact));
    // Without the servers' CPU time, the ratio would be misleadingly low.
    let ratio =
        baseline.filter(|baseline| *baseline > 0.0 && servers > 0.0).map(|baseline| (servers + clients) / baseline);
    cells.push(ratio.map_or_else(|| "-".to_owned(), |ratio| format!("{ratio:.1}")));
    cells
}

/// Writes an HTML table with the CPU costs of QUIC and RocksDB alone, if the benchmark report includes them.
pub(super) fn baseline(page: &mut HtmlPage, report: &Report) {
    let Some(baseline) = report.baseline.as_ref().filter(|baseline| !baseline.steps.is_empty()) else { return };
    page.line("<section>");
    page.line("<h2>Baseline of this machine</h2>");
    let (replicas, reads) = (report.cluster.replicas, report.cluster.read_quorum);
    page.line(&format!(
        "<p>CPU time of QUIC and RocksDB alone: a put is {replicas} x (round trip + read-modify-write), and a get \
         is {reads} x (round trip + read).</p>"
    ));
    let columns = [
        "operation",
        "value B",
        "in flight",
        "frames/stream",
        "round trip us",
        "round trips/s",
        "batch",
        "storage us",
        "total us",
    ];
    let rows = baseline.steps.iter().map(|step| {
        let cells = vec![
            step.operation.clone(),
            step.value_bytes.to_string(),
            step.in_flight.to_string(),
            step.stream_frames.to_string(),
            format_compact(step.echo_us),
            format_compact(step.echo_rate),
            step.batch.to_string(),
            format_compact(step.storage_us),
            format_compact(step.operation_us),
        ];
        (false, cells)
    });
    table(page, "Microseconds of CPU, both ends and all threads", &columns, rows);
    page.line("</section>");
}

/// Writes the numbers of failed conditions and of errors of each kind in a benchmark run to the HTML report.
pub(super) fn errors(page: &mut HtmlPage, run: &RunReport) {
    let Ok(all) = run.all() else { return };
    if all.failed_conditions > 0 {
        page.line(&format!("<p>Failed conditions: {}</p>", format_compact(all.failed_conditions as f64)));
    }
    if all.errors.is_empty() {
        return;
    }
    let list = all.errors.iter().map(|(name, count)| format!("{} x {}", format_compact(*count as f64), escape(name)));
    page.line(&format!("<p>Errors: {}</p>", list.collect::<Vec<_>>().join(", ")));
}

/// Writes an HTML table. Each row has a flag that says whether to display it as an invalid result.
fn table(page: &mut HtmlPage, caption: &str, columns: &[&str], rows: impl Iterator<Item = (bool, Vec<String>)>) {
    page.line("<div class=\"scroll\" tabindex=\"0\">");
    page.line("<table>");
    page.line(&format!("<caption>{}</caption>", escape(caption)));
    let mut header = String::new();
    for name in columns {
        write!(header, "<th scope=\"col\">{}</th>", escape(name)).unwrap_or_default();
    }
    page.line(&format!("<thead><tr>{header}</tr></thead>"));
    page.line("<tbody>");
    for (is_invalid, cells) in rows {
        let mut cells = cells.iter().map(|cell| escape(cell));
        let first = cells.next().unwrap_or_default();
        let mut rest = String::new();
        for cell in cells {
            write!(rest, "<td>{cell}</td>").unwrap_or_default();
        }
        let class = if is_invalid { " class=\"invalid\"" } else { "" };
        page.line(&format!("<tr{class}><th scope=\"row\">{first}</th>{rest}</tr>"));
    }
    page.line("</tbody>");
    page.line("</table>");
    page.line("</div>");
}
