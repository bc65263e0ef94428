//! A client's write to a linearizable item, and its reply. Reads use `Get`.
//!
//! ```text
//!   Update       address | write id u128 | checksum u64 | condition | change | optional revision floor u64
//!     condition  0 none, 1 absent, 2 present, or 3 | revision u64
//!                4 | revision u64 | guessed checksum u64
//!                With 0x80 added to the tag, the receiver's deadline u64 directly follows it (format level 5).
//!     change     0 put | expiry u64 | preserved time u64 (0 for none) | len u32 | value
//!                1 delete
//!                2 add | expiry u64 | delta i64 | min i64 | max i64
//!                3 resolve
//!                4 put that frees space, with the fields of a put
//!   UpdateReply  0 renumber | sequence number u64
//!                or outcome u8 | sum i64 | revision u64 | write id u128 | dot u128
//!                | flags u8 (1 replayed, 2 contended)
//!                | count u16 | voter u128* | a GetReply, unless the write was applied
//!   Wait         address | revision u64 | waited ms u32
//! ```

use core::time::Duration;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::body::put_bytes_u32;
use super::codec::Reader;
use super::{Body, GetReply, Sink, StoredCopies, StoredCopy, WireError};
use crate::register::{Change, Condition, Outcome, ReceiptKey, Revision};
use crate::types::{Address, Expiry, Hlc, Instant, NodeId, WallTime, WriteId};
use crate::version::{Dot, checksum};

/// The longest time for which an owner holds a [`WaitRequest`].
pub const ITEM_WAIT_MAX: Duration = Duration::from_millis(250);

const TAG_GUESSED_REVISION: u8 = 4;
const TAG_BIT_DEADLINE: u8 = 0x80;
const TAG_FREEING_PUT: u8 = 4;
const TAG_RENUMBER: u8 = 0;
const FLAG_REPLAYED: u8 = 1;
const FLAG_CONTENDED: u8 = 2;

/// The reason for a write, which decides whether a nearly full disk accepts it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum WritePurpose {
    /// The write stores data.
    #[default]
    Store,
    /// The write is a step of a deletion, and may use a part of the disk reserve.
    FreeSpace,
}

/// A client's request to change a linearizable item if a condition holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpdateRequest {
    /// The address of the item.
    pub address: Address,
    /// The ID that all attempts of the write share. See [`WriteId::of_caller`].
    pub write_id: WriteId,
    /// The end-to-end checksum of the address, the write ID and the value of a put.
    pub checksum: u64,
    /// The state that the item must have.
    pub condition: Condition,
    /// The checksum that the value must have in addition to a [`Condition::Revision`], or 0 if it must be absent.
    /// A revision from a guess needs it, because a proposal that is never chosen can have that of one that is.
    pub guessed_checksum: Option<u64>,
    /// The change to apply.
    pub change: Change,
    /// A revision that a put or delete must exceed if it is applied, for a restore. At most [`Revision::FLOOR_MAX`].
    pub revision_floor: Option<Revision>,
    /// The part of `write_id` that identifies the write. It travels in the frame header, not in the body.
    pub receipt_key: ReceiptKey,
    /// The purpose of a put. That of any other change is not sent.
    pub purpose: WritePurpose,
    /// The time on the sender's monotonic clock after which no attempt may be proposed. It is not sent: the sender's
    /// store limits the time budget of each attempt by it.
    pub deadline: Option<Instant>,
    /// The end of the time budget on the receiver's wall clock. A client or a forwarding node sets it, so that the
    /// time on the network counts: I51 (late writes are not proposed).
    pub receiver_deadline: Option<WallTime>,
}

/// The reply to an [`UpdateRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UpdateReply {
    /// The write has a final outcome.
    Decided(Decision),
    /// A first attempt was not executed because its sequence number is out of range, usually due to the client's clock.
    /// The client should send the write again, with a new caller and this sequence number.
    Renumber(Hlc),
}

/// A node's request for a reply as soon as a linearizable item may have changed, or after [`ITEM_WAIT_MAX`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WaitRequest {
    /// The address of the item.
    pub address: Address,
    /// The revision that the sender has read.
    pub revision: Revision,
    /// The milliseconds for which the sender has been trying to write the item. The oldest is answered first.
    pub waited_ms: u32,
}

impl WaitRequest {
    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        Reader::read_all(body, |reader| {
            let address = reader.address()?;
            Ok(Self {
                address,
                revision: Revision::new(reader.u64("revision")?),
                waited_ms: reader.u32("time waited")?,
            })
        })
    }
}

impl Body for WaitRequest {
    fn encode(&self, out: &mut impl Sink) {
        self.address.encode(out);
        out.put_u64(self.revision.as_u64());
        out.put_u32(self.waited_ms);
    }
}

/// The final result of a write to a linearizable item.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision {
    /// Whether the write was applied, and if not, why.
    pub outcome: Outcome,
    /// The item's revision immediately after the write was evaluated.
    pub revision: Revision,
    /// The ID of the write. With [`ReceiptKey::Caller`], it is that of the attempt that decided the outcome.
    pub write_id: WriteId,
    /// The dot of the proposal on which `voters` agreed.
    pub dot: Dot,
    /// Whether the outcome comes from the receipt of an earlier attempt.
    pub replayed: bool,
    /// Whether other writers are competing for the item. A winner that writes in a loop should then pause briefly.
    pub contended: bool,
    /// The owners that formed the quorum.
    pub voters: Vec<NodeId>,
    /// A linearizable read of the item, present if and only if the write was not applied. If `replayed` is set, it may
    /// be newer than `revision`.
    pub current: Option<GetReply>,
}

impl Decision {
    /// Returns the voters as the copies of an applied write. Votes are fsynced under every durability setting.
    pub fn stored(&self) -> StoredCopies {
        let copy = |&node| StoredCopy { node, primary: true, fsynced: true };
        StoredCopies { copies: self.voters.iter().map(copy).collect() }
    }
}

impl UpdateRequest {
    /// Creates a request and computes its checksum.
    pub fn new(address: Address, write_id: WriteId, condition: Condition, change: Change) -> Self {
        let request = Self {
            address,
            write_id,
            checksum: 0,
            condition,
            guessed_checksum: None,
            change,
            revision_floor: None,
            receipt_key: ReceiptKey::WriteId,
            purpose: WritePurpose::Store,
            deadline: None,
            receiver_deadline: None,
        };
        Self { checksum: request.expected_checksum(), ..request }
    }

    /// Returns the checksum that the request has if it is intact.
    pub fn expected_checksum(&self) -> u64 {
        let value = self.change.value();
        checksum(&self.address, self.write_id, value.is_none(), value.map_or(&[], |value| value))
    }

    /// Resets the fields that have no meaning, and thus no encoding, with this change and condition.
    pub(super) const fn clear_unsent_fields(&mut self) {
        self.deadline = None;
        if !matches!(self.change, Change::Put { .. }) {
            self.purpose = WritePurpose::Store;
        }
        if !matches!(self.condition, Condition::Revision(_)) {
            self.guessed_checksum = None;
        }
    }

    /// Returns a hash that distinguishes a retry from another request with the same write ID. It excludes the expiry,
    /// which a caller may compute anew for each attempt.
    #[expect(clippy::cast_possible_truncation, reason = "any 32 bits of the hash will do")]
    pub(crate) fn fingerprint(&self) -> u32 {
        let (tag, revision) = condition_parts(self.condition);
        let [delta, min, max] = match &self.change {
            Change::Add { delta, bounds, .. } => [*delta, *bounds.start(), *bounds.end()].map(i64::cast_unsigned),
            // No addition has an empty range.
            Change::Put { .. } | Change::Delete | Change::Resolve => [0, 1, 0],
        };
        let [revision, floor] = [revision, self.revision_floor].map(|revision| revision.unwrap_or_default().as_u64());
        let words = [self.checksum, tag.into(), revision, delta, min, max, floor];
        xxh3_64(words.map(u64::to_be_bytes).as_flattened()) as u32
    }

    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let mut purpose = WritePurpose::Store;
        let mut guessed_checksum = None;
        let address = reader.address()?;
        let write_id = WriteId::new(reader.u128("write ID")?);
        let checksum = reader.u64("checksum")?;
        let tag = reader.u8("condition")?;
        let request = Self {
            address,
            write_id,
            checksum,
            deadline: None,
            receiver_deadline: match tag & TAG_BIT_DEADLINE {
                0 => None,
                _ => Some(WallTime::from_millis(reader.u64("deadline")?)),
            },
            condition: match tag & !TAG_BIT_DEADLINE {
                0 => Condition::None,
                1 => Condition::Absent,
                2 => Condition::Present,
                3 => Condition::Revision(Revision::new(reader.u64("revision")?)),
                TAG_GUESSED_REVISION => {
                    let revision = Revision::new(reader.u64("revision")?);
                    guessed_checksum = Some(reader.u64("guessed checksum")?);
                    Condition::Revision(revision)
                }
                other => return Err(WireError::Field { what: "condition", found: other.into() }),
            },
            guessed_checksum,
            change: decode_change(&mut reader, &mut purpose)?,
            revision_floor: match reader.is_at_end() {
                true => None,
                false => Some(Revision::new(reader.u64("revision floor")?)),
            },
            receipt_key: ReceiptKey::WriteId,
            purpose,
        };
        reader.finish()?;
        Ok(request)
    }
}

const fn condition_parts(condition: Condition) -> (u8, Option<Revision>) {
    match condition {
        Condition::None => (0, None),
        Condition::Absent => (1, None),
        Condition::Present => (2, None),
        Condition::Revision(revision) => (3, Some(revision)),
    }
}

fn decode_change(reader: &mut Reader, purpose: &mut WritePurpose) -> Result<Change, WireError> {
    let expiry = |found| Expiry::from_request(found).ok_or(WireError::Field { what: "expiry", found });
    let tag = reader.u8("change")?;
    if tag == TAG_FREEING_PUT {
        *purpose = WritePurpose::FreeSpace;
    }
    Ok(match tag {
        0 | TAG_FREEING_PUT => Change::Put {
            expires_at: expiry(reader.u64("expiry")?)?,
            preserved_time: super::request::preserved_time(reader)?,
            value: reader.bytes_u32("value")?,
        },
        1 => Change::Delete,
        2 => Change::Add {
            expires_at: expiry(reader.u64("expiry")?)?,
            delta: reader.u64("delta")?.cast_signed(),
            bounds: reader.u64("minimum")?.cast_signed()..=reader.u64("maximum")?.cast_signed(),
        },
        3 => Change::Resolve,
        other => return Err(WireError::Field { what: "change", found: other.into() }),
    })
}

impl Body for UpdateRequest {
    fn encode(&self, out: &mut impl Sink) {
        self.address.encode(out);
        out.put_u128(self.write_id.as_u128());
        out.put_u64(self.checksum);
        let (tag, revision) = condition_parts(self.condition);
        let guessed_checksum = revision.and(self.guessed_checksum);
        let tag = if guessed_checksum.is_some() { TAG_GUESSED_REVISION } else { tag };
        if let Some(deadline) = self.receiver_deadline {
            out.put_u8(tag | TAG_BIT_DEADLINE);
            out.put_u64(deadline.as_millis());
        } else {
            out.put_u8(tag);
        }
        for operand in revision.map(Revision::as_u64).into_iter().chain(guessed_checksum) {
            out.put_u64(operand);
        }
        match &self.change {
            Change::Put { value, expires_at, preserved_time } => {
                out.put_u8(if self.purpose == WritePurpose::FreeSpace { TAG_FREEING_PUT } else { 0 });
                out.put_u64(expires_at.as_millis());
                out.put_u64(preserved_time.map_or(0, Hlc::to_bits));
                put_bytes_u32(out, value);
            }
            Change::Delete => out.put_u8(1),
            Change::Add { delta, bounds, expires_at } => {
                out.put_u8(2);
                out.put_u64(expires_at.as_millis());
                for number in [delta, bounds.start(), bounds.end()] {
                    out.put_u64(number.cast_unsigned());
                }
            }
            Change::Resolve => out.put_u8(3),
        }
        if let Some(floor) = self.revision_floor {
            out.put_u64(floor.as_u64());
        }
    }
}

impl Body for UpdateReply {
    fn encode(&self, out: &mut impl Sink) {
        let decision = match self {
            Self::Decided(decision) => decision,
            Self::Renumber(sequence) => {
                out.put_u8(TAG_RENUMBER);
                return out.put_u64(sequence.to_bits());
            }
        };
        let (tag, sum) = decision.outcome.to_parts();
        out.put_u8(tag);
        out.put_u64(sum.cast_unsigned());
        out.put_u64(decision.revision.as_u64());
        out.put_u128(decision.write_id.as_u128());
        out.put_u128(decision.dot.to_bits());
        out.put_u8((u8::from(decision.replayed) * FLAG_REPLAYED) | (u8::from(decision.contended) * FLAG_CONTENDED));
        out.put_u16(u16::try_from(decision.voters.len()).expect("voters are bounded by the roster"));
        decision.voters.iter().for_each(|voter| out.put_u128(voter.as_u128()));
        if let Some(current) = &decision.current {
            current.encode(out);
        }
    }
}

impl UpdateReply {
    /// Decodes the reply to `request`, and [verifies](Self::verify) it.
    pub fn decode_for(request: &UpdateRequest, body: Bytes) -> Result<Self, WireError> {
        Self::decode(body)?.verify(request)
    }

    /// Returns the reply if it fits `request`, and if any value is intact.
    pub fn verify(self, request: &UpdateRequest) -> Result<Self, WireError> {
        if let Self::Decided(Decision { outcome, write_id, current, .. }) = &self {
            let mut versions = current.iter().flat_map(|current| &current.versions);
            let is_mismatch = matches!((&request.change, outcome), (Change::Add { .. }, Outcome::Applied));
            let is_same_write = match request.receipt_key {
                ReceiptKey::WriteId => *write_id == request.write_id,
                ReceiptKey::Caller => write_id.caller() == request.write_id.caller(),
            };
            if !is_same_write || is_mismatch {
                return Err(WireError::Field { what: "outcome for this write", found: outcome.to_parts().0.into() });
            }
            if !versions.all(|version| version.has_valid_checksum(&request.address)) {
                return Err(WireError::Field { what: "version checksum", found: 0 });
            }
        }
        Ok(self)
    }

    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let tag = reader.u8("outcome")?;
        let operand = reader.u64("outcome")?;
        if tag == TAG_RENUMBER {
            return reader.finish().map(|()| Self::Renumber(Hlc::from_bits(operand)));
        }
        let outcome = Outcome::from_parts(tag, operand.cast_signed());
        let outcome = outcome.ok_or(WireError::Field { what: "outcome", found: tag.into() })?;
        let revision = Revision::new(reader.u64("revision")?);
        let write_id = WriteId::new(reader.u128("write ID")?);
        let dot = reader.dot()?;
        let flags = reader.u8("flags")?;
        let replayed = flags & FLAG_REPLAYED != 0;
        let contended = flags & FLAG_CONTENDED != 0;
        let voters = reader.list(size_of::<u128>(), "voters", |reader| reader.u128("voter").map(NodeId::new))?;
        let current = match outcome.is_applied() {
            true => reader.finish().map(|()| None)?,
            false => Some(GetReply::decode(reader.rest())?),
        };
        Ok(Self::Decided(Decision { outcome, revision, write_id, dot, replayed, contended, voters, current }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn update_has_its_golden_bytes_with_and_without_a_deadline() {
        let address = Address::new("t.cas".into(), "k".into(), Bytes::new()).unwrap();
        let plain = UpdateRequest::new(address, WriteId::new(1), Condition::Revision(Revision::new(9)), Change::Delete);
        let forwarded = UpdateRequest { receiver_deadline: Some(WallTime::from_millis(0x0102)), ..plain.clone() };
        let checksum = plain.checksum.to_be_bytes();
        for (request, tag) in [(&plain, &[3][..]), (&forwarded, &[0x83, 0, 0, 0, 0, 0, 0, 1, 2])] {
            let body = request.to_body();
            assert!(body.ends_with(&[&checksum, tag, &[0, 0, 0, 0, 0, 0, 0, 9, 1]].concat()), "{body:?}");
            assert_eq!(UpdateRequest::decode(body).as_ref(), Ok(request));
        }
        assert_eq!(forwarded.fingerprint(), plain.fingerprint());
    }
}
