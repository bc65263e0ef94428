//! Creates a backup.
//!
//! 1. Upload a marker, which protects the parent from `prune`, and choose the checkpoints to resume.
//! 2. Read the table settings and the access policy, and take a snapshot.
//! 3. Read the buckets, the DynamoDB catalog and the committed transactions from it.
//! 4. Bring the copy of each partition up to date (`partition`).
//! 5. Verify the files, read the new ones back, and upload the manifest.
//!
//! If the snapshot is lost, all steps start over as another backup, which resumes this one. Without a snapshot, the
//! backup reads live data.
//!
//! No file of a finished backup is changed or deleted, so an interruption cannot harm one. A backup that fails leaves
//! its marker, which lets the next one resume it. Only if the repository says that it has no space are the files of
//! all interrupted backups deleted instead.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::{Snapshot, TableName};
use quorate_dynamodb::CommittedTransactions;
use quorate_dynamodb::tables::{TableDefinition, TableStatus, list_table_names, read_definition};
use quorate_model::objects::{ListedBucket, ObjectError};
use quorate_protocol::ring::Tables;
use quorate_protocol::settings::KEYWORD;
use quorate_protocol::types::{TableOwner, plural};
use quorate_protocol::wire::SnapshotClass;
use xxhash_rust::xxh3::xxh3_64;

use crate::PARTITION_CONCURRENCY;
use crate::access::AccessSnapshot;
use crate::cluster::{Cluster, REQUEST_CONCURRENCY};
use crate::dynamodb::DynamoDbTables;
use crate::error::{BackupError, Defects, Result};
use crate::manifest::{BackupManifest, BucketSummary, ItemCounts, MANIFEST_FORMAT, MissingItems, SnapshotSummary};
use crate::memory::MemoryBudget;
use crate::progress::Progress;
use crate::prune::PrunePlan;
use crate::repository::{BackupId, FileKind, FileRef, MarkerGuard, MarkerKind, Repository};
use crate::restore::{Collection, DynamoDbName};
use crate::segment::IndexEntry;
use crate::verify::{VerifyDepth, verify, verify_manifests};

mod base;
mod fetch;
mod missing;
mod object;
mod partition;
mod source;
mod writer;

use base::Scrub;
use missing::{DamageReport, Presence};
use source::Source;

/// The number of lost snapshots after which a backup reads live data.
const SNAPSHOTS_MAX: usize = 10;

/// The state that the partitions of a running backup share.
struct BackupJob<'a> {
    cluster: &'a Cluster<'a>,
    repository: &'a Repository,
    id: BackupId,
    parent: Option<BackupManifest>,
    /// The newest checkpoint that an unfinished backup had in each partition before the snapshot.
    checkpoints: BTreeMap<usize, FileRef>,
    scrub: Scrub,
    /// The table settings at the start.
    settings: Tables,
    /// Whether the client could read the DynamoDB catalog at the start. If not, its scans fail at any item of that API.
    has_read_catalog: bool,
    /// The DynamoDB tables that are copied, by their internal tables.
    dynamodb_names: BTreeMap<TableName, DynamoDbName>,
    damage: RefCell<DamageReport>,
    manifest: RefCell<BackupManifest>,
    /// The unusable files of the parent.
    defects: RefCell<Defects>,
}

/// Backs up a cluster, and commits the backup if it passes its verification.
///
/// All new files are read back. Of the reused ones, a week's backups read all again. So does one at
/// [`VerifyDepth::Data`].
///
/// The result is no snapshot if none could be taken, and lacks the items that are unreadable. The manifest shows both.
///
/// # Errors
/// After an error, the next call reuses the files that were uploaded, unless the repository was full.
pub async fn create(cluster: &Cluster<'_>, repository: &Repository, depth: VerifyDepth) -> Result<BackupManifest> {
    let mut markers = Vec::new();
    let attempt = async {
        let mut snapshots_left = SNAPSHOTS_MAX;
        loop {
            let (mut job, marker) = start(cluster, repository, depth).await?;
            markers.push(marker);
            let snapshot = if snapshots_left > 0 { job.take_snapshot().await? } else { None };
            let copied = job.copy(snapshot.as_ref()).await;
            if let Some(snapshot) = snapshot {
                snapshot.release().await;
            }
            match copied {
                Ok(()) => {
                    let manifest = job.finish(depth).await?;
                    markers[markers.len() - 1].require_held().await?;
                    return repository.commit(&manifest).await.map(|()| manifest);
                }
                Err(BackupError::SnapshotLost(error)) => {
                    snapshots_left -= 1;
                    let next = if snapshots_left > 0 { "taking another" } else { "copying live data instead" };
                    cluster.progress.warn(format!("lost the snapshot: {error}; {next}"));
                }
                Err(BackupError::Unreadable(error)) if snapshots_left > 0 => {
                    snapshots_left = 0;
                    cluster.progress.warn(format!("cannot use the snapshot: {error}; copying live data instead"));
                }
                Err(error) => return Err(error),
            }
        }
    };
    let result: Result<_> = Box::pin(attempt).await;
    let is_full = result.as_ref().is_err_and(BackupError::is_repository_full);
    if result.is_ok() || is_full {
        for marker in markers {
            marker.release().await;
        }
    }
    if is_full {
        cluster.progress.warn(match Box::pin(PrunePlan::reclaim(repository)).await {
            Ok(stats) => format!(
                "the repository is full, so {} of unfinished backups were deleted; if the next backup does not \
                 fit either, add space or keep fewer backups",
                plural(stats.bytes, "byte")
            ),
            Err(error) => format!("the repository is full, and unfinished backups could not be deleted: {error}"),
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
        let markers = repository.markers().await?.authentic.into_iter();
        Ok::<_, BackupError>(markers.filter(|marker| marker.kind == MarkerKind::Backup))
    };
    loop {
        let names = repository.manifest_names().await?;
        let mut defects = Defects::default();
        let parent = repository.latest(&mut defects).await?;
        let parent_id = parent.as_ref().map(|parent| parent.id);
        let above = unfinished().await?.map(|marker| marker.id).max().max(parent_id);
        let now = cluster.client.now();
        let id = BackupId::generate(now, above);
        let id = parent.as_ref().map_or(id, |parent| id.with_slot_after(parent.id, parent.started, now));
        let marker = MarkerGuard::for_backup(repository, id, parent_id).await?;
        if repository.manifest_names().await? == names {
            let resumes = unfinished().await?.filter(|other| other.id < id && other.content.parent == parent_id);
            let mut job = BackupJob::new(cluster, repository, id, parent, depth);
            job.find_checkpoints(&resumes.map(|other| other.id).collect()).await?;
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
        let cluster_id = cluster.client.view().cluster;
        let order = cluster.client.scan_order();
        let source = format!("{:x} {:x} {}", cluster_id.as_u128(), order.hash_seed, order.partitions);
        let manifest = RefCell::new(BackupManifest {
            format: Some(MANIFEST_FORMAT),
            id,
            cluster: cluster_id.to_string(),
            started: cluster.client.now(),
            finished: cluster.client.now(),
            snapshot: None,
            missing: MissingItems::default(),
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
        let scrub = Scrub {
            share_of: (depth == VerifyDepth::Files).then_some(id),
            parent: parent.as_ref().map(|parent| parent.id),
            memory: MemoryBudget::new(),
        };
        Self {
            cluster,
            repository,
            id,
            parent,
            checkpoints: BTreeMap::new(),
            scrub,
            settings: Tables::default(),
            has_read_catalog: false,
            dynamodb_names: BTreeMap::new(),
            damage: RefCell::default(),
            manifest,
            defects: RefCell::default(),
        }
    }

    fn parent_id(&self) -> Option<BackupId> {
        self.parent.as_ref().map(|parent| parent.id)
    }

    /// Chooses the checkpoints among those of `resumes`. A later one could have values from after the instant.
    async fn find_checkpoints(&mut self, resumes: &BTreeSet<BackupId>) -> Result<()> {
        if resumes.is_empty() {
            return Ok(());
        }
        let source = self.manifest.get_mut().source;
        let find = async |partition: usize| {
            let directory = self.repository.partition(source, partition);
            let is_checkpoint = |file: &FileRef| file.kind == FileKind::Partition && resumes.contains(&file.backup);
            let mut file = None;
            // One listing that lacks the checkpoint must not cost the uploaded files.
            for _ in 0..2 {
                file = file.max(directory.list().await?.files().map(|(file, _)| file).rfind(is_checkpoint));
            }
            Ok::<_, BackupError>(file.map(|file| (partition, file)))
        };
        let partitions = stream::iter(self.cluster.partitions()).map(|partition| find(partition.as_index()));
        let found: Vec<_> = partitions.buffer_unordered(PARTITION_CONCURRENCY).try_collect().await?;
        self.checkpoints = found.into_iter().flatten().collect();
        Ok(())
    }

    /// Takes a snapshot, or warns that none could be taken.
    async fn take_snapshot(&mut self) -> Result<Option<Snapshot>> {
        let cluster = self.cluster;
        let mut attempts = 0;
        let take = cluster.retry(async || {
            // These spread by gossip. Read later, they could show a mistake that the snapshot precedes.
            self.copy_settings().await?;
            let is_admin = self.manifest.get_mut().access.is_some();
            let class = if is_admin { SnapshotClass::Admin } else { SnapshotClass::Reader };
            attempts += 1;
            Ok(cluster.client.take_snapshot(class, attempts - 1).await?)
        });
        match take.await {
            Err(error) if attempts > 0 && !error.is_access_denied() => {
                cluster.progress.warn(format!("cannot take a snapshot: {error}; copying live data instead"));
                Ok(None)
            }
            snapshot => snapshot.map(Some),
        }
    }

    /// Copies all data into the manifest. Fails with [`BackupError::Unreadable`] for the record of a transaction.
    async fn copy(&mut self, snapshot: Option<&Snapshot>) -> Result<()> {
        // A loss that the previous backup has already waited for must not delay every later one.
        let has_known_loss = self.parent.as_ref().is_some_and(|parent| !parent.missing.is_empty());
        let grace = if has_known_loss { Duration::ZERO } else { self.cluster.retry_for };
        let mut source = Source::new(self.cluster, snapshot, grace);
        self.cluster.progress.restart();
        if let Some(snapshot) = snapshot {
            let taken = snapshot.reader().snapshot();
            self.manifest.get_mut().snapshot = Some(SnapshotSummary {
                instant: snapshot.reader().instant(),
                pause_us: taken.pause.as_micros().try_into().unwrap_or(u64::MAX),
                absent: taken.absent.clone(),
            });
        } else {
            self.copy_settings().await?;
        }
        let dynamodb_tables = self.select_dynamodb_tables(&source).await?;
        if snapshot.is_some() && !dynamodb_tables.is_empty() {
            let read = source.read_item(async |reader| Ok(CommittedTransactions::read(&reader.store).await?));
            source.transactions = read.await?;
        }
        let partitions = stream::iter(self.cluster.partitions()).map(Ok);
        let copy = partitions
            .try_for_each_concurrent(PARTITION_CONCURRENCY, |partition| partition::back_up(self, &source, partition));
        tokio::try_join!(self.count_hints(), self.estimate_size(), copy)?;
        if snapshot.is_none() {
            // Tables that were created in the meantime may have items in the backup.
            self.copy_table_settings().await?;
        }
        self.copy_buckets(&source).await?;
        self.save_dynamodb_tables(&source, dynamodb_tables).await
    }

    /// Completes and verifies the manifest.
    async fn finish(mut self, depth: VerifyDepth) -> Result<BackupManifest> {
        self.list_missing().await?;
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
        Ok(BackupManifest { format: Some(manifest.lowest_format()), finished: self.cluster.client.now(), ..manifest })
    }

    /// Adds the table settings and the access policy to the manifest.
    async fn copy_settings(&mut self) -> Result<()> {
        (self.settings, ()) = tokio::try_join!(self.copy_table_settings(), self.copy_access())?;
        Ok(())
    }

    async fn copy_table_settings(&self) -> Result<Tables> {
        let tables = self.cluster.retry(async || Ok(self.cluster.client.tables().all().await?)).await?;
        let mut manifest = self.manifest.borrow_mut();
        for (name, _, settings) in tables.iter() {
            if TableOwner::of(name.as_bytes()) == TableOwner::Application {
                manifest.tables.entry(name.to_owned()).or_default().set_settings(*settings);
            }
        }
        Ok(tables)
    }

    /// Adds the buckets with their configurations to the manifest.
    async fn copy_buckets(&self, source: &Source<'_>) -> Result<()> {
        let Source { cluster, objects, .. } = source;
        let mut unreadable = BTreeMap::new();
        let buckets = match source.read_item(async |reader| Ok(reader.objects.buckets().await?)).await {
            Err(BackupError::Unreadable(_)) => {
                let (buckets, skipped) = source.retry(async || Ok(objects.readable_buckets().await?)).await?;
                unreadable.extend(skipped.into_iter().map(|(name, error)| (name, error.into())));
                buckets
            }
            buckets => buckets?,
        };
        let mut configs = BTreeMap::new();
        for bucket in source.retry(async || Ok(objects.configured_buckets().await?)).await? {
            match source.read_item(async |reader| Ok(reader.objects.bucket_config(&bucket).await?)).await {
                Err(BackupError::Object(ObjectError::NoSuchBucket(_))) => {}
                Err(BackupError::Unreadable(error)) => drop(unreadable.insert(bucket, *error)),
                found => drop(configs.insert(bucket, found?.1)),
            }
        }
        for (bucket, error) in unreadable {
            self.damage.borrow_mut().add(&Collection::Bucket(bucket), String::new(), &error, Presence::Possible);
        }
        let mut manifest = self.manifest.borrow_mut();
        let summaries = buckets.into_iter().map(|bucket| {
            let config = configs.remove(&bucket.name);
            let ListedBucket { name, created, versioning } = bucket;
            (name, BucketSummary { created, versioning, config, counts: ItemCounts::default() })
        });
        let omitted = manifest.add_buckets(summaries.collect());
        if let Some(first) = omitted.first() {
            cluster.progress.warn(format!(
                "the backup has the objects of {} such as {first}, but no room for their configurations and creation \
                 times; delete unused buckets, or shorten the largest configurations",
                plural(omitted.len(), "bucket")
            ));
        }
        Ok(())
    }

    /// Returns the definitions of the DynamoDB tables `names`, and reports those that are unreadable.
    async fn read_definitions(&self, source: &Source<'_>, names: Vec<DynamoDbName>) -> Result<Vec<TableDefinition>> {
        let read = async |name| match source
            .read_item(async |reader| Ok(read_definition(&reader.store, &name).await?))
            .await
        {
            Err(BackupError::Unreadable(error)) => {
                self.damage.borrow_mut().add(&Collection::DynamoDb(name), String::new(), &error, Presence::Possible);
                Ok(None)
            }
            table => table,
        };
        let tables: Vec<_> = stream::iter(names).map(read).buffered(REQUEST_CONCURRENCY).try_collect().await?;
        Ok(tables.into_iter().flatten().collect())
    }

    /// Adds the active DynamoDB tables to the manifest, so that their items are copied.
    async fn select_dynamodb_tables(&mut self, source: &Source<'_>) -> Result<Vec<TableDefinition>> {
        let names = match source.retry(async || Ok(list_table_names(&source.store).await?)).await {
            Err(error) if error.is_access_denied() => return Ok(Vec::new()),
            names => names?,
        };
        let mut tables = self.read_definitions(source, names).await?;
        for TableDefinition { name, .. } in tables.extract_if(.., |table| table.status != TableStatus::Active) {
            self.cluster.progress.warn(format!("DynamoDB table {name} is left out, because it is being restored"));
        }
        self.manifest.get_mut().dynamodb_tables = DynamoDbTables::new(&tables);
        self.dynamodb_names = tables.iter().map(|table| (table.storage().clone(), table.name.clone())).collect();
        self.has_read_catalog = true;
        Ok(tables)
    }

    /// Saves the definitions of the selected tables. Of live data, only those that still exist are complete.
    async fn save_dynamodb_tables(&mut self, source: &Source<'_>, mut tables: Vec<TableDefinition>) -> Result<()> {
        if source.snapshot.is_none() {
            let current = self.read_definitions(source, self.dynamodb_names.values().cloned().collect()).await?;
            let ids: BTreeSet<_> = current.iter().map(|table| table.id.as_u128()).collect();
            for TableDefinition { name, .. } in tables.into_iter().filter(|table| !ids.contains(&table.id.as_u128())) {
                self.cluster
                    .progress
                    .warn(format!("DynamoDB table {name} is left out, because it was deleted meanwhile"));
            }
            tables = current;
        }
        let manifest = self.manifest.get_mut();
        let directory = self.repository.partition(manifest.source, manifest.definitions_directory());
        manifest.dynamodb_tables.save(&directory, self.id, tables).await
    }

    /// Adds the unreadable items to the manifest.
    async fn list_missing(&mut self) -> Result<()> {
        let damage = self.damage.take();
        if damage.is_empty() {
            return Ok(());
        }
        let manifest = self.manifest.get_mut();
        let is_own = |backup: &&BackupManifest| backup.source == manifest.source;
        manifest.missing = match self.parent.as_ref().filter(is_own) {
            Some(parent) => damage.finish(Some(parent)),
            None => damage.finish(self.repository.backups(&mut Defects::default()).await?.iter().rfind(is_own)),
        };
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
                let mut values = session.settings().values();
                // A majority is the default of any cluster.
                values.retain(|setting, value| !setting.is_quorum() || *value != KEYWORD);
                access.settings = (!values.is_empty()).then(|| (session.replicas(), values));
                access
            }
        };
        let access = if self.repository.is_encrypted() { access } else { access.without_credentials() };
        if access.omitted_credentials > 0 {
            let omitted = "tokens, access keys, issuers and trust rules";
            progress.warn(format!("{omitted} are left out, because the repository is not encrypted"));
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
        self.cluster.progress.set_total(usage.tables.values().chain([&usage.other]).map(|table| table.bytes).sum());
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
