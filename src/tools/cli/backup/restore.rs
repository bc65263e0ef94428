//! `quorate backup restore`.

use anyhow::{Context as _, bail};
use clap::{Args, ValueEnum};
use quorate_backup::{
    BackupId, Collection, Defects, DynamoDbName, ExistingPolicy, MarkerGuard, Progress, Repository, RestoreOptions,
    RestorePlan, RestoreStats, RestoreTarget, Selection, TightQuota, describe_credential,
};
use quorate_client::Client;
use quorate_model::objects::BucketName;
use quorate_protocol::access::QuotaSubject;
use quorate_protocol::types::TableName;
use serde_json::{Value as Json, json};

use super::before::PastTime;
use super::{
    BackupArgs, BackupName, LimitArgs, defects_json, missing_json, print_warning, render, require_intact, show_progress,
};
use crate::address::{from_base64, invalid_base64, parse_table_name};
use crate::confirm::confirm;
use crate::exit_code::UsageError;
use crate::import::RestoreWarnings;
use crate::tables::describe_settings;
use crate::text_table::TableColumn;
use crate::{output, units};

/// Restore a backup, or one of its tables, buckets or keys.
///
/// The cluster may have any size and partition count. The command shows a plan and asks before it writes. It refuses
/// tables and buckets that have data unless --existing is given, and never touches those that the backup lacks.
///
/// A full restore needs an administrator's profile, and also adds the grants and credentials. For one table, admin
/// access to it is enough.
///
/// A DynamoDB table is always restored as a new table, so its name must be free. It is CREATING until it has all of its
/// items. Its indexes are then rebuilt. This needs admin access to dynamodb:*.
#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is an independent flag")]
pub(super) struct RestoreArgs {
    /// Backup ID, or `latest`.
    #[arg(required_unless_present = "before")]
    backup: Option<BackupName>,
    /// Use the newest backup from before this time: 2027-01-04T14:05Z, 14:05Z or 14:05:30+02:00 for today, or an age
    /// such as 20m.
    #[arg(long, value_name = "TIME", conflicts_with = "backup")]
    before: Option<PastTime>,
    /// Restore only this table.
    #[arg(long, group = "only", value_parser = parse_table_name)]
    table: Option<TableName>,
    /// Restore only this bucket.
    #[arg(long, group = "only", value_parser = BucketName::new)]
    bucket: Option<BucketName>,
    /// Restore only this table of the DynamoDB API.
    #[arg(long, group = "only", value_name = "NAME")]
    #[arg(conflicts_with_all = ["key", "existing", "delete_others"])]
    dynamodb_table: Option<DynamoDbName>,
    /// Restore only the items of this key in the table, or this object in the bucket.
    #[arg(long, requires = "only", allow_hyphen_values = true)]
    key: Option<String>,
    /// Decode --key from base64.
    #[arg(long, requires = "key")]
    base64: bool,
    /// Restore into the table or bucket with this name.
    #[arg(long = "as", requires = "only", value_name = "NAME")]
    new_name: Option<String>,
    /// Action for items and objects that the cluster already has.
    #[arg(long, value_name = "ACTION")]
    existing: Option<ExistingAction>,
    /// Delete everything in the restored tables and buckets (or under --key) that the backup does not have, even if it
    /// is written during the restore.
    #[arg(long, requires = "existing")]
    delete_others: bool,
    /// Continue an interrupted restore. What it has written is compared instead of written again.
    #[arg(long)]
    resume: bool,
    /// Restore the intact part of a backup that has unusable files. The command still fails.
    #[arg(long, conflicts_with = "delete_others")]
    partial: bool,
    /// Restore all saved configuration exactly: that of buckets, the TTL and streams of DynamoDB tables, and the
    /// cluster settings. It can publish or expire data, and weaken guarantees. The command then waits for the indexes.
    ///
    /// By default, a bucket that has a configuration keeps it. Any other stays private, and gets the saved CORS rules
    /// and TLS statements, and a disabled copy of the saved lifecycle rules. TTLs and streams are off, and only safer
    /// settings are stored.
    #[arg(long, conflicts_with_all = ["table", "key", "new_name"])]
    exact_bucket_config: bool,
    /// Show the plan, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    limits: LimitArgs,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum ExistingAction {
    /// Keep them, and also the writes and deletes that are made during the restore.
    Skip,
    /// Replace them, and the settings of their table, with those in the backup. Locks are kept. A versioned
    /// object gets another version, and loses none.
    Replace,
}

/// The context of an error that occurred after the restore had begun to write.
#[derive(Debug)]
struct Interrupted(BackupId);

impl std::fmt::Display for Interrupted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the restore is incomplete; repeat the command with --resume and the ID {}", self.0)
    }
}

impl RestoreArgs {
    pub(super) fn validate(&self) -> Result<RestoreOptions, UsageError> {
        if self.resume && self.before.is_some() {
            let reason = "it may select another backup by now; with --resume, pass the ID that the plan has shown";
            return Err(UsageError::for_argument("--before", &reason));
        }
        let source = self.table.clone().map(Collection::Table).or_else(|| self.bucket.clone().map(Collection::Bucket));
        let source = source.or_else(|| self.dynamodb_table.clone().map(Collection::DynamoDb));
        let existing = match (self.existing, self.resume) {
            (None, false) => ExistingPolicy::Refuse,
            (None, true) | (Some(ExistingAction::Skip), _) => ExistingPolicy::Skip,
            (Some(ExistingAction::Replace), false) => ExistingPolicy::Replace,
            (Some(ExistingAction::Replace), true) => ExistingPolicy::ReplaceDifferent,
        };
        let selection = source.map(|source| self.select(source)).transpose()?;
        Ok(RestoreOptions {
            selection,
            existing,
            delete_others: self.delete_others,
            partial: self.partial,
            exact_bucket_config: self.exact_bucket_config,
        })
    }

    fn select(&self, source: Collection) -> Result<Selection, UsageError> {
        let target = match (&self.new_name, &source) {
            (None, _) => Ok(source.clone()),
            (Some(name), Collection::Table(_)) => parse_table_name(name).map(Collection::Table),
            (Some(name), Collection::Bucket(_)) => {
                BucketName::new(name).map(Collection::Bucket).map_err(|error| error.to_string())
            }
            (Some(name), Collection::DynamoDb(_)) => {
                name.parse().map(Collection::DynamoDb).map_err(|error| error.message)
            }
        };
        let key = match &self.key {
            Some(text) if self.base64 => Some(from_base64(text).ok_or_else(|| invalid_base64("--key", text))?),
            text => text.clone().map(Into::into),
        };
        Ok(Selection { source, target: target.map_err(|reason| UsageError::for_argument("--as", &reason))?, key })
    }

    pub(super) async fn run(&self, args: &BackupArgs, options: RestoreOptions, client: &Client) -> anyhow::Result<()> {
        let repository = args.open().await?;
        let id = match self.before {
            Some(time) => time.select_backup(&repository, client.now()).await?,
            None => self.backup.expect("clap requires a backup or --before").resolve(&repository).await?,
        };
        // The schedule may since have saved the cluster in its half-restored state.
        if self.resume && matches!(self.backup, Some(BackupName::Latest)) {
            let begun = repository.restored_backups().await?;
            if let Some(other) = begun.last().filter(|_| !begun.contains(&id)) {
                bail!(
                    "the interrupted restore is of backup {other}, but `latest` is now {id}; nothing was changed; pass \
                     the ID of the one that you mean"
                );
            }
        }
        let progress = Progress::default();
        let marker = show_progress("planning", &progress, MarkerGuard::for_restore(&repository, id, &progress)).await;
        let result = self.restore(args, options, client, repository, id).await;
        // The marker of an interrupted restore stays, so that `--resume` still finds the backup.
        if !result.as_ref().is_err_and(anyhow::Error::is::<Interrupted>) {
            marker.release().await;
        }
        result
    }

    async fn restore(
        &self,
        args: &BackupArgs,
        options: RestoreOptions,
        client: &Client,
        repository: Repository,
        id: BackupId,
    ) -> anyhow::Result<()> {
        let progress = Progress::default();
        let mut defects = Defects::default();
        let Some(backup) = repository.manifest(id, &mut defects).await? else {
            bail!("nothing was restored:\n{defects}choose a backup that `quorate backup list` shows");
        };
        let from = backup.cluster.clone();
        let into = client.view().cluster.to_string();
        let cluster = self.limits.apply(client, &progress);
        let effect = describe_effect(&options);
        let plan =
            show_progress("planning", &progress, RestorePlan::new(&cluster, &repository, backup, options)).await?;
        for quota in plan.tight_quotas() {
            print_warning(&describe_quota(quota));
        }
        let text = format!("restoring backup {id} of cluster {from:.8} into cluster {into:.8}\n{}", plan_text(&plan));
        if self.dry_run {
            return args.print(&plan_json(&plan), &format!("{text}\n{effect}"));
        }
        output::print_stderr(&text);
        // The connections must be served while the prompt waits.
        let yes = self.yes;
        if !tokio::task::spawn_blocking(move || confirm(&effect, yes)).await?? {
            bail!("canceled; nothing was changed");
        }
        show_progress("planning", &progress, plan.revalidate()).await?;
        let result = show_progress("restoring", &progress, plan.execute()).await;
        let (stats, defects) = result.context(Interrupted(id))?;
        let RestoreStats { restored, unchanged, skipped, expired, deleted, concurrent, locks, adjusted_times } = stats;
        RestoreWarnings { concurrent, locks, adjusted_times }.print();
        let mut json = json!(stats);
        (json["id"], json["defects"]) = (id.to_string().into(), defects_json(&defects));
        let text = format!(
            "{restored} restored, {unchanged} unchanged, {skipped} skipped, {expired} expired, {deleted} deleted"
        );
        let printed = args.print(&json, &text);
        let remedy = "everything else was restored; `quorate backup verify --read-data` shows which backups are intact";
        require_intact(&defects, "the restore is incomplete", remedy).and(printed)
    }
}

fn describe_effect(options: &RestoreOptions) -> String {
    let existing = if options.existing.replaces() { "OVERWRITES existing data" } else { "adds the missing data" };
    let others = if options.delete_others { ", and DELETES what the backup does not have" } else { "" };
    format!("the restore {existing}{others}")
}

fn describe_quota(TightQuota { subject, limit, usage }: &TightQuota) -> String {
    // The shell must not expand a pattern.
    let argument =
        if matches!(subject, QuotaSubject::BucketPattern(_)) { format!("'{subject}'") } else { subject.to_string() };
    format!(
        "{subject} will have up to about {}, and its quota refuses writes beyond {}; raise it with `quorate quota set \
         {argument} SIZE`",
        units::bytes(*usage),
        units::bytes(*limit)
    )
}

fn new_settings(collection: &Collection, target: &RestoreTarget) -> Option<String> {
    match collection {
        Collection::Table(table) => Some(describe_settings(table, &target.new_settings?)),
        Collection::Bucket(_) => {
            let versioning = target.enables_versioning.then(|| "versioning=enabled".to_owned());
            let settings: Vec<_> =
                versioning.into_iter().chain(target.new_config.as_ref().map(ToString::to_string)).collect();
            (!settings.is_empty()).then(|| settings.join(" "))
        }
        Collection::DynamoDb(_) => None,
    }
}

fn plan_text(plan: &RestorePlan<'_>) -> String {
    let [name, settings] = ["TARGET", "NEW SETTINGS"].map(|name| TableColumn::text(name, 0));
    let [items, size, existing] = ["IN BACKUP", "SIZE", "IN CLUSTER"].map(|name| TableColumn::number(name, 0));
    let rows = plan.targets().iter().map(|(name, target)| {
        let counts = target.counts;
        let settings = new_settings(name, target).unwrap_or_else(|| "-".to_owned());
        [name.to_string(), counts.items.to_string(), units::bytes(counts.bytes), target.existing.to_string(), settings]
    });
    let table = render(&[name, items, size, existing, settings], rows.collect());
    let consistency = match &plan.backup().snapshot {
        Some(snapshot) => format!("the backup is a snapshot of {}", output::format_time(snapshot.instant)),
        None => format!(
            "the backup is not a snapshot: its items are from different times before {}, so it can hold part of a \
             transaction",
            output::format_time(plan.backup().recovery_point())
        ),
    };
    access_additions(plan).iter().fold(consistency + "\n" + &table, |text, addition| text + "\nadd " + addition)
}

fn access_additions(plan: &RestorePlan<'_>) -> Vec<String> {
    let policy = plan.access_additions();
    let grants = policy.grants().map(|(principal, pattern, level)| format!("grant {principal} {level} {pattern}"));
    let credentials = policy.credentials().map(|(id, credential)| describe_credential(id, credential));
    let revoked =
        policy.revoked_certificates().iter().map(|(identity, _)| format!("revocation of {}", identity.escape_debug()));
    let quotas = policy.quotas().limits().map(|(subject, limit)| format!("quota {subject} {}={limit}", subject.unit()));
    let settings =
        plan.new_cluster_settings().into_iter().map(|(name, value)| format!("setting {name}={}", name.format(value)));
    grants.chain(quotas).chain(settings).chain(credentials).chain(revoked).collect()
}

fn plan_json(plan: &RestorePlan<'_>) -> Json {
    let targets = plan.targets().iter().map(|(collection, target)| {
        let (kind, name) = match collection {
            Collection::Table(table) => ("table", table.as_str()),
            Collection::Bucket(bucket) => ("bucket", bucket.as_str()),
            Collection::DynamoDb(name) => ("dynamodb_table", name.as_str()),
        };
        json!({
            kind: name,
            "items": target.counts.items,
            "bytes": target.counts.bytes,
            "existing": target.existing,
            "new_settings": new_settings(collection, target),
        })
    });
    let quotas = plan.tight_quotas().iter().map(|TightQuota { subject, limit, usage }| {
        json!({ "subject": subject.to_string(), "limit": limit, "estimated_usage": usage })
    });
    let backup = plan.backup();
    json!({
        "dry_run": true,
        "id": backup.id.to_string(),
        "snapshot": backup.snapshot.is_some(),
        "recovery_point": output::format_time(backup.recovery_point()),
        "missing_items": missing_json(plan.missing()),
        "missing_unlisted": backup.missing.count.saturating_sub(backup.missing.listed.len() as u64),
        "targets": targets.collect::<Json>(),
        "access_additions": access_additions(plan),
        "tight_quotas": quotas.collect::<Json>(),
    })
}
