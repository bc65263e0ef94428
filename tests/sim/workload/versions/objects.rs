//! The buckets, contents and tags that the clients use, and the reads that they record.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt as _, stream};
use quorate_model::item_store::ItemStore as _;
use quorate_model::objects::gc_record::GcGracePeriods;
use quorate_model::objects::{
    BucketName, Expiration, HEADER_BYTES_MAX, LifecycleCursor, LifecycleRule, ListOptions, METADATA_BYTES_MAX,
    NoncurrentExpiration, Object, ObjectError, ObjectInfo, ObjectLabels, ObjectName, ObjectPath, ObjectStore,
    VersionId,
};
use quorate_protocol::types::WallTime;

use super::Shared;
use super::options::DURATION_MS_MAX;
use crate::checkers::versions::{Action, Content, RETAINED_VERSIONS, SeenVersion, TagClass, Tags, VersionHistory};
use crate::options::CLOCK_SKEW_MS_MAX_WITH_TTL;
use crate::workload::item_store::{RequestFailed, SimItemStore};
use crate::workload::objects::OBJECT_BYTES;

/// Grace periods that a stalled request outlasts. The last collection of an abandoned upload follows the load, so that
/// no chunk arrives after it.
pub(super) const GRACE_PERIODS: GcGracePeriods = GcGracePeriods {
    readers_ms: 100,
    read_lease_ms: 1_000,
    idle_writer_ms: 1_000,
    idle_multipart_ms: 3_000,
    in_flight_ms: DURATION_MS_MAX + CLOCK_SKEW_MS_MAX_WITH_TTL,
    full_pass_ms: 500,
};
/// The common prefix of each bucket's second object.
pub(super) const DIRECTORY: &str = "dir/";

pub(super) type Failure = ObjectError<RequestFailed>;

/// A bucket and the names that the clients use in it.
#[derive(Debug)]
pub(super) struct SimBucket {
    pub(super) name: BucketName,
    pub(super) objects: [ObjectName; 2],
    pub(super) rules: Vec<LifecycleRule>,
    /// Whether the enabling of versioning was acknowledged.
    pub(super) is_versioned: Cell<bool>,
}

impl SimBucket {
    /// With long names, the two objects differ only in the part that the sort key of a row has no room for.
    pub(super) fn new(number: usize, has_rules: bool, has_long_names: bool) -> Self {
        let stem = if has_long_names { "x".repeat(1_018) } else { String::new() };
        let name = |end: &str| ObjectName::new(&format!("{stem}{end}")).expect("the name is valid");
        let rule = LifecycleRule { is_enabled: true, ..LifecycleRule::default() };
        let tagged = |class| LifecycleRule { tags: vec![class_tag(class)], ..rule.clone() };
        let noncurrent = NoncurrentExpiration { days: None, newer_versions: Some(RETAINED_VERSIONS.into()) };
        let rules = vec![
            LifecycleRule {
                expiration: Some(Expiration::Date(WallTime::default())),
                ..tagged(TagClass::ExpireCurrent)
            },
            LifecycleRule { noncurrent: Some(noncurrent), ..tagged(TagClass::ExpireNoncurrent) },
            LifecycleRule { removes_delete_markers: Some(true), ..rule },
        ];
        Self {
            name: BucketName::new(&format!("versions-{number}")).expect("the name is valid"),
            objects: [name("a"), name(&format!("{DIRECTORY}b"))],
            rules: if has_rules { rules } else { Vec::new() },
            is_versioned: Cell::new(false),
        }
    }
}

fn class_tag(class: TagClass) -> (String, String) {
    ("class".to_owned(), format!("{class:?}"))
}

pub(super) fn encode_tags(tags: Tags) -> BTreeMap<String, String> {
    [("serial".to_owned(), tags.serial.to_string()), class_tag(tags.class)].into()
}

/// Returns the labels of a put. Those of some chunked objects are so large that two exceed the limit of one manifest.
pub(super) fn labels(content: Content) -> ObjectLabels {
    let mut labels = ObjectLabels { tags: encode_tags(content.tags), ..ObjectLabels::default() };
    if content.etag % 8 == 1 {
        labels.headers.insert("content-type".to_owned(), "x".repeat(HEADER_BYTES_MAX - 20));
        labels.metadata.insert("padding".to_owned(), "x".repeat(METADATA_BYTES_MAX - 20));
        labels.tags.extend((0..8).map(|number| (format!("{number:0128}"), "x".repeat(256))));
    }
    labels
}

/// Returns the bytes of an object. Those with an even ETag are stored inline, unless they are a part.
fn bytes(etag: u64) -> Bytes {
    etag.to_be_bytes().repeat(if etag.is_multiple_of(2) { 1 } else { OBJECT_BYTES / 8 }).into()
}

pub(super) fn body(etag: u64) -> impl Stream<Item = io::Result<Bytes>> + Send + Unpin {
    stream::iter([Ok(bytes(etag))])
}

/// Returns the size that a put declares. A quarter of those with chunks declare none, and use no shared upload.
pub(super) fn declared_size(etag: u64) -> u64 {
    if etag % 8 == 3 { 0 } else { bytes(etag).len() as u64 }
}

fn decode_content(etag: &str, labels: &ObjectLabels) -> Content {
    let number = |text: &str| text.parse().expect("the clients write only numbers");
    let mut classes = [TagClass::Keep, TagClass::ExpireCurrent, TagClass::ExpireNoncurrent].into_iter();
    let class = classes.find(|class| class_tag(*class).1 == labels.tags["class"]).expect("the class is valid");
    Content { etag: number(etag), tags: Tags { serial: number(&labels.tags["serial"]), class } }
}

fn seen_version(info: &ObjectInfo) -> SeenVersion {
    SeenVersion { id: info.version.unwrap_or(VersionId::NULL), content: Some(decode_content(&info.etag, &info.labels)) }
}

/// Reads the bytes of a version that a client of this workload has put.
///
/// # Panics
///
/// Panics if they are those of another version.
pub(crate) async fn read_content(object: Object<SimItemStore>) -> Result<Content, ObjectError<RequestFailed>> {
    let content = decode_content(&object.info().etag, &object.info().labels);
    let found: Vec<Bytes> = object.read(0..u64::MAX).try_collect().await?;
    assert!(found.concat() == bytes(content.etag), "the version {content:?} has other bytes");
    Ok(content)
}

/// One bucket, as one process accesses it.
#[derive(Clone)]
pub(super) struct BucketAccess {
    pub(super) store: SimItemStore,
    pub(super) bucket: Rc<SimBucket>,
    pub(super) shared: Rc<Shared>,
}

impl BucketAccess {
    pub(super) fn objects(&self) -> ObjectStore<SimItemStore> {
        ObjectStore::with_grace_periods(self.store.clone(), GRACE_PERIODS)
    }

    pub(super) fn path(&self, object: usize) -> ObjectPath<'_> {
        ObjectPath::new(&self.bucket.name, &self.bucket.objects[object])
    }

    pub(super) fn now(&self) -> u64 {
        self.store.instant().as_nanos()
    }

    pub(super) fn history<T>(&self, object: usize, visit: impl FnOnce(&mut VersionHistory) -> T) -> T {
        let path = (self.bucket.name.clone(), self.bucket.objects[object].clone());
        let new = || VersionHistory { has_rules: !self.bucket.rules.is_empty(), ..VersionHistory::default() };
        visit(self.shared.histories.borrow_mut().entry(path).or_insert_with(new))
    }

    pub(super) fn record(&self, object: usize, began: u64, action: Action) {
        self.history(object, |history| history.record_read(began..self.now(), action));
    }

    pub(super) fn report(&self, message: &str) {
        self.shared.violation.borrow_mut().get_or_insert(format!("{}: {message}", self.bucket.name));
    }

    /// Reports an error that no fault explains.
    pub(super) fn check_error(&self, error: &Failure) {
        use ObjectError::{Incomplete, Labels, Record, UndecodableHead, UndecodableVersion};
        if matches!(error, Incomplete { .. } | Labels(_) | Record(_) | UndecodableHead(_) | UndecodableVersion(..)) {
            self.report(&error.to_string());
        }
    }

    /// Reads the version `id`, or else the current one, with its bytes.
    pub(super) async fn read(&self, object: usize, id: Option<VersionId>) -> Result<(), Failure> {
        let began = self.now();
        let opened = self.objects().open_version(self.path(object), id).await;
        let (seen, opened) = match opened {
            Ok(opened) => (Some(seen_version(opened.info())), Some(opened)),
            Err(ObjectError::DeleteMarker { id, .. }) => (Some(SeenVersion { id, content: None }), None),
            Err(ObjectError::NoSuchObject(..) | ObjectError::NoSuchVersion(..)) => (None, None),
            Err(error) => return Err(error),
        };
        self.record(object, began, Action::Read(id, seen));
        let Some((seen, opened)) = seen.zip(opened) else { return Ok(()) };
        let result = read_content(opened).await;
        // Another `null` version may have taken the place of the one that has lost its chunks.
        if matches!(result, Err(ObjectError::Replaced)) && seen.id != VersionId::NULL {
            self.record(object, began, Action::Read(Some(seen.id), None));
        }
        result.map(drop)
    }

    /// Lists the current versions.
    pub(super) async fn list_current(&self) -> Result<(), Failure> {
        let began = self.now();
        let options = ListOptions { limit: 2, ..ListOptions::default() };
        let page = self.objects().list(&self.bucket.name, &options).await?;
        for (object, name) in self.bucket.objects.iter().enumerate() {
            match page.objects.iter().find(|info| info.name == name.as_str()) {
                Some(info) => self.record(object, began, Action::Read(None, Some(seen_version(info)))),
                None if page.next.is_none() => self.record(object, began, Action::NoContent(None)),
                None => {}
            }
        }
        Ok(())
    }

    /// Lists all versions in pages of `limit`. Returns those of each object, from the newest to the oldest.
    pub(super) async fn list_versions(&self, limit: usize) -> Result<[Vec<SeenVersion>; 2], Failure> {
        let began = self.now();
        let known = [0, 1].map(|object| self.history(object, |history| history.ids()));
        let mut listed = [Vec::<SeenVersion>::new(), Vec::new()];
        let mut next = Some((String::new(), None));
        while let Some((after, after_version)) = next {
            let page_began = self.now();
            let options = ListOptions { after, limit, ..ListOptions::default() };
            let page = self.objects().list_versions(&self.bucket.name, &options, after_version).await?;
            for version in page.versions {
                let object = usize::from(version.name == self.bucket.objects[1].as_str());
                let content = version.object.map(|summary| decode_content(&summary.etag, &summary.labels));
                let seen = SeenVersion { id: version.id, content };
                let follows = listed[object].last().map_or(version.is_latest, |newer| newer.id > seen.id);
                if !follows || object == 0 && !listed[1].is_empty() {
                    self.report(&format!("a listing has {seen:?} after {listed:?}"));
                }
                self.record(object, page_began, Action::Read((!version.is_latest).then_some(seen.id), Some(seen)));
                listed[object].push(seen);
            }
            next = page.next;
        }
        for (object, ids) in known.into_iter().enumerate() {
            let is_missing = |id: &VersionId| listed[object].iter().all(|seen| seen.id != *id);
            for id in ids.into_iter().chain([VersionId::NULL]).filter(is_missing) {
                self.record(object, began, Action::Read(Some(id), None));
            }
        }
        Ok(listed)
    }

    /// Runs a pass of the lifecycle rules.
    pub(super) async fn apply_rules(&self) -> Result<(), Failure> {
        let mut cursor = LifecycleCursor::default();
        loop {
            let stats = self.objects().lifecycle_step(&self.bucket.name, &mut cursor).await?;
            self.shared.stats.borrow_mut().expired += stats.expired;
            if cursor.is_finished() {
                return Ok(());
            }
        }
    }
}
