//! The files of a full DynamoDB export, as AWS lays them out, and a reader that verifies them.
//!
//! ```text
//!   AWSDynamoDB/ID/manifest-summary.json   the format and the number of items; its presence completes the export
//!   AWSDynamoDB/ID/manifest-files.json     one line per data file, with its MD5 and its number of items
//!   AWSDynamoDB/ID/manifest-*.md5          the MD5 of each manifest, in base64
//!   AWSDynamoDB/ID/data/NAME.json.gz       one line per item: {"Item": {...}}
//! ```
//!
//! The reader also takes data files that are uncompressed or in zstd, and all files as Windows text.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use anyhow::{Context as _, bail, ensure};
use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::stream::{self, LocalBoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _, future};
use md5::{Digest as _, Md5};
use object_store::path::Path;
use quorate_backup::{FileContent, Location, Storage};
use quorate_dynamodb::key::{EncodedKey, KeySchema};
use quorate_dynamodb::value::{Item, ItemParameter, decode_request};
use quorate_pki::files::FileAccess;
use quorate_pki::text;
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;
use xxhash_rust::xxh3::xxh3_128;

use crate::backup::print_warning;
use crate::input_format::{Compression, Decompressor, normalize_line, require_text};
use crate::output;
use crate::progress_bar::ProgressReporter;

/// The directory that holds the exports of a location.
pub(super) const EXPORTS: &str = "AWSDynamoDB";
pub(super) const SUMMARY: &str = "manifest-summary";
pub(super) const FILE_LIST: &str = "manifest-files";
/// Maximum size of a manifest, which is enough for about a million data files.
const MANIFEST_BYTES_MAX: u64 = 256 << 20;
/// Maximum length of a line. An item of 400 KB can take 17 MB as JSON.
const LINE_BYTES_MAX: usize = 32 << 20;
/// The size of one read. Each is a request of its own, because a slow import would outlast any timeout of a download.
const READ_BYTES: u64 = 8 << 20;
/// The number of lines at which a batch ends, which is the limit of `BatchWriteItem`.
const BATCH_LINES: usize = 25;
/// The size at which a batch ends. It bounds the memory of the requests in flight.
const BATCH_BYTES: usize = 512 << 10;

/// A directory or a prefix in a bucket, whose errors name the file.
pub(super) struct FileStore {
    pub(super) storage: Storage,
    /// The paths of the directories in [`EXPORTS`].
    exports: Vec<String>,
    /// The hash of each range that has been read, by its file and its start.
    range_hashes: RefCell<BTreeMap<(Path, u64), u128>>,
}

impl FileStore {
    pub(super) async fn open(location: Location) -> anyhow::Result<Self> {
        let is_file = matches!(&location, Location::Directory(path) if path.is_file());
        ensure!(!is_file, "{location} is a file, but an export of DynamoDB is a directory with {SUMMARY}.json");
        let storage = Storage::connect(location, print_warning)?;
        let exports = storage.entries(EXPORTS).await?.directories;
        let exports = exports.iter().map(|name| format!("{EXPORTS}/{name}")).collect();
        Ok(Self { storage, exports, range_hashes: RefCell::default() })
    }

    /// Returns the full name of a file, for messages.
    pub(super) fn name(&self, path: &str) -> String {
        format!("{}/{path}", self.storage.location())
    }

    /// Reads a manifest or a file of similar size. Returns `None` if it does not exist.
    pub(super) async fn read(&self, path: &str) -> anyhow::Result<Option<Bytes>> {
        match self.storage.read(path, MANIFEST_BYTES_MAX).await? {
            FileContent::Bytes(content) => Ok(Some(content)),
            FileContent::Missing => Ok(None),
            FileContent::TooLarge => {
                bail!("cannot read {}: it exceeds {} MiB", self.name(path), MANIFEST_BYTES_MAX >> 20)
            }
        }
    }

    /// Reads a range of a data file, which must equal any earlier read of it. Only the end of a file shows that it is
    /// intact, so an import would otherwise write the items of a corrupt download.
    async fn read_range(&self, path: &Path, range: Range<u64>) -> anyhow::Result<Bytes> {
        for _ in 0..2 {
            let bytes = self.storage.read_range(path.as_ref(), range.clone()).await?;
            let hash = xxh3_128(&bytes);
            if *self.range_hashes.borrow_mut().entry((path.clone(), range.start)).or_insert(hash) == hash {
                return Ok(bytes);
            }
        }
        bail!("the file has changed since it was verified; check the storage")
    }

    /// Replaces a file atomically and durably.
    pub(super) async fn write(&self, path: &str, content: Vec<u8>) -> anyhow::Result<()> {
        Ok(self.storage.write(path, content, FileAccess::Private).await?)
    }

    /// Writes `STEM.md5`, and then `STEM.json`.
    pub(super) async fn write_manifest(&self, stem: &str, content: String) -> anyhow::Result<()> {
        self.write(&format!("{stem}.md5"), output::base64(&Md5::digest(&content)).into()).await?;
        self.write(&format!("{stem}.json"), content.into()).await
    }

    /// Reads `STEM.json` and verifies its checksum, which may be from before a conversion to Windows text.
    async fn read_manifest(&self, stem: &str) -> anyhow::Result<String> {
        let name = self.name(stem);
        let content = self.read(&format!("{stem}.json")).await?;
        let content = content.with_context(|| format!("{name}.json is missing, so this is not a finished export"))?;
        let text = text::decode(&content).with_context(|| format!("cannot read {name}.json"))?.replace("\r\n", "\n");
        // AWS's manual has both extensions.
        for extension in ["md5", "checksum"] {
            if let Some(checksum) = self.read(&format!("{stem}.{extension}")).await? {
                let checksum = text::decode_lossy(&checksum);
                let is_intact = [&content[..], text.as_bytes()]
                    .iter()
                    .any(|form| checksum.trim() == output::base64(&Md5::digest(form)));
                ensure!(is_intact, "{name}.json does not match {name}.{extension}; one was truncated or altered");
                return Ok(text);
            }
        }
        bail!("{name}.md5 is missing; copy all files of the export")
    }
}

/// A line of `manifest-files.json`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct DataFile {
    pub(super) item_count: u64,
    pub(super) md5_checksum: String,
    #[serde(default)]
    pub(super) etag: String,
    /// The key in the bucket to which the export was first written. Only its last component is used.
    #[serde(rename = "dataFileS3Key")]
    pub(super) key: String,
}

impl DataFile {
    /// Returns the name of the file in `data`, unless its key points elsewhere.
    fn name(&self) -> Option<&str> {
        let (directory, name) = self.key.rsplit_once('/')?;
        let is_inside = directory.rsplit('/').next() == Some("data") && !directory.split('/').any(|part| part == "..");
        (is_inside && !name.is_empty() && Path::parse(name).is_ok()).then_some(name)
    }
}

/// The data files of one export.
pub(super) struct Export<'a> {
    pub(super) store: &'a FileStore,
    /// The path of the export in `store`. It is empty or ends with a slash.
    pub(super) directory: String,
    pub(super) files: Vec<DataFile>,
}

impl<'a> Export<'a> {
    /// Reads the manifests of the export that `store` is, or of the only one in its [`EXPORTS`].
    pub(super) async fn open(store: &'a FileStore) -> anyhow::Result<Self> {
        let directory = match &store.exports[..] {
            [] => String::new(),
            [only] => format!("{only}/"),
            several => {
                let names: Vec<_> = several.iter().map(|path| store.name(path)).collect();
                bail!("{} has several exports; name one of them:\n  {}", store.storage.location(), names.join("\n  "));
            }
        };
        let summary_name = store.name(&format!("{directory}{SUMMARY}.json"));
        let summary = store.read_manifest(&format!("{directory}{SUMMARY}")).await?;
        let summary: Json = serde_json::from_str(&summary).with_context(|| format!("invalid {summary_name}"))?;
        for (field, supported) in [("outputFormat", "DYNAMODB_JSON"), ("exportType", "FULL_EXPORT")] {
            if let Some(found) = summary.get(field).filter(|found| *found != supported) {
                bail!("{summary_name}: the {field} {found} is not supported; export the table again with {supported}");
            }
        }
        let list_name = store.name(&format!("{directory}{FILE_LIST}.json"));
        let list = store.read_manifest(&format!("{directory}{FILE_LIST}")).await?;
        let mut files = Vec::new();
        let mut names = BTreeSet::new();
        for (number, line) in (1_u64..).zip(list.lines()).filter(|(_, line)| !line.trim().is_empty()) {
            let place = format!("{list_name}, line {number}");
            let file: DataFile = serde_json::from_str(line).with_context(|| place.clone())?;
            let key = &file.key;
            let name = file.name().with_context(|| format!("{place}: {key} is not in the export's data directory"))?;
            ensure!(names.insert(name.to_owned()), "{place}: {name} is listed twice");
            files.push(file);
        }
        let export = Self { store, directory, files };
        let expected = &summary["itemCount"];
        let found = export.item_count();
        ensure!(*expected == found, "{summary_name} has the itemCount {expected}, but {list_name} lists {found}");
        Ok(export)
    }

    pub(super) fn item_count(&self) -> u64 {
        self.files.iter().fold(0, |sum, file| file.item_count.saturating_add(sum))
    }

    /// Returns the batches that end after the first `skip` items, and shows a progress bar until the stream is dropped.
    /// Each file is checked against the manifest when its end is reached.
    pub(super) fn batches<'b>(
        &'b self,
        schema: &'b KeySchema,
        verb: &'static str,
        skip: u64,
    ) -> LocalBoxStream<'b, anyhow::Result<Batch>> {
        let mut reporter = ProgressReporter::new(verb, "items", self.item_count(), skip);
        let starts = self.files.iter().scan(0_u64, |next, file| {
            let start = *next;
            *next = start.saturating_add(file.item_count);
            Some((file, start))
        });
        let files = starts.filter(move |(file, start)| skip == 0 || start.saturating_add(file.item_count) > skip);
        stream::iter(files)
            .then(move |(file, start)| DataReader::open(self, file, start))
            .map_ok(move |reader| stream::try_unfold(reader, move |reader| reader.next_batch(schema)))
            .try_flatten()
            .try_filter(move |batch| future::ready(batch.end > skip))
            .inspect_ok(move |batch| reporter.update(batch.end, String::new))
            .boxed_local()
    }
}

/// Consecutive lines of one data file.
pub(super) struct Batch {
    file: String,
    pub(super) lines: Vec<Line>,
    /// The number of items in the export up to the end of this batch.
    pub(super) end: u64,
}

impl Batch {
    /// Returns the file and the number of one of the lines, for messages.
    pub(super) fn place(&self, line: &Line) -> String {
        format!("{}, line {}", self.file, line.number)
    }
}

/// A line of a data file with a valid item.
pub(super) struct Line {
    number: u64,
    pub(super) text: String,
    pub(super) item: Item,
    pub(super) key: EncodedKey,
}

impl Line {
    fn parse(number: u64, line: &[u8], schema: &KeySchema) -> anyhow::Result<Self> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase", deny_unknown_fields)]
        struct Fields {
            item: ItemParameter,
        }
        let text = text::decode(line)?;
        let item = decode_request::<Fields>(text.as_bytes()).context("not a valid item of at most 400 KB")?.item.0;
        let key = schema.encode_item_key(&item).with_context(|| {
            let keys: Vec<_> = schema.attributes().map(|key| format!("{} ({})", key.name, key.kind)).collect();
            format!("the item does not fit the table's key, which is {}", keys.join(" and "))
        })?;
        Ok(Self { number, text: text.into_owned(), item, key })
    }
}

/// A reader of one data file, whose memory does not depend on the size of the file or on its compression ratio.
struct DataReader<'a> {
    store: &'a FileStore,
    file: &'a DataFile,
    path: Path,
    /// The number of items in the files before this one.
    start: u64,
    size: u64,
    offset: u64,
    md5: Md5,
    /// The bytes that were read but not yet decompressed.
    input: Bytes,
    decompressor: Decompressor,
    is_decompressed: bool,
    lines: u64,
    /// The number of lines so far that are not blank.
    items: u64,
}

impl<'a> DataReader<'a> {
    async fn open(export: &Export<'a>, file: &'a DataFile, start: u64) -> anyhow::Result<Self> {
        let store = export.store;
        let name = file.name().with_context(|| format!("invalid name of a data file: {}", file.key))?;
        let path = Path::parse(format!("{}data/{name}", export.directory))?;
        let found = store.storage.metadata(path.as_ref()).await?;
        let size = found
            .with_context(|| format!("{} is missing; copy all files of the export", store.name(path.as_ref())))?
            .size;
        Ok(Self {
            store,
            file,
            path,
            start,
            size,
            offset: 0,
            md5: Md5::new(),
            input: Bytes::new(),
            // The first read replaces it.
            decompressor: Decompressor::new(Compression::None)?,
            is_decompressed: false,
            lines: 0,
            items: 0,
        })
    }

    async fn next_batch(mut self, schema: &KeySchema) -> anyhow::Result<Option<(Batch, Self)>> {
        let file = self.store.name(self.path.as_ref());
        let expected = self.file.item_count;
        let mut lines = Vec::new();
        let mut bytes = 0;
        while lines.len() < BATCH_LINES && bytes < BATCH_BYTES {
            let number = self.lines + 1;
            let place = || format!("{file}, line {number}");
            let Some(text) = self.next_line().await.with_context(place)? else { break };
            self.lines = number;
            if number == 1 {
                require_text(&text).with_context(place)?;
            }
            let mut text = Vec::from(text);
            normalize_line(&mut text);
            if text.trim_ascii().is_empty() {
                continue;
            }
            ensure!(self.items < expected, "{}: the file has more than the {expected} items in the manifest", place());
            lines.push(Line::parse(number, &text, schema).with_context(place)?);
            bytes += text.len();
            self.items += 1;
        }
        if !lines.is_empty() {
            return Ok(Some((Batch { file, lines, end: self.start.saturating_add(self.items) }, self)));
        }
        let found = self.lines;
        ensure!(
            self.items == expected,
            "{file}, line {}: the file ends, but the manifest lists {expected} items",
            found + 1
        );
        let is_intact = output::base64(&self.md5.finalize()) == self.file.md5_checksum;
        ensure!(is_intact, "{file}, lines 1 to {found}: the file does not match the md5Checksum in the manifest");
        Ok(None)
    }

    async fn next_line(&mut self) -> anyhow::Result<Option<BytesMut>> {
        let mut searched = 0;
        loop {
            let text = self.decompressor.text();
            if let Some(position) = text[searched..].iter().position(|byte| *byte == b'\n') {
                return Ok(Some(text.split_to(searched + position + 1)));
            }
            if self.is_decompressed {
                return Ok(Some(text.split()).filter(|rest| !rest.is_empty()));
            }
            searched = text.len();
            ensure!(searched <= LINE_BYTES_MAX, "the line exceeds {} MiB, which no item needs", LINE_BYTES_MAX >> 20);
            if self.input.is_empty() && self.offset < self.size {
                let end = self.size.min(self.offset + READ_BYTES);
                self.input = self.store.read_range(&self.path, self.offset..end).await?;
                self.md5.update(&self.input);
                if self.offset == 0 {
                    self.decompressor = Decompressor::new(Compression::detect(&self.input)?)?;
                }
                self.offset = end;
            }
            let result = match self.input.is_empty() {
                true => self.decompressor.finish().map(|()| self.is_decompressed = true),
                false => self.decompressor.write(&self.input).map(|consumed| self.input.advance(consumed)),
            };
            result.context("the file is truncated or corrupt from here on")?;
        }
    }
}
