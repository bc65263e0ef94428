//! `quorate dynamodb import`: stores the items of an export in a table.
//!
//! It reads the export three times: to verify it, to write its items, and to compare them with the table. Every write
//! can be repeated, and only the comparison reports differences. An import therefore need not know which items an
//! earlier run has stored, and its progress file only saves time.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io, slice};

use anyhow::Context as _;
use clap::{Args, ValueEnum};
use futures_util::TryStreamExt as _;
use quorate_backup::Location;
use quorate_dynamodb::ErrorKind;
use quorate_dynamodb::key::EncodedKey;
use quorate_dynamodb::sweeper::is_expired_by;
use quorate_dynamodb::tables::TableName;
use quorate_dynamodb::value::{Item, ItemParameter};
use quorate_pki::files::{self, FileAccess};
use quorate_protocol::types::{WallTime, plural};
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};
use xxhash_rust::xxh3::xxh3_128;

use super::export_files::{Batch, Export, FileStore, Line};
use super::table_client::{EndpointArgs, ErrorResponse, TableClient};
use crate::exit_code::CommandOutcome;
use crate::output;

/// The interval at which an import saves its progress file.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of differences that are named, which fills a screen. The others are only counted.
const NAMED_DIFFERENCES_MAX: usize = 20;
/// The time by which the clock that has expired an item may be ahead of the date in a response.
const EXPIRY_TOLERANCE_MILLIS: u64 = 5_000;

/// Import an export of Amazon DynamoDB, or of `quorate dynamodb export`, into an existing table.
///
/// Reads a full export in DynamoDB JSON. Its checksums, items and keys are verified before anything is written, and
/// each item is compared with the table at the end. After a failure, repeat the command to resume.
///
/// Requires an access key with a write grant on the table, and uses no profile. A bucket is reached through the same
/// variables as in `quorate backup`. The exit code is 1 if the export is invalid or an item is refused, 4 if the table
/// does not exist, and 6 if the comparison finds a difference. See src/docs/guide/migrating.md.
#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// Name of the DynamoDB table.
    table: TableName,
    /// Directory or `s3://BUCKET/PREFIX` that has manifest-summary.json, or one export in `AWSDynamoDB`.
    location: Location,
    /// Action to take when the table already has an item with the same key.
    #[arg(long, value_enum, default_value_t = ExistingPolicy::Skip, value_name = "ACTION")]
    existing: ExistingPolicy,
    /// File that records the progress. Default: TABLE.quorate-progress in the current directory.
    #[arg(long, value_name = "FILE")]
    progress: Option<PathBuf>,
    #[command(flatten)]
    endpoint: EndpointArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
enum ExistingPolicy {
    /// Keep the existing item, and report it if it differs.
    Skip,
    /// Replace the existing item.
    Replace,
}

/// The content of the progress file.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Checkpoint {
    /// The hash of the export's files, the table's ID and the policy. The count means nothing for another import.
    import: String,
    /// The number of items at the start of the export that are all written.
    written: u64,
}

impl Checkpoint {
    fn load(path: &Path, import: String) -> anyhow::Result<Self> {
        let failure = || format!("cannot read the progress file {}; remove it, or pass --progress", path.display());
        let saved = match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            text => Some(serde_json::from_slice::<Self>(&text.with_context(failure)?).with_context(failure)?),
        };
        Ok(saved.filter(|saved| saved.import == import).unwrap_or(Self { import, written: 0 }))
    }

    fn save(&self, path: &Path) -> anyhow::Result<()> {
        files::replace(path, &serde_json::to_vec(self)?, FileAccess::Private).with_context(|| {
            format!("cannot write the progress file {}; choose another with --progress", path.display())
        })
    }
}

/// The result of comparing the export with the table.
#[derive(Default)]
struct Comparison {
    different: u64,
    missing: u64,
    /// The number of items that the table lacks because their TTL has passed.
    expired: u64,
    /// The descriptions of the first differences.
    named: Vec<String>,
}

/// Runs `quorate dynamodb import`.
pub(super) async fn run(args: ImportArgs) -> anyhow::Result<CommandOutcome> {
    let table = TableClient::connect(args.table, args.endpoint).await?;
    let store = FileStore::open(args.location).await?;
    let export = Export::open(&store).await?;
    let path = args.progress.unwrap_or_else(|| format!("{}.quorate-progress", table.name).into());
    let identity = xxh3_128(&serde_json::to_vec(&(&export.files, &table.id, args.existing))?);
    let mut checkpoint = Checkpoint::load(&path, format!("{identity:032x}"))?;

    let started = Instant::now();
    let verified = export.batches(&table.schema, "verifying", 0).try_for_each(async |_| Ok(())).await;
    verified.context("cannot import this export")?;
    let items = plural(export.item_count(), "item");
    if checkpoint.written > 0 {
        output::print_stderr(&format!("resuming after {} of {items}", checkpoint.written));
    }
    checkpoint.save(&path)?;
    let unfinished = "the import is unfinished; repeat the command to resume it";
    write_all(&table, &export, args.existing, &mut checkpoint, &path).await.context(unfinished)?;
    let write_time = started.elapsed().as_secs_f64();
    let comparison = compare_all(&table, &export).await.context(unfinished)?;
    let total_time = started.elapsed().as_secs_f64();
    fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;

    let Comparison { different, missing, expired, named } = comparison;
    let equal = export.item_count() - different - missing - expired;
    let expired = if expired > 0 { format!(", {expired} expired") } else { String::new() };
    let summary = format!(
        "processed {items} in {write_time:.1} s\ncompared them with table {} in {:.1} s: {equal} equal, {different} \
         different, {missing} missing{expired}\n",
        table.name,
        total_time - write_time
    );
    output::print(summary.as_bytes())?;
    if named.is_empty() {
        return Ok(CommandOutcome::Success);
    }
    let causes = match args.existing {
        ExistingPolicy::Skip if different > 0 => "to replace existing items, pass --existing replace",
        _ => "it was changed meanwhile, or the export has a key twice",
    };
    output::print_stderr(&format!("{}\nerror: the table differs from the export; {causes}", named.join("\n")));
    Ok(CommandOutcome::ConditionFailed)
}

async fn write_all(
    table: &TableClient,
    export: &Export<'_>,
    existing: ExistingPolicy,
    checkpoint: &mut Checkpoint,
    path: &Path,
) -> anyhow::Result<()> {
    let batches = export.batches(&table.schema, "importing", checkpoint.written);
    let mut ends = batches.map_ok(|batch| write_batch(table, batch, existing)).try_buffered(table.in_flight);
    let mut saved_at = Instant::now();
    while let Some(end) = ends.try_next().await? {
        checkpoint.written = end;
        if saved_at.elapsed() >= CHECKPOINT_INTERVAL {
            checkpoint.save(path)?;
            saved_at = Instant::now();
        }
    }
    checkpoint.save(path)
}

/// Writes a batch, and returns its end.
async fn write_batch(table: &TableClient, batch: Batch, existing: ExistingPolicy) -> anyhow::Result<u64> {
    let kind = match existing {
        ExistingPolicy::Skip => "QuoratePutIfAbsent",
        ExistingPolicy::Replace => "PutRequest",
    };
    let write = async |lines: &[Line]| {
        let puts: Vec<_> = lines.iter().map(|line| format!(r#"{{"{kind}":{}}}"#, line.text)).collect();
        let mut unwritten = format!(r#"{{"{}":[{}]}}"#, table.name, puts.join(","));
        // A response with unprocessed items has applied others, so this ends.
        while unwritten != "{}" {
            let request = format!(r#"{{"RequestItems":{unwritten}}}"#);
            let response: Json = table.endpoints.call("BatchWriteItem", request).await?;
            unwritten = response["UnprocessedItems"].to_string();
        }
        anyhow::Ok(())
    };
    match write(&batch.lines).await {
        // The error does not say which item a quota or an index has refused. A batch also cannot have a key twice.
        Err(error)
            if error.downcast_ref::<ErrorResponse>().is_some_and(|response| response.is(ErrorKind::Validation)) =>
        {
            for line in &batch.lines {
                write(slice::from_ref(line)).await.with_context(|| batch.place(line))?;
            }
        }
        result => result?,
    }
    Ok(batch.end)
}

async fn compare_all(table: &TableClient, export: &Export<'_>) -> anyhow::Result<Comparison> {
    let ttl: Json = table.endpoints.call("DescribeTimeToLive", json!({ "TableName": table.name }).to_string()).await?;
    let ttl_attribute = ttl["TimeToLiveDescription"]["AttributeName"].as_str();
    let mut comparison = Comparison::default();
    let batches = export.batches(&table.schema, "comparing", 0);
    let mut results = batches.map_ok(|batch| read_batch(table, batch)).try_buffered(table.in_flight);
    while let Some((batch, stored)) = results.try_next().await? {
        let now = WallTime::from_millis(table.endpoints.now().as_millis() + EXPIRY_TOLERANCE_MILLIS);
        for line in &batch.lines {
            let (count, difference) = match stored.get(&line.key) {
                Some(item) if *item == line.item => continue,
                Some(_) => (&mut comparison.different, "has a different item"),
                None if ttl_attribute.is_some_and(|attribute| is_expired_by(attribute, &line.item, now)) => {
                    comparison.expired += 1;
                    continue;
                }
                None => (&mut comparison.missing, "has no item"),
            };
            *count += 1;
            if comparison.named.len() < NAMED_DIFFERENCES_MAX {
                let key = json!(table.schema.key_of(&line.item));
                comparison.named.push(format!("{}: the table {difference} with the key {key}", batch.place(line)));
            }
        }
    }
    Ok(comparison)
}

/// Returns a batch with the items that the table has under its keys.
async fn read_batch(table: &TableClient, batch: Batch) -> anyhow::Result<(Batch, BTreeMap<EncodedKey, Item>)> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Response {
        responses: BTreeMap<String, Vec<ItemParameter>>,
        unprocessed_keys: Json,
    }
    let distinct: BTreeMap<_, _> = batch.lines.iter().map(|line| (&line.key, &line.item)).collect();
    let keys: Vec<_> = distinct.into_values().map(|item| table.schema.key_of(item)).collect();
    let mut unread = json!({ table.name.as_str(): { "Keys": keys, "ConsistentRead": true } });
    let mut stored = BTreeMap::new();
    // Every response has processed at least one key.
    while unread != json!({}) {
        let response: Response =
            table.endpoints.call("BatchGetItem", format!(r#"{{"RequestItems":{unread}}}"#)).await?;
        for ItemParameter(item) in response.responses.into_values().flatten() {
            stored.insert(table.schema.encode_item_key(&item)?, item);
        }
        unread = response.unprocessed_keys;
    }
    Ok((batch, stored))
}
