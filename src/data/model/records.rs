//! Records: maps of named attributes that can be updated independently.
//!
//! A record is one item. An update reads the item and writes the entire record back with the context of that read. Two
//! concurrent updates of different attributes leave two siblings with one change each. Siblings are merged by attribute
//! when the record is read and before its next write. Replicas never do this, because values are opaque to them.
//!
//! ```text
//!   value       2 u8 | flags u8 | seen u64 | [stamp] | count u32 | attribute* | count u32 | history* | evicted u64
//!               flags: 1 = replaced entirely by this write, 2 = by an earlier write, whose stamp follows `seen`
//!   attribute   name len u8 | name | flags u8 | [stamp] | [JSON len u32 | JSON text]
//!               flags: 1 = removed, 2 = changed by an earlier write, whose stamp follows
//!   stamp       HLC u64 | value hash u32 | actor u64 | counter u64
//!   history     HLC u64 | actor u64 | counter u64
//! ```
//!
//! Attributes are sorted by name, and the history by actor. A client can store any bytes as a plain value, so the
//! decoder applies the writer's limits, and a merge takes nearly linear time in the size of all siblings.
//!
//! For each attribute, the change with the greatest stamp wins. A change has the stamp of the write that introduced it.
//! That write does not encode its own stamp, which comes from the stored version. `seen` is the latest timestamp
//! that the writer read; its own write counts as later regardless of clocks.
//!
//! Replacing the entire record removes every older attribute.
//!
//! # Deletes
//!
//! An update that overlaps a delete has copied the deleted attributes. The tombstone therefore has the latest write
//! time that the delete has seen, and a read returns that in its context. The merge drops the attributes up to that
//! time, and the next update stores it as the time of a replacement: I49 (updates keep deletes).
//!
//! A restored sibling keeps its attributes, because it was written to bring them back. If it has any of that age, the
//! next update does not store the time, which would remove them.
//!
//! # Expiry
//!
//! An update keeps the latest expiry of the siblings that it has read, and a concurrent touch changes that too. A
//! sloppy update that cannot read the record cannot know its expiry, and says so with [`SEEN_UNKNOWN_EXPIRY`]. Its own
//! expiry then counts only if it has no siblings.
//!
//! # Removals
//!
//! A sibling can still hold an attribute that was removed. Two things keep it from coming back:
//!
//! - A *removal marker* has the stamp of the removal, and wins over every earlier change of the attribute.
//! - The *history* is a version vector of the writes whose attributes the writer has read. If a version lacks an
//!   attribute that its history covers, it was removed, as in an observed-remove set (Bieniusa et al., 2012).
//!
//! The history does not grow with the number of removals, so only the newest [`REMOVAL_MARKERS_MAX`] markers are kept.
//! Without its marker, a removal no longer wins over a concurrent change that it has not seen. Markers and history
//! entries are dropped once they are below the purge horizon, when all siblings of that age have been merged.
//!
//! The history can also cover writes that its writer never read, because they were deleted and are later restored. It
//! therefore applies only to changes up to `evicted`, the timestamp of the newest marker that exceeded the limit.
//!
//! # Limitations
//!
//! - If an old version is imported as a sibling of a record that has evicted markers, its attributes can count as
//!   removed.
//! - A removal applies only to attributes that its writer read. An attribute that is created concurrently survives.
//! - In a last-writer-wins table, an update and a concurrent update or delete do not merge. The later one wins.
//! - The attributes of an update that could not read the record outlive it, unless another update or a touch follows.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, BufMut, Bytes};
use quorate_protocol::types::limits::VECTOR_ENTRIES_MAX;
use quorate_protocol::types::{ActorId, Hlc, WallTime};
use quorate_protocol::version::{CausalContext, Dot, VectorEntry, VersionVector};
use quorate_protocol::wire::{Failure, FailureCode};
use serde::{Serialize, Serializer};

pub use self::value::{AttributeValue, AttributeValueError, DEPTH_MAX};
use crate::timestamp::{StampedValue, WriteStamp};

/// The maximum number of named attributes to which one update may grow an item. Concurrent updates together may exceed
/// it.
pub const ATTRIBUTES_MAX: usize = 1_024;
/// The maximum number of existing attribute tombstones that are kept when an attribute map is updated. They take about
/// 5 KiB with short names, and at most 36 KiB.
pub const REMOVAL_MARKERS_MAX: usize = 128;
/// The maximum number of attributes that one write sets or removes. Without a stamp, an attribute takes only a few
/// bytes, so this bounds the memory of a decoded record.
pub const CHANGES_MAX: usize = 8 * ATTRIBUTES_MAX;
/// The maximum length of an attribute name in bytes.
pub const NAME_BYTES_MAX: usize = u8::MAX as usize;

/// The expiry time that represents a version without a TTL.
const NEVER: WallTime = WallTime::from_millis(u64::MAX);

/// The value of `seen` in an update that was meant to keep an expiry that it could not read. It is before every real
/// timestamp, so it does not affect the order of writes.
pub const SEEN_UNKNOWN_EXPIRY: Hlc = Hlc::from_bits(1);

const FORMAT: u8 = 2;
const REPLACED_BY_THIS_WRITE: u8 = 1;
const REPLACED_EARLIER: u8 = 2;
const REMOVED: u8 = 1;
const STAMPED: u8 = 2;

/// An error in reading or updating an item that holds a map of named attributes. Nothing was written, unless the
/// variant says otherwise.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// An attribute name is empty or too long. Holds its length in bytes.
    #[error("invalid attribute name of {0} bytes; the length must be 1 to {NAME_BYTES_MAX}")]
    InvalidName(usize),
    /// The update adds too many attributes.
    #[error(
        "the record would have {0} attributes; the limit is {ATTRIBUTES_MAX}: remove some, or split the record over \
         several sort keys"
    )]
    TooManyAttributes(usize),
    /// The update sets or removes too many attributes.
    #[error("the update changes {0} attributes; the limit is {CHANGES_MAX}: split it into several updates")]
    TooManyChanges(usize),
    /// The timeout elapsed while other clients kept updating the record. As after any timeout, the update may still be
    /// applied, and it is safe to send it again.
    #[error("timed out after {0} ms behind other updates of the record; try again, or use a longer timeout")]
    Contended(u128),
    /// The item has a version that was written as a plain value instead of a map of named attributes.
    #[error(
        "the item is not a record: version {0} was written as a plain value; read it with an ordinary get, and \
         store records under other keys"
    )]
    NotARecord(Dot),
}

impl From<RecordError> for Failure {
    fn from(error: RecordError) -> Self {
        let code = match error {
            RecordError::InvalidName(0) => FailureCode::BadInput,
            RecordError::InvalidName(_) | RecordError::TooManyAttributes(_) | RecordError::TooManyChanges(_) => {
                FailureCode::TooLarge
            }
            RecordError::NotARecord(_) => FailureCode::Conflict,
            RecordError::Contended(_) => FailureCode::TimedOut,
        };
        Self::new(code, error.to_string())
    }
}

/// A map of named, independently updatable attributes, read from one item by merging all of its sibling versions.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Attributes {
    /// The timestamp and unique ID of the latest write that replaced all attributes at once.
    replaced_at: Option<WriteStamp>,
    by_name: BTreeMap<String, AttributeState>,
    /// A version vector that covers the writes whose attributes have been read. It distinguishes a removed attribute
    /// from one that was never seen. Each entry is timestamped by the last update that found a write covered by that
    /// entry.
    history: VersionVector,
    /// The timestamp of the newest removal marker that was dropped because of [`REMOVAL_MARKERS_MAX`], or zero.
    evicted: Hlc,
    /// The greatest expiry among the merged versions.
    expiry: VersionExpiry,
}

/// The expiry of one version of a record. A known one is greater than any other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
struct VersionExpiry {
    /// Whether the writer has read or chosen the expiry.
    is_known: bool,
    time: WallTime,
}

/// The latest value or removal of one named attribute of an item, with the write time that resolves conflicts. When
/// siblings are merged, the greater state wins.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct AttributeState {
    stamp: WriteStamp,
    /// The attribute's value, or `None` if the attribute was removed.
    value: Option<AttributeValue>,
}

/// The changes to apply to an item's named attributes in one write. If an attribute is changed twice, the last change
/// applies.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RecordUpdate {
    /// Whether the update replaces the item's entire attribute map, removing every attribute that it does not set.
    pub replace: bool,
    by_name: BTreeMap<String, Option<AttributeValue>>,
}

impl RecordUpdate {
    /// Sets an attribute to `value`.
    pub fn set(&mut self, name: impl Into<String>, value: impl Into<AttributeValue>) {
        self.by_name.insert(name.into(), Some(value.into()));
    }

    /// Makes this update remove the attribute `name` from the item.
    pub fn remove(&mut self, name: impl Into<String>) {
        self.by_name.insert(name.into(), None);
    }

    /// Encodes the record that results from applying this update to `current`. The result must be written with the
    /// context of the read that returned `current`, so that it replaces exactly those versions.
    ///
    /// # Errors
    /// Fails if a name is invalid or the update exceeds a limit.
    pub fn apply_to(&self, current: &Attributes) -> Result<Bytes, RecordError> {
        let exists = |name: &String| current.get(name).is_some();
        let changed = self.by_name.iter().filter(|(name, value)| value.is_some() || exists(name));
        self.encode(changed.collect(), current, current.latest_hlc())
    }

    /// Encodes only the attributes that this update changes, for use when the item's current attributes could not be
    /// read. The result must be written as a sibling.
    ///
    /// # Errors
    /// Fails if a name is invalid or the update exceeds a limit.
    pub fn encode_blind(&self) -> Result<Bytes, RecordError> {
        self.encode(self.by_name.iter().collect(), &Attributes::default(), Hlc::ZERO)
    }

    /// Like [`Self::encode_blind`], for an update that leaves the expiry to its siblings.
    fn encode_blind_without_expiry(&self) -> Result<Bytes, RecordError> {
        self.encode(self.by_name.iter().collect(), &Attributes::default(), SEEN_UNKNOWN_EXPIRY)
    }

    fn encode(
        &self,
        mut changed: BTreeMap<&String, &Option<AttributeValue>>,
        current: &Attributes,
        seen: Hlc,
    ) -> Result<Bytes, RecordError> {
        let is_invalid = |name: &&&String| name.is_empty() || name.len() > NAME_BYTES_MAX;
        if let Some(name) = self.by_name.keys().collect::<Vec<_>>().iter().find(is_invalid) {
            return Err(RecordError::InvalidName(name.len()));
        }
        let mut kept: BTreeMap<&String, &AttributeState> = current.by_name.iter().collect();
        if self.replace {
            changed.retain(|_, value| value.is_some());
            kept.clear();
        }
        kept.retain(|name, _| !changed.contains_key(name));
        let values = changed.values().copied().chain(kept.values().map(|state| &state.value));
        let live = values.flatten().count();
        if live > ATTRIBUTES_MAX && live > current.iter().count() {
            return Err(RecordError::TooManyAttributes(live));
        }
        if changed.len() > CHANGES_MAX {
            return Err(RecordError::TooManyChanges(changed.len()));
        }
        let evicted = drop_oldest_markers(&mut kept).max(current.evicted);
        let mut out = Vec::new();
        out.put_u8(FORMAT);
        let replaced_at = current.replaced_at.filter(|_| !self.replace);
        out.put_u8(if self.replace { REPLACED_BY_THIS_WRITE } else { replaced_at.map_or(0, |_| REPLACED_EARLIER) });
        out.put_u64(seen.to_bits());
        if let Some(stamp) = replaced_at {
            put_stamp(&mut out, stamp);
        }
        out.put_u32(u32::try_from(changed.len() + kept.len()).unwrap_or(u32::MAX));
        let changed = changed.into_iter().map(|(name, value)| (name, (None, value)));
        let kept = kept.into_iter().map(|(name, state)| (name, (Some(&state.stamp), &state.value)));
        for (name, (stamp, value)) in changed.chain(kept).collect::<BTreeMap<_, _>>() {
            out.put_u8(u8::try_from(name.len()).expect("attribute names have at most 255 bytes"));
            out.put_slice(name.as_bytes());
            out.put_u8(value.as_ref().map_or(REMOVED, |_| 0) | stamp.map_or(0, |_| STAMPED));
            if let Some(stamp) = stamp {
                put_stamp(&mut out, *stamp);
            }
            if let Some(value) = value {
                out.put_u32(u32::try_from(value.as_json().len()).unwrap_or(u32::MAX));
                out.put_slice(value.as_json().as_bytes());
            }
        }
        let history = newest_entries(&current.history);
        out.put_u32(u32::try_from(history.len()).unwrap_or(u32::MAX));
        for entry in history.entries() {
            out.put_u64(entry.stamp.to_bits());
            put_dot(&mut out, entry.dot);
        }
        out.put_u64(evicted.to_bits());
        Ok(out.into())
    }
}

/// Returns as much of `history` as the decoder accepts. Only crafted siblings have more, because an item's own version
/// vector has the same limit.
fn newest_entries(history: &VersionVector) -> VersionVector {
    let mut entries = history.entries().to_vec();
    entries.sort_by_key(|entry| Reverse(entry.stamp));
    entries.into_iter().take(VECTOR_ENTRIES_MAX).collect()
}

/// Discards all but the newest [`REMOVAL_MARKERS_MAX`] tombstones of removed attributes, to bound the item's size.
/// Returns the timestamp of the newest one that it discards, or zero.
fn drop_oldest_markers(attributes: &mut BTreeMap<&String, &AttributeState>) -> Hlc {
    let markers = attributes.iter().filter(|(_, state)| state.value.is_none());
    let mut markers: Vec<_> = markers.map(|(name, state)| (Reverse(state.stamp), *name)).collect();
    markers.sort_unstable();
    for (_, name) in markers.iter().skip(REMOVAL_MARKERS_MAX) {
        attributes.remove(name);
    }
    markers.get(REMOVAL_MARKERS_MAX).map_or(Hlc::ZERO, |(Reverse(stamp), _)| stamp.hlc)
}

/// The attributes that the deletes of an item have removed, according to one read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeletedAttributes {
    /// The write time of the latest deleted change, if there is one.
    until: Option<Hlc>,
}

impl DeletedAttributes {
    /// Returns the deletes that the read with this context token has found.
    #[must_use]
    pub fn of(token: &[u8]) -> Self {
        Self { until: CausalContext::from_unverified_token(token).and_then(|context| context.times.deleted_until) }
    }

    /// Returns whether the read has found no delete.
    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.until.is_none()
    }

    /// Returns the bytes with which a value of that read can be stored without the item's tombstones, as in a backup.
    ///
    /// A record loses its deleted attributes, and the result is `None` if its own write was deleted too. Any other
    /// value is unchanged.
    #[must_use]
    pub fn remove_from(self, value: StampedValue<'_>) -> Option<Bytes> {
        let Some(record) = self.until.and_then(|_| Attributes::decode(value.stamp, value.value.clone())) else {
            return Some(value.value.clone());
        };
        let count = record.by_name.len();
        let rest = self.apply(value, record)?;
        if rest.by_name.len() == count {
            return Some(value.value.clone());
        }
        let seen = if rest.expiry.is_known { rest.latest_hlc() } else { SEEN_UNKNOWN_EXPIRY };
        Some(RecordUpdate::default().encode(BTreeMap::new(), &rest, seen).expect("an empty update exceeds no limit"))
    }

    /// Returns the part of `record`, which was decoded from `value`, that remains. Returns `None` if the write itself
    /// is deleted.
    fn apply(self, value: StampedValue<'_>, mut record: Attributes) -> Option<Attributes> {
        if value.is_restored {
            return Some(record);
        }
        if self.covers(value.stamp.hlc.max(record.latest_hlc())) {
            return None;
        }
        record.by_name.retain(|_, state| !self.covers(state.stamp.hlc));
        Some(record)
    }

    fn covers(self, time: Hlc) -> bool {
        self.until.is_some_and(|until| time <= until)
    }

    /// Returns an empty record that replaces all deleted changes in a merge.
    fn to_record(self) -> Attributes {
        let dot = Dot::new(ActorId::new(u64::MAX), u64::MAX);
        let replaced_at = self.until.map(|hlc| WriteStamp { hlc, value_hash: u32::MAX, dot });
        Attributes { replaced_at, ..Attributes::default() }
    }
}

impl Attributes {
    /// Returns the record that a read has found, given its values and its context token. Returns `None` if there is
    /// no value, or if a delete has removed all of them.
    ///
    /// # Errors
    /// Returns [`RecordError::NotARecord`] if any version is not an encoded attribute map.
    pub fn read_item<'a>(
        versions: impl IntoIterator<Item = impl Into<StampedValue<'a>>>,
        token: &[u8],
    ) -> Result<Option<Self>, RecordError> {
        let deleted = DeletedAttributes::of(token);
        let mut records = Vec::new();
        for version in versions.into_iter().map(Into::into) {
            records.extend(deleted.apply(version, Self::decode_version(version)?));
        }
        if records.is_empty() {
            return Ok(None);
        }
        // Only a restored sibling can still have a change of that age.
        if !records.iter().flat_map(|record| record.by_name.values()).any(|state| deleted.covers(state.stamp.hlc)) {
            records.push(deleted.to_record());
        }
        Ok(Some(Self::merge_siblings(&records)))
    }

    /// Decodes sibling versions and merges them into one map of named attributes. It knows of no delete, so use
    /// [`Self::read_item`] for the result of a read.
    ///
    /// # Errors
    /// Returns [`RecordError::NotARecord`] if any version is not an encoded attribute map.
    pub fn read<'a>(versions: impl IntoIterator<Item = impl Into<StampedValue<'a>>>) -> Result<Self, RecordError> {
        let records: Result<Vec<_>, _> = versions.into_iter().map(Into::into).map(Self::decode_version).collect();
        Ok(Self::merge_siblings(&records?))
    }

    fn decode_version(StampedValue { stamp, expires_at, value, .. }: StampedValue<'_>) -> Result<Self, RecordError> {
        let one = Self::decode(stamp, value.clone()).ok_or(RecordError::NotARecord(stamp.dot))?;
        Ok(Self { expiry: VersionExpiry { time: expires_at.unwrap_or(NEVER), ..one.expiry }, ..one })
    }

    fn merge_siblings(versions: &[Self]) -> Self {
        let mut all = Self::merge(versions);
        all.apply_evicted_removals(versions);
        // A read that returns a write also returns the actor's earlier writes, or versions that replaced them.
        let live = versions.iter().flat_map(|version| version.by_name.values()).filter(|field| field.value.is_some());
        let read = live.map(|state| VectorEntry { dot: state.stamp.dot, stamp: VectorEntry::UNREPLACED });
        all.history.join(&read.collect());
        all
    }

    /// Removes each attribute that one of `versions` has removed, possibly without keeping the marker. Such a version
    /// has no value for the attribute, although its history covers the change, and the change is not after `evicted`.
    ///
    /// The attributes are visited from the newest to the oldest, so that the histories that apply only accumulate. A
    /// search passes over no versions except those that have the attribute, so the total time is nearly linear.
    fn apply_evicted_removals(&mut self, versions: &[Self]) {
        let mut pending: Vec<_> = versions.iter().enumerate().collect();
        pending.sort_by_key(|(_, version)| version.evicted);
        let mut attributes: Vec<_> =
            self.by_name.iter_mut().filter(|(_, state)| state.stamp.hlc <= self.evicted).collect();
        attributes.sort_by_key(|(_, state)| Reverse(state.stamp.hlc));
        let mut histories = BTreeSet::new();
        for (name, state) in attributes {
            while let Some((index, version)) = pending.pop_if(|(_, version)| state.stamp.hlc <= version.evicted) {
                histories.extend(version.history.iter().map(|dot| (dot.actor(), dot.counter(), index)));
            }
            let dot = state.stamp.dot;
            let mut covering = histories.range((dot.actor(), dot.counter(), 0)..=(dot.actor(), u64::MAX, usize::MAX));
            if covering.any(|(.., index)| versions[*index].get(name).is_none()) {
                state.value = None;
            }
        }
    }

    /// Drops the attribute tombstones and version vector entries older than `horizon`, the purge horizon. The horizon
    /// must come from the read that returned the attributes.
    fn purge(&mut self, horizon: Hlc) {
        self.by_name.retain(|_, state| state.value.is_some() || state.stamp.hlc >= horizon);
        self.history.prune(horizon);
        if self.evicted < horizon {
            self.evicted = Hlc::ZERO;
        }
    }

    /// Merges the attribute maps of siblings. The operation is commutative, associative and idempotent.
    fn merge(versions: &[Self]) -> Self {
        let replaced_at = versions.iter().filter_map(|version| version.replaced_at).max();
        let mut by_name = BTreeMap::<String, AttributeState>::new();
        let changes = versions.iter().flat_map(|version| &version.by_name);
        for (name, state) in changes.filter(|(_, state)| Some(state.stamp) >= replaced_at) {
            if by_name.get(name).is_none_or(|own| own < state) {
                by_name.insert(name.clone(), state.clone());
            }
        }
        Self {
            replaced_at,
            by_name,
            history: versions.iter().flat_map(|version| version.history.entries()).copied().collect(),
            evicted: versions.iter().map(|version| version.evicted).max().unwrap_or_default(),
            expiry: versions.iter().map(|version| version.expiry).max().unwrap_or_default(),
        }
    }

    /// Returns the value of the attribute `name`, if it exists.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&AttributeValue> {
        self.by_name.get(name)?.value.as_ref()
    }

    /// Iterates over the attributes in name order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &AttributeValue)> {
        self.by_name.iter().filter_map(|(name, state)| Some((name.as_str(), state.value.as_ref()?)))
    }

    /// Returns whether the record has no attributes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    /// Returns the time at which the record expires, if it has a TTL. If the record has siblings, the attributes of one
    /// of them can expire earlier.
    #[must_use]
    pub fn expires_at(&self) -> Option<WallTime> {
        Some(self.expiry.time).filter(|until| (WallTime::from_millis(1)..NEVER).contains(until))
    }

    /// Returns the hybrid logical clock timestamp of the latest change to the attribute map.
    fn latest_hlc(&self) -> Hlc {
        let stamps = self.by_name.values().map(|state| state.stamp).chain(self.replaced_at);
        stamps.map(|stamp| stamp.hlc).max().unwrap_or(Hlc::ZERO)
    }

    /// Decodes the attribute map in one version of an item, or returns `None` if the value is not a valid one.
    fn decode(version_stamp: WriteStamp, mut value: Bytes) -> Option<Self> {
        let buf = &mut value;
        if buf.try_get_u8().ok()? != FORMAT {
            return None;
        }
        let flags = buf.try_get_u8().ok()?;
        let seen = take_hlc(buf)?;
        let write_stamp = version_stamp.advance_past(seen);
        let replaced_at = match flags {
            0 => None,
            REPLACED_BY_THIS_WRITE => Some(write_stamp),
            REPLACED_EARLIER => Some(take_stamp(buf)?),
            _ => return None,
        };
        let count = buf.try_get_u32().ok()?;
        let mut by_name = BTreeMap::new();
        let mut changes = 0;
        for _ in 0..count {
            let len = usize::from(buf.try_get_u8().ok()?);
            let name = String::from_utf8(take_bytes(buf, len)?.to_vec()).ok()?;
            let flags = buf.try_get_u8().ok().filter(|flags| flags & !(REMOVED | STAMPED) == 0)?;
            let stamp = if flags & STAMPED == 0 { write_stamp } else { take_stamp(buf)? };
            changes += usize::from(flags & STAMPED == 0);
            let value = if flags & REMOVED == 0 {
                let len = usize::try_from(buf.try_get_u32().ok()?).ok()?;
                // A client can store any bytes as a plain value, and this text is copied into responses.
                Some(AttributeValue::from_json(str::from_utf8(&take_bytes(buf, len)?).ok()?).ok()?)
            } else {
                None
            };
            let is_ascending = by_name.last_key_value().is_none_or(|(last, _)| *last < name);
            if name.is_empty() || !is_ascending || changes > CHANGES_MAX {
                return None;
            }
            by_name.insert(name, AttributeState { stamp, value });
        }
        let count = usize::try_from(buf.try_get_u32().ok()?).ok().filter(|count| *count <= VECTOR_ENTRIES_MAX)?;
        let entries = (0..count).map(|_| {
            let hlc = take_hlc(buf)?;
            let dot = take_dot(buf)?;
            Some(VectorEntry { dot, stamp: if hlc == VectorEntry::UNREPLACED { write_stamp.hlc } else { hlc } })
        });
        let history = VersionVector::from_sorted(entries.collect::<Option<Vec<_>>>()?)?;
        let evicted = take_hlc(buf)?;
        let expiry = VersionExpiry { is_known: seen != SEEN_UNKNOWN_EXPIRY, time: NEVER };
        buf.is_empty().then_some(Self { replaced_at, by_name, history, evicted, expiry })
    }
}

/// Serializes the attributes as a JSON object.
impl Serialize for Attributes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

fn put_stamp(out: &mut Vec<u8>, WriteStamp { hlc, value_hash, dot }: WriteStamp) {
    out.put_u64(hlc.to_bits());
    out.put_u32(value_hash);
    put_dot(out, dot);
}

fn put_dot(out: &mut Vec<u8>, dot: Dot) {
    out.put_u64(dot.actor().as_u64());
    out.put_u64(dot.counter());
}

fn take_stamp(buf: &mut Bytes) -> Option<WriteStamp> {
    Some(WriteStamp { hlc: take_hlc(buf)?, value_hash: buf.try_get_u32().ok()?, dot: take_dot(buf)? })
}

fn take_hlc(buf: &mut Bytes) -> Option<Hlc> {
    buf.try_get_u64().ok().map(Hlc::from_bits)
}

fn take_dot(buf: &mut Bytes) -> Option<Dot> {
    Some(Dot::new(ActorId::new(buf.try_get_u64().ok()?), buf.try_get_u64().ok()?))
}

fn take_bytes(buf: &mut Bytes, len: usize) -> Option<Bytes> {
    (len <= buf.len()).then(|| buf.split_to(len))
}

#[cfg(test)]
mod tests;
mod update;
mod value;
