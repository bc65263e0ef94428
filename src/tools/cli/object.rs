//! `quorate object`: uploads, downloads, lists and deletes objects.

use std::io::SeekFrom;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use futures_util::TryStreamExt as _;
use quorate_client::{Client, ClientError, read_all};
use quorate_model::objects::{BucketUsage, ListOptions, ObjectError, ObjectInfo, ObjectLabels, ObjectListing};
use quorate_protocol::types::plural;
use serde_json::json;
use tokio::fs::{self, File, OpenOptions};
use tokio::io::{AsyncSeekExt as _, AsyncWriteExt as _};

use super::connection::Connector;
use super::exit_code::{CommandOutcome, UsageError};
use super::progress_bar::ProgressReporter;
use super::{output, units};

/// Store and fetch large objects in buckets.
///
/// An object is replaced atomically: readers see either the old or the new version. The same objects are available
/// through the S3 API, which also configures public access, CORS and lifecycle rules.
///
/// These commands need a grant on `bucket:*`. A grant on fewer buckets works only through the S3 API.
#[derive(Debug, Args)]
pub(crate) struct ObjectArgs {
    #[command(subcommand)]
    command: ObjectCommand,
}

/// The subcommands of `quorate object`.
#[derive(Debug, Subcommand)]
enum ObjectCommand {
    /// Upload a file or standard input, creating the bucket if needed.
    ///
    /// To resume an interrupted upload of a file larger than 64 MiB, run the same command again.
    Put(ObjectPutArgs),
    /// Download an object to a file or standard output.
    ///
    /// To resume an interrupted download to a file, run the same command again.
    Get(ObjectGetArgs),
    /// List buckets, or the objects in a bucket.
    Ls(ObjectListArgs),
    /// Show the total size and number of objects per bucket.
    ///
    /// Lists every object, so the result is approximate while the bucket changes. Replication and uploads in progress
    /// are not included.
    Du(ObjectUsageArgs),
    /// Delete an object or an empty bucket.
    Rm(ObjectRemoveArgs),
    /// Show an object's metadata and tags.
    ///
    /// The exit code is 4 if the object does not exist, and 1 if its bucket does not.
    Info(ObjectInfoArgs),
}

/// The arguments of `quorate object put`.
#[derive(Debug, Args)]
struct ObjectPutArgs {
    /// Destination bucket and object name.
    #[arg(value_name = "BUCKET/NAME")]
    object: String,
    /// File to upload, or - for standard input.
    #[arg(value_name = "FILE", default_value = "-")]
    file: PathBuf,
    /// Media type to return in HTTP downloads.
    #[arg(long, value_name = "TYPE")]
    content_type: Option<String>,
    /// User metadata to store with the object. May be repeated.
    #[arg(long = "meta", value_name = "NAME=VALUE", value_parser = parse_metadata_entry)]
    metadata: Vec<(String, String)>,
}

/// The arguments of `quorate object get`.
#[derive(Debug, Args)]
struct ObjectGetArgs {
    /// Object to download.
    #[arg(value_name = "BUCKET/NAME")]
    object: String,
    /// Destination file, or - for standard output.
    #[arg(value_name = "FILE", default_value = "-")]
    file: PathBuf,
}

/// The arguments of `quorate object ls`.
#[derive(Debug, Args)]
struct ObjectListArgs {
    /// Bucket to list, with an optional name prefix. Default: list the buckets.
    #[arg(value_name = "BUCKET[/PREFIX]")]
    location: Option<String>,
    /// List every object instead of grouping names at the next slash.
    #[arg(long, short)]
    recursive: bool,
    /// Print one JSON line per entry.
    #[arg(long)]
    json: bool,
}

/// The arguments of `quorate object du`.
#[derive(Debug, Args)]
struct ObjectUsageArgs {
    /// Bucket to measure, with an optional name prefix. Default: every bucket.
    #[arg(value_name = "BUCKET[/PREFIX]")]
    location: Option<String>,
    /// Print one JSON line per bucket, with the size in bytes.
    #[arg(long)]
    json: bool,
}

/// The arguments of `quorate object rm`.
#[derive(Debug, Args)]
struct ObjectRemoveArgs {
    /// Object or empty bucket to delete.
    #[arg(value_name = "BUCKET[/NAME]")]
    object: String,
}

/// The arguments of `quorate object info`.
#[derive(Debug, Args)]
struct ObjectInfoArgs {
    /// Object to describe.
    #[arg(value_name = "BUCKET/NAME")]
    object: String,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// The number of names requested per page of an object listing.
const LIST_PAGE_SIZE: usize = 1000;
/// The file name suffix of an incomplete download. It includes the program name to avoid collisions with other files.
const PARTIAL_SUFFIX: &str = "quorate-partial";

fn parse_metadata_entry(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_lowercase(), value.to_owned()))
}

/// Splits `BUCKET/NAME` into the bucket and the object name.
fn split_object_path(object: &str) -> Result<(&str, &str), UsageError> {
    let parts = object.split_once('/').filter(|(_, name)| !name.is_empty());
    parts.ok_or_else(|| UsageError(format!("invalid object path {object:?}; expected BUCKET/NAME")))
}

/// Runs `quorate object`.
///
/// # Errors
/// Fails if a request fails or a local file cannot be read or written.
pub(crate) fn run(args: &ObjectArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    // An object operation consists of many requests, and each has its own timeout.
    connector.with_client(None::<Duration>, async |client| match &args.command {
        ObjectCommand::Put(args) => put(client, args).await,
        ObjectCommand::Get(args) => get(client, args).await,
        ObjectCommand::Ls(args) => list(client, args).await,
        ObjectCommand::Du(args) => usage(client, args).await,
        ObjectCommand::Rm(args) => remove(client, args).await,
        ObjectCommand::Info(args) => info(client, args).await,
    })
}

async fn put(client: &Client, args: &ObjectPutArgs) -> anyhow::Result<CommandOutcome> {
    let (bucket, name) = split_object_path(&args.object)?;
    let mut labels = args.content_type.as_deref().map(ObjectLabels::with_content_type).unwrap_or_default();
    labels.metadata.extend(args.metadata.iter().cloned());
    let bucket = client.bucket(bucket);
    match bucket.create().await {
        Ok(()) | Err(ObjectError::BucketExists(_)) => {}
        Err(error) => return Err(error.into()),
    }
    let info = if args.file == Path::new("-") {
        bucket.put_with_labels(name, labels, read_all(tokio::io::stdin())).await?
    } else {
        let path = &args.file;
        let file_metadata = fs::metadata(path).await.with_context(|| format!("cannot read {}", path.display()))?;
        let progress = SharedProgress::new("uploading", file_metadata.len(), 0);
        let reporter = progress.clone();
        let info = bucket.put_file(name, labels, path, move |bytes| reporter.update(bytes)).await;
        progress.finish();
        info?
    };
    output::print(format!("stored {} as {}, ETag {}\n", plural(info.size, "byte"), args.object, info.etag).as_bytes())?;
    Ok(CommandOutcome::Success)
}

async fn get(client: &Client, args: &ObjectGetArgs) -> anyhow::Result<CommandOutcome> {
    let (bucket, name) = split_object_path(&args.object)?;
    let object = match client.bucket(bucket).open(name).await {
        Err(ObjectError::NoSuchObject(..)) => return Ok(report_absent(&args.object)),
        found => found?,
    };
    if args.file == Path::new("-") {
        let mut bytes = Box::pin(object.read(0..u64::MAX));
        while let Some(chunk) = bytes.try_next().await? {
            // The connections must be served while a pipe is full.
            tokio::task::spawn_blocking(move || output::print_data(&chunk)).await??;
        }
        return Ok(CommandOutcome::Success);
    }
    // The partial file's name includes the ETag, so that a download never resumes from another version.
    let size = object.info().size;
    let target = &args.file;
    let file_name = target
        .file_name()
        .ok_or_else(|| UsageError(format!("invalid destination {}: the path has no file name", target.display())))?;
    let etag: String = object.info().etag.chars().filter(char::is_ascii_alphanumeric).collect();
    let partial = target.with_file_name(format!(".{}.{etag}.{PARTIAL_SUFFIX}", file_name.to_string_lossy()));
    let opened = OpenOptions::new().create(true).truncate(false).write(true).open(&partial).await;
    let mut file = opened.with_context(|| format!("cannot write {}", partial.display()))?;
    let offset = file.seek(SeekFrom::End(0)).await?.min(size);
    let progress = SharedProgress::new("downloading", size, offset);
    let fetched = fetch(Box::pin(object.read(offset..u64::MAX)), &mut file, offset, &progress).await;
    progress.finish();
    fetched
        .with_context(|| format!("download interrupted; run the command again to resume from {}", partial.display()))?;
    fs::rename(&partial, target).await.with_context(|| format!("cannot write {}", target.display()))?;
    Ok(CommandOutcome::Success)
}

async fn fetch(
    mut bytes: impl futures_util::Stream<Item = Result<bytes::Bytes, ObjectError<ClientError>>> + Unpin,
    file: &mut File,
    mut done: u64,
    progress: &SharedProgress,
) -> anyhow::Result<()> {
    while let Some(chunk) = bytes.try_next().await? {
        file.write_all(&chunk).await?;
        done += chunk.len() as u64;
        progress.update(done);
    }
    Ok(file.sync_all().await?)
}

async fn list(client: &Client, args: &ObjectListArgs) -> anyhow::Result<CommandOutcome> {
    let Some(location) = &args.location else {
        let buckets = client.objects().buckets().await?;
        for bucket in &buckets {
            match args.json {
                true => output::print_json(&json!({
                    "bucket": bucket.name.as_str(), "created": output::format_time(bucket.created),
                }))?,
                false => {
                    output::print(format!("{}\t{}\n", output::format_time(bucket.created), bucket.name).as_bytes())?;
                }
            }
        }
        return Ok(if buckets.is_empty() { CommandOutcome::NotFound } else { CommandOutcome::Success });
    };
    let mut found = false;
    let print = |page: &ObjectListing| {
        found |= !page.objects.is_empty() || !page.common_prefixes.is_empty();
        print_page(page, args.json)
    };
    for_each_page(client, location, if args.recursive { "" } else { "/" }, print).await?;
    Ok(if found { CommandOutcome::Success } else { CommandOutcome::NotFound })
}

/// Passes each page of the listing of `BUCKET[/PREFIX]` to `visit`.
async fn for_each_page(
    client: &Client,
    location: &str,
    delimiter: &str,
    mut visit: impl FnMut(&ObjectListing) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
    let mut selection = ListOptions {
        prefix: prefix.to_owned(),
        delimiter: delimiter.to_owned(),
        limit: LIST_PAGE_SIZE,
        ..ListOptions::default()
    };
    let bucket = client.bucket(bucket);
    loop {
        let page = bucket.list(&selection).await?;
        visit(&page)?;
        for name in &page.undecodable {
            output::print_stderr(&format!(
                "skipped {name:?}: cannot decode its manifest; replace or delete the object"
            ));
        }
        let Some(next) = page.next else { return Ok(()) };
        selection.after = next;
    }
}

/// Prints the objects and common prefixes of a listing, sorted by name.
fn print_page(page: &ObjectListing, as_json: bool) -> anyhow::Result<()> {
    let objects = page.objects.iter().map(|info| (info.name.as_str(), Some(info)));
    let mut all: Vec<_> = objects.chain(page.common_prefixes.iter().map(|group| (group.as_str(), None))).collect();
    all.sort_unstable_by_key(|(name, _)| *name);
    let line = |(name, info): (&str, Option<&ObjectInfo>)| match (info, as_json) {
        (Some(info), true) => format!("{}\n", info_json(info)),
        (None, true) => format!("{}\n", json!({ "prefix": name })),
        (Some(info), false) => format!("{}\t{}\t{name}\n", output::format_time(info.modified), info.size),
        (None, false) => format!("\t\t{name}\n"),
    };
    let lines: Vec<String> = all.into_iter().map(line).collect();
    output::print_data(lines.concat().as_bytes())
}

async fn usage(client: &Client, args: &ObjectUsageArgs) -> anyhow::Result<CommandOutcome> {
    let locations = match &args.location {
        Some(location) => vec![location.clone()],
        None => client.objects().buckets().await?.iter().map(|bucket| bucket.name.to_string()).collect(),
    };
    for location in &locations {
        let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
        let mut total = BucketUsage::default();
        let add = |page: &ObjectListing| {
            total += page.usage();
            Ok(())
        };
        for_each_page(client, location, "", add).await?;
        let BucketUsage { objects, bytes } = total;
        if args.json {
            output::print_json(&json!({ "bucket": bucket, "prefix": prefix, "objects": objects, "bytes": bytes }))?;
        } else {
            output::print(format!("{}\t{}\t{location}\n", units::bytes(bytes), plural(objects, "object")).as_bytes())?;
        }
    }
    Ok(if locations.is_empty() { CommandOutcome::NotFound } else { CommandOutcome::Success })
}

async fn remove(client: &Client, args: &ObjectRemoveArgs) -> anyhow::Result<CommandOutcome> {
    let bucket = args.object.trim_end_matches('/');
    if bucket.contains('/') {
        let (bucket, name) = split_object_path(&args.object)?;
        if !client.bucket(bucket).remove(name).await? {
            return Ok(report_absent(&args.object));
        }
    } else {
        client.bucket(bucket).delete().await?;
    }
    output::print(format!("deleted {}\n", args.object).as_bytes())?;
    Ok(CommandOutcome::Success)
}

async fn info(client: &Client, args: &ObjectInfoArgs) -> anyhow::Result<CommandOutcome> {
    let (bucket, name) = split_object_path(&args.object)?;
    let object = match client.bucket(bucket).open(name).await {
        Err(ObjectError::NoSuchObject(..)) => return Ok(report_absent(&args.object)),
        found => found?,
    };
    let info = object.info();
    if args.json {
        output::print_json(&info_json(info))?;
        return Ok(CommandOutcome::Success);
    }
    let mut lines = vec![
        ("size", info.size.to_string()),
        ("modified", output::format_time(info.modified)),
        ("etag", info.etag.clone()),
    ];
    lines.extend(info.labels.headers.iter().map(|(name, value)| (name.as_str(), value.clone())));
    let lines = lines.iter().map(|(name, value)| format!("{name}: {value}"));
    let metadata = info.labels.metadata.iter().map(|(name, value)| format!("meta {name}={value}"));
    let tags = info.labels.tags.iter().map(|(name, value)| format!("tag {name}={value}"));
    let text: Vec<String> = lines.chain(metadata).chain(tags).collect();
    output::print(format!("{}\n", text.join("\n")).as_bytes())?;
    Ok(CommandOutcome::Success)
}

fn info_json(info: &ObjectInfo) -> serde_json::Value {
    json!({
        "name": info.name,
        "size": info.size,
        "modified": output::format_time(info.modified),
        "etag": info.etag,
        "headers": info.labels.headers,
        "metadata": info.labels.metadata,
        "tags": info.labels.tags,
    })
}

fn report_absent(object: &str) -> CommandOutcome {
    output::print_stderr(&format!("object {object} not found"));
    CommandOutcome::NotFound
}

/// A progress reporter that can be shared between tasks.
#[derive(Clone)]
struct SharedProgress(Arc<Mutex<ProgressReporter>>);

impl SharedProgress {
    fn new(verb: &'static str, total: u64, initial: u64) -> Self {
        Self(Arc::new(Mutex::new(ProgressReporter::new(verb, "bytes", total, initial))))
    }

    fn update(&self, done: u64) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).update(done, String::new);
    }

    fn finish(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).finish();
    }
}
