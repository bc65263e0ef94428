//! Context tokens: the opaque, authenticated encoding of a causal context.
//!
//! ```text
//!   format u8 = 2 | key id u8 | address hash u128 | hlc u64 | own dot u128 (0 for none)
//!   | open receipt: 1 bit | guess: 1 bit | count: 14 bits | (actor u64 | counter u64 | stamp u64) per entry | mac u128
//! ```
//!
//! The own dot is used in the reply to a *write*. The client has then seen its old context and its new version, but not
//! that version's siblings. A vector cannot express this: an entry for the new dot would also cover an unseen sibling
//! from the same actor, and the client's next write would silently drop that acknowledged sibling.
//!
//! Each of the [`ContextTimes`] is a further entry, with a reserved actor. Clients of 0.5.0 decode the tokens of a
//! watch, and would refuse any other extension.
//!
//! The MAC is SipHash-2-4-128 over all preceding bytes, with a cluster-wide key. Without it, a client could claim to
//! have seen dots that do not exist yet, and its write would silently replace other clients' later writes. The address
//! hash is keyed too, so a token for one item cannot be used for another.

use std::fmt;
use std::hash::Hasher;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Serialize};
use siphasher::sip128::{Hasher128, SipHasher24};

use super::causal_context::{CausalContext, ContextTimes};
use super::record::ENTRY_BYTES;
use super::{Dot, Siblings, SingleValue, VectorEntry, Version, VersionVector};
use crate::types::limits::VECTOR_ENTRIES_MAX;
use crate::types::{ActorId, Address, Hlc};

const FORMAT: u8 = 2;
const FIXED_BYTES: usize = 1 + 1 + 16 + 8 + 16 + 2 + 16;
/// The flag bit that encodes [`CausalContext::has_open_receipt`] in a causal context token. It is stored in the same
/// field as the length of the version vector.
const OPEN_RECEIPT: u16 = 1 << 15;
/// The flag bit in that field that encodes [`CausalContext::is_guess`].
const GUESS: u16 = 1 << 14;
/// The byte range in a causal context token that holds the version ID of the client's own last write.
const OWN_DOT: std::ops::Range<usize> = 26..42;
/// The dots of the entries that hold the fields of [`ContextTimes`]. Real actors are random, so none is this high.
const TIME_DOTS: [Dot; 3] = [time_dot(2), time_dot(1), time_dot(0)];
/// The maximum length of a context token in bytes.
const TOKEN_BYTES_MAX: usize = FIXED_BYTES + (VECTOR_ENTRIES_MAX + TIME_DOTS.len()) * ENTRY_BYTES;

/// The reason why a causal context token from a client was rejected. Nothing was changed; the client should read the
/// item again and use the new context.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ContextError {
    /// The token is not valid base64url.
    #[error("the context is not base64url text; send it back exactly as it was received")]
    Text,
    /// The token's length is out of range or does not match its entry count.
    #[error("the context has an invalid length ({0}); send it back exactly as it was received")]
    Length(usize),
    /// The token was issued by a Quorate version with a different format.
    #[error("context format {0} is not supported (expected {FORMAT}); read the item again")]
    Format(u8),
    /// The token was signed with a key that has been rotated out, or by another cluster.
    #[error("the context was signed with key {0}, which this cluster no longer has; read the item again")]
    Key(u8),
    /// The token was modified or forged.
    #[error("the context is forged or corrupt: its MAC does not match; send it back exactly as it was received")]
    Mac,
    /// The token belongs to a different item.
    #[error("the context belongs to another table, key or sort key; use the one that was read from this item")]
    Address,
}

/// A secret key, with its ID, that authenticates the causal context tokens given to clients.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenKey {
    id: u8,
    secret: [u8; 16],
}

impl TokenKey {
    /// Creates a token key from its ID and secret.
    #[must_use]
    pub const fn new(id: u8, secret: [u8; 16]) -> Self {
        Self { id, secret }
    }

    /// Returns the key ID that is embedded in tokens.
    #[must_use]
    pub const fn id(self) -> u8 {
        self.id
    }

    /// Returns the secret, from which the keys of sessions are derived with another function than that of tokens.
    #[must_use]
    pub const fn secret(&self) -> &[u8; 16] {
        &self.secret
    }

    /// Returns a number that stands for `name`, but reveals nothing about it without the key. The 64-bit variant of
    /// the hash function is independent of the 128-bit one that signs tokens.
    #[must_use]
    pub fn pseudonym(self, name: &str) -> u64 {
        let mut hasher = siphasher::sip::SipHasher24::new_with_key(&self.secret);
        hasher.write(name.as_bytes());
        hasher.finish()
    }

    /// Returns the more recent of two keys. Key IDs increase by one and wrap around after 255.
    #[must_use]
    pub(super) fn newer(self, other: Self) -> Self {
        const HALF: u8 = 128;
        let later = match self.id.wrapping_sub(other.id) {
            0 => self.secret > other.secret,
            ahead => ahead < HALF,
        };
        if later { self } else { other }
    }
}

impl fmt::Debug for TokenKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TokenKey({}, secret)", self.id)
    }
}

/// The keys that authenticate the causal context tokens given to clients: one that signs, and an optional second one
/// that is also accepted to allow key rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenKeys {
    /// The key that signs new tokens.
    pub current: TokenKey,
    /// A second key that verifies causal context tokens but signs none. Normally it is the previous signing key. While
    /// a key rotation is distributing a new key, it is that new key.
    pub previous: Option<TokenKey>,
}

impl TokenKeys {
    /// Iterates over the accepted keys, starting with the signing key.
    pub fn all(&self) -> impl Iterator<Item = TokenKey> + use<> {
        [Some(self.current), self.previous].into_iter().flatten()
    }
}

impl CausalContext {
    /// Returns the causal context of a client that has read `item`.
    #[must_use]
    pub fn of(item: &Siblings) -> Self {
        item.causal_context()
    }

    /// Returns the causal context to give a client after a write. `self` is the context that the client sent, `dot`
    /// identifies the new version, and `item` is the updated item.
    #[must_use]
    pub fn after_write(&self, dot: Dot, item: &Siblings) -> Self {
        match item.versions() {
            // The write has no siblings, so everything that the item's vector covers is already replaced.
            [only] if only.dot == dot => Self::of(item),
            _ => {
                // `hlc` includes the siblings that the client has not seen, which its delete must spare.
                let hlc = item.hlc();
                let latest = item.version(dot).map_or(Hlc::ZERO, Version::latest_write).max(self.latest_write());
                let times = ContextTimes { latest_write: (latest != hlc).then_some(latest), ..ContextTimes::default() };
                let context = Self { own: Some(dot), hlc, times, is_guess: false, ..self.clone() };
                Self { has_open_receipt: item.receipts().has_open(&context), ..context }
            }
        }
    }

    /// Encodes the context as a signed token that is valid only for `address`.
    #[must_use]
    pub fn to_token(&self, address: &Address, keys: &TokenKeys) -> Bytes {
        TokenSigner::new(address, keys).token(self, address.sort())
    }

    /// Encodes the context as a token that [`Self::from_unverified_token`] decodes, and that no node accepts.
    #[must_use]
    pub fn to_unsigned_token(&self, address: &Address) -> Bytes {
        self.to_token(address, &TokenKeys { current: TokenKey::new(0, [0; 16]), previous: None })
    }

    /// Verifies and decodes a context token that a client sent for `address`.
    ///
    /// # Errors
    /// Fails if the token is malformed, cannot be authenticated or belongs to another item.
    pub fn from_token(token: &[u8], address: &Address, keys: &TokenKeys) -> Result<Self, ContextError> {
        if token.len() < FIXED_BYTES || token.len() > TOKEN_BYTES_MAX {
            return Err(ContextError::Length(token.len()));
        }
        let (signed, mut tail) = token.split_at(token.len() - 16);
        let mut body = signed;
        let format = body.get_u8();
        if format != FORMAT {
            return Err(ContextError::Format(format));
        }
        let id = body.get_u8();
        let key = [Some(keys.current), keys.previous].into_iter().flatten().find(|key| key.id == id);
        let key = key.ok_or(ContextError::Key(id))?;
        if mac(signed, &key) != tail.get_u128() {
            return Err(ContextError::Mac);
        }
        if body.get_u128() != address_hash(hash_of_key(address, &key), address.sort()) {
            return Err(ContextError::Address);
        }
        Self::from_unverified_token(token).ok_or(ContextError::Length(token.len()))
    }

    /// Decodes a token from a node's reply, without the key that authenticates it. Returns `None` if it is malformed.
    #[must_use]
    pub fn from_unverified_token(token: &[u8]) -> Option<Self> {
        if token.len() < FIXED_BYTES || token.first() != Some(&FORMAT) {
            return None;
        }
        let mut body = &token[1 + 1 + 16..token.len() - 16];
        let hlc = Hlc::from_bits(body.get_u64());
        let own = Dot::from_bits(body.get_u128());
        let own = (own.counter() > 0).then_some(own);
        let count = body.get_u16();
        let has_open_receipt = count & OPEN_RECEIPT != 0;
        let is_guess = count & GUESS != 0;
        let count = usize::from(count & !(OPEN_RECEIPT | GUESS));
        if token.len() > TOKEN_BYTES_MAX || body.remaining() != count * ENTRY_BYTES {
            return None;
        }
        let mut times = [None; TIME_DOTS.len()];
        let entries = (0..count).filter_map(|_| {
            let entry = VectorEntry::decode(&mut body);
            let Some(at) = TIME_DOTS.iter().position(|dot| *dot == entry.dot) else { return Some(entry) };
            times[at] = Some(entry.stamp);
            None
        });
        let vector = VersionVector::from_sorted(entries).filter(|vector| vector.len() <= VECTOR_ENTRIES_MAX)?;
        let [lifetime_start, latest_write, deleted_until] = times;
        let times = ContextTimes { lifetime_start, latest_write, deleted_until };
        Some(Self { vector, own, hlc, has_open_receipt, is_guess, times })
    }

    /// Returns whether a token encodes the empty context. This does not verify the MAC, so use it only for display.
    #[must_use]
    pub fn is_empty_token(token: &[u8]) -> bool {
        token.len() == FIXED_BYTES && token.get(OWN_DOT).is_some_and(|own| own.iter().all(|byte| *byte == 0))
    }

    /// Encodes a context token as base64url, for HTTP headers and the command line.
    #[must_use]
    pub fn token_to_text(token: &[u8]) -> String {
        URL_SAFE_NO_PAD.encode(token)
    }

    /// Decodes a context token from base64url, without verifying it.
    ///
    /// # Errors
    /// Fails if the text is not base64url or is longer than any token.
    pub fn token_from_text(text: &str) -> Result<Bytes, ContextError> {
        if text.len() > TOKEN_BYTES_MAX.div_ceil(3) * 4 {
            return Err(ContextError::Length(text.len()));
        }
        URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).map(Bytes::from).map_err(|_| ContextError::Text)
    }
}

/// A signer of causal context tokens for many items that differ only in their sort key. It saves work by hashing their
/// common table and key only once.
pub struct TokenSigner {
    key: TokenKey,
    /// A hasher that has already consumed the table name and partition key, so that it can be reused to sign a causal
    /// context token for each sort key.
    hash: SipHasher24,
}

impl TokenSigner {
    /// Creates a signer for the items with the table and key of `address`.
    #[must_use]
    pub fn new(address: &Address, keys: &TokenKeys) -> Self {
        Self { key: keys.current, hash: hash_of_key(address, &keys.current) }
    }

    /// Encodes `context` as a token for the item with sort key `sort`.
    #[must_use]
    pub fn token(&self, context: &CausalContext, sort: &[u8]) -> Bytes {
        let CausalContext { vector, own, hlc, has_open_receipt, is_guess, times } = context;
        let mut token = Vec::with_capacity(FIXED_BYTES + (vector.len() + time_entries(*times).count()) * ENTRY_BYTES);
        let flags = (u16::from(*has_open_receipt) * OPEN_RECEIPT) | (u16::from(*is_guess) * GUESS);
        self.encode(
            &mut token,
            (*hlc, *own, flags),
            vector.entries().iter().copied().chain(time_entries(*times)),
            sort,
        );
        token.into()
    }

    /// Appends to `out` the causal context token that a client gets for reading a single-valued item. Returns the
    /// token's length.
    pub fn encode_single(&self, out: &mut Vec<u8>, single: &SingleValue<'_>, sort: &[u8]) -> usize {
        let start = out.len();
        let hlc = single.version.hlc;
        let lifetime_start = Some(single.version.lifetime_start()).filter(|start| *start != hlc);
        let times = time_entries(ContextTimes { lifetime_start, ..ContextTimes::default() });
        self.encode(out, (hlc, None, 0), single.context_entries().chain(times), sort);
        out.len() - start
    }

    fn encode(
        &self,
        out: &mut Vec<u8>,
        (hlc, own, flags): (Hlc, Option<Dot>, u16),
        entries: impl Iterator<Item = VectorEntry>,
        sort: &[u8],
    ) {
        let start = out.len();
        out.put_u8(FORMAT);
        out.put_u8(self.key.id);
        out.put_u128(address_hash(self.hash, sort));
        out.put_u64(hlc.to_bits());
        out.put_u64(own.map_or(0, |dot| dot.actor().as_u64()));
        out.put_u64(own.map_or(0, Dot::counter));
        let count_at = out.len();
        out.put_u16(0);
        let mut count = 0_u16;
        for entry in entries {
            entry.encode(out);
            count = count.saturating_add(1);
        }
        out[count_at..count_at + 2].copy_from_slice(&(count | flags).to_be_bytes());
        let mac = mac(&out[start..], &self.key);
        out.put_u128(mac);
    }
}

const fn time_dot(from_end: u64) -> Dot {
    Dot::new(ActorId::new(u64::MAX - from_end), 1)
}

fn time_entries(times: ContextTimes) -> impl Iterator<Item = VectorEntry> {
    let ContextTimes { lifetime_start, latest_write, deleted_until } = times;
    let entries = TIME_DOTS.into_iter().zip([lifetime_start, latest_write, deleted_until]);
    entries.filter_map(|(dot, stamp)| Some(VectorEntry { dot, stamp: stamp? }))
}

fn hash_of_key(address: &Address, key: &TokenKey) -> SipHasher24 {
    let mut hash = SipHasher24::new_with_key(&key.secret);
    write_part(&mut hash, address.table().as_bytes());
    write_part(&mut hash, address.key());
    hash
}

fn address_hash(mut key_hasher: SipHasher24, sort: &[u8]) -> u128 {
    write_part(&mut key_hasher, sort);
    key_hasher.finish128().as_u128()
}

fn write_part(hash: &mut SipHasher24, bytes: &[u8]) {
    hash.write(&u16::try_from(bytes.len()).unwrap_or(u16::MAX).to_be_bytes());
    hash.write(bytes);
}

fn mac(signed: &[u8], key: &TokenKey) -> u128 {
    let mut hash = SipHasher24::new_with_key(&key.secret);
    hash.write(signed);
    hash.finish128().as_u128()
}
