//! Uploads the new files of one partition.

use std::cell::Cell;
use std::mem::take;

use bytes::Bytes;

use crate::error::Result;
use crate::repository::{BackupId, FileKind, FileRef, PartitionDirectory};
use crate::segment::{EntryData, IndexEntry, Segment, append};

/// The size from which a data file is closed. It is large enough to amortize an S3 request.
const DATA_BYTES: usize = 4 << 20;
/// The size from which an index file is closed. The next backup holds one index file of each sorted run in memory.
const INDEX_BYTES: usize = 256 << 10;

/// Numbers and uploads the files that one backup adds to a partition's directory.
pub(super) struct Uploader<'a> {
    directory: &'a PartitionDirectory<'a>,
    backup: BackupId,
    next_number: Cell<u32>,
    bytes: Cell<u64>,
}

impl<'a> Uploader<'a> {
    pub(super) const fn new(directory: &'a PartitionDirectory<'a>, backup: BackupId) -> Self {
        Self { directory, backup, next_number: Cell::new(0), bytes: Cell::new(0) }
    }

    pub(super) const fn uploaded_bytes(&self) -> u64 {
        self.bytes.get()
    }

    pub(super) async fn upload(&self, kind: FileKind, content: Vec<u8>) -> Result<FileRef> {
        let number = self.next_number.replace(self.next_number.get() + 1);
        let file = self.directory.write(self.backup, number, kind, content).await?;
        self.bytes.update(|bytes| bytes + u64::from(file.size));
        Ok(file)
    }
}

/// Splits entries, which arrive in scan order, into the segments of a sorted run.
#[derive(Default)]
pub(super) struct RunWriter {
    /// The segments that have been uploaded.
    pub(super) segments: Vec<Segment>,
    open: OpenSegment,
}

#[derive(Default)]
struct OpenSegment {
    index: Vec<u8>,
    data: Vec<u8>,
    tables: [Bytes; 2],
    has_blobs: bool,
    entries: u32,
    bytes: u64,
}

impl RunWriter {
    pub(super) async fn push(&mut self, uploader: &Uploader<'_>, entry: &IndexEntry, data: EntryData) -> Result<()> {
        let open = &mut self.open;
        let table = entry.address.table().as_bytes();
        if open.tables[1] != table {
            open.tables[usize::from(open.entries > 0)..].fill(table.clone());
        }
        append(&mut open.index, entry);
        append(&mut open.data, &data);
        drop(data);
        open.has_blobs |= entry.blobs.is_some();
        open.entries += 1;
        open.bytes += entry.inline_bytes();
        if open.data.len() >= DATA_BYTES || open.index.len() >= INDEX_BYTES {
            self.flush(uploader).await?;
        }
        Ok(())
    }

    /// Uploads the open segment, if it has entries.
    pub(super) async fn flush(&mut self, uploader: &Uploader<'_>) -> Result<()> {
        let OpenSegment { index, data, tables, has_blobs, entries, bytes } = take(&mut self.open);
        if entries > 0 {
            let index = uploader.upload(FileKind::Index, index);
            let data = uploader.upload(FileKind::Data, data);
            let (index, data) = tokio::try_join!(index, data)?;
            let current_bytes = bytes;
            let obsolete = Vec::new();
            self.segments.push(Segment { index, data, tables, has_blobs, entries, bytes, current_bytes, obsolete });
        }
        Ok(())
    }
}
