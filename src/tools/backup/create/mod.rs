//! Creates a backup.
//!
//! 1. Upload a marker, which protects the parent from `prune`.
//! 2. Read the table settings, the buckets, the DynamoDB catalog and the access policy.
//! 3. Bring the copy of each partition up to date (`partition`).
//! 4. Verify the files, read the new ones back, and upload the manifest.
//!
//! No file of a finished backup is changed or deleted, so an interruption cannot harm one. A backup that fails leaves
//! its marker, which lets the next one resume it. If the repository refuses a write, however, it may be full, and the
//! files of all interrupted backups are deleted instead.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_dynamodb::tables::{TableDefinition, TableStatus, list_definitions};
use quorate_model::objects::ObjectError;
use quorate_protocol::ring::Tables;
use quorate_protocol::types::{TableOwner, plural};
use xxhash_rust::xxh3::xxh3_64;

use crate::PARTITION_CONCURRENCY;
use crate::access::AccessSnapshot;
use crate::cluster::Cluster;
use crate::dynamodb::DynamoDbTables;
use crate::error::{BackupError, Defects, Result};
use crate::manifest::{BackupManifest, BucketSummary, ItemCounts};
use crate::memory::MemoryBudget;
use crate::progress::Progress;
use crate::prune::PrunePlan;
use crate::repository::{BackupId, FileRef, MarkerGuard, MarkerKind, Repository, manifest_path};
use crate::segment::IndexEntry;
use crate::verify::{VerifyDepth, verify, verify_manifests};

mod base;
mod fetch;
mod partition;
mod writer;

use base::Scrub;

/// The state that the partitions of a running backup share.
struct BackupJob<'a> {
    cluster: &'a Cluster<'a>,
    repository: &'a Repository,
    id: BackupId,
    parent: Option<BackupManifest>,
    /// The unfinished backups whose checkpoints may serve as a base.
    resumes: BTreeSet<BackupId>,
    scrub: Scrub,
    /// The table settings at the start.
    settings: Tables,
    /// Whether the client could read the DynamoDB catalog at the start. If not, its scans fail at any item of that API.
    has_read_catalog: bool,
    manifest: RefCell<BackupManifest>,
    /// The unusable files of the parent.
    defects: RefCell<Defects>,
}

/// Backs up a cluster, and commits the backup if it passes its verification.
///
/// All new files are read back. Of the reused ones, a seventh is read again, or all at [`VerifyDepth::Data`].
///
/// # Errors
/// After an error, the next call reuses the files that were uploaded, unless the repository has refused a write.
pub async fn create(cluster: &Cluster<'_>, repository: &Repository, depth: VerifyDepth) -> Result<BackupManifest> {
    let mut marker = None;
    let attempt = async {
        let (job, guard) = start(cluster, repository, depth).await?;
        let guard = marker.insert(guard);
        let manifest = job.run(depth).await?;
        guard.require_held().await?;
        repository.write_json(manifest_path(manifest.id), &manifest).await.map(|()| manifest)
    };
    let result: Result<_> = Box::pin(attempt).await;
    let may_be_full = result.as_ref().is_err_and(BackupError::is_failed_upload);
    if let Some(marker) = marker.filter(|_| result.is_ok() || may_be_full) {
        marker.release().await;
    }
    if may_be_full {
        cluster.progress.warn(match Box::pin(PrunePlan::reclaim(repository)).await {
            Ok(stats) => format!(
                "the repository may be full, so {} of unfinished backups were deleted; if the next backup does not \
                 fit either, add space or keep fewer backups",
                plural(stats.bytes, "byte")
            ),
            Err(error) => format!("the repository may be full, and unfinished backups could not be deleted: {error}"),
        });
    }
    result
}

/// Chooses the ID and the parent of a backup, and uploads its marker. `prune` explains the protocol.
async fn start<'a>(
    cluster: &'a Cluster<'a>,
    repository: &'a Repository,
    depth: VerifyDepth,
) -> Result<(BackupJob<'a>, MarkerGuard)> {
    let unfinished = async || {
        let markers = repository.markers().await?.0.into_iter();
        Ok::<_, BackupError>(markers.filter(|marker| marker.kind == MarkerKind::Backup))
    };
    loop {
        let names = repository.manifest_names().await?;
        let mut defects = Defects::default();
        let parent = repository.latest(&mut defects).await?;
        let parent_id = parent.as_ref().map(|parent| parent.id);
        let above = unfinished().await?.map(|marker| marker.id).max().max(parent_id);
        let id = BackupId::generate(cluster.client.now(), above).with_slot_after(parent_id);
        let marker = MarkerGuard::for_backup(repository, id, parent_id).await?;
        if repository.manifest_names().await? == names {
            let resumes = unfinished().await?.filter(|other| other.id < id && other.content.parent == parent_id);
            let mut job = BackupJob::new(cluster, repository, id, parent, depth);
            job.resumes = resumes.map(|other| other.id).collect();
            job.defects = defects.into();
            return Ok((job, marker));
        }
        marker.release().await;
    }
}

impl<'a> BackupJob<'a> {
    fn new(
        cluster: &'a Cluster<'a>,
        repository: &'a Repository,
        id: BackupId,
        parent: Option<BackupManifest>,
        depth: VerifyDepth,
    ) -> Self {
        let (cluster_id, order) = (cluster.client.view().cluster, cluster.client.scan_order());
        let source = format!("{:x} {:x} {}", cluster_id.as_u128(), order.hash_seed, order.partitions);
        let manifest = RefCell::new(BackupManifest {
            format: None,
            id,
            cluster: cluster_id.to_string(),
            started: cluster.client.now(),
            finished: cluster.client.now(),
            pending_hints: 0,
            changed: 0,
            deleted: 0,
            uploaded_bytes: 0,
            tables: [].into(),
            unlisted: None,
            buckets: [].into(),
            dynamodb_tables: DynamoDbTables::default(),
            access: None,
            source: xxh3_64(source.as_bytes()),
            partitions: cluster.partitions().map(|_| None).collect(),
        });
        let scrub = Scrub { share_of: (depth == VerifyDepth::Files).then_some(id), memory: MemoryBudget::new() };
        let (resumes, settings, defects) = Default::default();
        Self { cluster, repository, id, parent, resumes, scrub, settings, has_read_catalog: false, manifest, defects }
    }

    fn parent_id(&self) -> Option<BackupId> {
        self.parent.as_ref().map(|parent| parent.id)
    }

    async fn run(mut self, depth: VerifyDepth) -> Result<BackupManifest> {
        self.settings = self.copy_settings().await?;
        let dynamodb_tables = self.select_dynamodb_tables().await?;
        let partitions = stream::iter(self.cluster.partitions()).map(Ok);
        let copy = partitions.try_for_each_concurrent(PARTITION_CONCURRENCY, |it| partition::back_up(&self, it));
        tokio::try_join!(self.count_hints(), self.estimate_size(), self.copy_access(), copy)?;
        // Tables and buckets that were created in the meantime may have items in the backup.
        self.copy_settings().await?;
        self.save_dynamodb_tables(dynamodb_tables).await?;
        self.manifest.get_mut().set_format();
        self.report_defects().await?;
        let parent = self.parent_id();
        let is_new = |_, file: &FileRef| Some(file.backup) > parent;
        let manifest = [self.manifest.into_inner()];
        let defects = verify_manifests(self.repository, &manifest, depth, &is_new, &Progress::default()).await?;
        if !defects.is_empty() {
            return Err(BackupError::Refused(format!(
                "the backup failed its verification and was not committed:\n{defects}check the storage, and run the \
                 command again to upload their items anew"
            )));
        }
        let [manifest] = manifest;
        Ok(BackupManifest { finished: self.cluster.client.now(), ..manifest })
    }

    /// Adds the table settings and the buckets to the manifest.
    async fn copy_settings(&self) -> Result<Tables> {
        let (cluster, client) = (self.cluster, self.cluster.client);
        let tables = cluster.retry(async || Ok(client.tables().all().await?)).await?;
        let buckets = cluster.retry(async || Ok(client.objects().buckets().await?)).await?;
        let mut configs = BTreeMap::new();
        for bucket in cluster.retry(async || Ok(client.objects().configured_buckets().await?)).await? {
            match cluster.retry(async || Ok(client.objects().bucket_config(&bucket).await?)).await {
                Err(BackupError::Object(ObjectError::NoSuchBucket(_))) => {}
                found => drop(configs.insert(bucket, found?.1)),
            }
        }
        let mut manifest = self.manifest.borrow_mut();
        for (name, _, settings) in tables.iter() {
            if TableOwner::of(name.as_bytes()) == TableOwner::Application {
                manifest.tables.entry(name.to_owned()).or_default().set_settings(*settings);
            }
        }
        let summaries = buckets.into_iter().map(|bucket| {
            let config = configs.remove(&bucket.name);
            (bucket.name, BucketSummary { created: bucket.created, config, counts: ItemCounts::default() })
        });
        let omitted = manifest.add_buckets(summaries.collect());
        if let Some(first) = omitted.first() {
            cluster.progress.warn(format!(
                "the backup has the objects of {} such as {first}, but no room for their configurations and creation \
                 times; delete unused buckets, or shorten the largest configurations",
                plural(omitted.len(), "bucket")
            ));
        }
        Ok(tables)
    }

    async fn list_dynamodb_tables(&self) -> Result<Vec<TableDefinition>> {
        let store = self.cluster.client.model_store();
        self.cluster.retry(async || Ok(list_definitions(&store).await?)).await
    }

    /// Adds the active DynamoDB tables to the manifest, so that their items are copied.
    async fn select_dynamodb_tables(&mut self) -> Result<Vec<TableDefinition>> {
        let mut tables = match self.list_dynamodb_tables().await {
            Err(error) if error.is_access_denied() => return Ok(Vec::new()),
            tables => tables?,
        };
        for TableDefinition { name, .. } in tables.extract_if(.., |table| table.status != TableStatus::Active) {
            self.cluster.progress.warn(format!("DynamoDB table {name} is left out, because it is being restored"));
        }
        self.manifest.get_mut().dynamodb_tables = DynamoDbTables::new(&tables);
        self.has_read_catalog = true;
        Ok(tables)
    }

    /// Saves the definitions of the `selected` tables that still exist.
    async fn save_dynamodb_tables(&mut self, selected: Vec<TableDefinition>) -> Result<()> {
        if selected.is_empty() {
            return Ok(());
        }
        let current = self.list_dynamodb_tables().await?;
        let ids: BTreeSet<_> = current.iter().map(|table| table.id.as_u128()).collect();
        for TableDefinition { name, .. } in selected.into_iter().filter(|table| !ids.contains(&table.id.as_u128())) {
            self.cluster.progress.warn(format!("DynamoDB table {name} is left out, because it was deleted meanwhile"));
        }
        let manifest = self.manifest.get_mut();
        let directory = self.repository.partition(manifest.source, manifest.definitions_directory());
        manifest.dynamodb_tables.save(&directory, self.id, current).await?;
        Ok(())
    }

    async fn copy_access(&self) -> Result<()> {
        let Cluster { client, progress, .. } = self.cluster;
        let access = match self.cluster.retry(async || Ok(client.policy_session().await?)).await {
            Err(BackupError::Client(error)) if error.is_access_denied() => {
                progress.warn("grants and credentials are left out; they need an administrator certificate".to_owned());
                return Ok(());
            }
            session => {
                let session = session?;
                let mut access = AccessSnapshot::of(session.policy());
                access.settings =
                    (!session.settings().is_empty()).then(|| (session.replicas(), session.settings().values()));
                access
            }
        };
        let access = if self.repository.is_encrypted() { access } else { access.without_credentials() };
        if access.omitted_credentials > 0 {
            progress.warn("tokens and access keys are left out, because the repository is not encrypted".to_owned());
        }
        self.manifest.borrow_mut().access = Some(access);
        Ok(())
    }

    async fn count_hints(&self) -> Result<()> {
        if let hints @ 1.. = self.cluster.client.pending_hints().await {
            self.manifest.borrow_mut().pending_hints = hints;
            self.cluster.progress.warn(format!(
                "fallback nodes hold {}; the backup may lack writes that have not reached a quorum of their owners",
                plural(hints, "hint")
            ));
        }
        Ok(())
    }

    async fn estimate_size(&self) -> Result<()> {
        let usage = self.cluster.client.tables().usage().await;
        self.cluster.progress.set_total(usage.tables.values().chain([&usage.other]).map(|it| it.bytes).sum());
        Ok(())
    }

    /// Warns of the parent's unusable files, and names all backups that they affect.
    async fn report_defects(&self) -> Result<()> {
        let mut defects = self.defects.take();
        if !defects.is_empty() {
            defects.merge(&verify(self.repository, None, VerifyDepth::Files, &Progress::default()).await?.1);
            self.cluster.progress.warn(format!(
                "earlier backups are incomplete:\n{defects}the new backup does not need these files, because it has \
                 uploaded their items again"
            ));
        }
        Ok(())
    }

    /// Adds an entry of the new backup to the counts of its table or bucket.
    fn count(&self, entry: &IndexEntry) {
        self.manifest.borrow_mut().count(entry);
    }
}
