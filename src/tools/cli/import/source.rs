//! The input of an import: its lines, grouped into items, and their write IDs.

use std::fs::File;
use std::io::{self, BufRead, Read, Seek as _};
use std::ops::RangeInclusive;
use std::path::Path;

use anyhow::Context as _;
use bytes::Bytes;
use quorate_protocol::types::limits::MERGED_VERSIONS_MAX;
use quorate_protocol::types::{Address, Hlc, TableName, WriteId};

use crate::input_format::normalize_line;
use crate::jsonl::envelope::{LINE_BYTES_MAX, is_envelope_line};
use crate::jsonl::{ImportExpiry, ItemLine};

/// Returns whether `path` names standard input, a pipe or another stream that can be read only once.
pub(super) fn is_stream(path: &Path) -> bool {
    let is_descriptor = ["/dev/stdin", "/dev/fd", "/proc"].iter().any(|prefix| path.starts_with(prefix));
    path == Path::new("-") || is_descriptor || !path.is_file()
}

/// Opens the input of an import. A pipe or other read-once stream is copied to an unnamed temporary file, so that it
/// can be validated before the first item is written.
pub(super) fn open(path: &Path) -> anyhow::Result<File> {
    anyhow::ensure!(!path.is_dir(), "the input is a directory; pass a file of JSON lines");
    if !is_stream(path) {
        return Ok(File::open(path)?);
    }
    let mut stream: Box<dyn Read> =
        if path == Path::new("-") { Box::new(io::stdin().lock()) } else { Box::new(File::open(path)?) };
    let copy = tempfile::tempfile().and_then(|mut file| {
        io::copy(&mut stream, &mut file)?;
        file.rewind().map(|()| file)
    });
    let directory = std::env::temp_dir();
    copy.with_context(|| {
        format!("failed to copy the input to {}; set TMPDIR to use another directory", directory.display())
    })
}

/// Returns the ID that deduplicates retries of an input line's write. It stays the same when the import is resumed.
pub(super) const fn write_id(run_id: WriteId, line: u64) -> WriteId {
    WriteId::new(run_id.as_u128().wrapping_add(line as u128))
}

/// One entry of an import file: an item, an invalid line or a line to skip.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ImportEntry {
    /// An empty line, or the header or trailer of an export.
    Blank(u64),
    /// A line that cannot be parsed as an item.
    Invalid { line: u64, reason: String },
    /// An item, which spans several lines if it has siblings.
    Item(ImportItem),
}

/// An item to import, with one version or several siblings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ImportItem {
    first_line: u64,
    address: Address,
    pub(super) versions: Vec<ImportVersion>,
}

/// One value to import, with its write ID, expiry and original write time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ImportVersion {
    /// The ID of the write that stores this version.
    pub(super) write_id: WriteId,
    pub(super) value: Bytes,
    pub(super) expiry: ImportExpiry,
    pub(super) write_time: Option<Hlc>,
}

impl ImportVersion {
    fn new(run_id: WriteId, number: u64, line: ItemLine) -> Self {
        Self { write_id: write_id(run_id, number), value: line.value, expiry: line.expiry, write_time: line.write_time }
    }
}

impl ImportItem {
    pub(super) const fn address(&self) -> &Address {
        &self.address
    }

    /// Returns the total size of the item's values in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.versions.iter().map(|version| version.value.len()).sum()
    }

    /// Returns the line numbers that the item occupies in the input.
    pub(super) fn lines(&self) -> RangeInclusive<u64> {
        let count = u64::try_from(self.versions.len()).unwrap_or(u64::MAX);
        self.first_line..=self.first_line + count.saturating_sub(1)
    }
}

/// Reads an import file and groups consecutive sibling lines into items.
pub(super) struct ImportReader<R> {
    reader: R,
    run_id: WriteId,
    table: TableName,
    /// The number of leading input lines to skip because the import processed them before it was interrupted.
    skip: u64,
    line: u64,
    /// A line that was read ahead and is not a sibling of the previous item.
    peeked: Option<ParsedLine>,
}

/// The result of parsing one line of an import file, with its line number.
enum ParsedLine {
    Blank(u64),
    Invalid { line: u64, reason: String },
    Item(u64, ItemLine),
}

impl<R: BufRead> ImportReader<R> {
    /// Creates a reader that skips the first `skip` lines.
    pub(super) const fn new(reader: R, run_id: WriteId, table: TableName, skip: u64) -> Self {
        Self { reader, run_id, table, skip, line: 0, peeked: None }
    }

    /// Returns the next item, blank line or invalid line of the import file, or `None` at the end of the file.
    pub(super) fn next(&mut self) -> io::Result<Option<ImportEntry>> {
        let parsed = match self.peeked.take() {
            Some(parsed) => Some(parsed),
            None => self.parse()?,
        };
        let (first_line, first) = match parsed {
            None => return Ok(None),
            Some(ParsedLine::Blank(line)) => return Ok(Some(ImportEntry::Blank(line))),
            Some(ParsedLine::Invalid { line, reason }) => return Ok(Some(ImportEntry::Invalid { line, reason })),
            Some(ParsedLine::Item(line, item)) => (line, item),
        };
        let mut versions = vec![ImportVersion::new(self.run_id, first_line, first.clone())];
        while versions.len() < MERGED_VERSIONS_MAX && first.context.is_some() {
            match self.parse()? {
                Some(ParsedLine::Item(line, item)) if item.is_sibling_of(&first) => {
                    versions.push(ImportVersion::new(self.run_id, line, item));
                }
                other => {
                    self.peeked = other;
                    break;
                }
            }
        }
        Ok(Some(ImportEntry::Item(ImportItem { first_line, address: first.address, versions })))
    }

    fn parse(&mut self) -> io::Result<Option<ParsedLine>> {
        loop {
            let mut text = Vec::new();
            let limit = u64::try_from(LINE_BYTES_MAX).unwrap_or(u64::MAX);
            let count = (&mut self.reader).take(limit).read_until(b'\n', &mut text)?;
            if count == 0 {
                return Ok(None);
            }
            self.line += 1;
            let line = self.line;
            let is_long = count == LINE_BYTES_MAX && text.last() != Some(&b'\n');
            if is_long {
                self.reader.skip_until(b'\n')?;
            }
            if line <= self.skip {
                continue;
            }
            if is_long {
                let reason = format!("the line exceeds the maximum length of {LINE_BYTES_MAX} bytes");
                return Ok(Some(ParsedLine::Invalid { line, reason }));
            }
            normalize_line(&mut text);
            if is_envelope_line(&text) || text.trim_ascii().is_empty() {
                return Ok(Some(ParsedLine::Blank(line)));
            }
            return Ok(Some(match ItemLine::parse(text.trim_ascii(), &self.table) {
                Ok(item) => ParsedLine::Item(line, item),
                Err(reason) => ParsedLine::Invalid { line, reason },
            }));
        }
    }
}
