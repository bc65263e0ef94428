//! Reading and writing of benchmark reports as versioned JSON files.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use quorate_pki::files::{self, FileAccess};
use quorate_pki::text;
use serde::Deserialize;

use crate::report::{REPORT_FORMAT, Report};

/// An error while reading or writing a benchmark report. A failed write may leave a truncated file.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages explain the fields")]
pub enum ReportFileError {
    /// An I/O operation on the report file failed.
    #[error("cannot access report {}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    /// The file does not contain a valid benchmark report.
    #[error(
        "{} is not a `quorate bench` report: {reason}; pass a file that was written with --out", path.display()
    )]
    NotReport { path: PathBuf, reason: String },
    /// The report was written in a newer format than this build supports.
    #[error(
        "{} has report format {found}, but this build supports only format {REPORT_FORMAT}; upgrade quorate",
        path.display()
    )]
    UnsupportedFormat { path: PathBuf, found: u32 },
    /// The report file is larger than [`REPORT_BYTES_MAX`].
    #[error("report {} is too large: {found} bytes; the limit is {REPORT_BYTES_MAX}", path.display())]
    TooLarge { path: PathBuf, found: u64 },
}

/// Maximum size of a benchmark report file, enough for about a thousand one-hour runs.
pub const REPORT_BYTES_MAX: u64 = 512 * 1024 * 1024;

/// The format version of a report file, which is parsed before the rest of the report.
#[derive(Deserialize)]
struct FormatHeader {
    format: u32,
}

impl Report {
    /// Reads and validates a benchmark report from a JSON file.
    pub fn read(path: &Path) -> Result<Self, ReportFileError> {
        let failed = |source| ReportFileError::File { path: path.to_owned(), source };
        let found = fs::metadata(path).map_err(failed)?.len();
        if found > REPORT_BYTES_MAX {
            return Err(ReportFileError::TooLarge { path: path.to_owned(), found });
        }
        Self::parse(path, &fs::read(path).map_err(failed)?)
    }

    /// Parses and validates a JSON report. `path` is used only in error messages.
    fn parse(path: &Path, bytes: &[u8]) -> Result<Self, ReportFileError> {
        let invalid = |reason: String| ReportFileError::NotReport { path: path.to_owned(), reason };
        let not_report = |error: serde_json::Error| invalid(error.to_string());
        let text = text::decode(bytes).map_err(|error| invalid(error.to_string()))?;
        // Check the version first, because a newer format may have a different structure.
        let FormatHeader { format } = serde_json::from_str(&text).map_err(not_report)?;
        if format > REPORT_FORMAT {
            return Err(ReportFileError::UnsupportedFormat { path: path.to_owned(), found: format });
        }
        let report: Self = serde_json::from_str(&text).map_err(not_report)?;
        // Computing percentiles requires sorted histograms, which this crate always writes.
        for run in &report.runs {
            for operations in run.operations.values() {
                for counts in [&operations.latency, &operations.service] {
                    if !counts.0.is_sorted_by(|a, b| a.0 < b.0) {
                        let reason = format!("the latency histogram of run {:?} is not sorted", run.name);
                        return Err(invalid(reason));
                    }
                }
            }
        }
        Ok(report)
    }

    /// Writes the report as JSON, creating the parent directory if needed.
    pub fn write(&self, path: &Path) -> Result<(), ReportFileError> {
        let mut text = serde_json::to_string(self)
            .map_err(|error| ReportFileError::File { path: path.to_owned(), source: io::Error::other(error) })?;
        text.push('\n');
        write(path, &text)
    }
}

/// Writes `text` to a file, creating the parent directory if needed.
pub fn write(path: &Path, text: &str) -> Result<(), ReportFileError> {
    let failed = |source| ReportFileError::File { path: path.to_owned(), source };
    if let Some(parent) = path.parent() {
        files::create_directories(parent, FileAccess::Private).map_err(failed)?;
    }
    // The path may be a device or a pipe, which a rename would replace.
    let mut file = files::append(path).map_err(failed)?;
    if path.is_file() {
        file.set_len(0).map_err(failed)?;
    }
    file.write_all(text.as_bytes()).map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures;

    #[test]
    fn report_round_trips_through_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new/report.json");
        let report = fixtures::report(vec![fixtures::run_with_faults()]);
        report.write(&path).unwrap();
        assert_eq!(Report::read(&path).unwrap(), report);
    }

    #[test]
    fn invalid_report_error_names_file_and_remedy() {
        let path = Path::new("a.json");
        let error_for = |text: &str| Report::parse(path, text.as_bytes()).unwrap_err().to_string();
        let error = error_for("{\"format\": 1, \"runs\": 3}");
        assert!(error.starts_with("a.json is not a `quorate bench` report: ") && error.contains("--out"), "{error}");
        assert!(error_for("").contains("EOF"), "{}", error_for(""));
        assert!(error_for("[1, 2]").contains("a.json"));
        let newer = error_for("{\"format\": 99, \"something\": \"else\"}");
        assert!(newer.contains("format 99") && newer.contains("upgrade quorate"), "{newer}");
        let missing = Report::read(Path::new("/nonexistent/a.json")).unwrap_err().to_string();
        assert!(missing.starts_with("cannot access report /nonexistent/a.json: "), "{missing}");
    }

    #[test]
    fn unsorted_histogram_is_rejected() {
        let mut report = fixtures::report(vec![fixtures::open_run(100.0, 1000.0)]);
        if let Some(all) = report.runs[0].operations.get_mut("all") {
            all.latency.0.reverse();
        }
        let text = serde_json::to_string(&report).unwrap();
        let error = Report::parse(Path::new("a.json"), text.as_bytes()).unwrap_err().to_string();
        assert!(error.contains("is not sorted"), "{error}");
    }

    #[test]
    fn report_with_infinite_number_is_rejected() {
        // JSON has no infinity. It is written as null, which must not be accepted as a number.
        let mut report = fixtures::report(vec![fixtures::open_run(100.0, 1000.0)]);
        report.runs[0].seconds = f64::INFINITY;
        let text = serde_json::to_string(&report).unwrap();
        assert!(Report::parse(Path::new("a.json"), text.as_bytes()).is_err());
    }
}
