//! The checks that precede a restore. They read the backup's indexes and scan the cluster, but change nothing.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use quorate_model::objects::{BucketName, ObjectError, Versioning};
use quorate_model::registers::RegisterStore as _;
use quorate_protocol::formats::GatedFix;
use quorate_protocol::ring::TableSettings;
use quorate_protocol::settings::Setting;
use quorate_protocol::types::{ConflictPolicy, TableName, plural};

use super::settings::{LargestValue, SettingsPlan};
use super::{Collection, ExistingPolicy, RestoreOptions, RestorePlan, RestoreTarget};
use crate::access::settings_level;
use crate::cluster::Cluster;
use crate::error::{BackupError, Result};
use crate::manifest::{BackupManifest, ItemCounts, MissingItem};
use crate::memory::RecordSizes;
use crate::progress::Progress;
use crate::repository::{Inventory, Repository};
use crate::segment::{EntryRole, Segment};
use crate::verify::invalid_manifest;

/// The maximum number of tables, buckets or missing items that are named in a message.
const LISTED_MAX: usize = 20;

impl<'a> RestorePlan<'a> {
    /// Plans the restore of a backup.
    ///
    /// # Errors
    /// Fails if the selection is not in the backup, a file is missing, the client lacks access, the cluster's format
    /// level is too low, or the restore would overwrite or lose data in a way that `options` do not allow.
    pub async fn new(
        cluster: &'a Cluster<'a>,
        repository: &'a Repository,
        manifest: BackupManifest,
        options: RestoreOptions,
    ) -> Result<Self> {
        manifest.require_supported()?;
        let manifest = manifest.list_all(repository, options.selection.as_ref()).await?;
        let missing = check_missing(&manifest, &options, cluster.progress)?;
        let targets = select_targets(&manifest, &options)?;
        let (access_additions, defects, stats) = Default::default();
        let existing_sizes = RefCell::new(RecordSizes::new());
        let run = cluster.retry(async || Ok(cluster.client.start_restore().await?)).await?;
        let mut plan = Self {
            cluster,
            repository,
            manifest,
            options,
            run,
            targets,
            dynamodb: BTreeMap::new(),
            access_additions,
            settings: SettingsPlan::default(),
            tight_quotas: Vec::new(),
            existing_sizes,
            missing,
            defects,
            stats,
            has_substitute_markers: false.into(),
        };
        plan.check_dynamodb().await?;
        plan.check_access().await?;
        let largest = plan.check_backup().await?;
        plan.check_existing().await?;
        plan.check_cluster_settings(largest).await?;
        plan.check_settings().await?;
        plan.check_versioning().await?;
        plan.check_bucket_configs().await?;
        plan.check_format_level()?;
        if let hints @ 1.. = plan.manifest.pending_hints {
            let hints = plural(hints, "hint");
            cluster.progress.warn(format!("fallback nodes held {hints} during the backup; it may lack those writes"));
        }
        Ok(plan)
    }

    async fn check_access(&mut self) -> Result<()> {
        let Cluster { client, progress, .. } = self.cluster;
        if let (None, Some(access)) = (&self.options.selection, &self.manifest.access) {
            let session = self.cluster.retry(async || Ok(client.policy_session().await?)).await?;
            let change = access.additions(session.policy(), session.now());
            self.access_additions = change.clone();
            for entry in access.absent_from(&change.join(session.policy().clone())) {
                progress.warn(format!("{entry} is not restored, because the cluster has changed or revoked it"));
            }
            for id in access.weak_keys() {
                progress.warn(format!(
                    "the access key {id} is not restored, because it is too weak for production; add another with \
                     `quorate access key add`"
                ));
            }
            if let omitted @ 1.. = access.omitted_credentials {
                progress.warn(format!(
                    "the backup is not encrypted, so it lacks {} (tokens, access keys, issuers or trust rules)",
                    plural(omitted, "credential")
                ));
            }
            return Ok(());
        }
        if self.options.selection.is_none() {
            progress.warn("the backup was not made by an administrator, so it has no grants or credentials".to_owned());
        }
        // One grant covers all tables of the object store, so the check of its manifests stands for the others.
        let tables: BTreeSet<_> = self.targets.keys().filter_map(Collection::table).collect();
        for table in &tables {
            self.cluster.retry(async || Ok(client.tables().check_admin(table).await?)).await?;
        }
        Ok(())
    }

    /// Checks that the cluster can enforce all that the restore stores. The nodes would refuse grants only after the
    /// data is written, and would ignore a TLS statement.
    fn check_format_level(&self) -> Result<()> {
        let fix = GatedFix::SharedCluster;
        if self.cluster.client.model_store().enables(fix) {
            return Ok(());
        }
        let level = fix.level();
        let mut configs = self.targets.values().filter_map(|target| target.new_config.as_ref());
        let content = if self.access_additions.format_level() >= level {
            "grants, credentials or quotas"
        } else if settings_level(&self.new_cluster_settings()) >= level {
            "settings"
        } else if configs.any(|config| config.format_level() >= level) {
            "bucket policies"
        } else {
            return Ok(());
        };
        Err(BackupError::Refused(format!(
            "backup {} has {content} that need format level {level}; nothing was changed; upgrade all nodes, and run \
             `quorate cluster enable-formats`",
            self.manifest.id
        )))
    }

    /// Counts the selected entries, and checks that their files exist.
    async fn check_backup(&mut self) -> Result<LargestValue> {
        let largest = Cell::default();
        let counts = RefCell::new(ItemCounts::default());
        let versioned = RefCell::new(BTreeSet::new());
        self.for_each_partition(async |directory, segments| {
            let inventory = directory.list().await?;
            for segment in segments {
                let found = self.absorb(self.check_segment(&inventory, segment, &versioned, &largest).await)?;
                *counts.borrow_mut() += found.unwrap_or_default();
            }
            Ok(())
        })
        .await?;
        // The manifest lacks the flag of a bucket that it had no room for, or whose record was unreadable.
        for bucket in versioned.into_inner() {
            self.targets.entry(bucket).and_modify(|target| target.saved_versioning = Versioning::Enabled);
        }
        let id = self.manifest.id;
        let counts = counts.into_inner();
        if let Some(only) = &self.options.selection
            && let Some(key) = &only.key
        {
            if counts.items == 0 && self.is_intact() {
                let key = key.escape_ascii();
                let source = &only.source;
                return Err(BackupError::Refused(format!("backup {id} has no key \"{key}\" in {source}")));
            }
            self.targets.values_mut().for_each(|target| target.counts = counts);
        }
        if self.is_intact() && counts != self.targets.values().map(|target| target.counts).sum() {
            self.defects.get_mut().insert(id, invalid_manifest(id));
        }
        self.check_quotas().await?;
        if self.is_intact() || self.options.partial {
            return Ok(largest.get());
        }
        Err(BackupError::Refused(format!(
            "the backup is incomplete, so nothing was restored:\n{}run `quorate backup verify` to find an intact \
             backup, or pass --partial to restore the rest of this one",
            self.defects.get_mut()
        )))
    }

    /// Counts the selected entries of a segment, and adds the targets that get versions to `versioned`.
    async fn check_segment(
        &self,
        inventory: &Inventory<'_>,
        segment: &Segment,
        versioned: &RefCell<BTreeSet<Collection>>,
        largest: &Cell<LargestValue>,
    ) -> Result<ItemCounts> {
        let mut counts = ItemCounts::default();
        inventory.require(&segment.index).await?;
        for entry in segment.read_index(inventory.directory).await? {
            let (_, entry) = entry?;
            entry.require_supported(self.manifest.id)?;
            // A full restore counts every entry, so that the totals reveal one whose table is not in the manifest.
            let is_omitted = self.manifest.dynamodb_tables.is_omitted(entry.address.table().as_str());
            if self.options.selection.is_none() && !is_omitted || self.is_selected(&entry) {
                counts += entry.counts();
                largest.set(largest.get().including(&entry));
                if entry.role != EntryRole::Whole {
                    versioned
                        .borrow_mut()
                        .extend(self.destination(&entry).map(|(address, _)| Collection::of(&address)));
                }
                for file in entry.blob_files() {
                    self.absorb(inventory.require(file).await)?;
                }
            }
        }
        if counts != ItemCounts::default() {
            inventory.require(&segment.data).await?;
        }
        Ok(counts)
    }

    /// Counts what the targets already contain.
    async fn check_existing(&mut self) -> Result<()> {
        let existing = RefCell::new(BTreeMap::<_, u64>::new());
        self.for_each_existing(async |entry| {
            self.existing_sizes.borrow_mut().insert(&entry.address, entry.bytes);
            let is_live = self.cluster.exists(&entry).await?;
            *existing.borrow_mut().entry(Collection::of(&entry.address)).or_default() += u64::from(is_live);
            Ok(())
        })
        .await?;
        for (collection, count) in existing.into_inner() {
            self.targets.entry(collection).and_modify(|target| (target.existing, target.has_records) = (count, true));
        }
        let occupied =
            list(self.targets.iter().filter(|(_, target)| target.existing > 0).map(|(collection, _)| collection));
        if occupied.is_empty() || self.options.existing != ExistingPolicy::Refuse {
            return Ok(());
        }
        Err(BackupError::Refused(format!(
            "the cluster already has data in {occupied}; nothing was changed; pass --existing skip or --existing \
             replace, restore under another name with --as, or continue an interrupted restore with --resume"
        )))
    }

    /// Decides which buckets become versioned: those that are so in the backup, and are new or restored as a whole.
    async fn check_versioning(&mut self) -> Result<()> {
        let cluster = self.cluster;
        let objects = cluster.client.objects();
        let is_whole = self.options.selection.as_ref().is_none_or(|only| only.key.is_none());
        for (collection, target) in &mut self.targets {
            let Collection::Bucket(bucket) = collection else { continue };
            let current = match cluster.retry(async || Ok(objects.versioning(bucket).await?)).await {
                Err(BackupError::Object(ObjectError::NoSuchBucket(_))) => None,
                found => Some(found?),
            };
            target.versioning = current.unwrap_or_default();
            if (target.saved_versioning, target.versioning) != (Versioning::Enabled, Versioning::Disabled) {
                continue;
            }
            if is_whole || current.is_none() {
                target.enables_versioning = true;
                target.versioning = Versioning::Enabled;
            } else {
                cluster.progress.warn(format!(
                    "{collection} is not versioned, so it gets only the current version; to get all, enable its \
                     versioning, or restore into a new bucket with --as"
                ));
            }
        }
        Ok(())
    }

    /// Decides which tables get the backup's settings: those that are restored as a whole, and are empty or replaced.
    async fn check_settings(&mut self) -> Result<()> {
        let tables = self.cluster.retry(async || Ok(self.cluster.client.tables().all().await?)).await?;
        let is_whole = self.options.selection.as_ref().is_none_or(|only| only.key.is_none());
        let defaults = self.cluster.retry(async || Ok(self.cluster.client.tables().defaults().await?)).await?;
        let requires_create =
            defaults.requires_create || self.settings.before_data.contains_key(&Setting::ImplicitTables);
        let configured = self.targets.iter().filter(|(_, target)| target.new_settings.is_some());
        let configured: BTreeSet<_> = configured.filter_map(|(collection, _)| collection.table()).collect();
        for (collection, target) in &mut self.targets {
            let Collection::Table(table) = collection else { continue };
            let saved = target.new_settings.take();
            let current = tables.entry(table.as_str()).and_then(|entry| entry.settings);
            target.old_settings = current;
            let wanted = saved.unwrap_or_default();
            let effective = current.unwrap_or_default();
            // A backup from before the table became strict must not end that guarantee.
            let wanted = TableSettings { quorum: wanted.quorum.or(effective.quorum), ..wanted };
            if is_whole && (target.existing == 0 || self.options.existing.replaces()) {
                target.new_settings = (wanted != effective || saved.is_some() && current.is_none()).then_some(wanted);
            } else if (wanted.conflicts, effective.conflicts)
                == (ConflictPolicy::Siblings, ConflictPolicy::LastWriterWins)
                && target.counts.values > target.counts.items
            {
                return Err(BackupError::Refused(format!(
                    "{collection} is last-writer-wins and would lose the siblings in the backup; nothing was changed; \
                     restore under another name with --as, or run `quorate table set --conflicts siblings`"
                )));
            } else if wanted != effective {
                self.cluster.progress.warn(format!("{collection} keeps its settings, which differ from the backup's"));
            }
            // An implicit table is created if the nodes might otherwise refuse its items.
            let has_settings = |other: TableName| tables.is_configured(&other) || configured.contains(&other);
            if current.is_none() && (requires_create || table.similar_names().any(has_settings)) {
                target.new_settings.get_or_insert_default();
            }
        }
        Ok(())
    }
}

/// Returns the items that the backup lists as missing from the selected tables and buckets, and warns about them.
fn check_missing(manifest: &BackupManifest, options: &RestoreOptions, progress: &Progress) -> Result<Vec<MissingItem>> {
    let mut selected = manifest.missing.listed.clone();
    if let Some(only) = &options.selection {
        let source = only.source.to_string();
        selected.retain(|item| item.collection == source);
    }
    for MissingItem { collection, name, last_backup, .. } in selected.iter().take(LISTED_MAX) {
        let part = if name.is_empty() { "the definition" } else { name };
        let last = last_backup.map_or_else(|| "no earlier backup".to_owned(), |id| format!("backup {id}"));
        progress.warn(format!("the backup lacks {part} of {collection}, which was unreadable; {last} has it"));
    }
    if let more @ 1.. = selected.len().saturating_sub(LISTED_MAX) {
        progress.warn(format!("the backup lacks {}; --dry-run --json lists them", plural(more, "other item")));
    }
    let unlisted = manifest.missing.count.saturating_sub(manifest.missing.listed.len() as u64);
    if unlisted > 0 {
        progress.warn(format!("the backup lacks {} without naming them", plural(unlisted, "other item")));
    }
    if options.delete_others && (unlisted > 0 || !selected.is_empty()) {
        return Err(BackupError::Refused(format!(
            "--delete-others could delete items that backup {} lacks only because they were unreadable; nothing was \
             changed; omit the option, or choose a backup that lacks nothing",
            manifest.id
        )));
    }
    Ok(selected)
}

/// Returns the selected tables and buckets of a backup, under the names that they get in the cluster.
fn select_targets(manifest: &BackupManifest, options: &RestoreOptions) -> Result<BTreeMap<Collection, RestoreTarget>> {
    let tables = manifest.tables.iter().map(|(name, table)| {
        let name = TableName::new(name.clone().into()).ok()?;
        Some((
            Collection::Table(name),
            RestoreTarget { counts: table.counts, new_settings: table.settings(), ..RestoreTarget::default() },
        ))
    });
    let buckets = manifest.buckets.iter().map(|(name, bucket)| {
        let target = RestoreTarget {
            counts: bucket.counts,
            created: bucket.created,
            saved_versioning: bucket.versioning,
            new_config: bucket.config.clone(),
            ..RestoreTarget::default()
        };
        Some((Collection::Bucket(BucketName::new(name).ok()?), target))
    });
    let dynamodb = manifest.dynamodb_tables.saved().map(|(name, counts)| {
        Some((Collection::DynamoDb(name.clone()), RestoreTarget { counts, ..RestoreTarget::default() }))
    });
    let mut all: BTreeMap<_, _> =
        tables.chain(buckets).chain(dynamodb).collect::<Option<_>>().ok_or_else(|| invalid_manifest(manifest.id))?;
    let Some(only) = &options.selection else { return Ok(all) };
    let id = manifest.id;
    let source = &only.source;
    let target = &only.target;
    let Some(selected) = all.remove(source) else {
        let others = if all.is_empty() { "no tables or buckets".to_owned() } else { list(all.keys()) };
        return Err(BackupError::Refused(format!("backup {id} has no {source}; it has {others}")));
    };
    if !only.has_matching_kinds() {
        return Err(BackupError::Refused(format!(
            "cannot restore {source} as {target}; either both names or neither must end in .cas, and names that start \
             with quorate. are reserved"
        )));
    }
    Ok([(target.clone(), selected)].into())
}

fn list<'a>(mut collections: impl Iterator<Item = &'a Collection>) -> String {
    let names: Vec<_> = collections.by_ref().take(LISTED_MAX).map(Collection::to_string).collect();
    match collections.count() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}
