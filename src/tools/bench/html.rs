//! Rendering of a benchmark report as a self-contained HTML page.
//!
//! The page has no scripts and loads no fonts or other resources, so it can be attached or printed. It follows the
//! system's light or dark mode. Plots are inline SVG and scale with the window. For accessibility, each plot has a
//! title, and the tables repeat the main numbers.
//!
//! All text from the report goes through `markup::escape`, because the cluster under test controls the names of nodes
//! and errors. Non-finite numbers are rendered as zero.
//!
//! The page is also well-formed XML, which lets the tests check that every tag is closed.

use markup::{HtmlPage, escape};

use crate::report::{Report, RunReport};

mod cpu;
mod latency;
mod markup;
mod plot;
mod summary;
mod timeline;

/// Renders a benchmark report as a self-contained HTML page.
#[must_use]
pub fn render(report: &Report) -> String {
    let mut page = HtmlPage::default();
    write_header(&mut page, report);
    summary::runs(&mut page, report);
    cpu::section(&mut page, report);
    for run in &report.runs {
        section(&mut page, run);
    }
    write_footer(&mut page, report);
    page.finish()
}

const STYLE: &str = include_str!("html/page.css");

fn write_header(page: &mut HtmlPage, report: &Report) {
    let title = match report.runs.as_slice() {
        [run] => format!("Load test: {}", run.name),
        _ => "Load test".to_owned(),
    };
    page.line("<!DOCTYPE html>");
    page.line("<html lang=\"en\">");
    page.line("<head>");
    page.line("<meta charset=\"utf-8\"/>");
    page.line("<meta name=\"viewport\" content=\"width=device-width, initial-scale=1\"/>");
    page.line("<meta name=\"color-scheme\" content=\"light dark\"/>");
    page.line(&format!("<title>{}</title>", escape(&title)));
    page.line(&format!("<style>\n{}{STYLE}</style>", quorate_report::PALETTE_CSS));
    page.line("</head>");
    page.line("<body>");
    page.line("<header>");
    page.line(&format!("<h1>{}</h1>", escape(&title)));
    page.line("<dl class=\"metadata\">");
    for (name, value) in metadata(report) {
        page.line(&format!("<div><dt>{name}</dt><dd>{}</dd></div>", escape(&value)));
    }
    page.line("</dl>");
    page.line("</header>");
    page.line("<main>");
}

/// Returns the labeled fields of the page header: date, build, machine, cluster and command.
fn metadata(report: &Report) -> Vec<(&'static str, String)> {
    let machine = &report.machine;
    let gib = machine.memory_bytes as f64 / f64::from(1 << 30);
    vec![
        ("created", report.created_at.clone()),
        ("program", report.program.clone()),
        ("machine", format!("{} x {}, {gib:.1} GiB, {}", machine.cores, machine.cpu, machine.kernel)),
        ("cluster", report.cluster.to_string()),
        ("command", report.command.join(" ")),
    ]
}

/// Writes the HTML section of one run, with its warnings, errors and plots.
fn section(page: &mut HtmlPage, run: &RunReport) {
    page.line("<section>");
    page.line(&format!("<h2>{}</h2>", escape(&run.name)));
    for reason in &run.invalid {
        page.line(&format!("<p class=\"invalid\">This run is invalid: {}</p>", escape(reason)));
    }
    for warning in &run.warnings {
        page.line(&format!("<p class=\"warning\">{}</p>", escape(warning)));
    }
    if let Some(verification) = &run.verification {
        page.line(&format!("<p>Verification: {verification}</p>"));
    }
    summary::errors(page, run);
    page.line("<div class=\"figures\">");
    latency::figure(page, run);
    timeline::figure(page, run);
    page.line("</div>");
    page.line("</section>");
}

fn write_footer(page: &mut HtmlPage, report: &Report) {
    page.line("</main>");
    let latencies = match report.runs.iter().all(|run| run.schedule.is_none()) {
        true => {
            "A closed loop sends the next request when a reply arrives, so its latencies are those of a saturated \
             cluster"
        }
        false => "Latencies are measured from each request's intended send time",
    };
    let scope = "They include failed requests. CPU time and bytes cover local processes only.";
    page.line(&format!("<footer><p>{}. {scope}</p></footer>", escape(latencies)));
    page.line("</body>");
    page.line("</html>");
}

#[cfg(test)]
mod tests;
