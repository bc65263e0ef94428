//! The header and the trailer of an export, which surround its item lines.
//!
//! ```json
//! {"export":{"format":1,"tables":{"sessions":{"conflicts":"lww","ttl_ms":3600000,"versions":null}}}}
//! {"table":"sessions","key":"5f1c","value":"alice","written_at":"2026-11-25T08:00:00.000Z","expires_at":null}
//! {"export_end":{"lines":1,"xxh128":"5c0e.."}}
//! ```
//!
//! The trailer has the number of item lines and the XXH3-128 of all bytes before it. Input with a header must end with
//! a matching trailer. Input with neither is a plain list of items. The hash covers the lines as an export writes them,
//! so it survives a conversion to Windows text.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, Read as _, Write};

use anyhow::{Context as _, anyhow, ensure};
use quorate_protocol::ring::TableSettings;
use quorate_protocol::types::limits::VALUE_BYTES_MAX;
use quorate_protocol::types::{Strictness, TableName, plural};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3Default;

use crate::cluster::ConflictPolicyArg;
use crate::input_format::{normalize_line, require_text};

/// The maximum length in bytes of a line in an import file. It fits the largest value with every byte escaped as
/// `\u0000`.
pub(crate) const LINE_BYTES_MAX: usize = VALUE_BYTES_MAX * 6 + 64 * 1024;

const FORMAT: u32 = 1;

const REMEDY: &str =
    "use an intact export, or remove the lines that start with {\"export to import the items unchecked";

/// The JSON header or trailer line of an export file.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
enum EnvelopeLine {
    #[serde(rename = "export")]
    Header { format: u32, tables: BTreeMap<String, RawTableSettings> },
    #[serde(rename = "export_end")]
    Trailer { lines: u64, xxh128: String },
}

/// The settings of one table as serialized in an export header.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawTableSettings {
    conflicts: String,
    ttl_ms: Option<u64>,
    versions: Option<u16>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    quorum: Option<Strictness>,
}

/// Returns whether `line` starts like the header or trailer of an export file.
pub(crate) fn is_envelope_line(line: &[u8]) -> bool {
    line.starts_with(b"{\"export")
}

/// A writer that surrounds the item lines of an export with a header and a checksum trailer.
pub(crate) struct ExportWriter<W> {
    out: W,
    hash: Box<Xxh3Default>,
    lines: u64,
}

impl<W: Write> ExportWriter<W> {
    /// Starts an export file by writing its header line, which holds the settings of `tables`.
    pub(crate) fn start<'a>(out: W, tables: impl IntoIterator<Item = (&'a str, TableSettings)>) -> io::Result<Self> {
        let tables = tables.into_iter().map(|(name, TableSettings { conflicts, ttl_ms, versions, quorum })| {
            (name.to_owned(), RawTableSettings { conflicts: conflicts.as_str().to_owned(), ttl_ms, versions, quorum })
        });
        let header = EnvelopeLine::Header { format: FORMAT, tables: tables.collect() };
        let mut writer = Self { out, hash: Box::default(), lines: 0 };
        writer.write(&(serde_json::to_string(&header)? + "\n"))?;
        Ok(writer)
    }

    /// Writes item lines, each of which must end with a newline.
    pub(crate) fn write_items(&mut self, lines: &str) -> io::Result<()> {
        self.lines += lines.lines().count() as u64;
        self.write(lines)
    }

    /// Ends the export file with a trailer line that holds a count and a checksum, and flushes the output.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        let trailer = EnvelopeLine::Trailer { lines: self.lines, xxh128: format_checksum(&self.hash) };
        self.write(&(serde_json::to_string(&trailer)? + "\n"))?;
        self.out.flush()
    }

    fn write(&mut self, text: &str) -> io::Result<()> {
        self.hash.update(text.as_bytes());
        self.out.write_all(text.as_bytes())
    }
}

/// The hash, line count and table settings of an import file, collected while validating it before any item is written.
#[derive(Debug)]
pub(crate) struct InputSummary {
    /// The hash of the whole input, which identifies it when an import is resumed.
    pub(crate) digest: u128,
    /// The number of lines in the import file, excluding an export's header and trailer.
    pub(crate) lines: u64,
    /// The table settings from the header of the export file that is being imported.
    pub(crate) tables: Vec<(TableName, TableSettings)>,
    /// The tables that have items in an export. It is empty for any other input.
    pub(crate) used_tables: BTreeSet<TableName>,
}

/// Returns the table of an item line of an export, which is its first field.
fn exported_table(line: &[u8]) -> Option<TableName> {
    let name = line.strip_prefix(br#"{"table":""#)?.split(|byte| *byte == b'"').next()?;
    TableName::new(name.to_vec().into()).ok()
}

/// Reads all of `input` to validate it before an import. Fails if it is empty, or if it is an export that was truncated
/// or changed.
pub(crate) fn verify(mut input: impl BufRead) -> anyhow::Result<InputSummary> {
    let mut hash = Xxh3Default::new();
    let mut chunk = Vec::new();
    let mut header = None;
    let mut has_trailer = false;
    let mut lines = 0;
    let mut is_line_start = true;
    let mut has_content = false;
    let mut used_tables = BTreeSet::new();
    let unreadable = "the input is unreadable, truncated or corrupt; copy it again";
    while (&mut input).take(LINE_BYTES_MAX as u64).read_until(b'\n', &mut chunk).context(unreadable)? > 0 {
        if header.is_none() && lines == 0 {
            require_text(&chunk)?;
        }
        normalize_line(&mut chunk);
        let is_blank = chunk.trim_ascii().is_empty();
        has_content |= !is_blank;
        if has_trailer {
            ensure!(is_blank, "unexpected data after the end of the export; import each export separately");
        } else if is_line_start && is_envelope_line(&chunk) {
            let line = serde_json::from_slice(&chunk);
            match line.map_err(|error| anyhow!("invalid export header or trailer ({error}); {REMEDY}"))? {
                EnvelopeLine::Header { format, tables } => {
                    ensure!(header.is_none() && lines == 0, "an export header is not on the first line; {REMEDY}");
                    ensure!(
                        format == FORMAT,
                        "export format {format} is not supported, only {FORMAT}; upgrade quorate"
                    );
                    header = Some(tables.into_iter().map(parse_table).collect::<anyhow::Result<Vec<_>>>()?);
                }
                EnvelopeLine::Trailer { lines: expected, xxh128 } => {
                    ensure!(header.is_some(), "the export has no header; {REMEDY}");
                    ensure!(
                        lines == expected,
                        "the export has {} instead of {expected}; {REMEDY}",
                        plural(lines, "item line")
                    );
                    ensure!(xxh128 == format_checksum(&hash), "the export does not match its checksum; {REMEDY}");
                    has_trailer = true;
                }
            }
        } else if is_line_start {
            lines += 1;
            if header.is_some() {
                used_tables.extend(exported_table(&chunk));
            }
        }
        hash.update(&chunk);
        is_line_start = chunk.ends_with(b"\n");
        chunk.clear();
    }
    ensure!(has_content, "the input is empty; check the command that produced it");
    ensure!(header.is_none() || has_trailer, "the export is truncated after {}; {REMEDY}", plural(lines, "item line"));
    Ok(InputSummary { digest: hash.digest128(), lines, tables: header.unwrap_or_default(), used_tables })
}

fn parse_table((name, raw): (String, RawTableSettings)) -> anyhow::Result<(TableName, TableSettings)> {
    let ConflictPolicyArg(conflicts) =
        raw.conflicts.parse().map_err(|error| anyhow!("invalid conflict policy of table {name:?}: {error}"))?;
    let name = TableName::new(name.into()).context("invalid table in the export header")?;
    Ok((name, TableSettings { conflicts, ttl_ms: raw.ttl_ms, versions: raw.versions, quorum: raw.quorum }))
}

fn format_checksum(hash: &Xxh3Default) -> String {
    format!("{:032x}", hash.digest128())
}

#[cfg(test)]
mod tests {
    use quorate_protocol::types::ConflictPolicy;

    use super::*;

    const SETTINGS: TableSettings =
        TableSettings { conflicts: ConflictPolicy::LastWriterWins, ttl_ms: Some(5), versions: Some(3), quorum: None };

    fn export() -> Vec<u8> {
        let mut out = Vec::new();
        let mut writer = ExportWriter::start(&mut out, [("t", SETTINGS)]).unwrap();
        writer.write_items("{\"key\":\"a\",\"value\":\"1\"}\n{\"key\":\"b\",\"value\":\"2\"}\n").unwrap();
        writer.finish().unwrap();
        out
    }

    #[test]
    fn intact_export_yields_its_settings_and_line_count() {
        let summary = verify(export().as_slice()).unwrap();
        assert_eq!((summary.lines, summary.tables), (2, vec![(TableName::new("t".into()).unwrap(), SETTINGS)]));
    }

    /// A cut within the first word leaves a line that the import reports as invalid.
    #[test]
    fn any_truncation_or_flipped_bit_is_detected() {
        let export = export();
        for at in 0..export.len() - 1 {
            assert!((1..8).contains(&at) || verify(&export[..at]).is_err(), "cut at {at}");
            let mut changed = export.clone();
            changed[at] ^= 1;
            assert!(verify(changed.as_slice()).is_err(), "bit flipped at {at}");
        }
        verify(export.repeat(2).as_slice()).unwrap_err();
    }

    #[test]
    fn plain_lines_are_counted_with_or_without_a_final_newline() {
        for (text, lines) in [("a", 1), ("a\n", 1), ("a\nb", 2), ("a\n\nb\n", 3)] {
            assert_eq!(verify(text.as_bytes()).unwrap().lines, lines, "{text:?}");
        }
        for blank in ["", "\n", "\u{feff}", "\u{feff}\r\n"] {
            assert!(verify(blank.as_bytes()).unwrap_err().to_string().contains("is empty"), "{blank:?}");
        }
    }
}
