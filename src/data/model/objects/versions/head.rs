//! The head of an object: the item that holds its current version and its pending change.

use std::collections::BTreeSet;
use std::slice;

use bytes::Bytes;
use quorate_protocol::register::{Change, Revision};
use quorate_protocol::types::{Expiry, Hlc};
use quorate_protocol::version::Version;
use quorate_protocol::wire::GetReply;
use serde::{Deserialize, Serialize};

use super::injected_bug::{VersionBug, has_bug};
use super::{ObjectVersion, VersionId};
use crate::objects::manifest::{MANIFEST, MANIFEST_BYTES_MAX, Manifest, ObjectSummary};
use crate::objects::record::{self, FormatError};

/// The maximum size of a head in bytes: two manifests, with their IDs and times.
const HEAD_BYTES_MAX: usize = 2 * MANIFEST_BYTES_MAX + 128;
/// The maximum number of versions that one write of a head removes. Their rows are handled concurrently, so that such
/// a write takes no more round trips than a put with which it competes.
pub const REMOVALS_MAX: usize = 64;
/// The format byte of a head with [`PendingChange::RemoveMany`]. An older client must not take that head for a
/// malformed one, which a delete may replace.
const BATCH_FORMAT: u8 = 2;

/// The decoded head of an object. The default is that of an absent object.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::objects) struct Head {
    /// Whether a versioned write has changed the head. If not, its only version has the ID `null`.
    pub(in crate::objects) is_versioned: bool,
    /// The current version. A stored head lacks one from the deletion of its last version until it is settled.
    pub(in crate::objects) current: Option<ObjectVersion>,
    /// The latest change of rows, which may or may not be settled.
    pub(in crate::objects) pending: Option<PendingChange>,
    /// The number of writes that have deleted by ID or changed a noncurrent version. While it stays the same, a version
    /// that a lifecycle rule has selected stays selected.
    pub(in crate::objects) edits: u64,
}

/// A change of rows that a head has committed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::objects) enum PendingChange {
    Write(ObjectVersion),
    Remove(VersionId),
    /// The removal of 2 to [`REMOVALS_MAX`] rows, in ascending order. It needs `GatedFix::BatchedRemovals`.
    RemoveMany(Vec<VersionId>),
}

/// The stored form of a [`Head`]. The write time of the current version is that of the item.
#[derive(Serialize, Deserialize)]
struct StoredHead<M, P> {
    id: StoredId,
    current: StoredCurrent<M>,
    pending: Option<P>,
    edits: u64,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
enum StoredId {
    /// The head is not versioned.
    Unversioned,
    /// The ID is the revision of the item, which its writer could not know.
    Revision,
    /// The version has a reserved or restored ID, or the head was written again after its commit.
    Fixed(VersionId),
}

#[derive(Serialize, Deserialize)]
enum StoredCurrent<M> {
    Object(M),
    Marker,
    None,
}

impl StoredId {
    fn resolve(self, item: &Version) -> Option<VersionId> {
        match self {
            Self::Unversioned => None,
            Self::Revision => Some(VersionId::of_commit(Revision::new(item.hlc.to_bits()))),
            Self::Fixed(id) => Some(id),
        }
    }
}

impl<M> StoredCurrent<M> {
    fn of(manifest: Option<M>) -> Self {
        manifest.map_or(Self::Marker, Self::Object)
    }
}

impl StoredHead<Manifest, PendingChange> {
    fn decode(value: &[u8]) -> Result<Self, FormatError> {
        if has_bug(VersionBug::SmallHeadLimit) && value.len() > MANIFEST_BYTES_MAX {
            return Err(FormatError::Malformed { what: MANIFEST });
        }
        let format = stored_format(value);
        let head: Self = record::decode_as(format, MANIFEST, value, HEAD_BYTES_MAX)?;
        if format != format_for(head.pending.as_ref()) || !head.pending.as_ref().is_none_or(PendingChange::is_valid) {
            return Err(FormatError::Malformed { what: MANIFEST });
        }
        // A manifest above its own limit might not fit into a head with the next one.
        let fits = |manifest| value.len() <= MANIFEST_BYTES_MAX || record::encode(manifest).len() <= MANIFEST_BYTES_MAX;
        let is_valid = head.manifests().into_iter().flatten().all(|manifest| manifest.is_valid() && fits(manifest));
        let is_plain = matches!(head.current, StoredCurrent::Object(_)) && head.pending.is_none();
        if is_valid && (is_plain || !matches!(head.id, StoredId::Unversioned)) {
            return Ok(head);
        }
        Err(FormatError::Malformed { what: MANIFEST })
    }

    /// Returns the manifests of the current version and of the pending write.
    fn manifests(&self) -> [Option<&Manifest>; 2] {
        let current = match &self.current {
            StoredCurrent::Object(manifest) => Some(manifest),
            StoredCurrent::Marker | StoredCurrent::None => None,
        };
        [current, self.pending.as_ref().and_then(PendingChange::version).and_then(|version| version.manifest.as_ref())]
    }
}

/// Returns the format in which to decode a head.
fn stored_format(value: &[u8]) -> u8 {
    if value.starts_with(&[BATCH_FORMAT]) { BATCH_FORMAT } else { record::FORMAT }
}

/// Returns the format of a head with this pending change.
const fn format_for(pending: Option<&PendingChange>) -> u8 {
    if matches!(pending, Some(PendingChange::RemoveMany(_))) { BATCH_FORMAT } else { record::FORMAT }
}

impl PendingChange {
    /// Returns the change that removes these rows, or `None` if there are none.
    pub(super) fn removal(ids: BTreeSet<VersionId>) -> Option<Self> {
        if ids.len() > 1 {
            Some(Self::RemoveMany(ids.into_iter().collect()))
        } else {
            ids.first().copied().map(Self::Remove)
        }
    }

    fn is_valid(&self) -> bool {
        let Self::RemoveMany(ids) = self else { return true };
        (2..=REMOVALS_MAX).contains(&ids.len()) && ids.is_sorted_by(|lower, higher| lower < higher)
    }

    /// Returns the IDs of the rows that change.
    pub(super) fn ids(&self) -> &[VersionId] {
        match self {
            Self::Write(ObjectVersion { id, .. }) | Self::Remove(id) => slice::from_ref(id),
            Self::RemoveMany(ids) => ids,
        }
    }

    /// Returns the version that the row has after the change.
    pub(super) const fn version(&self) -> Option<&ObjectVersion> {
        match self {
            Self::Write(version) => Some(version),
            Self::Remove(_) | Self::RemoveMany(_) => None,
        }
    }
}

impl Head {
    /// Decodes and validates a head.
    pub(in crate::objects) fn decode(item: &Version) -> Result<Self, FormatError> {
        let StoredHead { id, current, pending, edits } = StoredHead::decode(&item.value)?;
        let id = id.resolve(item);
        let version =
            |manifest| ObjectVersion { id: id.unwrap_or(VersionId::NULL), write_time: item.write_time(), manifest };
        let current = match current {
            StoredCurrent::Object(manifest) => Some(version(Some(manifest))),
            StoredCurrent::Marker => Some(version(None)),
            StoredCurrent::None => None,
        };
        Ok(Self { is_versioned: id.is_some(), current, pending, edits })
    }

    /// Decodes the head that a read has found.
    pub(in crate::objects) fn of(found: &GetReply) -> Result<Self, FormatError> {
        found.versions.first().map_or_else(|| Ok(Self::default()), Self::decode)
    }

    /// Returns the manifest of the current version, unless that is a marker.
    pub(in crate::objects) fn manifest(&self) -> Option<&Manifest> {
        self.current.as_ref()?.manifest.as_ref()
    }

    pub(in crate::objects) fn current_id(&self) -> Option<VersionId> {
        self.current.as_ref().map(ObjectVersion::id)
    }

    /// Returns the current version and the pending write.
    pub(in crate::objects) fn versions(&self) -> impl Iterator<Item = &ObjectVersion> {
        self.current.iter().chain(self.pending.as_ref().and_then(PendingChange::version))
    }

    /// Returns the pending change, if it affects the row `id`.
    pub(super) fn pending_for(&self, id: VersionId) -> Option<&PendingChange> {
        self.pending.as_ref().filter(|pending| pending.ids().contains(&id))
    }

    /// Returns whether a read should look for rows. An absent head has some if it was lost.
    pub(super) const fn may_have_rows(&self) -> bool {
        self.is_versioned || self.current.is_none()
    }

    /// Returns the write that makes `manifest`, or else a marker, the current version. The head must be settled.
    pub(in crate::objects) fn add(self, manifest: Option<&Manifest>, preserved_time: Option<Hlc>) -> Change {
        self.add_as(StoredId::Revision, manifest, preserved_time)
    }

    /// Returns the write that stores `manifest` under a reserved ID. The head must be settled.
    pub(in crate::objects) fn add_reserved(mut self, id: VersionId, manifest: Option<&Manifest>) -> Change {
        if self.current_id() < Some(id) {
            return self.add_as(StoredId::Fixed(id), manifest, None);
        }
        // With the time of its reservation, the version is not younger than those that follow it.
        self.set(ObjectVersion { id, write_time: Hlc::from_bits(id.revision().as_u64()), manifest: manifest.cloned() });
        self.rewrite()
    }

    fn add_as(self, id: StoredId, manifest: Option<&Manifest>, preserved_time: Option<Hlc>) -> Change {
        let mut pending = self.current.map(PendingChange::Write);
        if has_bug(VersionBug::MarkerDropsVersion) && manifest.is_none() {
            pending = None;
        }
        let head = StoredHead { id, current: StoredCurrent::of(manifest), pending, edits: self.edits };
        put(record::encode(&head), preserved_time)
    }

    /// Stores `version` under its own ID, in place of any version with that ID. The head must be settled, unless that
    /// is the ID of the current version.
    pub(in crate::objects) fn set(&mut self, version: ObjectVersion) {
        if Some(version.id) < self.current_id() {
            self.pending = Some(PendingChange::Write(version));
            self.edits = self.edits.wrapping_add(1);
        } else if let Some(former) = self.current.replace(version).filter(|former| Some(former.id) != self.current_id())
        {
            self.pending = Some(PendingChange::Write(former));
        }
    }

    /// Returns the write that stores this head. The current version keeps its ID and its write time.
    pub(in crate::objects) fn rewrite(&self) -> Change {
        let id = match self.is_versioned {
            true => StoredId::Fixed(self.current_id().unwrap_or(VersionId::NULL)),
            false => StoredId::Unversioned,
        };
        let current = if self.current.is_some() { StoredCurrent::of(self.manifest()) } else { StoredCurrent::None };
        let head = StoredHead { id, current, pending: self.pending.as_ref(), edits: self.edits };
        put(
            record::encode_as(format_for(self.pending.as_ref()), &head),
            self.current.as_ref().map(ObjectVersion::write_time),
        )
    }
}

const fn put(value: Bytes, preserved_time: Option<Hlc>) -> Change {
    Change::Put { value, expires_at: Expiry::NEVER, preserved_time }
}

impl Manifest {
    /// Encodes the head of an unversioned object with this manifest.
    pub(in crate::objects) fn encode(&self) -> Bytes {
        let current = StoredCurrent::Object(self);
        record::encode(&StoredHead::<_, PendingChange> { id: StoredId::Unversioned, current, pending: None, edits: 0 })
    }
}

/// The first fields of a head, which are all that a listing of the current versions needs.
pub(in crate::objects) struct HeadStart {
    /// The ID of the current version, if the head is versioned.
    pub(in crate::objects) id: Option<VersionId>,
    /// The current version, unless it is a marker or there is none.
    pub(in crate::objects) object: Option<ObjectSummary>,
}

impl HeadStart {
    /// Decodes the start of a head whose value may be cut. Returns `None` if it is invalid or ends within these fields.
    pub(in crate::objects) fn decode(item: &Version) -> Option<Self> {
        let (id, current): (StoredId, StoredCurrent<ObjectSummary>) =
            record::decode_start(stored_format(&item.value), &item.value)?;
        let id = id.resolve(item);
        match current {
            StoredCurrent::Object(object) => object.is_valid().then_some(Self { id, object: Some(object) }),
            StoredCurrent::Marker | StoredCurrent::None => id.map(|id| Self { id: Some(id), object: None }),
        }
    }
}

/// Returns the size of the object that a write of this head adds, unless its bytes already count as parts.
pub(in crate::objects) fn added_bytes(value: &[u8]) -> u64 {
    let Ok(head) = StoredHead::decode(value) else { return 0 };
    let [current, pending] =
        head.manifests().map(|manifest| manifest.filter(|manifest| !manifest.is_multipart()).map(|object| object.size));
    match (head.id, &head.pending) {
        // A restore adds one of the two. The next measurement of the bucket finds the difference.
        (StoredId::Fixed(_), Some(_)) => current.min(pending),
        _ => current,
    }
    .unwrap_or(0)
}
