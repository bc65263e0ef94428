//! Creates a backup.
//!
//! 1. Upload a marker, which protects the parent from `prune`.
//! 2. Read the table settings, the buckets and the access policy.
//! 3. Bring the copy of each partition up to date (`partition`).
//! 4. Verify the files, and upload the manifest.
//!
//! No existing file is changed or deleted, so an interruption cannot harm an earlier backup.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::wall_clock_now;
use quorate_model::objects::{ObjectError, object_at};
use quorate_protocol::ring::Tables;
use quorate_protocol::types::{TableOwner, plural};
use xxhash_rust::xxh3::xxh3_64;

use crate::PARTITION_CONCURRENCY;
use crate::access::AccessSnapshot;
use crate::cluster::Cluster;
use crate::error::{BackupError, Defects, Result};
use crate::manifest::{BackupManifest, BucketSummary, ItemCounts, TableSummary};
use crate::progress::Progress;
use crate::repository::{BackupId, MANIFESTS, MARKERS, Marker, Repository};
use crate::segment::IndexEntry;
use crate::verify::{VerifyDepth, verify, verify_manifests};

mod base;
mod fetch;
mod partition;
mod writer;

/// The interval at which a running backup uploads its marker again, far below the lifetime of a marker.
const MARKER_RENEWAL: Duration = Duration::from_secs(3600);

/// The state that the partitions of a running backup share.
struct BackupJob<'a> {
    cluster: &'a Cluster<'a>,
    repository: &'a Repository,
    id: BackupId,
    marker: Marker,
    /// The manifest of the marker's parent, unless it is unusable.
    parent: Option<BackupManifest>,
    /// The table settings at the start.
    settings: Tables,
    manifest: RefCell<BackupManifest>,
    /// The unusable files of the parent.
    defects: RefCell<Defects>,
}

/// Backs up a cluster, and commits the backup if it passes a verification at `depth`.
///
/// # Errors
/// After an error, the next call reuses the files that were uploaded.
pub async fn create(cluster: &Cluster<'_>, repository: &Repository, depth: VerifyDepth) -> Result<BackupManifest> {
    let (id, marker) = start(repository).await?;
    let renew = async {
        loop {
            tokio::time::sleep(MARKER_RENEWAL).await;
            repository.write_json(MARKERS, id, &marker).await?;
        }
    };
    let work = async { BackupJob::new(cluster, repository, id, marker).await?.run(depth).await };
    let result = tokio::select! {
        result = Box::pin(work) => result,
        failure = renew => failure,
    };
    // If this upload fails, it may still take effect. The marker must then stay.
    if let Ok(manifest) = &result {
        repository.write_json(MANIFESTS, id, manifest).await?;
    }
    // The credentials may not allow deletes. `prune` removes a leftover marker.
    drop(repository.delete(&format!("{MARKERS}/{id}")).await);
    result
}

/// Chooses the ID and the parent of a backup, and uploads its marker. `prune` explains the protocol.
async fn start(repository: &Repository) -> Result<(BackupId, Marker)> {
    loop {
        let marker = Marker { parent: repository.backups().await?.pop() };
        let unfinished = repository.list_ids(MARKERS).await?.into_keys().next_back();
        let id = BackupId::generate(wall_clock_now(), marker.parent.max(unfinished));
        repository.write_json(MARKERS, id, &marker).await?;
        if repository.backups().await?.pop() == marker.parent {
            return Ok((id, marker));
        }
    }
}

impl<'a> BackupJob<'a> {
    async fn new(cluster: &'a Cluster<'a>, repository: &'a Repository, id: BackupId, marker: Marker) -> Result<Self> {
        let (cluster_id, order) = (cluster.client.view().cluster, cluster.client.scan_order());
        let source = format!("{:x} {:x} {}", cluster_id.as_u128(), order.hash_seed, order.partitions);
        let manifest = RefCell::new(BackupManifest {
            id,
            cluster: cluster_id.to_string(),
            started: wall_clock_now(),
            finished: wall_clock_now(),
            pending_hints: 0,
            changed: 0,
            deleted: 0,
            uploaded_bytes: 0,
            tables: [].into(),
            buckets: [].into(),
            access: None,
            source: xxh3_64(source.as_bytes()),
            partitions: cluster.partitions().map(|_| None).collect(),
        });
        let mut defects = Defects::default();
        let parent = match marker.parent {
            Some(parent) => repository.manifest(parent, &mut defects).await?,
            None => None,
        };
        let (settings, defects) = (Tables::default(), RefCell::new(defects));
        Ok(Self { cluster, repository, id, marker, parent, settings, manifest, defects })
    }

    async fn run(mut self, depth: VerifyDepth) -> Result<BackupManifest> {
        self.settings = self.copy_settings().await?;
        let partitions = stream::iter(self.cluster.partitions()).map(Ok);
        let copy = partitions.try_for_each_concurrent(PARTITION_CONCURRENCY, |it| partition::back_up(&self, it));
        tokio::try_join!(self.count_hints(), self.estimate_size(), self.copy_access(), copy)?;
        // Tables and buckets that were created in the meantime may have items in the backup.
        self.copy_settings().await?;
        self.report_defects().await?;
        let manifest = [self.manifest.into_inner()];
        let defects = verify_manifests(self.repository, &manifest, depth, &Progress::default()).await?;
        if !defects.is_empty() {
            return Err(BackupError::Refused(format!(
                "the backup failed its verification and was not committed:\n{defects}delete the corrupt files, if any, \
                 and run the command again to upload their items anew"
            )));
        }
        let [manifest] = manifest;
        Ok(BackupManifest { finished: wall_clock_now(), ..manifest })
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
                manifest.tables.entry(name.to_owned()).or_default().settings = Some(*settings);
            }
        }
        for bucket in buckets {
            let counts = manifest.buckets.get(bucket.name.as_str()).map(|it| it.counts).unwrap_or_default();
            let config = configs.remove(&bucket.name);
            manifest.buckets.insert(bucket.name.to_string(), BucketSummary { created: bucket.created, config, counts });
        }
        Ok(tables)
    }

    async fn copy_access(&self) -> Result<()> {
        let Cluster { client, progress, .. } = self.cluster;
        let access = match self.cluster.retry(async || Ok(client.policy_session().await?)).await {
            Err(BackupError::Client(error)) if error.is_access_denied() => {
                progress.warn("grants and credentials are left out; they need an administrator certificate".to_owned());
                return Ok(());
            }
            session => AccessSnapshot::of(session?.policy()),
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
            let backups = self.repository.backups().await?;
            defects.merge(&verify(self.repository, &backups, VerifyDepth::Files, &Progress::default()).await?);
            self.cluster.progress.warn(format!(
                "earlier backups are incomplete:\n{defects}the new backup does not need these files, because it has \
                 uploaded their items again"
            ));
        }
        Ok(())
    }

    /// Adds an entry of the new backup to the counts of its table or bucket.
    fn count(&self, entry: &IndexEntry) {
        let (mut manifest, table) = (self.manifest.borrow_mut(), entry.address.table().as_str());
        if let Some(summary) = manifest.tables.get_mut(table) {
            summary.counts += entry.counts();
        } else if let Some((bucket, _)) = object_at(&entry.address) {
            let unlisted = BucketSummary { created: manifest.started, config: None, counts: ItemCounts::default() };
            manifest.buckets.entry(bucket.to_string()).or_insert(unlisted).counts += entry.counts();
        } else {
            manifest.tables.insert(table.to_owned(), TableSummary { settings: None, counts: entry.counts() });
        }
    }
}
