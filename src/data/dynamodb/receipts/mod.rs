//! Recognizes the attempts of one request, so that a write which an SDK retries is applied once.
//!
//! All attempts of a request have the same [`Invocation`]. The compare-and-set that applies a write also stores a
//! *receipt* in the envelope: the digest of the invocation, and the answer. An attempt that finds the receipt of its
//! request changes nothing, and returns that answer. The receipts of the registers cannot do this, because many
//! requests share one compare-and-set. Three rules uphold I40 (DynamoDB retries apply once):
//!
//! - A repeat leaves a receipt even if it changes nothing or fails. A late attempt could otherwise take effect after
//!   the client has got that answer. A client that accepts the answer to its first attempt has sent no other.
//! - Receipts leave the envelope only after they were written to the *archive*, and the envelope then links to them.
//!   That keeps the envelope of a hot item small, and lets a deleted item become a tombstone.
//! - A writer that finds a recent tombstone restores the link.
//!
//! Times are those of the requests' signatures, in seconds. No attempt is signed before the first, so a first attempt
//! skips the archived receipts that were signed earlier. Both times come from the same client's clock.
//!
//! # Limitations
//!
//! - A receipt lasts until [`WINDOW`] after its signature, and while it is among the newest 8 MiB of its item. Beyond
//!   that size, a first attempt is refused, but a repeat is applied again.
//! - A delete on a full disk may leave no receipt, and drop those in the envelope.

mod archive;
#[cfg(test)]
mod model;

use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use quorate_model::item_store::Attempt;
use quorate_protocol::register::Revision;
use quorate_protocol::types::WallTime;
use smallvec::SmallVec;

pub(crate) use self::archive::{ArchiveCache, BatchReceipts, archive, find_archived};
use crate::value::stored::{Reader, write_integer, write_with_length};

/// The time after its signature for which a request is recognized. Nodes accept a signature that is 15 minutes off, so
/// this covers every late attempt, and leaves a client whose clock is behind 15 minutes for its retries.
pub(crate) const WINDOW: Duration = Duration::from_mins(30);
/// The size up to which expired receipts stay until the item's next write. Removing them takes a write of its own.
const RESIDUE_BYTES_MAX: usize = 64;

/// One attempt of a request, with the identity that all of its attempts share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Invocation {
    digest: u64,
    signed: u64,
    attempt: Attempt,
    /// Whether the client has declared that it sends no repeat.
    is_only_attempt: bool,
}

impl Invocation {
    /// Identifies a request by `parts`, which must cover its access key, invocation ID, operation and body.
    #[must_use]
    pub fn new(parts: &[&[u8]], signed_at: WallTime, attempt: Attempt) -> Self {
        Self {
            digest: u64::from_be_bytes(digest(parts)),
            signed: signed_at.as_millis() / 1_000,
            attempt,
            is_only_attempt: false,
        }
    }

    /// Marks the attempt of a client whose retries are turned off. It is no duplicate, however late it is.
    #[must_use]
    pub const fn without_retries(self) -> Self {
        Self { is_only_attempt: true, ..self }
    }

    pub(crate) fn is_repeat(self) -> bool {
        self.attempt == Attempt::Repeat
    }
}

/// Returns the start of the SHA-256 of `parts`, each of which is preceded by its length.
fn digest<const N: usize>(parts: &[&[u8]]) -> [u8; N] {
    let mut context = Context::new(&SHA256);
    for part in parts {
        context.update(&(part.len() as u64).to_be_bytes());
        context.update(part);
    }
    *context.finish().as_ref().first_chunk().expect("a digest is long enough")
}

/// Estimates the size of a receipt with `answer`, including its share of a row of the archive.
pub(crate) const fn stored_bytes(answer: &[u8]) -> usize {
    16 + answer.len() + answer.len() / 8
}

/// Returns the earliest time of a signature whose receipt still counts at `now`.
fn window_start(now: WallTime) -> u64 {
    (now.as_millis() / 1_000).saturating_sub(WINDOW.as_secs())
}

/// The receipts in an envelope or in a row of the archive.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Receipts {
    /// The latest signature among `digests`.
    signed: u64,
    digests: SmallVec<u64, 4>,
    /// The length and the bytes of the answer for each digest.
    answers: SmallVec<u8, 16>,
    /// The item's previous receipts.
    earlier: Option<Link>,
}

/// A reference to a row of the archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Link {
    /// The revision of the envelope that had the row's receipts.
    revision: Revision,
    /// The latest signature in that row and in all earlier ones.
    signed: u64,
}

impl Receipts {
    /// Returns whether there is no receipt. There may still be a link, which a tombstone can replace.
    pub(crate) fn is_empty(&self) -> bool {
        self.digests.is_empty()
    }

    /// Returns the approximate stored size.
    pub(crate) fn bytes(&self) -> usize {
        8 * self.digests.len() + self.answers.len()
    }

    /// Returns the receipts that an envelope which is written at `now` must keep.
    pub(crate) fn unexpired(&self, now: WallTime) -> Self {
        if self.latest() < window_start(now) { Self::default() } else { self.clone() }
    }

    /// Returns whether the receipts have expired, and are large enough to be worth a write that removes them.
    pub(crate) fn are_wasteful(&self, now: WallTime) -> bool {
        self.bytes() > RESIDUE_BYTES_MAX && self.latest() < window_start(now)
    }

    #[cfg(test)]
    pub(crate) fn example() -> Self {
        let mut receipts = Self { signed: 6, ..Self::default() }.linked(Revision::new(9));
        receipts.push(Invocation { digest: 5, signed: 7, attempt: Attempt::First, is_only_attempt: false }, &[2]);
        receipts
    }

    fn latest(&self) -> u64 {
        self.earlier.map_or(self.signed, |link| link.signed.max(self.signed))
    }

    /// Returns the link that takes the place of these receipts once they are archived under `revision`.
    fn linked(&self, revision: Revision) -> Self {
        Self { earlier: Some(Link { revision, signed: self.latest() }), ..Self::default() }
    }

    fn push(&mut self, invocation: Invocation, answer: &[u8]) {
        self.signed = self.signed.max(invocation.signed);
        self.digests.push(invocation.digest);
        write_integer(answer.len() as u64, &mut self.answers);
        self.answers.extend(answer);
    }

    fn append(&mut self, later: &Self) {
        self.signed = self.signed.max(later.signed);
        self.digests.extend(&later.digests);
        self.answers.extend(&later.answers);
    }

    /// Returns the answer to an invocation. Only now are the answers validated, and a corrupt one is `Some(None)`.
    #[expect(clippy::option_option, reason = "the only caller converts it")]
    fn find(&self, invocation: Invocation) -> Option<Option<Bytes>> {
        let place = self.digests.iter().position(|digest| *digest == invocation.digest)?;
        let answers = Bytes::copy_from_slice(&self.answers);
        let mut reader = Reader::new(&answers);
        Some(std::iter::from_fn(|| reader.sized_bytes()).nth(place))
    }

    pub(crate) fn write(&self, output: &mut Vec<u8>) {
        write_integer(self.signed, output);
        write_integer(self.digests.len() as u64, output);
        output.extend(self.digests.iter().flat_map(|digest| digest.to_be_bytes()));
        write_with_length(&self.answers, output);
        output.push(self.earlier.is_some().into());
        if let Some(link) = self.earlier {
            output.extend(link.revision.as_u64().to_be_bytes());
            write_integer(link.signed, output);
        }
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let signed = reader.integer()?;
        let digests = (0..reader.integer()?).map(|_| reader.array().map(u64::from_be_bytes)).collect::<Option<_>>()?;
        let answers = SmallVec::from(&reader.sized_bytes()?[..]);
        let earlier = match reader.byte()? {
            0 => None,
            1 => Some(Link { revision: Revision::new(u64::from_be_bytes(reader.array()?)), signed: reader.integer()? }),
            _ => return None,
        };
        Some(Self { signed, digests, answers, earlier })
    }
}
