//! The calls of the clients. Each attempt runs in a random process, and keeps running after its client has given up.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::OnceLock;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::select;
use quorate_model::item_store::{Attempt, ItemStore as _};
use quorate_model::objects::{
    Announcement, Deletion, EarlyResponse, Invocation, ObjectCondition, ObjectError, ObjectInfo, ObjectStore,
    PartSelection, VersionDelete, VersionId,
};
use quorate_protocol::purge::PurgeEpoch;

use super::Shared;
use super::objects::{BucketAccess, Failure, SimBucket, body, declared_size, encode_tags, labels};
use super::options::{DURATION_MS_MAX, VersionOptions};
use crate::checkers::versions::{Action, Call, Condition, Content, TagClass, Tags};
use crate::rng::SimRng;
use crate::workload::item_store::SimItemStore;

/// The number of attempts of a write that is retried.
const ATTEMPTS_MAX: usize = 4;
/// The number of unanswered writes to an object after which the clients wait or move on. Each widens the search.
const UNKNOWN_WRITES_MAX: usize = 6;
/// The time after which a copy announces its version ID. The clients wait several times as long.
const SLOW_COPY: Duration = Duration::from_millis(10);
/// The number of the newest buckets on which object GC runs.
const COLLECTED_BUCKETS: usize = 3;

/// A simulated user of the S3 API, or the source of a background job.
pub(super) struct Client {
    pub(super) rng: SimRng,
    pub(super) clock: SimItemStore,
    pub(super) shared: Rc<Shared>,
    pub(super) options: VersionOptions,
}

/// The request that all attempts of a write send.
#[derive(Clone)]
struct Write {
    object: usize,
    action: Action,
    condition: Condition,
    /// The multipart upload that the write completes.
    upload: Option<u128>,
    /// The time for which the source of a copy stalls in this attempt, if the write is one.
    copy_time: Option<Duration>,
}

impl Client {
    /// Creates one bucket after another, and enables its versioning while the clients use it.
    pub(super) async fn create_buckets(mut self) {
        for number in 0..usize::MAX {
            let bucket = Rc::new(SimBucket::new(number, self.rng.chance(self.options.rules), self.rng.chance(100_000)));
            let create = async |access: BucketAccess| {
                let SimBucket { name, rules, .. } = &*access.bucket;
                // An earlier attempt may have created it. Otherwise, the next step fails.
                drop(access.objects().create_bucket(name).await);
                access.objects().configure_bucket(name, move |config| config.lifecycle.clone_from(rules)).await
            };
            while !matches!(self.attempt(&bucket, None, create).await, Some(Ok(()))) {}
            self.shared.buckets.borrow_mut().push(bucket.clone());
            self.pause(self.options.unversioned_ms_max).await;
            if self.options.awaits_late_writes {
                self.enable_and_read(&bucket).await;
            } else {
                let enable = async |access: BucketAccess| access.objects().start_versioning(&access.bucket.name).await;
                while !matches!(self.attempt(&bucket, None, enable).await, Some(Ok(()))) {}
            }
            bucket.is_versioned.set(true);
            while !self.is_full(&bucket, 0) && !self.is_full(&bucket, 1) {
                self.pause(20).await;
            }
        }
    }

    /// Enables versioning with its wait, and reads the `null` versions, which no late write may replace from then on.
    async fn enable_and_read(&mut self, bucket: &Rc<SimBucket>) {
        self.options.timeout_ms = DURATION_MS_MAX;
        let enable = async |access: BucketAccess| access.objects().enable_versioning(&access.bucket.name).await;
        while !matches!(self.attempt(bucket, None, enable).await, Some(Ok(()))) {}
        let access = self.access(bucket);
        let now = access.now();
        for object in [0, 1] {
            access.history(object, |history| history.enabled_at = Some(now));
            let read = async move |access: BucketAccess| access.read(object, Some(VersionId::NULL)).await;
            self.attempt(bucket, None, read).await;
        }
    }

    pub(super) async fn collect_garbage(mut self) {
        loop {
            self.pause(100).await;
            let age = self.rng.index(COLLECTED_BUCKETS);
            let Some(bucket) = self.shared.buckets.borrow().iter().nth_back(age).cloned() else { continue };
            let collect = async |access: BucketAccess| access.objects().collect_garbage(&access.bucket.name).await;
            self.attempt(&bucket, None, collect).await;
        }
    }

    pub(super) async fn apply_rules(mut self) {
        loop {
            self.pause(100).await;
            let Some(bucket) = self.shared.buckets.borrow().last().cloned() else { continue };
            if bucket.is_versioned.get() && !bucket.rules.is_empty() {
                self.attempt(&bucket, None, async |access| access.apply_rules().await).await;
            }
        }
    }

    pub(super) async fn use_objects(mut self) {
        loop {
            self.pause(20).await;
            let Some(bucket) = self.shared.buckets.borrow().last().cloned() else { continue };
            let object = self.rng.pick(&[0, 0, 1]);
            if self.is_full(&bucket, object) {
                continue;
            }
            let id = self.choose_id(&bucket, object);
            let id_or_current = self.rng.pick(&[Some(id), Some(id), None]);
            let limit = self.rng.pick(&[1, 2, 3, 100]);
            let only_puts = self.options.awaits_late_writes && !bucket.is_versioned.get();
            let action = match self.rng.below(if only_puts { 6 } else { 20 }) {
                0..6 => {
                    let content = Content { etag: self.next_serial(), tags: self.new_tags() };
                    Action::Add { content: Some(content), id: None }
                }
                6..8 => Action::Add { content: None, id: None },
                8..12
                    if self.options.batches > 0
                        && bucket.is_versioned.get()
                        && self.rng.chance(self.options.batches) =>
                {
                    self.remove_many(&bucket, object).await;
                    continue;
                }
                8..12 => Action::Remove(id),
                12..14 => Action::Tag(id_or_current, self.new_tags()),
                kind => {
                    let read = async move |access: BucketAccess| match kind {
                        14 => access.list_current().await,
                        15 => access.list_versions(limit).await.map(drop),
                        _ => access.read(object, id_or_current).await,
                    };
                    self.attempt(&bucket, None, read).await;
                    continue;
                }
            };
            self.write(&bucket, object, action).await;
        }
    }

    /// Makes a write and records it. Most have an invocation ID, and are retried as an SDK does.
    async fn write(&mut self, bucket: &Rc<SimBucket>, object: usize, action: Action) {
        let mut upload = None;
        if let Action::Add { content: Some(content), .. } = action
            && self.rng.chance(self.options.multipart)
        {
            let start = async move |access: BucketAccess| upload_part(&access, object, content).await;
            let Some(Ok(started)) = self.attempt(bucket, None, start).await else { return };
            upload = Some(started);
        }
        let condition =
            if matches!(action, Action::Tag(..)) { Condition::None } else { self.choose_condition(bucket, object) };
        let access = self.access(bucket);
        let may_be_unversioned = !bucket.is_versioned.get();
        let mut call = Call { action: action.clone(), condition, began: access.now(), ended: None, may_be_unversioned };
        let index = access.history(object, |history| {
            history.calls.push(call.clone());
            history.calls.len() - 1
        });
        let write = Write { object, action, condition, upload, copy_time: None };
        let is_copy = self.options.copies > 0 && upload.is_none() && self.rng.chance(self.options.copies);
        // A retry would overtake a late attempt.
        let has_id = self.rng.chance(700_000) && !self.options.awaits_late_writes;
        let invocation_id = has_id.then(|| self.next_serial().to_be_bytes());
        let epoch = self.shared.epoch.get();
        // A completion can be repeated even without an invocation ID.
        let attempts = if invocation_id.is_some() || upload.is_some() { ATTEMPTS_MAX } else { 1 };
        for attempt in [Attempt::First].into_iter().chain([Attempt::Repeat].repeat(attempts - 1)) {
            let invocation = invocation_id.map(|id| Invocation::new("key", &id, attempt));
            let copy_time = is_copy.then(|| Duration::from_millis(self.rng.between(0, self.options.timeout_ms)));
            let write = Write { copy_time, ..write.clone() };
            let execute = async move |access: BucketAccess| write.execute(&access, invocation).await;
            let Some(Ok(result)) = self.attempt(bucket, epoch, execute).await else {
                self.pause(self.options.timeout_ms / 2).await;
                continue;
            };
            let is_retry = attempt == Attempt::Repeat;
            call.action = match result {
                // Nothing has canceled the earlier attempts.
                Action::Refused if is_retry && invocation.is_none() => return,
                // A receipt does not say whether its write was versioned.
                Action::Add { content, .. } if is_retry && may_be_unversioned => Action::Add { content, id: None },
                result => result,
            };
            // A delete of an absent version reads the head and the row at different times, and changes nothing.
            if matches!(call.action, Action::Read(..)) {
                call.condition = Condition::None;
            }
            call.ended = Some(access.now());
            self.shared.stats.borrow_mut().retried += u64::from(is_retry);
            return access.history(object, |history| history.calls[index] = call);
        }
    }

    /// Deletes several versions as `DeleteObjects` does, and records a call for each.
    async fn remove_many(&mut self, bucket: &Rc<SimBucket>, object: usize) {
        let ids: BTreeSet<_> = (0..self.rng.between(2, 4)).map(|_| self.choose_id(bucket, object)).collect();
        let access = self.access(bucket);
        let began = access.now();
        let call = |action, ended| Call { action, condition: Condition::None, began, ended, may_be_unversioned: false };
        let first_call = access.history(object, |history| {
            history.calls.extend(ids.iter().map(|id| call(Action::Remove(*id), None)));
            history.calls.len() - ids.len()
        });
        let invocation_id = self.next_serial().to_be_bytes();
        let epoch = self.shared.epoch.get();
        for attempt in [Attempt::First].into_iter().chain([Attempt::Repeat].repeat(ATTEMPTS_MAX - 1)) {
            let request = Invocation::new("key", &invocation_id, attempt);
            let delete = |(position, id)| VersionDelete { id, invocation: Some(request.scoped(&[position])) };
            let deletes: Vec<_> = (0..).zip(ids.iter().copied()).map(delete).collect();
            let execute = async move |access: BucketAccess| delete_versions(&access, object, &deletes).await;
            let Some(Ok(deletions)) = self.attempt(bucket, epoch, execute).await else {
                self.pause(self.options.timeout_ms / 2).await;
                continue;
            };
            for ((index, id), deletion) in (first_call..).zip(ids).zip(deletions) {
                let absent = Action::Read(Some(id), None);
                if attempt == Attempt::Repeat {
                    // A retry shows only that the version is gone.
                    access.record(object, began, absent);
                    continue;
                }
                let action = if deletion == Deletion::Absent { absent } else { Action::Remove(id) };
                access.history(object, |history| history.calls[index] = call(action, Some(access.now())));
            }
            return;
        }
    }

    /// Runs `work` in a random process. Returns `None` after a crash or a timeout.
    async fn attempt<T: 'static>(
        &mut self,
        bucket: &Rc<SimBucket>,
        call_epoch: Option<PurgeEpoch>,
        work: impl AsyncFnOnce(BucketAccess) -> Result<T, Failure> + 'static,
    ) -> Option<Result<T, Failure>> {
        let response = Rc::new(Cell::new(None));
        let sender = response.clone();
        let process = self.rng.index(self.options.processes.into());
        let store = self.shared.processes.borrow()[process].store.clone();
        let access = BucketAccess { store, ..self.access(bucket) };
        let objects = access.objects();
        self.shared.processes.borrow_mut()[process].spawn(None, async move { objects.release_shared_uploads().await });
        self.shared.processes.borrow_mut()[process].spawn(call_epoch, async move {
            sender.set(Some(work(access.clone()).await.inspect_err(|error| access.check_error(error))));
        });
        let timeout = pin!(self.clock.sleep(Duration::from_millis(self.options.timeout_ms)));
        // The workload polls the clients after a process has run, so no waker is needed.
        let ended = poll_fn(|_| if Rc::strong_count(&response) == 1 { Poll::Ready(()) } else { Poll::Pending });
        select(ended, timeout).await;
        response.take()
    }

    pub(super) fn access(&self, bucket: &Rc<SimBucket>) -> BucketAccess {
        BucketAccess { store: self.clock.clone(), bucket: bucket.clone(), shared: self.shared.clone() }
    }

    async fn pause(&mut self, ms_max: u64) {
        self.clock.sleep(Duration::from_micros(self.rng.between(1, ms_max * 1_000))).await;
    }

    fn is_full(&self, bucket: &Rc<SimBucket>, object: usize) -> bool {
        self.access(bucket).history(object, |history| {
            let writes = history.calls.iter().filter(|call| call.is_write());
            writes.clone().count() >= self.options.writes_per_object
                || writes.filter(|call| call.ended.is_none()).count() >= UNKNOWN_WRITES_MAX
        })
    }

    /// Returns `null` or an ID that any client has learned, usually one of the newest that may still exist.
    fn choose_id(&mut self, bucket: &Rc<SimBucket>, object: usize) -> VersionId {
        let includes_deleted = self.rng.chance(200_000);
        let ids = self.access(bucket).history(object, |history| {
            let is_deleted = |id| history.calls.iter().any(|call| call.action == Action::Remove(id));
            let mut ids = history.ids();
            ids.retain(|id| includes_deleted || !is_deleted(*id));
            ids
        });
        let span = self.rng.pick(&[2, 3, ids.len() + 1]);
        ids.iter().nth_back(self.rng.index(span)).copied().unwrap_or(VersionId::NULL)
    }

    fn choose_condition(&mut self, bucket: &Rc<SimBucket>, object: usize) -> Condition {
        let latest = self.access(bucket).history(object, |history| {
            history.calls.iter().rev().filter(|call| call.ended.is_some()).find_map(|call| match call.action {
                Action::Add { content, .. } => Some(content),
                _ => None,
            })
        });
        let likely = latest.flatten().map_or(Condition::Absent, |content| Condition::ETag(content.etag));
        if self.rng.chance(250_000) { likely } else { Condition::None }
    }

    fn new_tags(&mut self) -> Tags {
        let class = match self.rng.below(6) {
            0 => TagClass::ExpireCurrent,
            1..4 => TagClass::ExpireNoncurrent,
            _ => TagClass::Keep,
        };
        Tags { serial: self.next_serial(), class }
    }

    /// Returns a number that is unique in the run.
    fn next_serial(&mut self) -> u64 {
        self.shared.last_serial.set(self.shared.last_serial.get() + self.rng.between(1, 2));
        self.shared.last_serial.get()
    }
}

/// Deletes versions in a batch, and then those that it has left.
async fn delete_versions(
    access: &BucketAccess,
    object: usize,
    deletes: &[VersionDelete],
) -> Result<Vec<Deletion>, Failure> {
    let path = access.path(object);
    let mut deletions = Vec::new();
    for (delete, deletion) in deletes.iter().zip(access.objects().delete_versions(path, deletes).await?) {
        let objects = access.objects().with_invocation(delete.invocation);
        deletions.push(match deletion {
            Some(deletion) => deletion,
            None => objects.delete_version(path, delete.id, &ObjectCondition::None).await?,
        });
    }
    Ok(deletions)
}

/// Starts a multipart upload with one part. Some have another attempt of that part, which the completion omits.
async fn upload_part(access: &BucketAccess, object: usize, content: Content) -> Result<u128, Failure> {
    let path = access.path(object);
    let upload = access.objects().create_upload(path, labels(content), None).await?;
    for etag in content.etag.is_multiple_of(3).then_some(0).into_iter().chain([content.etag]) {
        access.objects().put_part(path, upload, 1, body(etag), || Ok(etag.to_string())).await?;
    }
    Ok(upload)
}

impl Write {
    /// Runs an attempt of a copy, and returns the ID in the headers of its response.
    async fn copy(
        &self,
        access: &BucketAccess,
        objects: &ObjectStore<SimItemStore>,
        condition: &ObjectCondition,
        content: Content,
        time: Duration,
    ) -> Result<Option<VersionId>, Failure> {
        let is_versioned = access.bucket.is_versioned.get();
        let source = Box::pin(access.store.sleep(time).map(|()| body(content.etag)).flatten_stream());
        let announced = OnceLock::<Announcement>::new();
        let begin = |announcement| announced.set(announcement).expect("a put announces once");
        let early = EarlyResponse { is_slow: access.store.sleep(SLOW_COPY), begin };
        let etag = || Ok(content.etag.to_string());
        let path = access.path(self.object);
        let mut put = pin!(objects.put_announcing(path, condition, labels(content), source, etag, early));
        let stored = poll_fn(|cx| {
            let poll = put.as_mut().poll(cx);
            // The checker must know a reserved ID even if the process crashes before the put ends.
            match announced.get() {
                Some(&Announcement { version: Some(id), is_stored: false }) => {
                    access.history(self.object, |history| history.reserved.insert(id, content.etag));
                }
                Some(Announcement { version: None, is_stored: false }) if is_versioned => {
                    access.report("a slow copy has announced no version ID");
                }
                _ => {}
            }
            poll
        });
        let stored = stored.await?;
        Ok(announced.get().map_or(stored.version, |announcement| announcement.version))
    }

    /// Runs one attempt, and returns the action with its result.
    async fn execute(self, access: &BucketAccess, invocation: Option<Invocation>) -> Result<Action, Failure> {
        let objects = access.objects().with_invocation(invocation);
        let path = access.path(self.object);
        let condition = match self.condition {
            Condition::None => ObjectCondition::None,
            Condition::Absent => ObjectCondition::Absent,
            Condition::ETag(etag) => ObjectCondition::ETag(etag.to_string()),
        };
        let result = match self.action {
            Action::Add { content: Some(content), .. } => {
                let objects = objects.with_body_size(declared_size(content.etag));
                let etag = || Ok(content.etag.to_string());
                let parts = [PartSelection { number: 1, etag: Some(content.etag.to_string()) }];
                let id_of = |info: ObjectInfo| info.version.or(Some(VersionId::NULL));
                let id = match (self.upload, self.copy_time) {
                    (Some(upload), _) => {
                        objects.complete(path, upload, &condition, &parts, |_| etag()).await.map(id_of)
                    }
                    (None, Some(time)) => self.copy(access, &objects, &condition, content, time).await,
                    (None, None) => {
                        objects.put(path, &condition, labels(content), body(content.etag), etag).await.map(id_of)
                    }
                };
                id.map(|id| Action::Add { content: Some(content), id })
            }
            Action::Add { content: None, .. } => objects.delete(path, &condition).await.map(|deletion| {
                let id = if let Deletion::Marker(id) = deletion { id } else { VersionId::NULL };
                Action::Add { content: None, id: Some(id) }
            }),
            Action::Remove(id) => objects.delete_version(path, id, &condition).await.map(|deletion| {
                if deletion == Deletion::Absent { Action::Read(Some(id), None) } else { Action::Remove(id) }
            }),
            Action::Tag(id, tags) => {
                return match objects.set_tags(path, id, encode_tags(tags)).await {
                    Err(
                        ObjectError::NoSuchObject(..)
                        | ObjectError::NoSuchVersion(..)
                        | ObjectError::DeleteMarker { .. },
                    ) => Ok(Action::NoContent(id)),
                    result => result.map(|_| self.action),
                };
            }
            _ => unreachable!("{:?} is not a write", self.action),
        };
        match result {
            Err(ObjectError::ConditionFailed(_) | ObjectError::NoSuchObject(..)) => Ok(Action::Refused),
            result => result,
        }
    }
}
