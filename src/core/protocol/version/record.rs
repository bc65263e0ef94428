//! The item record: the encoding of an item, identical on disk and on the wire.
//!
//! ```text
//!   format u8 = 2 | header length u32 | header checksum u64 (XXH3-64)
//!   header:  vector count u16 | (actor u64 | counter u64 | stamp u64) per entry
//!            version count u16 | per version, 61 bytes:
//!              actor u64 | counter u64 | hlc u64 | write id u128 | flags u8 | context hash u16 | expires-at u48
//!              | length u32 | checksum u64
//!              followed by a u64 for each of the flags 4 (preserved write time), 16 (touched at), 32 (kept since) and
//!              128 (the hash of an update, or with flag 64 the time that a delete has seen)
//!            only if the item has a last touch: 0x8000 u16 | stamp u64 | expires-at u64
//!            only if the item has receipts:
//!              count u16 | (write id u128 | fingerprint u64 | dot u128 | stamp u64 | covered at u64) per receipt
//!              | (write id u128 | stamp u64) of the evicted receipts, if there are any
//!   values, in version order
//! ```
//!
//! All integers are big-endian. The causal part comes first, so records can be compared without reading their values.
//! Each value has an end-to-end checksum, and the header checksum keeps a flipped bit from inventing causal history.
//! The encoding is canonical: equal items have equal bytes, so replicas can be compared by hash.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use super::siblings::Versions;
use super::{
    ConflictFlags, Dot, EvictedReceipts, LastTouch, Lifetime, OriginKind, Receipt, Receipts, RequestFingerprint,
    Siblings, VectorEntry, Version, VersionVector, WriteOrigin,
};
use crate::types::limits::{
    MERGED_RECORD_BYTES_MAX, MERGED_VERSIONS_MAX, RECEIPTS_MAX, VALUE_BYTES_MAX, VECTOR_ENTRIES_MAX,
};
use crate::types::{Expiry, Hlc, WallTime, WriteId};

pub(crate) const FORMAT: u8 = 2;
/// The format of a linearizable item, whose header ends with a [`super::RegisterHeader`] instead of receipts.
const FORMAT_REGISTER: u8 = 3;
const PREFIX_BYTES: usize = 13;
const LENGTH_AT: Range<usize> = 1..5;
const CHECKSUM_AT: Range<usize> = 5..13;
pub(super) const ENTRY_BYTES: usize = 24;
const VERSION_BYTES: usize = 61;
const RECEIPT_BYTES: usize = 56;
const EVICTED_BYTES: usize = 24;
const LAST_TOUCH_BYTES: usize = 18;
/// The start of the last touch. It is too high for the count of receipts, which is in that place otherwise.
const LAST_TOUCH_TAG: [u8; 2] = [0x80, 0];
const FLAG_TOMBSTONE: u8 = 1;
/// The flag of an encoded version whose conflict policy (siblings or last-writer-wins) differs from the policy that its
/// table started with.
const FLAG_POLICY_FLIPPED: u8 = 2;
/// The flag of an encoded version whose fixed fields are followed by its [`WriteOrigin::preserved_time`].
const FLAG_PRESERVED_TIME: u8 = 4;
/// The flag of an encoded version that is [`ConflictFlags::replaceable`].
const FLAG_REPLACEABLE: u8 = 8;
/// The flag of an encoded version that has its [`Lifetime::touched_at`].
const FLAG_TOUCHED: u8 = 16;
/// The flag of an encoded version that has its [`Lifetime::kept_since`].
const FLAG_KEPT_EXPIRY: u8 = 32;
/// The values of the two bits that encode the [`OriginKind`]. The higher bit means that the version ends with a `u64`.
const KIND_PUT: u8 = 64;
const KIND_UPDATE: u8 = 128;
const KIND_DELETE: u8 = KIND_PUT | KIND_UPDATE;
/// The offset of the flags in an encoded version, after the dot, timestamp and write ID.
const FLAGS_AT: usize = 40;
/// The width in bits of the expiry time, which shares a `u64` with `context_hash`.
const EXPIRES_BITS: u32 = 48;

/// A failure to decode an item record. The copy must be treated as unreadable, never as "not found".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The encoded item is shorter than its length fields indicate.
    #[error("the item record is truncated")]
    Truncated,
    /// The encoded item is this many bytes longer than its length fields indicate.
    #[error("the item record has trailing data of length {0}")]
    Trailing(usize),
    /// The encoded item has an unknown format version.
    #[error("item record format {0} is not supported (expected {FORMAT} or {FORMAT_REGISTER})")]
    Format(u8),
    /// An element count in the encoded item exceeds its limit.
    #[error("the item record declares {found} {what}; the limit is {bound}")]
    Bound {
        /// The name of the counted elements.
        what: &'static str,
        /// The element count that the encoded item declares.
        found: usize,
        /// The highest allowed count.
        bound: usize,
    },
    /// The item header does not match its checksum.
    #[error("the item record's header does not match its checksum")]
    Checksum,
    /// The encoded item has unsorted entries, a zero counter or a tombstone with a value.
    #[error("invalid item record: {0}")]
    Canonical(&'static str),
}

/// An item's causal metadata without its values. It is enough to compare copies, but not to return or store the item.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ItemHeader {
    item: Siblings,
    missing_values: Dots,
}

/// The dots of some versions of an item.
pub type Dots = SmallVec<Dot, 2>;

impl Siblings {
    /// Returns the length of the encoded item record in bytes.
    #[must_use]
    pub fn record_bytes(&self) -> usize {
        PREFIX_BYTES + self.header_bytes() + self.value_bytes()
    }

    /// Returns whether the item's record can be decoded and sent. A merge that does not fit must not be stored, because
    /// it would replace a readable copy with an unreadable one.
    #[must_use]
    pub fn fits_record(&self) -> bool {
        self.versions().len() <= MERGED_VERSIONS_MAX
            && self.vector().len() <= VECTOR_ENTRIES_MAX
            && self.record_bytes() <= MERGED_RECORD_BYTES_MAX
    }

    fn header_bytes(&self) -> usize {
        let versions: usize = self.versions().iter().map(|version| version_bytes(flags_of(version))).sum();
        let receipts = if self.receipts.is_empty() {
            self.register().map_or(0, super::RegisterHeader::encoded_bytes)
        } else {
            let evicted_bytes = if self.receipts.evicted().is_some() { EVICTED_BYTES } else { 0 };
            2 + self.receipts.entries().len() * RECEIPT_BYTES + evicted_bytes
        };
        let last_touch = if self.last_touch.is_some() { LAST_TOUCH_BYTES } else { 0 };
        4 + self.vector().len() * ENTRY_BYTES + versions + last_touch + receipts
    }

    /// Appends the encoded item record to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let start = out.len();
        out.put_u8(if self.register.is_some() { FORMAT_REGISTER } else { FORMAT });
        out.put_u32(length_u32(self.header_bytes()));
        out.put_u64(0);
        out.put_u16(count_u16(self.vector().len()));
        self.vector().entries().iter().for_each(|entry| entry.encode(out));
        out.put_u16(count_u16(self.versions().len()));
        for version in self.versions() {
            out.put_u128(version.dot.to_bits());
            out.put_u64(version.hlc.to_bits());
            out.put_u128(version.origin.write_id.as_u128());
            out.put_u8(flags_of(version));
            let context_hash = u64::from(version.origin.context_hash);
            out.put_u64(context_hash << EXPIRES_BITS | version.lifetime.expires_at.as_millis());
            out.put_u32(length_u32(version.value.len()));
            out.put_u64(version.origin.checksum);
            if let Some(time) = version.origin.preserved_time {
                out.put_u64(time.to_bits());
            }
            if version.lifetime.is_touched() {
                out.put_u64(version.lifetime.touched_at.to_bits());
            }
            if let Some(time) = version.lifetime.kept_since {
                out.put_u64(time.to_bits());
            }
            match version.origin.kind {
                OriginKind::Unknown | OriginKind::Put => {}
                OriginKind::Update { changes_hash } => out.put_u64(changes_hash),
                OriginKind::Delete { seen_until } => out.put_u64(seen_until.to_bits()),
            }
        }
        if let Some(touch) = self.last_touch() {
            out.put_slice(&LAST_TOUCH_TAG);
            out.put_u64(touch.stamp.to_bits());
            out.put_u64(touch.expires_at.as_millis());
        }
        match self.register() {
            Some(register) => register.encode(out),
            None => encode_receipts(&self.receipts, out),
        }
        let checksum = xxh3_64(&out[start + PREFIX_BYTES..]);
        out[start + CHECKSUM_AT.start..start + CHECKSUM_AT.end].copy_from_slice(&checksum.to_be_bytes());
        for version in self.versions() {
            out.put_slice(&version.value);
        }
    }

    /// Encodes the item record into a new buffer.
    #[must_use]
    pub fn to_record(&self) -> Bytes {
        let mut out = Vec::with_capacity(self.record_bytes());
        self.encode(&mut out);
        out.into()
    }

    /// Decodes an item record without copying its values. Every count is validated before allocating.
    ///
    /// # Errors
    /// Fails if the record is malformed or its header checksum does not match. Never panics.
    pub fn decode(record: &Bytes) -> Result<Self, RecordError> {
        Self::decode_by(record, |at| record.slice(at))
    }

    /// Like [`Siblings::decode`], but copies the values. For small values, that is cheaper than reference counting.
    ///
    /// # Errors
    /// Fails if the record is malformed or its header checksum does not match.
    pub fn decode_copied(record: &[u8]) -> Result<Self, RecordError> {
        Self::decode_by(record, |at| Bytes::copy_from_slice(record.get(at).unwrap_or_default()))
    }

    fn decode_by(record: &[u8], value_at: impl Fn(Range<usize>) -> Bytes) -> Result<Self, RecordError> {
        let mut header = header_of(record)?;
        let vector = decode_vector(&mut header)?;
        let count = decode_count(&mut header, "versions", MERGED_VERSIONS_MAX, VERSION_BYTES)?;
        let mut at = record.len() - payload_bytes(record)?;
        let mut versions = Versions::with_capacity(count);
        for _ in 0..count {
            let (mut version, length) = decode_version(&mut header)?;
            let end = at.checked_add(length).filter(|end| *end <= record.len()).ok_or(RecordError::Truncated)?;
            version.value = value_at(at..end);
            at = end;
            versions.push(version);
        }
        if at != record.len() {
            return Err(RecordError::Trailing(record.len() - at));
        }
        let item = assemble(record, vector, versions, header)?;
        // Verify the checksum last, so that mutated input from the fuzzers reaches all of the code above.
        verify_header(record).map(|()| item)
    }
}

impl ItemHeader {
    /// Returns the encoded header of an item record (all bytes before the first value), without copying.
    ///
    /// # Errors
    /// Fails if the record ends within its header.
    pub fn extract(record: &Bytes) -> Result<Bytes, RecordError> {
        let values = payload_bytes(record)?;
        Ok(record.slice(..record.len() - values))
    }

    /// Decodes an item header. Every count is validated before allocating.
    ///
    /// # Errors
    /// Fails if the header is malformed or its checksum does not match. Never panics.
    pub fn decode(encoded: &Bytes) -> Result<Self, RecordError> {
        let mut header = header_of(encoded)?;
        let vector = decode_vector(&mut header)?;
        let count = decode_count(&mut header, "versions", MERGED_VERSIONS_MAX, VERSION_BYTES)?;
        let mut versions = Versions::with_capacity(count);
        let mut missing_values = Dots::new();
        for _ in 0..count {
            let (version, length) = decode_version(&mut header)?;
            if length > 0 {
                missing_values.push(version.dot);
            }
            versions.push(version);
        }
        let values = payload_bytes(encoded)?;
        if values > 0 {
            return Err(RecordError::Trailing(values));
        }
        verify_header(encoded)?;
        Ok(Self { item: assemble(encoded, vector, versions, header)?, missing_values })
    }

    /// Returns the length in bytes of each version's value, as recorded in an encoded item header.
    ///
    /// # Errors
    /// Fails if the vector or a version is malformed. Unlike [`ItemHeader::decode`], this does not verify the checksum.
    pub fn value_lengths(encoded: &Bytes) -> Result<Vec<usize>, RecordError> {
        let mut header = header_of(encoded)?;
        decode_vector(&mut header)?;
        let count = decode_count(&mut header, "versions", MERGED_VERSIONS_MAX, VERSION_BYTES)?;
        (0..count).map(|_| decode_version(&mut header).map(|(_, length)| length)).collect()
    }

    /// Returns the item's causal metadata and versions, with an empty placeholder for each value.
    #[must_use]
    pub fn item(&self) -> &Siblings {
        &self.item
    }

    /// Returns the dots of the versions whose values were omitted, in ascending order.
    #[must_use]
    pub fn missing_values(&self) -> &[Dot] {
        &self.missing_values
    }

    /// Splits the header into the item and the dots of its omitted values.
    #[must_use]
    pub fn into_parts(self) -> (Siblings, Dots) {
        (self.item, self.missing_values)
    }
}

// Comparing and completing the copies that arrive as an `ItemHeader`.
impl Siblings {
    /// Returns whether two items are equal, comparing their values by checksum only.
    #[must_use]
    pub fn same_metadata(&self, other: &Self) -> bool {
        let same = |(ours, theirs): (&Version, &Version)| ours.same_metadata(theirs);
        self.vector == other.vector
            && self.receipts == other.receipts
            && self.last_touch == other.last_touch
            && self.register == other.register
            && self.versions.len() == other.versions.len()
            && self.versions.iter().zip(&other.versions).all(same)
    }

    /// Fills in missing values from the matching versions of another copy, whose checksums must have been verified.
    pub fn fill_values(&mut self, from: &Self) {
        for version in &mut self.versions {
            if let Some(stored) = from.version(version.dot) {
                version.fill_value(stored);
            }
        }
    }

    /// Extracts the versions with the given dots, so that only their values need to be sent. The result has no version
    /// vector and is not a valid copy of the item.
    #[must_use]
    pub fn select(&self, dots: &[Dot]) -> Self {
        let versions = self.versions.iter().filter(|version| dots.contains(&version.dot)).cloned().collect();
        Self { versions, ..Self::default() }
    }
}

impl Version {
    /// Returns whether two versions are equal, ignoring their value bytes.
    #[must_use]
    pub fn same_metadata(&self, other: &Self) -> bool {
        self.dot == other.dot
            && self.origin == other.origin
            && self.hlc == other.hlc
            && self.tombstone == other.tombstone
            && self.lifetime == other.lifetime
            && self.conflicts == other.conflicts
    }

    /// Takes the value of `other`, which has the same dot, if this copy came without it.
    pub(super) fn fill_value(&mut self, other: &Self) {
        if self.value.is_empty() && !self.tombstone && self.origin.checksum == other.origin.checksum {
            self.value = other.value.clone();
        }
    }
}

/// Returns whether an encoded item has no value that is live at `now`. Does not verify checksums, and returns `false`
/// for a malformed item.
#[must_use]
pub fn has_no_live_value(record: &[u8], now: WallTime) -> bool {
    let nothing = || {
        let (count, expiries) = value_expiries(versions_of(record)?)?;
        Some(expiries.filter(|expiry| expiry.is_none_or(|expiry| expiry.is_expired(now))).count() == count)
    };
    nothing().unwrap_or(false)
}

pub(super) fn versions_of(record: &[u8]) -> Option<&[u8]> {
    let mut header = record.get(PREFIX_BYTES..)?;
    let entries = usize::from(header.try_get_u16().ok()?);
    header.get(entries * ENTRY_BYTES..)
}

/// Returns the declared version count and an iterator over the versions' expiries, with `None` for a tombstone. The
/// iterator ends early if the input is truncated.
fn value_expiries(mut versions: &[u8]) -> Option<(usize, impl Iterator<Item = Option<Expiry>>)> {
    let count = usize::from(versions.try_get_u16().ok()?);
    let next = move || {
        let flags = *versions.get(FLAGS_AT)?;
        let mut expiry = &versions.split_off(..version_bytes(flags))?[FLAGS_AT + 1..];
        Some((flags & FLAG_TOMBSTONE == 0).then(|| expiry_of(expiry.get_u64())))
    };
    Some((count, std::iter::from_fn(next).take(count)))
}

/// Returns the number of bytes that a version with the given flags occupies in an encoded item header.
const fn version_bytes(flags: u8) -> usize {
    let fields = flags & (FLAG_PRESERVED_TIME | FLAG_TOUCHED | FLAG_KEPT_EXPIRY | KIND_UPDATE);
    VERSION_BYTES + fields.count_ones() as usize * size_of::<u64>()
}

/// Extracts the expiry from the `u64` that it shares with the context hash.
fn expiry_of(hash_and_expiry: u64) -> Expiry {
    Expiry::from_millis(hash_and_expiry & ((1 << EXPIRES_BITS) - 1)).expect("the value is masked to 48 bits")
}

pub(super) fn header_of(record: &[u8]) -> Result<&[u8], RecordError> {
    let (&format, _) = record.split_first().ok_or(RecordError::Truncated)?;
    if format != FORMAT && format != FORMAT_REGISTER {
        return Err(RecordError::Format(format));
    }
    let end = record.len() - payload_bytes(record)?;
    record.get(PREFIX_BYTES..end).ok_or(RecordError::Truncated)
}

/// Returns an item record without its values, or `None` if it is malformed.
pub(crate) fn without_values(record: &[u8]) -> Option<&[u8]> {
    record.get(..PREFIX_BYTES + header_of(record).ok()?.len())
}

pub(crate) fn verify_header(record: &[u8]) -> Result<(), RecordError> {
    let mut claimed = record.get(CHECKSUM_AT).ok_or(RecordError::Truncated)?;
    if xxh3_64(header_of(record)?) == claimed.get_u64() { Ok(()) } else { Err(RecordError::Checksum) }
}

/// Returns the number of bytes that follow the header of an item record.
pub(super) fn payload_bytes(record: &[u8]) -> Result<usize, RecordError> {
    let mut length = record.get(LENGTH_AT).ok_or(RecordError::Truncated)?;
    let length = usize::try_from(length.get_u32()).map_err(|_| RecordError::Truncated)?;
    record.len().checked_sub(PREFIX_BYTES).and_then(|rest| rest.checked_sub(length)).ok_or(RecordError::Truncated)
}

fn decode_vector(header: &mut &[u8]) -> Result<VersionVector, RecordError> {
    let count = decode_count(header, "vector entries", VECTOR_ENTRIES_MAX, ENTRY_BYTES)?;
    let entries = (0..count).map(|_| VectorEntry::decode(header));
    VersionVector::from_sorted(entries).ok_or(RecordError::Canonical("vector entries are not sorted by actor"))
}

impl VectorEntry {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u128(self.dot.to_bits());
        out.put_u64(self.stamp.to_bits());
    }

    /// Decodes a version vector entry. The caller has checked that `bytes` has at least `ENTRY_BYTES`.
    pub(super) fn decode(bytes: &mut &[u8]) -> Self {
        Self { dot: Dot::from_bits(bytes.get_u128()), stamp: Hlc::from_bits(bytes.get_u64()) }
    }
}

fn encode_receipts(receipts: &Receipts, out: &mut Vec<u8>) {
    if receipts.is_empty() {
        return;
    }
    out.put_u16(count_u16(receipts.entries().len()));
    for receipt in receipts.entries() {
        out.put_u128(receipt.write_id.as_u128());
        out.put_u64(receipt.fingerprint.to_bits());
        out.put_u128(receipt.dot.to_bits());
        out.put_u64(receipt.stamp.to_bits());
        out.put_u64(receipt.covered_at.map_or(0, Hlc::to_bits));
    }
    if let Some(evicted) = receipts.evicted() {
        out.put_u128(evicted.write_id.as_u128());
        out.put_u64(evicted.stamp.to_bits());
    }
}

/// Decodes the receipts at the end of an item header.
fn decode_receipts(mut rest: &[u8]) -> Result<Receipts, RecordError> {
    if rest.is_empty() {
        return Ok(Receipts::default());
    }
    let count = decode_count(&mut rest, "receipts", RECEIPTS_MAX, RECEIPT_BYTES)?;
    let receipt = |_| Receipt {
        write_id: WriteId::new(rest.get_u128()),
        fingerprint: RequestFingerprint::from_bits(rest.get_u64()),
        dot: Dot::from_bits(rest.get_u128()),
        stamp: Hlc::from_bits(rest.get_u64()),
        covered_at: Some(Hlc::from_bits(rest.get_u64())).filter(|at| *at != Hlc::ZERO),
    };
    let entries = (0..count).map(receipt).collect();
    let evicted = match rest.len() {
        0 => None,
        EVICTED_BYTES => {
            Some(EvictedReceipts { write_id: WriteId::new(rest.get_u128()), stamp: Hlc::from_bits(rest.get_u64()) })
        }
        trailing => return Err(RecordError::Trailing(trailing)),
    };
    let receipts = Receipts::from_sorted(entries, evicted).filter(|receipts| !receipts.is_empty());
    receipts.ok_or(RecordError::Canonical("receipts are empty or not sorted"))
}

/// Decodes the last touch, if `rest` starts with one.
fn decode_last_touch(rest: &mut &[u8]) -> Result<Option<Box<LastTouch>>, RecordError> {
    if !rest.starts_with(&LAST_TOUCH_TAG) {
        return Ok(None);
    }
    let mut fields = &rest.split_off(..LAST_TOUCH_BYTES).ok_or(RecordError::Truncated)?[LAST_TOUCH_TAG.len()..];
    let stamp = Hlc::from_bits(fields.get_u64());
    let expires_at =
        Expiry::from_millis(fields.get_u64()).ok_or(RecordError::Canonical("an expiry is out of range"))?;
    Ok(Some(Box::new(LastTouch { stamp, expires_at })))
}

/// Builds an item from the decoded parts of `record` and the `rest` of its header.
fn assemble(
    record: &[u8],
    vector: VersionVector,
    versions: Versions,
    mut rest: &[u8],
) -> Result<Siblings, RecordError> {
    let item =
        Siblings::from_versions(vector, versions).ok_or(RecordError::Canonical("versions are not sorted by dot"))?;
    match record.first() {
        Some(&FORMAT_REGISTER) => item.with_register(rest),
        _ => Ok(Siblings { last_touch: decode_last_touch(&mut rest)?, receipts: decode_receipts(rest)?, ..item }),
    }
}

/// Decodes an element count and checks it against `bound` and the remaining input.
pub(super) fn decode_count(
    header: &mut &[u8],
    what: &'static str,
    bound: usize,
    bytes_each: usize,
) -> Result<usize, RecordError> {
    let count = usize::from(header.try_get_u16().map_err(|_| RecordError::Truncated)?);
    if count > bound {
        return Err(RecordError::Bound { what, found: count, bound });
    }
    if header.remaining() < count * bytes_each {
        return Err(RecordError::Truncated);
    }
    Ok(count)
}

/// Decodes one version from an item header. Returns it without its value, along with the value's length.
pub(super) fn decode_version(header: &mut &[u8]) -> Result<(Version, usize), RecordError> {
    if header.get(FLAGS_AT).is_none_or(|flags| header.len() < version_bytes(*flags)) {
        return Err(RecordError::Truncated);
    }
    let dot = Dot::from_bits(header.get_u128());
    let hlc = Hlc::from_bits(header.get_u64());
    let write_id = WriteId::new(header.get_u128());
    let flags = header.get_u8();
    let hash_and_expiry = header.get_u64();
    let expires_at = expiry_of(hash_and_expiry);
    let context_hash = u16::try_from(hash_and_expiry >> EXPIRES_BITS).unwrap_or_default();
    let length = usize::try_from(header.get_u32()).map_err(|_| RecordError::Truncated)?;
    let checksum = header.get_u64();
    let preserved_time = (flags & FLAG_PRESERVED_TIME != 0).then(|| Hlc::from_bits(header.get_u64()));
    let touched_at = (flags & FLAG_TOUCHED != 0).then(|| Hlc::from_bits(header.get_u64()));
    if touched_at == Some(Hlc::ZERO) {
        return Err(RecordError::Canonical("a touch has the timestamp 0"));
    }
    let kept_since = (flags & FLAG_KEPT_EXPIRY != 0).then(|| Hlc::from_bits(header.get_u64()));
    let kind = match flags & KIND_DELETE {
        KIND_PUT => OriginKind::Put,
        KIND_UPDATE => OriginKind::Update { changes_hash: header.get_u64() },
        KIND_DELETE => OriginKind::Delete { seen_until: Hlc::from_bits(header.get_u64()) },
        _ => OriginKind::Unknown,
    };
    if dot.counter() == 0 {
        return Err(RecordError::Canonical("a dot has counter 0"));
    }
    if length > VALUE_BYTES_MAX {
        return Err(RecordError::Bound { what: "value bytes", found: length, bound: VALUE_BYTES_MAX });
    }
    let tombstone = flags & FLAG_TOMBSTONE != 0;
    if tombstone && length > 0 {
        return Err(RecordError::Canonical("a tombstone has a value"));
    }
    let origin = WriteOrigin { write_id, checksum, context_hash, preserved_time, kind };
    let lifetime = Lifetime { expires_at, touched_at: touched_at.unwrap_or_default(), kept_since };
    let conflicts =
        ConflictFlags { policy_flipped: flags & FLAG_POLICY_FLIPPED != 0, replaceable: flags & FLAG_REPLACEABLE != 0 };
    Ok((Version { dot, value: Bytes::new(), tombstone, hlc, origin, lifetime, conflicts }, length))
}

fn flags_of(version: &Version) -> u8 {
    let tombstone = if version.tombstone { FLAG_TOMBSTONE } else { 0 };
    let preserved_time = if version.origin.preserved_time.is_some() { FLAG_PRESERVED_TIME } else { 0 };
    let replaceable = if version.conflicts.replaceable { FLAG_REPLACEABLE } else { 0 };
    let touched = if version.lifetime.is_touched() { FLAG_TOUCHED } else { 0 };
    let kept_expiry = if version.lifetime.kept_since.is_some() { FLAG_KEPT_EXPIRY } else { 0 };
    let kind = match version.origin.kind {
        OriginKind::Unknown => 0,
        OriginKind::Put => KIND_PUT,
        OriginKind::Update { .. } => KIND_UPDATE,
        OriginKind::Delete { .. } => KIND_DELETE,
    };
    let policy_flipped = if version.conflicts.policy_flipped { FLAG_POLICY_FLIPPED } else { 0 };
    tombstone | preserved_time | replaceable | touched | kept_expiry | kind | policy_flipped
}

fn length_u32(length: usize) -> u32 {
    u32::try_from(length).expect("decoding limits keep an item below 4 GiB")
}

pub(super) fn count_u16(count: usize) -> u16 {
    u16::try_from(count).expect("decoding and write limits keep counts within a u16")
}
