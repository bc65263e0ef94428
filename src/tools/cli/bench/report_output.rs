//! Output of benchmark reports to standard output and to JSON and HTML files.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::Args;
use quorate_bench::report::Report;
use quorate_bench::{html, report_file};
use quorate_pki::files;

use super::super::exit_code::CommandOutcome;
use super::super::output;

/// Command-line arguments that select the format and output files of a benchmark report.
#[derive(Debug, Clone, Args)]
pub(super) struct OutputArgs {
    /// Also write the report to a JSON file, for `quorate bench compare`.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Also write the report as a self-contained HTML page with plots.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Print the report as JSON instead of a table.
    #[arg(long)]
    json: bool,
}

impl OutputArgs {
    /// Checks that the output files are writable, so that a bad path fails before a long run rather than after it.
    pub(super) fn check_writable(&self) -> anyhow::Result<()> {
        self.out.iter().chain(&self.html).try_for_each(|path| {
            files::append(path).map(drop).with_context(|| format!("cannot write {}", path.display()))
        })
    }

    /// Writes the report to the requested files and prints it, either as JSON or formatted by `table`. The
    /// outcome is a failure if any run is invalid.
    pub(super) fn publish(
        &self,
        report: &Report,
        table: impl FnOnce(&Report) -> String,
    ) -> anyhow::Result<CommandOutcome> {
        if let Some(path) = &self.out {
            report.write(path)?;
        }
        if let Some(path) = &self.html {
            report_file::write(path, &html::render(report))?;
        }
        match self.json {
            true => output::print_json(&serde_json::to_value(report)?)?,
            false => output::print(table(report).as_bytes())?,
        }
        let is_valid = report.runs.iter().all(|run| run.invalid.is_empty());
        Ok(if is_valid { CommandOutcome::Success } else { CommandOutcome::Failed })
    }
}
