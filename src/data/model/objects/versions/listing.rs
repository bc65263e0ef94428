//! Lists the versions of a bucket's objects: by name, and from the newest to the oldest.
//!
//! The listing follows the heads, and reads the rows of each afterward (V5). A version that exists throughout is thus
//! listed exactly once, even if it moves between a head and a row.

use quorate_protocol::types::WallTime;
use quorate_protocol::version::Version;

use super::head::Head;
use super::rows::{RowReader, VersionReader};
use super::{ObjectVersion, VersionId};
use crate::objects::error::ObjectError;
use crate::objects::listing::{BucketUsage, LABEL_BUDGET_BYTES, ListOptions, ListedEntry, ObjectListing, decode_name};
use crate::objects::manifest::{Manifest, ObjectSummary};
use crate::objects::names::{BucketName, ObjectName, ObjectPath};
use crate::objects::read::{ObjectInfo, manifest_address};
use crate::objects::record::FormatError;
use crate::objects::store::{ObjectStore, StoreError};
use crate::registers::RegisterStore;

/// The number of heads that are read at a time. They are read whole, so this bounds the memory of a listing.
const HEADS_MAX: usize = 128;

/// A version or a delete marker in a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedVersion {
    /// The name of the object.
    pub name: String,
    /// The ID of the version.
    pub id: VersionId,
    /// Whether this is the current version.
    pub is_latest: bool,
    /// The time at which the version was written.
    pub modified: WallTime,
    /// The size, ETag and labels, which a delete marker lacks.
    pub object: Option<ObjectSummary>,
}

/// One page of the versions in a bucket.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct VersionListing {
    /// The versions and markers, by name, and from the newest to the oldest.
    pub versions: Vec<ListedVersion>,
    /// The prefixes shared by groups of objects, each including the delimiter.
    pub common_prefixes: Vec<String>,
    /// The names whose head, or one of whose versions, was skipped because it cannot be decoded.
    pub undecodable: Vec<String>,
    /// The name or common prefix, and the version, after which the next page starts. `None` on the last page.
    pub next: Option<(String, Option<VersionId>)>,
}

impl VersionListing {
    /// Returns the number and total size of the versions on this page. Markers do not count.
    #[must_use]
    pub fn usage(&self) -> BucketUsage {
        let objects = self.versions.iter().filter_map(|version| version.object.as_ref());
        BucketUsage { objects: objects.clone().count() as u64, bytes: objects.map(|object| object.size).sum() }
    }
}

/// Treats each object as the only version of its name.
impl From<ObjectListing> for VersionListing {
    fn from(ObjectListing { objects, common_prefixes, undecodable, next }: ObjectListing) -> Self {
        let version = |ObjectInfo { name, version, size, etag, modified, labels }| ListedVersion {
            name,
            id: version.unwrap_or(VersionId::NULL),
            is_latest: true,
            modified,
            object: Some(ObjectSummary { size, etag, labels }),
        };
        let versions = objects.into_iter().map(version).collect();
        Self { versions, common_prefixes, undecodable, next: next.map(|name| (name, None)) }
    }
}

/// A head that has at least one version.
struct ListedHead {
    name: ObjectName,
    head: Head,
}

impl ListedEntry for ListedHead {
    const START_BYTES: Option<u16> = None;

    fn decode(sort: &[u8], item: &Version) -> Result<Option<Self>, FormatError> {
        let name = decode_name(sort)?;
        let head = Head::decode(item)?;
        Ok(head.current.is_some().then_some(Self { name, head }))
    }

    fn name(&self) -> &str {
        self.name.as_str()
    }

    fn memory_bytes(&self) -> usize {
        self.head.versions().flat_map(|version| &version.manifest).map(|object| object.labels.memory_bytes()).sum()
    }
}

/// A page that is being filled. Its methods return `false` if the entry belongs on the next page.
struct PageBuilder {
    page: VersionListing,
    wanted: usize,
    label_bytes: usize,
}

impl PageBuilder {
    fn advance_to(&mut self, name: &str, id: Option<VersionId>) -> bool {
        if self.wanted == 0 || self.label_bytes >= LABEL_BUDGET_BYTES {
            return false;
        }
        self.wanted -= 1;
        self.page.next = Some((name.to_owned(), id));
        true
    }

    fn add_prefix(&mut self, prefix: String) -> bool {
        let fits = self.advance_to(&prefix, None);
        self.page.common_prefixes.extend(fits.then_some(prefix));
        fits
    }

    async fn add_versions<I: RegisterStore>(
        &mut self,
        name: &ObjectName,
        latest: Option<VersionId>,
        versions: &mut VersionReader<'_, I>,
    ) -> Result<bool, StoreError<I>> {
        loop {
            let ObjectVersion { id, write_time, manifest } = match versions.next().await {
                Ok(Some(version)) => version,
                Ok(None) => return Ok(true),
                Err(ObjectError::UndecodableVersion(..)) => {
                    if self.page.undecodable.last().is_none_or(|last| last != name.as_str()) {
                        self.page.undecodable.push(name.to_string());
                    }
                    continue;
                }
                Err(error) => return Err(error),
            };
            if !self.advance_to(name.as_str(), Some(id)) {
                return Ok(false);
            }
            let object = manifest.map(|Manifest { size, etag, labels, .. }| ObjectSummary { size, etag, labels });
            self.label_bytes += object.as_ref().map_or(0, |object| object.labels.memory_bytes());
            let is_latest = latest == Some(id);
            let modified = write_time.wall_time();
            self.page.versions.push(ListedVersion { name: name.to_string(), id, is_latest, modified, object });
        }
    }
}

impl<I: RegisterStore> ObjectStore<I> {
    /// Returns one page of a bucket's versions and markers. A limit of zero yields an empty last page.
    ///
    /// With `after_version`, the page starts with the older versions of the object [`ListOptions::after`]. That version
    /// need not exist.
    pub async fn list_versions(
        &self,
        bucket: &BucketName,
        options: &ListOptions,
        after_version: Option<VersionId>,
    ) -> Result<VersionListing, StoreError<I>> {
        self.find_bucket(bucket).await?;
        let mut builder = PageBuilder { page: VersionListing::default(), wanted: options.limit, label_bytes: 0 };
        if options.limit > 0 && self.fill_versions(&mut builder, bucket, options, after_version).await? {
            builder.page.next = None;
        }
        Ok(builder.page)
    }

    /// Adds entries to the page, and returns whether it is the last.
    async fn fill_versions(
        &self,
        builder: &mut PageBuilder,
        bucket: &BucketName,
        options: &ListOptions,
        after_version: Option<VersionId>,
    ) -> Result<bool, StoreError<I>> {
        let ListOptions { prefix, delimiter, after, .. } = options;
        let is_grouped = |rest: &str| !delimiter.is_empty() && rest.contains(delimiter);
        if after_version.is_some()
            && after.strip_prefix(prefix).is_some_and(|rest| !is_grouped(rest))
            && let Ok(name) = ObjectName::new(after)
        {
            let address = manifest_address(ObjectPath::new(bucket, &name));
            let head = self.skip_undecodable(&address, Head::of(&self.read(address.clone()).await?));
            let head = head.unwrap_or_default();
            let latest = head.current_id();
            let mut versions = VersionReader::new(RowReader::of_one_object(self, bucket), &name, head, after_version);
            if !builder.add_versions(&name, latest, &mut versions).await? {
                return Ok(false);
            }
        }
        let mut next = Some(after.clone());
        while let Some(after) = next {
            let limit = builder.wanted.saturating_add(1).min(HEADS_MAX);
            let heads =
                self.list_entries::<ListedHead>(bucket, &ListOptions { after, limit, ..options.clone() }).await?;
            builder.page.undecodable.extend(heads.undecodable);
            let mut prefixes = heads.common_prefixes.into_iter().peekable();
            let mut rows = RowReader::of_many_objects(self, bucket, heads.objects.iter().map(|listed| &listed.name));
            for ListedHead { name, head } in heads.objects {
                while let Some(prefix) = prefixes.next_if(|prefix| prefix.as_str() < name.as_str()) {
                    if !builder.add_prefix(prefix) {
                        return Ok(false);
                    }
                }
                let latest = head.current_id();
                let mut versions = VersionReader::new(rows, &name, head, None);
                if !builder.add_versions(&name, latest, &mut versions).await? {
                    return Ok(false);
                }
                rows = versions.rows;
            }
            if !prefixes.all(|prefix| builder.add_prefix(prefix)) {
                return Ok(false);
            }
            next = heads.next;
        }
        Ok(true)
    }
}
