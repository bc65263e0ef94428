//! `quorate bench page`: rendering of a report as HTML.

use std::path::PathBuf;

use clap::Args;
use quorate_bench::report::Report;

use super::super::exit_code::CommandOutcome;
use super::super::output;
use super::report_output;

/// Render a benchmark report as a self-contained HTML page.
#[derive(Debug, Args)]
pub(super) struct HtmlArgs {
    /// A JSON report written with --out.
    #[arg(value_name = "REPORT")]
    report: PathBuf,
    /// Output file [default: the report's path with the extension .html].
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

/// Runs `quorate bench page`.
///
/// # Errors
/// Fails if the report is invalid or the page cannot be written.
pub(super) fn run(args: &HtmlArgs) -> anyhow::Result<CommandOutcome> {
    let report = Report::read(&args.report)?;
    let out = args.out.clone().unwrap_or_else(|| args.report.with_extension("html"));
    report_output::write(&report, None, Some(&out))?;
    output::print_stderr(&format!("wrote {}", out.display()));
    Ok(CommandOutcome::Success)
}
