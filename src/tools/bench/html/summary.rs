//! The summary tables of the HTML report.

use std::fmt::Write as _;

use super::markup::{HtmlPage, escape, format_compact, format_millis};
use crate::report::{Report, RunReport, VerificationStats};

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
        "verified",
        "servers us/op",
        "clients us/op",
        "written B/op",
    ];
    let caption = "Successful operations per second, latency, and CPU time and bytes written to disk per operation.";
    let rows = report.runs.iter().map(|run| (!run.invalid.is_empty(), row(run)));
    table(page, caption, &columns, rows);
}

fn row(run: &RunReport) -> Vec<String> {
    let servers = run.cpu_us(true);
    let clients = run.cpu_us(false);
    let or_dash = |is_known: bool, formatted: String| if is_known { formatted } else { "-".to_owned() };
    let mut cells = vec![run.name.clone(), format_compact(run.rate())];
    if let Some(all) = run.all().map(|all| &all.latency) {
        let at = |fraction: f64| or_dash(all.count() > 0, format_millis(all.quantile(fraction) as f64));
        cells.extend([at(0.5), at(0.9), at(0.99), at(0.999), at(1.0)]);
    } else {
        cells.extend(std::iter::repeat_n("-".to_owned(), 5));
    }
    let errors: u64 = run.all().map_or(0, |all| all.errors.values().sum());
    cells.push(errors.to_string());
    let verdict = |stats: VerificationStats| if stats.is_clean() { "passed" } else { "FAILED" };
    cells.push(run.verification.map_or("-", verdict).to_owned());
    cells.push(or_dash(servers > 0.0, format_compact(servers)));
    cells.push(or_dash(clients > 0.0, format_compact(clients)));
    cells.push(run.written_bytes().map_or_else(|| "-".to_owned(), format_compact));
    cells
}

/// Writes the numbers of failed conditions and of errors of each kind in a benchmark run to the HTML report.
pub(super) fn errors(page: &mut HtmlPage, run: &RunReport) {
    let Some(all) = run.all() else { return };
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
