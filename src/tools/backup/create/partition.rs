//! Backs up one partition by merging its scan with the index of the base.
//!
//! ```text
//!   scan   a:1   b:7         d:4        key:hash
//!   base   a:1   b:2   c:3
//!          keep  read  drop  read
//! ```
//!
//! From a snapshot, an entry has a hash only if it is that of the saved record. A live item is read after its hash was
//! listed, so the stored value is at least as new as the stored hash. If a quorum reports the same hash in a later
//! backup, no write has reached a quorum in between.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::Duration;

use quorate_client::{ScanEntry, ScanOrder};
use quorate_model::objects::{BucketName, ObjectPath, object_at, parse_row_key, require_known, rows_without_head};
use quorate_protocol::types::{Address, BackupRule, ConflictPolicy, PartitionId, TableClass, VERSIONS_TABLE};
use tokio::time::Instant;

use super::BackupJob;
use super::base::{BaseCursor, BaseEntry};
use super::fetch::{FetchedEntry, FetchedItem, Fetcher, PendingEntry, split_unreadable};
use super::missing::{Presence, VERSION_SUFFIX};
use super::object::{History, ObjectFetcher, VersionPage, WINDOW_ENTRIES_MAX};
use super::source::Source;
use super::writer::{RunWriter, Uploader};
use crate::error::{BackupError, Defects, Result};
use crate::repository::{FileKind, FileRef, Inventory};
use crate::restore::Collection;
use crate::segment::{EntryData, EntryRole, IndexEntry, PartitionManifest, append};

/// The size from which the pending entries of a partition are read.
const BATCH_BYTES: u64 = 2 << 20;
/// The number of rows of object versions whose heads are looked for together.
const CHECKED_ROWS_MAX: usize = 4096;
/// The interval at which a partition's progress is saved, which bounds the work that an interruption loses.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);

struct PartitionBackup<'a> {
    job: &'a BackupJob<'a>,
    source: &'a Source<'a>,
    /// Whether the base is the parent's manifest, so that the parent lacks all other items.
    is_based_on_parent: bool,
    order: ScanOrder,
    base: BaseCursor<'a>,
    uploader: Uploader<'a>,
    run: RunWriter,
    pending: Vec<PendingEntry>,
    pending_bytes: u64,
    /// Whether the previous live item of the scan is the last one in `pending`.
    is_previous_pending: bool,
    last_checkpoint: Instant,
}

/// Backs up a partition and adds it to the manifest of `job`.
pub(super) async fn back_up(job: &BackupJob<'_>, source: &Source<'_>, partition: PartitionId) -> Result<()> {
    let directory = job.repository.partition(job.manifest.borrow().source, partition.as_index());
    let inventory = directory.list().await?;
    let order = job.cluster.client.scan_order();
    let (base_file, base) = find_base(job, &inventory).await?.unzip();
    let backup = base_file.map(|file| file.backup).max(job.parent_id()).unwrap_or(job.id);
    let mut this = PartitionBackup {
        job,
        source,
        is_based_on_parent: job.parent.as_ref().is_some_and(|parent| {
            parent.source == directory.source && parent.partition(parent.source, directory.partition) == base_file
        }),
        order,
        base: BaseCursor::open(&inventory, &job.scrub, order, backup, base.unwrap_or_default().segments).await?,
        uploader: Uploader::new(&directory, job.id),
        run: RunWriter::default(),
        pending: Vec::new(),
        pending_bytes: 0,
        is_previous_pending: false,
        last_checkpoint: Instant::now(),
    };
    let mut scan = source.scan(partition);
    let mut rows: Vec<Address> = Vec::new();
    while let Some(listed) = source.retry(async || Ok(scan.next_entry().await?)).await? {
        job.cluster.throttle_listing().await;
        if is_backed_up(job, source, &listed).await? {
            this.compare(listed).await?;
        } else if listed.live && listed.address.table().as_str() == VERSIONS_TABLE {
            if rows.len() == CHECKED_ROWS_MAX || rows.last().is_some_and(|last| last.key() != listed.address.key()) {
                Box::pin(report_rows_without_head(job, source, std::mem::take(&mut rows))).await?;
            }
            rows.push(listed.address);
        }
    }
    Box::pin(report_rows_without_head(job, source, rows)).await?;
    this.seek(None).await?;
    this.fetch_pending().await?;
    this.run.flush(&this.uploader).await?;
    let file = if this.base.is_changed || !this.run.segments.is_empty() { this.checkpoint().await? } else { base_file };
    job.defects.borrow_mut().merge(&this.base.defects);
    let mut manifest = job.manifest.borrow_mut();
    manifest.uploaded_bytes += this.uploader.uploaded_bytes();
    manifest.partitions[partition.as_index()] = file;
    Ok(())
}

/// Returns the newest checkpoint of a backup that this one resumes, or else the parent's manifest.
async fn find_base(job: &BackupJob<'_>, inventory: &Inventory<'_>) -> Result<Option<(FileRef, PartitionManifest)>> {
    let directory = inventory.directory;
    // No finished backup needs a checkpoint, so an unusable one is not reported.
    if let Some(file) = job.checkpoints.get(&directory.partition).copied()
        && let Some(manifest) = Defects::default().absorb(file.backup, directory.read_manifest(&file).await)?
        && manifest.parent == job.parent_id()
    {
        return Ok(Some((file, manifest)));
    }
    let Some(parent) = &job.parent else { return Ok(None) };
    let Some(file) = parent.partition(directory.source, directory.partition) else { return Ok(None) };
    let manifest = directory.read_manifest(&file).await;
    Ok(job.defects.borrow_mut().absorb(parent.id, manifest)?.map(|manifest| (file, manifest)))
}

/// Returns whether a listed item may need an entry. A linearizable one must be read to know whether it is deleted.
///
/// Fails for an unknown item, unless it has no value: a mere read can leave the record of a linearizable item behind.
async fn is_backed_up(job: &BackupJob<'_>, source: &Source<'_>, listed: &ScanEntry) -> Result<bool> {
    let ScanEntry { address, live, .. } = listed;
    if let Err(unknown) = require_known(address)
        && job.cluster.exists(listed).await.map_err(|error| error.for_item(address))?
    {
        return Err(unknown.into());
    }
    // In a snapshot, the highest proposal counts even if it is never chosen.
    let may_exist = *live || source.snapshot.is_none();
    Ok(match TableClass::of(address.table().as_bytes()).backup {
        BackupRule::Items => *live || address.table().is_linearizable(),
        BackupRule::Objects => may_exist && object_at(address).is_some(),
        BackupRule::DynamoDbCatalog | BackupRule::DynamoDbItems if !job.has_read_catalog => {
            let message = "the grant on dynamodb:* was added after the backup had begun; repeat the command";
            return Err(BackupError::Refused(message.to_owned()));
        }
        // The other items await their purge, or belong to a table that is newer than the backup or being restored.
        BackupRule::DynamoDbItems => may_exist && job.dynamodb_names.contains_key(address.table()),
        BackupRule::DynamoDbCatalog
        | BackupRule::Buckets
        | BackupRule::ObjectContent
        | BackupRule::Omit
        | BackupRule::Fail => false,
    })
}

/// Reports the versions among the `rows` of one bucket that the backup cannot reach, because their head was lost.
async fn report_rows_without_head(job: &BackupJob<'_>, source: &Source<'_>, rows: Vec<Address>) -> Result<()> {
    let Some(Ok(bucket)) = rows.first().map(|row| BucketName::new(&String::from_utf8_lossy(row.key()))) else {
        return Ok(());
    };
    let error = BackupError::Refused("the current version was lost; put or delete the key once".to_owned());
    for row in source.retry(async || Ok(rows_without_head(&source.store, &rows).await?)).await? {
        // The row may have been deleted together with its head.
        let found = split_unreadable(source.read_item(async |source| source.get(&row).await).await)?;
        if found.is_ok_and(|found| found.versions.is_empty()) {
            continue;
        }
        let Some((name, id)) = parse_row_key(row.sort()) else { continue };
        let name = format!("{}{VERSION_SUFFIX}{id})", name.escape_debug());
        job.damage.borrow_mut().add(&Collection::Bucket(bucket.clone()), name, &error, Presence::Possible);
    }
    Ok(())
}

/// Returns whether the base has all entries of the record with this hash, and all of them can be kept.
fn is_unchanged(first: &BaseEntry, older: &VecDeque<BaseEntry>, hash: Option<[u8; 8]>) -> bool {
    let has_hash = |old: &BaseEntry| hash.is_some() && old.entry.hash == hash;
    let end = EntryRole::End { versions: older.len() as u64 };
    let has_end = older.back().is_some_and(|last| last.entry.role == end && has_hash(last));
    has_hash(first)
        && (first.entry.role == EntryRole::Whole || has_end)
        && first.is_reusable
        && older.iter().all(|old| old.is_reusable)
}

impl PartitionBackup<'_> {
    /// Keeps the base's entry of a listed item, or queues the item to be read.
    async fn compare(&mut self, ScanEntry { address, hash: listed_hash, bytes, .. }: ScanEntry) -> Result<()> {
        // A change of the conflict policy changes what a read returns, although the records stay the same.
        let is_lww = self.job.settings.settings(address.table().as_str()).conflicts == ConflictPolicy::LastWriterWins;
        // So does the commit of a transaction.
        let is_undecided = self.source.transactions.lists(&address);
        let hash = if is_undecided { None } else { listed_hash.map(|hash| (hash ^ u64::from(is_lww)).to_be_bytes()) };
        let mut previous = self.seek(Some(&address)).await?;
        let mut older = VecDeque::new();
        if previous.as_ref().is_some_and(|first| first.entry.role != EntryRole::Whole) {
            older.extend(previous.take_if(|first| !matches!(first.entry.role, EntryRole::Current(_))));
            self.fill_window(&address, &mut older).await?;
        }
        if let Some(previous) = previous.as_ref().filter(|previous| is_unchanged(previous, &older, hash)) {
            self.job.count(&previous.entry);
            self.job.cluster.progress.advance(previous.entry.size.max(bytes.into()));
            for old in &older {
                self.keep(old);
            }
            self.is_previous_pending = false;
            return Ok(());
        }
        let is_adjacent = std::mem::replace(&mut self.is_previous_pending, true);
        // The base's cursor must not move on while it has further entries of this address.
        let has_more = older.len() == WINDOW_ENTRIES_MAX;
        let record_bytes = bytes.into();
        let pending = PendingEntry { address, listed_hash, hash, is_lww, record_bytes, previous, older, is_adjacent };
        self.pending_bytes += pending.memory_bytes();
        self.pending.push(pending);
        if has_more || self.pending_bytes >= BATCH_BYTES {
            self.fetch_pending().await?;
        }
        Ok(())
    }

    /// Returns the base's first entry for `address`, and discards those before it, whose items were deleted.
    async fn seek(&mut self, address: Option<&Address>) -> Result<Option<BaseEntry>> {
        let position = address.map(|address| self.order.position(address));
        while let Some(old) = self.base.next(position.as_ref()).await? {
            if Some(&old.entry.address) == address {
                return Ok(Some(old));
            }
            self.discard_deleted(&old);
        }
        Ok(None)
    }

    /// Moves the base's next entries for `address` into `window`, until that is full.
    async fn fill_window(&mut self, address: &Address, window: &mut VecDeque<BaseEntry>) -> Result<()> {
        while window.len() < WINDOW_ENTRIES_MAX
            && let Some(old) = self.seek(Some(address)).await?
        {
            window.push_back(old);
        }
        Ok(())
    }

    fn keep(&self, old: &BaseEntry) {
        self.job.count(&old.entry);
        self.job.cluster.progress.advance(old.entry.size);
    }

    fn discard_deleted(&mut self, old: &BaseEntry) {
        self.base.discard(old);
        self.job.manifest.borrow_mut().deleted += old.entry.counts().items;
    }

    /// Reads the pending entries from the cluster and appends them to the new run.
    async fn fetch_pending(&mut self) -> Result<()> {
        let pending = std::mem::take(&mut self.pending);
        let _memory = self.job.cluster.copied_items.reserve(std::mem::take(&mut self.pending_bytes)).await;
        let fetched = Fetcher { source: self.source, uploader: &self.uploader }.fetch(&pending).await?;
        for (mut pending, FetchedItem { entry, history }) in pending.into_iter().zip(fetched) {
            let is_readable = entry.is_ok();
            match entry {
                Ok(entry) => self.store(pending.previous.as_ref(), entry).await?,
                Err(error) => {
                    pending.previous.iter().for_each(|old| self.base.discard(old));
                    let is_new = pending.previous.is_none() && pending.older.is_empty();
                    let part = history.as_ref().map(|history| history.current.to_string());
                    self.leave_out(&pending.address, part, is_new, &error);
                }
            }
            if let Some(history) = history {
                let stored = Box::pin(self.store_history(&mut pending, *history, is_readable)).await;
                stored.map_err(|error| error.for_item(&pending.address))?;
            } else if !pending.older.is_empty() {
                Box::pin(self.discard_older(&mut pending, None, is_readable)).await?;
            }
        }
        self.checkpoint_if_due().await
    }

    /// Replaces the base's entry `previous` with the one that was read, unless they are the same.
    async fn store(&mut self, previous: Option<&BaseEntry>, fetched: FetchedEntry) -> Result<()> {
        let job = self.job;
        let old = previous.map(|previous| &previous.entry);
        let new = fetched.as_ref().map(|(entry, _)| entry);
        let is_unchanged =
            old.zip(new).is_some_and(|(old, new)| old.hash.is_some() && (old.hash, old.role) == (new.hash, new.role));
        if new.is_none_or(|entry| entry.values == 0) {
            job.manifest.borrow_mut().deleted += old.map_or(0, |entry| entry.counts().items);
        } else if !is_unchanged {
            job.manifest.borrow_mut().changed += 1;
        }
        match previous {
            Some(old) if is_unchanged && old.is_reusable => {
                job.count(&old.entry);
                return Ok(());
            }
            Some(old) => self.base.discard(old),
            None => {}
        }
        if let Some((entry, data)) = fetched {
            job.count(&entry);
            self.run.push(&self.uploader, &entry, data).await?;
        }
        Ok(())
    }

    /// Stores the noncurrent versions of an object, and then its [`EntryRole::End`] if no version is missing.
    async fn store_history(&mut self, pending: &mut PendingEntry, history: History, has_current: bool) -> Result<()> {
        let (bucket, name) = object_at(&pending.address).expect("only an object has versions");
        let History { head, current: mut below, first_page: mut page } = history;
        let is_new = pending.previous.is_none() && pending.older.is_empty();
        let mut is_complete = has_current;
        let mut count = 1;
        loop {
            let VersionPage { versions, next } = page;
            for (id, fetched) in versions {
                let role = EntryRole::Noncurrent(Reverse(id));
                self.discard_older(pending, Some(role), true).await?;
                let old = pending.older.pop_front_if(|old| old.entry.role == role);
                is_complete &= matches!(fetched, None | Some(Ok(Some(_))));
                match fetched {
                    None => self.keep(&old.expect("the version was compared with this entry")),
                    Some(Ok(entry)) => self.store(old.as_ref(), entry).await?,
                    Some(Err(error)) => {
                        if let Some(old) = &old {
                            self.base.discard(old);
                        }
                        let was_current = pending.previous.as_ref().is_some_and(|old| old.entry.role.version() == id);
                        self.leave_out(&pending.address, Some(id.to_string()), old.is_none() && !was_current, &error);
                    }
                }
                below = id;
                count += 1;
            }
            match next {
                Ok(None) => break,
                Ok(Some(id)) => self.discard_older(pending, Some(EntryRole::Noncurrent(Reverse(id))), true).await?,
                Err(error) => {
                    self.leave_out(&pending.address, Some(format!("IDs below {below}")), is_new, &error);
                    return self.discard_older(pending, None, false).await;
                }
            }
            self.fill_window(&pending.address, &mut pending.older).await?;
            self.checkpoint_if_due().await?;
            let object = ObjectPath::new(&bucket, &name);
            let fetcher = ObjectFetcher { source: self.source, uploader: &self.uploader, pending, object };
            page = fetcher.fetch_page(&head, below, BATCH_BYTES).await?;
        }
        let role = EntryRole::End { versions: count };
        self.discard_older(pending, Some(EntryRole::End { versions: 0 }), true).await?;
        let address = pending.address.clone();
        let end = IndexEntry { address, role, hash: pending.hash, values: 0, size: 0, blobs: None };
        self.store(pending.older.pop_front().as_ref(), is_complete.then_some((end, EntryData::Empty))).await
    }

    /// Discards the base's remaining entries of an object whose role precedes `limit`, or else all of them.
    /// `are_deleted` is false if their versions may still exist.
    async fn discard_older(
        &mut self,
        pending: &mut PendingEntry,
        limit: Option<EntryRole>,
        are_deleted: bool,
    ) -> Result<()> {
        loop {
            if pending.older.is_empty() {
                self.fill_window(&pending.address, &mut pending.older).await?;
            }
            match pending.older.pop_front_if(|old| limit.is_none_or(|limit| old.entry.role < limit)) {
                Some(old) if are_deleted => self.discard_deleted(&old),
                Some(old) => self.base.discard(&old),
                None => return Ok(()),
            }
        }
    }

    /// Reports an unreadable item, or a `version` of an object. Its earlier value is not that of this backup's time, so
    /// the caller discards that. `is_new` is true if the base lacks it.
    fn leave_out(&self, address: &Address, version: Option<String>, is_new: bool, error: &BackupError) {
        let presence = if is_new && self.is_based_on_parent { Presence::Absent } else { Presence::Possible };
        let collection = match self.job.dynamodb_names.get(address.table()) {
            Some(name) => Collection::DynamoDb(name.clone()),
            None => Collection::of(address),
        };
        let mut name = match object_at(address) {
            Some((_, name)) => name.to_string().escape_debug().to_string(),
            None if address.sort().is_empty() => address.key().escape_ascii().to_string(),
            None => format!("{}/{}", address.key().escape_ascii(), address.sort().escape_ascii()),
        };
        name.extend(version.map(|version| format!("{VERSION_SUFFIX}{version})")));
        self.job.damage.borrow_mut().add(&collection, name, error, presence);
    }

    async fn checkpoint_if_due(&mut self) -> Result<()> {
        if self.last_checkpoint.elapsed() >= CHECKPOINT_INTERVAL {
            self.checkpoint().await?;
        }
        Ok(())
    }

    /// Uploads a manifest with the new entries and the rest of the base. Returns `None` if there are no entries.
    async fn checkpoint(&mut self) -> Result<Option<FileRef>> {
        self.last_checkpoint = Instant::now();
        self.run.flush(&self.uploader).await?;
        let segments: Vec<_> = self.base.segments().chain(&self.run.segments).cloned().collect();
        if segments.is_empty() {
            return Ok(None);
        }
        let mut file = Vec::new();
        append(&mut file, &PartitionManifest { parent: self.job.parent_id(), segments });
        self.uploader.upload(FileKind::Partition, file).await.map(Some)
    }
}
