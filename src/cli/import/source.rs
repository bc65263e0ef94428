//! The file of an import: its digest, its lines, and the names of the writes that they become.

use std::io::{self, BufRead, Read};
use std::ops::RangeInclusive;

use bytes::Bytes;
use quorate_protocol::types::limits::{VALUE_BYTES_MAX, VERSIONS_MAX};
use quorate_protocol::types::{Address, TableName, WriteId};
use xxhash_rust::xxh3::{Xxh3Default, xxh3_128};

use crate::cli::jsonl::{ImportExpiry, ItemLine};

/// Longest line, bytes: a value at its limit, each byte of it written as \u0000.
pub(super) const LINE_BYTES_MAX: usize = VALUE_BYTES_MAX * 6 + 64 * 1024;
/// Bytes read at once while digesting.
const CHUNK_BYTES: usize = 256 * 1024;

/// What is known of a file after the first pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FileDigest {
    pub(super) hash: u128,
    pub(super) lines: u64,
}

impl FileDigest {
    pub(super) fn compute(mut file: impl Read) -> io::Result<Self> {
        let mut hash = Xxh3Default::new();
        let mut chunk = vec![0; CHUNK_BYTES];
        let (mut lines, mut last) = (0_u64, b'\n');
        loop {
            let count = file.read(&mut chunk)?;
            let read = chunk.get(..count).unwrap_or_default();
            let Some(end) = read.last() else { break };
            hash.update(read);
            lines += read.split(|byte| *byte == b'\n').count() as u64 - 1;
            last = *end;
        }
        // The last line may lack its newline.
        Ok(Self { hash: hash.digest128(), lines: lines + u64::from(last != b'\n') })
    }
}

/// The name of the write that a line becomes: the same whenever its run goes on
/// (`ImportCheckpoint::write_id_seed`).
pub(super) fn write_id(write_id_seed: u128, line: u64) -> WriteId {
    let mut bytes = [0; 16 + 8];
    let (front, back) = bytes.split_at_mut(16);
    front.copy_from_slice(&write_id_seed.to_be_bytes());
    back.copy_from_slice(&line.to_be_bytes());
    WriteId::new(xxh3_128(&bytes))
}

/// What comes next in a file.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ImportEntry {
    /// Nothing stands in the line.
    Blank(u64),
    /// The line is no item.
    Invalid { line: u64, reason: String },
    /// The line is an item.
    Item(ImportItem),
}

/// The versions that belong to one item: one, or siblings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ImportItem {
    first_line: u64,
    address: Address,
    pub(super) versions: Vec<ImportVersion>,
}

/// One of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ImportVersion {
    /// The name of the write that it becomes.
    pub(super) write_id: WriteId,
    pub(super) value: Bytes,
    pub(super) expiry: ImportExpiry,
}

impl ImportVersion {
    fn new(write_id_seed: u128, number: u64, line: ItemLine) -> Self {
        Self { write_id: write_id(write_id_seed, number), value: line.value, expiry: line.expiry }
    }
}

impl ImportItem {
    pub(super) const fn address(&self) -> &Address {
        &self.address
    }

    /// Bytes of all values.
    pub(super) fn bytes(&self) -> usize {
        self.versions.iter().map(|version| version.value.len()).sum()
    }

    /// Where it stands.
    pub(super) fn lines(&self) -> RangeInclusive<u64> {
        let count = u64::try_from(self.versions.len()).unwrap_or(u64::MAX);
        self.first_line..=self.first_line + count.saturating_sub(1)
    }
}

/// Reads a file line by line.
pub(super) struct ImportReader<R> {
    reader: R,
    write_id_seed: u128,
    table: TableName,
    /// Lines that are finished already.
    skip: u64,
    line: u64,
    /// Read, and no sibling of the unit before it.
    peeked: Option<ParsedLine>,
}

/// A line of the file.
enum ParsedLine {
    Blank(u64),
    Invalid { line: u64, reason: String },
    Item(u64, ItemLine),
}

impl<R: BufRead> ImportReader<R> {
    /// A source that begins after the first `skip` lines.
    pub(super) const fn new(reader: R, write_id_seed: u128, table: TableName, skip: u64) -> Self {
        Self { reader, write_id_seed, table, skip, line: 0, peeked: None }
    }

    /// The next entry; `None` at the end of the file.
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
        let mut versions = vec![ImportVersion::new(self.write_id_seed, first_line, first.clone())];
        while versions.len() < VERSIONS_MAX && first.context.is_some() {
            match self.parse()? {
                Some(ParsedLine::Item(line, item)) if item.is_sibling_of(&first) => {
                    versions.push(ImportVersion::new(self.write_id_seed, line, item));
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
                let reason = format!("the line has more than {LINE_BYTES_MAX} bytes, more than any value needs");
                return Ok(Some(ParsedLine::Invalid { line, reason }));
            }
            let text = text.trim_ascii();
            if text.is_empty() {
                return Ok(Some(ParsedLine::Blank(line)));
            }
            return Ok(Some(match ItemLine::parse(text, &self.table) {
                Ok(item) => ParsedLine::Item(line, item),
                Err(reason) => ParsedLine::Invalid { line, reason },
            }));
        }
    }
}
