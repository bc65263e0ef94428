//! `quorate dynamodb export`: writes the items of a table in the format of AWS's exports.
//!
//! The pages of a parallel `Scan` fill one data file at a time. After each file, the cursors of all segments are saved
//! next to the export, so a resumed export has no item twice. The manifests are written last, once the files have been
//! read back and compared with a second scan.
//!
//! A command cannot tell whether the one that it resumes has ended, so it takes the export over, and the other stops.
//! Data files are named by their content, so that a late write of the other replaces none.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clap::Args;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::stream::{self, LocalBoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use md5::{Digest as _, Md5};
use quorate_backup::Location;
use quorate_dynamodb::tables::TableName;
use quorate_pki::files::{self, FileAccess};
use quorate_protocol::types::{WallTime, plural};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value as Json, json};
use xxhash_rust::xxh3::xxh3_128;

use super::export_files::{DataFile, EXPORTS, Export, FILE_LIST, FileStore, SUMMARY};
use super::table_client::{EndpointArgs, TableClient};
use crate::exit_code::CommandOutcome;
use crate::output;
use crate::progress_bar::ProgressReporter;

/// The number of segments of a scan. They are the steps of the progress bar, because the number of items is unknown.
const SEGMENTS: u64 = 256;
/// The compressed size at which a data file ends. A file is kept in memory until then.
const FILE_BYTES: usize = 32 << 20;
/// A file also ends after this time plus a tenth of the time so far, which bounds the work that a kill can lose.
const FILE_TIME_MIN: Duration = Duration::from_secs(1);

/// Export a table in the format of Amazon DynamoDB's exports.
///
/// Writes gzipped DynamoDB JSON and its manifests to `LOCATION/AWSDynamoDB/ID`. The files are read back and compared
/// with the table before manifest-summary.json completes the export. After a failure, repeat the command to resume.
///
/// An export is not a snapshot. If the table is written meanwhile, it can have some changes but not others, and part of
/// a transaction. It has no table definition, and is not encrypted.
///
/// Requires an access key with a read grant on the table, and uses no profile. A bucket is reached through the same
/// variables as in `quorate backup`. The exit code is 4 if the table does not exist, and 6 if the export is complete
/// but the table has changed. See src/docs/guide/migrating.md.
#[derive(Debug, Args)]
pub(crate) struct ExportArgs {
    /// Name of the DynamoDB table.
    table: TableName,
    /// Directory, or `s3://BUCKET/PREFIX` in an existing bucket.
    location: Location,
    #[command(flatten)]
    endpoint: EndpointArgs,
}

/// The cursor of each unfinished segment, which is null before its first page.
type Cursors = BTreeMap<u64, Json>;

/// The state of an unfinished export, which is stored in its progress file.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Checkpoint {
    table_id: String,
    export_id: String,
    /// A random number that identifies the command which has resumed the export last.
    writer: u32,
    started_millis: u64,
    files: Vec<DataFile>,
    cursors: Cursors,
}

/// A response to `Scan`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Page {
    items: Vec<Box<RawValue>>,
    last_evaluated_key: Option<Json>,
}

impl Page {
    fn lines(&self) -> impl Iterator<Item = String> {
        self.items.iter().map(|item| format!("{{\"Item\":{item}}}\n"))
    }
}

/// The number and the hash of a set of lines, in any order. Nodes encode equal items as equal JSON.
#[derive(Default, PartialEq, Eq)]
struct LineDigest {
    count: u64,
    hash: u128,
}

impl LineDigest {
    fn add(&mut self, line: &str) {
        self.count += 1;
        self.hash = self.hash.wrapping_add(xxh3_128(line.as_bytes()));
    }
}

/// Runs `quorate dynamodb export`.
pub(super) async fn run(args: ExportArgs) -> anyhow::Result<CommandOutcome> {
    let table = TableClient::connect(args.table, args.endpoint).await?;
    if let Location::Directory(path) = &args.location {
        let created = files::create_directories(path, FileAccess::Private);
        created.with_context(|| format!("cannot create {}", path.display()))?;
    }
    let store = FileStore::open(args.location).await?;
    let restart = format!("delete {} to start a new one", store.name(&progress_path(&table)));
    let loaded = Checkpoint::load(&table, &store).await;
    let mut checkpoint = loaded.with_context(|| format!("cannot resume the export; {restart}"))?;
    let unfinished = || format!("the export is unfinished; repeat the command to resume it, or {restart}");
    write_data(&table, &store, &mut checkpoint).await.with_context(unfinished)?;
    let export = Export { store: &store, directory: checkpoint.directory() + "/", files: checkpoint.files.clone() };
    let is_equal = compare(&table, &export).await.with_context(unfinished)?;
    write_manifests(&table, &export, &checkpoint).await.with_context(unfinished)?;
    store.storage.delete(&progress_path(&table)).await?;

    let items = plural(export.item_count(), "item");
    output::print(format!("exported {items} to {}\n", store.name(&checkpoint.directory())).as_bytes())?;
    if is_equal {
        output::print(format!("compared them with table {}: all equal\n", table.name).as_bytes())?;
        return Ok(CommandOutcome::Success);
    }
    output::print_stderr(&format!(
        "warning: table {} has changed meanwhile. The export is complete but not a snapshot, so it can lack changes \
         and hold part of a transaction. For an exact copy, stop the writers and the TTL, and export again.",
        table.name
    ));
    Ok(CommandOutcome::ConditionFailed)
}

fn progress_path(table: &TableClient) -> String {
    format!("{EXPORTS}/{}.quorate-progress", table.name)
}

impl Checkpoint {
    /// Returns the state of the table's unfinished export in `store`, or else that of a new one.
    async fn load(table: &TableClient, store: &FileStore) -> anyhow::Result<Self> {
        let random = getrandom::u32().expect("the OS random number generator is available after boot");
        if let Some(saved) = Self::read(table, store).await? {
            ensure!(saved.table_id == table.id, "it belongs to another table of this name");
            output::print_stderr(&format!("resuming export {}", saved.export_id));
            return Ok(Self { writer: random, ..saved });
        }
        let started_millis = table.endpoints.now().as_millis();
        Ok(Self {
            table_id: table.id.clone(),
            export_id: format!("{started_millis:014}-{random:08x}"),
            writer: random,
            started_millis,
            files: Vec::new(),
            cursors: all_segments(),
        })
    }

    async fn read(table: &TableClient, store: &FileStore) -> anyhow::Result<Option<Self>> {
        Ok(store.read(&progress_path(table)).await?.map(|saved| serde_json::from_slice(&saved)).transpose()?)
    }

    async fn check_writer(&self, table: &TableClient, store: &FileStore) -> anyhow::Result<()> {
        let is_own = Self::read(table, store).await?.is_some_and(|saved| saved.writer == self.writer);
        ensure!(is_own, "another command has taken it over; run one export of a table to a location at a time");
        Ok(())
    }

    async fn save(&self, table: &TableClient, store: &FileStore) -> anyhow::Result<()> {
        store.write(&progress_path(table), serde_json::to_vec(self)?).await
    }

    fn directory(&self) -> String {
        format!("{EXPORTS}/{}", self.export_id)
    }
}

fn all_segments() -> Cursors {
    (0..SEGMENTS).map(|segment| (segment, Json::Null)).collect()
}

/// Returns the pages after `cursors` with their segments, and shows a progress bar until the stream is dropped.
fn scan<'a>(
    table: &'a TableClient,
    verb: &'static str,
    cursors: Cursors,
) -> LocalBoxStream<'a, anyhow::Result<(u64, Page)>> {
    let mut finished = SEGMENTS.saturating_sub(cursors.len() as u64);
    let mut reporter = ProgressReporter::new(verb, "segments", SEGMENTS, finished);
    let mut items = 0;
    let pages = move |(segment, cursor): (u64, Json)| {
        let next_page = move |cursor: Option<Json>| async move {
            let Some(cursor) = cursor else { return anyhow::Ok(None) };
            let request = json!({
                "TableName": table.name,
                "ConsistentRead": true,
                "Segment": segment,
                "TotalSegments": SEGMENTS,
                "ExclusiveStartKey": cursor,
            });
            let page: Page = table.endpoints.call("Scan", request.to_string()).await?;
            let cursor = page.last_evaluated_key.clone();
            Ok(Some(((segment, page), cursor)))
        };
        stream::try_unfold(Some(cursor), next_page).boxed_local()
    };
    let report = move |(_, page): &(u64, Page)| {
        finished += u64::from(page.last_evaluated_key.is_none());
        items += page.items.len();
        reporter.update(finished, || plural(items, "item"));
    };
    stream::iter(cursors).flat_map_unordered(table.in_flight, pages).inspect_ok(report).boxed_local()
}

/// Writes the remaining data files.
async fn write_data(table: &TableClient, store: &FileStore, checkpoint: &mut Checkpoint) -> anyhow::Result<()> {
    checkpoint.save(table, store).await?;
    let started = Instant::now();
    let mut pages = scan(table, "exporting", checkpoint.cursors.clone());
    while !checkpoint.cursors.is_empty() {
        let deadline = Instant::now() + FILE_TIME_MIN + started.elapsed() / 10;
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        let mut item_count = 0;
        while let Some((segment, page)) = pages.try_next().await? {
            encoder.write_all(page.lines().collect::<String>().as_bytes())?;
            item_count += page.items.len() as u64;
            match page.last_evaluated_key {
                Some(cursor) => checkpoint.cursors.insert(segment, cursor),
                None => checkpoint.cursors.remove(&segment),
            };
            if checkpoint.cursors.is_empty() || encoder.get_ref().len() >= FILE_BYTES || Instant::now() >= deadline {
                break;
            }
        }
        let content = encoder.finish()?;
        let md5 = Md5::digest(&content);
        let etag = format!("{:032x}", u128::from_be_bytes(md5.into()));
        let path = format!("{}/data/{:06}-{etag:.8}.json.gz", checkpoint.directory(), checkpoint.files.len());
        checkpoint.check_writer(table, store).await?;
        store.write(&path, content).await?;
        checkpoint.check_writer(table, store).await?;
        checkpoint.files.push(DataFile {
            item_count,
            md5_checksum: output::base64(&md5),
            etag,
            key: bucket_key(store.storage.location(), &path),
        });
        checkpoint.save(table, store).await?;
    }
    Ok(())
}

/// Returns the name by which a manifest refers to the file at `path`.
fn bucket_key(location: &Location, path: &str) -> String {
    match location {
        Location::S3 { prefix, .. } if !prefix.is_root() => format!("{prefix}/{path}"),
        _ => path.to_owned(),
    }
}

/// Reads the data files back, and returns whether they have exactly the items that the table has now.
async fn compare(table: &TableClient, export: &Export<'_>) -> anyhow::Result<bool> {
    let mut exported = LineDigest::default();
    let mut batches = export.batches(&table.schema, "verifying", 0);
    while let Some(batch) = batches.try_next().await? {
        batch.lines.iter().for_each(|line| exported.add(&line.text));
    }
    drop(batches);
    let mut stored = LineDigest::default();
    let mut pages = scan(table, "comparing", all_segments());
    while let Some((_, page)) = pages.try_next().await? {
        page.lines().for_each(|line| stored.add(&line));
    }
    Ok(exported == stored)
}

async fn write_manifests(table: &TableClient, export: &Export<'_>, checkpoint: &Checkpoint) -> anyhow::Result<()> {
    let Export { store, directory, files } = export;
    checkpoint.check_writer(table, store).await?;
    // A kill can leave a file unrecorded, and AWS imports all files of the directory.
    let recorded: BTreeSet<_> = files.iter().map(|file| &file.key).collect();
    for name in store.storage.list(&format!("{directory}data")).await?.keys() {
        let path = format!("{directory}data/{name}");
        if !recorded.contains(&bucket_key(store.storage.location(), &path)) {
            store.storage.delete(&path).await?;
        }
    }
    let list = files.iter().map(|file| json!(file).to_string() + "\n").collect();
    store.write_manifest(&format!("{directory}{FILE_LIST}"), list).await?;
    let (bucket, prefix) = match store.storage.location() {
        Location::S3 { bucket, prefix } => (Some(bucket), (!prefix.is_root()).then(|| prefix.to_string())),
        Location::Directory(_) => (None, None),
    };
    let started = output::format_time(WallTime::from_millis(checkpoint.started_millis));
    let summary = json!({
        "version": "2020-06-30",
        "exportArn": format!("{}/export/{}", table.arn, checkpoint.export_id),
        "startTime": started,
        "endTime": output::format_time(table.endpoints.now()),
        "tableArn": table.arn,
        "tableId": table.id,
        "exportTime": started,
        "s3Bucket": bucket,
        "s3Prefix": prefix,
        "s3SseAlgorithm": null,
        "s3SseKmsKeyId": null,
        "manifestFilesS3Key": bucket_key(store.storage.location(), &format!("{directory}{FILE_LIST}.json")),
        "billedSizeBytes": 0,
        "itemCount": export.item_count(),
        "outputFormat": "DYNAMODB_JSON",
        "exportType": "FULL_EXPORT",
    });
    store.write_manifest(&format!("{directory}{SUMMARY}"), summary.to_string()).await
}
