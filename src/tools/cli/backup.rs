//! `quorate backup`: the arguments and the output of the operations in `quorate_backup`.

use std::collections::BTreeSet;
use std::env;
use std::num::{NonZeroU64, NonZeroUsize};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use quorate_backup::{
    BackupId, BackupKey, BackupManifest, Cluster, Defects, ItemCounts, Location, MissingItem, MissingItems, Progress,
    PrunePlan, Repository, Retention, VerifyDepth,
};
use quorate_client::Client;
use quorate_config::ByteSize;
use quorate_protocol::types::plural;
use serde_json::{Value as Json, json};

use super::connection::{Connector, block_on};
use super::exit_code::{CommandOutcome, UsageError};
use super::output::{self, Colors};
use super::progress_bar::ProgressReporter;
use super::text_table::{TableCell, TableColumn, TextTable};
use super::units;

mod before;
mod name;
mod restore;
mod schedule;

use name::BackupName;

/// The time limit of one attempt of a request. Requests queue behind each other, so it exceeds the default.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Back up and restore a running cluster.
///
/// Backups are incremental, compressed and encrypted. They are stored in a repository: a directory, or a prefix on any
/// S3-compatible server. For S3, set `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY` and `AWS_REGION`, and if necessary
/// `AWS_ENDPOINT_URL`, `AWS_CA_BUNDLE` or `AWS_ALLOW_HTTP=true`. See src/docs/operate/backup.md.
#[derive(Debug, Args)]
pub(crate) struct BackupArgs {
    /// Directory, or `s3://BUCKET/PREFIX`.
    #[arg(long, global = true, value_name = "LOCATION", env = "QUORATE_BACKUP_REPOSITORY")]
    repository: Option<Location>,
    /// File with the key that encrypts the repository.
    #[arg(long, global = true, value_name = "FILE", env = "QUORATE_BACKUP_KEY_FILE")]
    key_file: Option<PathBuf>,
    /// Print JSON.
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: BackupCommand,
}

#[derive(Debug, Subcommand)]
enum BackupCommand {
    /// Create a repository, and its key file unless that exists.
    ///
    /// Keep a copy of the key apart from both the cluster and the repository. No backup can be read without it.
    Init {
        /// Empty directory, or `s3://BUCKET/PREFIX` in an existing bucket. Default: --repository.
        location: Option<Location>,
        /// Store the data unencrypted. Backups then leave out tokens, access keys, issuers and trust rules.
        #[arg(long)]
        no_encryption: bool,
        /// Replace a lost or corrupt config.json. All backups must be from one repository, and readable with the key.
        #[arg(long)]
        recover: bool,
    },
    /// Back up all tables, buckets, DynamoDB tables, settings, grants, credentials and quotas.
    ///
    /// The backup is a snapshot: it shows all data at one instant, for which the nodes pause for a few milliseconds. If
    /// no snapshot can be taken within --retry-for, or if an item is unreadable, the rest is committed, and the command
    /// exits with 1.
    ///
    /// Only changes are transferred, and an interrupted backup continues where it
    /// stopped. Before the backup is committed and shown in `quorate status`, its new files are read back, and so is
    /// a share of the files that it reuses, which covers all of them in a week. Corrupt files are replaced.
    ///
    /// Use an administrator's profile. Read access to all tables, buckets and DynamoDB tables is enough for a backup
    /// without grants and credentials.
    Create {
        #[command(flatten)]
        limits: LimitArgs,
        #[command(flatten)]
        depth: DepthArgs,
    },
    /// List the backups, oldest first.
    ///
    /// A backup has no write that began after its recovery point: the instant of a snapshot, or else its end.
    List,
    /// Check that all files of backups exist and have the right size.
    ///
    /// No cluster is needed. If one is reachable, it is told when its last verified backup turns out to be corrupt.
    Verify {
        /// Backup ID, or `latest`. Default: all backups.
        backup: Option<BackupName>,
        #[command(flatten)]
        depth: DepthArgs,
    },
    Prune(PruneArgs),
    Restore(restore::RestoreArgs),
    Run(schedule::RunArgs),
}

/// Remove old backups, and delete the files that no backup needs.
///
/// A backup stays if any --keep option selects it, or if none is given. Only days, weeks and months (in UTC) that have
/// a backup count, and the backups of each cluster are counted separately. Incomplete backups do not count, and
/// those that another command is reading stay. So do the newest snapshot, and the last backup with an item that later
/// ones lack because it is corrupt. No cluster is needed.
#[derive(Debug, Args)]
struct PruneArgs {
    #[command(flatten)]
    retention: RetentionArgs,
    /// Remove this backup, which must not be the newest. Can be repeated.
    #[arg(long, value_name = "ID")]
    remove: Vec<BackupId>,
    /// Show what would be removed, and change nothing.
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, Clone, Copy, Args)]
#[expect(clippy::struct_field_names, reason = "they are the names of the options")]
struct RetentionArgs {
    /// Keep all backups up to this age, such as 24h. It counts back from the newest one, or from now if that is
    /// earlier.
    #[arg(long, value_name = "TIME", value_parser = parse_age)]
    keep_within: Option<Duration>,
    /// Keep the N newest backups.
    #[arg(long, value_name = "N")]
    keep_last: Option<NonZeroUsize>,
    /// Keep the last backup of each of N days.
    #[arg(long, value_name = "N")]
    keep_daily: Option<NonZeroUsize>,
    /// Keep the last backup of each of N weeks.
    #[arg(long, value_name = "N")]
    keep_weekly: Option<NonZeroUsize>,
    /// Keep the last backup of each of N months.
    #[arg(long, value_name = "N")]
    keep_monthly: Option<NonZeroUsize>,
}

#[derive(Debug, Args)]
struct LimitArgs {
    /// Limit the traffic with the cluster to this many bytes per second, such as 20MiB. A request counts as at least
    /// 1KiB.
    #[arg(long, value_name = "BYTES", value_parser = parse_rate)]
    rate: Option<NonZeroU64>,
    /// Time for which a request is retried while too few nodes are available. The command then exits with 5.
    #[arg(long, default_value = "10m", value_name = "TIME", value_parser = quorate_config::parse_duration)]
    retry_for: Duration,
}

#[derive(Debug, Args)]
struct DepthArgs {
    /// Also download and authenticate every byte, and count the items.
    #[arg(long)]
    read_data: bool,
}

/// The error of a command that has found backups that cannot be restored.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct IncompleteBackups {
    ids: BTreeSet<BackupId>,
    message: String,
}

fn parse_rate(text: &str) -> Result<NonZeroU64, String> {
    let size: ByteSize = text.strip_suffix("/s").unwrap_or(text).parse().map_err(|error| format!("{error}"))?;
    let rate = NonZeroU64::new(size.as_bytes()).filter(|rate| rate.get() >= 1024);
    rate.ok_or_else(|| "the rate is in bytes per second and must be at least 1KiB".to_owned())
}

fn parse_age(text: &str) -> anyhow::Result<Duration> {
    Some(quorate_config::parse_duration(text)?).filter(|age| !age.is_zero()).context("the age must be above zero")
}

impl RetentionArgs {
    fn get(self) -> Retention {
        let [last, daily, weekly, monthly] = [self.keep_last, self.keep_daily, self.keep_weekly, self.keep_monthly]
            .map(|count| count.map_or(0, usize::from));
        Retention { last, within: self.keep_within, daily, weekly, monthly }
    }
}

impl LimitArgs {
    fn apply<'a>(&self, client: &'a Client, progress: &'a Progress) -> Cluster<'a> {
        Cluster::new(client, progress, self.rate, self.retry_for)
    }
}

impl DepthArgs {
    const fn get(&self) -> VerifyDepth {
        if self.read_data { VerifyDepth::Data } else { VerifyDepth::Files }
    }
}

/// Executes this command again with an allocator that returns freed memory to the system at once.
///
/// By default, mimalloc holds on to it for a while. With buffers of several megabytes on many threads, that doubles the
/// resident memory. It also asks for transparent huge pages, with which the kernel gradually fills the freed ranges
/// again. Only the environment at startup can change either without `unsafe`.
fn restart_without_purge_delay() -> anyhow::Result<()> {
    const VARIABLE: &str = "MIMALLOC_PURGE_DELAY";
    if env::var_os(VARIABLE).is_some() {
        return Ok(());
    }
    let settings = [(VARIABLE, "0"), ("MIMALLOC_ALLOW_THP", "0")];
    let exec = |program| Err(Command::new(program).args(env::args_os().skip(1)).envs(settings).exec());
    env::current_exe().and_then(exec).with_context(|| format!("cannot restart this program; set {VARIABLE}=0"))
}

/// Runs `quorate backup`.
pub(crate) fn run(args: &BackupArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    restart_without_purge_delay()?;
    let dev_admin = connector.dev_admin();
    let connector = dev_admin.as_ref().unwrap_or(connector);
    let timeout = Some(REQUEST_TIMEOUT);
    let result = match &args.command {
        BackupCommand::Init { no_encryption, .. } if *no_encryption == args.key_file.is_some() => {
            Err(UsageError("pass either --key-file FILE or --no-encryption".to_owned()).into())
        }
        BackupCommand::Init { location, recover, .. } => {
            let location = location.clone().map_or_else(|| args.location(), Ok)?;
            if *recover { block_on(args.recover(location)) } else { block_on(args.init(location)) }
        }
        BackupCommand::Create { limits, depth } => {
            args.location()?;
            connector.with_background_client(timeout, async |client| {
                Box::pin(args.create(client, limits, depth.get())).await
            })
        }
        BackupCommand::Run(run) => {
            args.location()?;
            connector.with_background_client(timeout, async |client| Box::pin(run.run(args, client)).await)
        }
        BackupCommand::List => block_on(args.list()),
        BackupCommand::Verify { backup, depth } => block_on(args.verify(*backup, depth.get())),
        BackupCommand::Prune(prune) => block_on(args.prune(prune)),
        BackupCommand::Restore(restore) => {
            args.location()?;
            let options = restore.validate()?;
            connector.with_client(timeout, async |client| Box::pin(restore.run(args, options, client)).await)
        }
    };
    if let Some(IncompleteBackups { ids, .. }) = result.as_ref().err().and_then(|error| error.downcast_ref()) {
        let is_corrupt = |id: &str| id.parse().is_ok_and(|id| ids.contains(&id));
        let record = async |client: &Client| Ok(client.record_corrupt_backups(is_corrupt).await?);
        if let Err(error) = connector.with_client(timeout, record) {
            output::print_stderr(&format!("warning: `quorate status` may still call the backup verified: {error:#}"));
        }
    }
    result.map(|()| CommandOutcome::Success)
}

impl BackupArgs {
    fn location(&self) -> Result<Location, UsageError> {
        let missing = || UsageError("no repository; pass --repository or set QUORATE_BACKUP_REPOSITORY".to_owned());
        self.repository.clone().ok_or_else(missing)
    }

    async fn open(&self) -> anyhow::Result<Repository> {
        let location = self.location()?;
        let key = self.key_file.as_deref().map(BackupKey::load).transpose()?;
        Ok(Repository::open(location, key, print_warning).await?)
    }

    fn print(&self, json: &Json, text: &str) -> anyhow::Result<()> {
        if self.json { output::print_json(json) } else { output::print(format!("{text}\n").as_bytes()) }
    }

    async fn init(&self, location: Location) -> anyhow::Result<()> {
        let key_file = self.key_file.as_deref();
        if let (Some(key), Location::Directory(directory)) = (key_file, &location)
            && std::path::absolute(key)?.starts_with(directory)
        {
            bail!(UsageError::for_argument("--key-file", &"the key must not be stored in the repository"));
        }
        let key = || {
            key_file.map(|path| if path.exists() { BackupKey::load(path) } else { BackupKey::create(path) }).transpose()
        };
        let name = Repository::init(location, key, print_warning).await?.location().to_string();
        let advice = key_file.map_or_else(
            || "it is not encrypted, so backups leave out tokens, access keys, issuers and trust rules".to_owned(),
            |path| format!("keep a copy of {} in a safe place; no backup can be read without it", path.display()),
        );
        self.print(
            &json!({ "repository": name, "encrypted": key_file.is_some() }),
            &format!("created repository {name}\n{advice}"),
        )
    }

    async fn recover(&self, location: Location) -> anyhow::Result<()> {
        let key = self.key_file.as_deref().map(BackupKey::load).transpose()?;
        let name = location.to_string();
        let backups = Repository::recover(location, key, print_warning).await?;
        let mut lines = vec![format!("recovered repository {name}; check that these backups are its own:")];
        lines.extend(backups.iter().map(|(id, cluster)| format!("backup {id} of cluster {cluster:.8}")));
        let backups = backups.iter().map(|(id, cluster)| json!({ "id": id.to_string(), "cluster": cluster }));
        let backups: Json = backups.collect();
        let json = json!({ "repository": name, "encrypted": self.key_file.is_some(), "backups": backups });
        self.print(&json, &lines.join("\n"))
    }

    async fn create(&self, client: &Client, limits: &LimitArgs, depth: VerifyDepth) -> anyhow::Result<()> {
        let repository = self.open().await?;
        let progress = Progress::default();
        let cluster = limits.apply(client, &progress);
        let backup =
            show_progress("backing up", &progress, quorate_backup::create(&cluster, &repository, depth)).await?;
        let recorded = cluster.record_backup(&repository, &backup).await;
        let dynamodb = match backup.dynamodb_tables().count() {
            0 => String::new(),
            tables => {
                let items = backup.dynamodb_tables().sum::<ItemCounts>().items;
                format!(", {} with {}", plural(tables, "DynamoDB table"), plural(items, "item"))
            }
        };
        let text = format!(
            "backup {}: {}, {}, {}, {}{dynamodb}; {} changed, {} deleted; {} uploaded\n{}",
            backup.id,
            plural(backup.tables().count(), "table"),
            plural(backup.tables().sum::<ItemCounts>().items, "item"),
            plural(backup.buckets().len(), "bucket"),
            plural(backup.buckets().sum::<ItemCounts>().items, "object"),
            backup.changed,
            backup.deleted,
            units::bytes(backup.uploaded_bytes),
            describe_snapshot(&backup),
        );
        let printed = self.print(&backup_json(&backup), &text);
        recorded.context("the backup is committed, but `quorate status` and the metrics do not show it")?;
        require_complete(&backup)?;
        if backup.snapshot.is_none() {
            bail!("backup {} is committed, but is not a snapshot; see the warning above, and repeat it", backup.id);
        }
        printed
    }

    async fn list(&self) -> anyhow::Result<()> {
        let repository = self.open().await?;
        let mut defects = Defects::default();
        let mut all = Vec::new();
        let mut rows = Vec::new();
        for backup in repository.backups(&mut defects).await? {
            all.push(backup_json(&backup));
            let age = quorate_client::wall_clock_now().as_millis().saturating_sub(backup.recovery_point().as_millis());
            let pause = backup.snapshot.as_ref().map(|snapshot| format!("{}ms", snapshot.pause_us.div_ceil(1_000)));
            rows.push([
                backup.id.to_string(),
                backup.cluster.chars().take(8).collect(),
                output::format_time(backup.recovery_point()),
                units::age(Duration::from_millis(age)),
                backup.tables().chain(backup.dynamodb_tables()).sum::<ItemCounts>().items.to_string(),
                backup.buckets().sum::<ItemCounts>().items.to_string(),
                units::bytes(backup.total().bytes),
                units::bytes(backup.uploaded_bytes),
                pause.unwrap_or_else(|| "-".to_owned()),
                notes(&backup).join("; "),
            ]);
        }
        let [id, cluster, point, notes] =
            ["BACKUP", "CLUSTER", "RECOVERY POINT", "NOTES"].map(|name| TableColumn::text(name, 0));
        let [age, items, objects, size, uploaded, pause] =
            ["AGE", "ITEMS", "OBJECTS", "SIZE", "UPLOADED", "PAUSE"].map(|name| TableColumn::number(name, 0));
        let columns = [id, cluster, point, age, items, objects, size, uploaded, pause, notes];
        let printed = self.print(&Json::Array(all), &render(&columns, rows));
        let remedy = "replace a corrupt file from a copy, or remove the backup with `quorate backup prune --remove`";
        require_intact(&defects, "some backups cannot be listed", remedy).and(printed)
    }

    async fn verify(&self, name: Option<BackupName>, depth: VerifyDepth) -> anyhow::Result<()> {
        let repository = self.open().await?;
        let progress = Progress::default();
        let only = match name {
            Some(name) => Some(name.resolve(&repository).await?),
            None => None,
        };
        let verify = quorate_backup::verify(&repository, only, depth, &progress);
        let (backups, defects) = show_progress("verifying", &progress, verify).await?;
        let mut ids: BTreeSet<_> = backups.iter().map(|backup| backup.id).chain(defects.backups()).collect();
        if ids.is_empty() {
            return Err(no_backup(&repository));
        }
        let incomplete = defects.backups();
        let passed = if depth == VerifyDepth::Data { "all data is intact" } else { "all files are present" };
        let line = |id| {
            let result = format!("backup {id}: {}", if incomplete.contains(id) { "INCOMPLETE" } else { passed });
            backups
                .iter()
                .filter(|backup| backup.id == *id)
                .flat_map(notes)
                .fold(result, |all, note| all + "; " + &note)
        };
        let text = ids.iter().map(line).collect::<Vec<_>>().join("\n");
        ids.retain(|id| !incomplete.contains(id));
        let not_snapshots = backups.iter().filter(|backup| backup.snapshot.is_none());
        let lacking_items = backups.iter().filter(|backup| !backup.missing.is_empty());
        let json = json!({
            "intact": ids_json(&ids),
            "incomplete": ids_json(&incomplete),
            "not_snapshots": ids_json(not_snapshots.map(|backup| &backup.id)),
            "lacking_items": ids_json(lacking_items.map(|backup| &backup.id)),
            "defects": defects_json(&defects),
        });
        let printed = self.print(&json, &text);
        let remedy = "replace these files from a copy, or create a new backup, which uploads their items again";
        require_intact(&defects, "verification failed", remedy).and(printed)
    }

    async fn prune(&self, args: &PruneArgs) -> anyhow::Result<()> {
        let repository = self.open().await?;
        let progress = Progress::default();
        let plan = PrunePlan::new(&repository, args.retention.get(), &args.remove, &progress);
        let plan = show_progress("checking", &progress, plan).await?;
        let progress = Progress::default();
        let sweep = async { if args.dry_run { plan.dry_run(&progress).await } else { plan.execute(&progress).await } };
        let stats = show_progress("pruning", &progress, sweep).await?;
        let [remove, keep, delete] =
            if args.dry_run { ["would remove", "would keep", "delete"] } else { ["removed", "kept", "deleted"] };
        let mut lines: Vec<_> = plan.removed().iter().map(|id| format!("{remove} backup {id}")).collect();
        let kept = plural(plan.kept().len(), "backup");
        let files = plural(stats.files, "file");
        lines.push(format!("{keep} {kept} and {delete} {files} ({})", units::bytes(stats.bytes)));
        let json = json!({
            "dry_run": args.dry_run,
            "kept": ids_json(&plan.kept()),
            "removed": ids_json(plan.removed()),
            "deleted_files": stats.files,
            "deleted_bytes": stats.bytes,
            "defects": defects_json(&stats.defects),
        });
        let printed = self.print(&json, &lines.join("\n"));
        let remedy = "replace these files from a copy, or give up the backups with --remove";
        let summary = match stats.files == 0 && plan.removed().is_empty() {
            true => "some backups are incomplete, and nothing was deleted",
            false => "some of the remaining backups are incomplete",
        };
        require_intact(&stats.defects, summary, remedy).and(printed)
    }
}

/// Returns a line with the instant, the pause and the absent nodes of a new backup.
fn describe_snapshot(backup: &BackupManifest) -> String {
    let Some(snapshot) = &backup.snapshot else {
        return "not a snapshot: its items are from different times, so it can have parts of transactions".to_owned();
    };
    let instant = output::format_time(snapshot.instant);
    let pause = Duration::from_micros(snapshot.pause_us).as_secs_f64() * 1e3;
    let absent =
        if snapshot.absent.is_empty() { String::new() } else { format!(", without {}", snapshot.absent.join(", ")) };
    format!("snapshot of {instant}, with a pause of {pause:.1} ms{absent}")
}

/// Fails with the names of the items that a new backup lacks.
fn require_complete(backup: &BackupManifest) -> anyhow::Result<()> {
    let MissingItems { count, listed, .. } = &backup.missing;
    if *count == 0 {
        return Ok(());
    }
    let describe = |MissingItem { collection, name, reason, last_backup }: &MissingItem| {
        let name = if name.is_empty() { "the definition" } else { name };
        let last = last_backup.map_or_else(|| "no backup has it".to_owned(), |id| format!("last in backup {id}"));
        format!("  {name} of {collection} ({last}): {reason}\n")
    };
    bail!(
        "backup {} is committed, but lacks {}:\n{}{}`prune` keeps the last backups that have them; check that all \
         nodes are up, and see `quorate cluster losses`",
        backup.id,
        plural(count, "unreadable item"),
        listed.iter().map(describe).collect::<String>(),
        if *count > listed.len() as u64 { "  and others\n" } else { "" },
    )
}

/// Shows a warning of a repository or an export.
pub(crate) fn print_warning(warning: &str) {
    output::print_stderr(&format!("warning: {warning}"));
}

fn no_backup(repository: &Repository) -> anyhow::Error {
    anyhow::anyhow!("{} has no finished backup; run `quorate backup create`", repository.location())
}

fn require_intact(defects: &Defects, summary: &str, remedy: &str) -> anyhow::Result<()> {
    if defects.is_empty() {
        return Ok(());
    }
    bail!(IncompleteBackups { ids: defects.backups(), message: format!("{summary}:\n{defects}{remedy}") })
}

/// Runs `work`, and shows its progress and its warnings on standard error.
async fn show_progress<T>(verb: &'static str, progress: &Progress, work: impl Future<Output = T>) -> T {
    let mut work = Box::pin(work);
    let mut reporter = ProgressReporter::for_bytes(verb);
    loop {
        let result = tokio::time::timeout(PROGRESS_INTERVAL, &mut work).await;
        for warning in progress.take_warnings() {
            reporter.println(&format!("warning: {warning}"));
        }
        if let Ok(result) = result {
            reporter.finish();
            return result;
        }
        if let (done, total @ 1..) = progress.bytes() {
            reporter.set_total(total);
            reporter.update(done, String::new);
        }
    }
}

fn render<const N: usize>(columns: &[TableColumn; N], rows: Vec<[String; N]>) -> String {
    let rows = rows.into_iter().map(|row| row.map(TableCell::new).into()).collect();
    TextTable::new(columns, rows).render(None, Colors::for_stdout()).0.join("\n")
}

/// Describes how a backup differs from a complete snapshot of all nodes.
fn notes(backup: &BackupManifest) -> Vec<String> {
    let mut notes = match &backup.snapshot {
        None => vec!["not a snapshot".to_owned()],
        Some(snapshot) if snapshot.absent.is_empty() => Vec::new(),
        Some(snapshot) => vec![format!("taken without {}", snapshot.absent.join(", "))],
    };
    if !backup.missing.is_empty() {
        notes.push(format!("lacks {}", plural(backup.missing.count, "unreadable item")));
    }
    notes
}

fn missing_json(items: &[MissingItem]) -> Json {
    let items = items.iter().map(|item| {
        let last_backup = item.last_backup.map(|id| id.to_string());
        json!({ "collection": item.collection, "name": item.name, "reason": item.reason, "last_backup": last_backup })
    });
    items.collect()
}

fn backup_json(backup: &BackupManifest) -> Json {
    json!({
        "id": backup.id.to_string(),
        "cluster": backup.cluster,
        "started": output::format_time(backup.started),
        "finished": output::format_time(backup.finished),
        "recovery_point": output::format_time(backup.recovery_point()),
        "snapshot": backup.snapshot.is_some(),
        "pause_us": backup.snapshot.as_ref().map(|snapshot| snapshot.pause_us),
        "absent_nodes": backup.snapshot.as_ref().map(|snapshot| &snapshot.absent),
        "missing": backup.missing.count,
        "missing_items": missing_json(&backup.missing.listed),
        "tables": backup.tables().count(),
        "items": backup.tables().sum::<ItemCounts>().items,
        "buckets": backup.buckets().len(),
        "objects": backup.buckets().sum::<ItemCounts>().items,
        "dynamodb_tables": backup.dynamodb_tables().count(),
        "dynamodb_items": backup.dynamodb_tables().sum::<ItemCounts>().items,
        "bytes": backup.total().bytes,
        "changed": backup.changed,
        "deleted": backup.deleted,
        "uploaded_bytes": backup.uploaded_bytes,
        "pending_hints": backup.pending_hints,
    })
}

fn ids_json<'a>(ids: impl IntoIterator<Item = &'a BackupId>) -> Json {
    ids.into_iter().map(BackupId::to_string).collect()
}

fn defects_json(defects: &Defects) -> Json {
    let files = defects.files();
    files
        .map(|(path, defect, ids)| json!({ "file": path, "defect": defect.to_string(), "backups": ids_json(ids) }))
        .collect()
}
