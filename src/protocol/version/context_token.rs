//! Contexts: what a client has seen, as a token that it cannot forge and need not understand.
//!
//! ```text
//!   version u8 = 2 | key id u8 | address hash u128 | hlc u64 | own dot u128 (0 for none)
//!   | open receipt: 1 bit | count: 15 bits | (actor u64 | counter u64 | stamp u64) per entry | mac u128
//! ```
//!
//! The own dot is for the context that a *write* answers with. Its client has seen what it handed in, and its own new
//! version, but not the siblings beside it. A vector cannot say that: an entry for the new dot would cover an unseen
//! sibling of the same actor, and the client's next write would silently drop somebody's acknowledged one.
//!
//! The MAC is SipHash-2-4-128 with a key that the whole cluster shares, over everything before it. Without it a client
//! could claim to have seen dots that do not exist yet, and its write would silently swallow other people's later ones.
//! The hash of the address is keyed too, so a token for one item cannot be made to fit another.

use std::fmt;
use std::hash::Hasher;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Serialize};
use siphasher::sip128::{Hasher128, SipHasher24};

use super::causal_context::CausalContext;
use super::record::ENTRY_BYTES;
use super::{Dot, Siblings, SingleValue, VectorEntry, VersionVector};
use crate::types::limits::VECTOR_ENTRIES_MAX;
use crate::types::{Address, Hlc};

const FORMAT: u8 = 2;
const FIXED_BYTES: usize = 1 + 1 + 16 + 8 + 16 + 2 + 16;
/// The bit of the entry count that stands for [`CausalContext::has_open_receipt`].
const OPEN_RECEIPT: u16 = 1 << 15;
/// Where the own dot lies.
const OWN_DOT: std::ops::Range<usize> = 26..42;
/// Longest token, bytes.
const TOKEN_BYTES_MAX: usize = FIXED_BYTES + VECTOR_ENTRIES_MAX * ENTRY_BYTES;

/// Whose fault: the caller's. Nothing changed; read the item again and use the context of that answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ContextError {
    /// Not base64url.
    #[error("the context is not base64url text; send it back exactly as it was received")]
    Text,
    /// Too short, too long, or counts that do not fit.
    #[error("the context is cut short or padded ({0} bytes); send it back exactly as it was received")]
    Length(usize),
    /// Made by another version of the program.
    #[error("the context has format {0}; this node reads format {FORMAT}; read the item again")]
    Format(u8),
    /// Made with a key that was rotated away, or by another cluster.
    #[error("the context was made with key {0}, which this cluster does not have any more; read the item again")]
    Key(u8),
    /// Changed on the way, or made up.
    #[error("the context is forged or damaged: its MAC does not match; send it back exactly as it was received")]
    Mac,
    /// Of another item.
    #[error("the context belongs to another table, key or sort key; use the one that was read from this item")]
    Address,
}

/// A secret key for tokens, with the number that names it in them.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenKey {
    id: u8,
    secret: [u8; 16],
}

impl TokenKey {
    /// The key with this number.
    #[must_use]
    pub const fn new(id: u8, secret: [u8; 16]) -> Self {
        Self { id, secret }
    }

    /// The number that names it in tokens.
    #[must_use]
    pub const fn id(self) -> u8 {
        self.id
    }

    /// The one that was made later: numbers go up by one, and begin again after 255.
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

/// The keys in force: new tokens are made with the first, the second is still accepted during a rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenKeys {
    /// Makes new tokens.
    pub current: TokenKey,
    /// The key before the present one: its tokens are still believed.
    pub previous: Option<TokenKey>,
}

impl TokenKeys {
    /// Both, the newest first.
    pub(super) fn all(&self) -> impl Iterator<Item = TokenKey> + use<> {
        [Some(self.current), self.previous].into_iter().flatten()
    }
}

impl CausalContext {
    /// What a client has seen that was shown this item.
    #[must_use]
    pub fn of(item: &Siblings) -> Self {
        item.causal_context()
    }

    /// What a client has seen that handed in `self` and was told that its write became `dot` of `item`.
    #[must_use]
    pub fn after_write(&self, dot: Dot, item: &Siblings) -> Self {
        match item.versions() {
            // Nothing is beside the write: all that the item's past covers is replaced already.
            [only] if only.dot == dot => Self::of(item),
            _ => {
                let context = Self { own: Some(dot), hlc: item.hlc(), ..self.clone() };
                Self { has_open_receipt: item.receipts().has_open(&context), ..context }
            }
        }
    }

    /// The token for a client, bound to the address.
    #[must_use]
    pub fn to_token(&self, address: &Address, keys: &TokenKeys) -> Bytes {
        TokenSigner::new(address, keys).token(self, address.sort())
    }

    /// Reads a token that a client hands back for `address`.
    ///
    /// # Errors
    /// Which of the token's promises does not hold.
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
        let hlc = Hlc::from_bits(body.get_u64());
        let own = Dot::from_bits(body.get_u128());
        let own = (own.counter() > 0).then_some(own);
        let count = body.get_u16();
        let (has_open_receipt, count) = (count & OPEN_RECEIPT != 0, usize::from(count & !OPEN_RECEIPT));
        if count > VECTOR_ENTRIES_MAX || body.remaining() != count * ENTRY_BYTES {
            return Err(ContextError::Length(token.len()));
        }
        let entries = (0..count).map(|_| VectorEntry::decode(&mut body)).collect();
        let vector = VersionVector::from_sorted(entries).ok_or(ContextError::Length(token.len()))?;
        Ok(Self { vector, own, hlc, has_open_receipt })
    }

    /// Whether a token is that of a client which was shown an item of which nothing is known. For words to people:
    /// nobody has checked its MAC here.
    #[must_use]
    pub fn is_empty_token(token: &[u8]) -> bool {
        token.len() == FIXED_BYTES && token.get(OWN_DOT).is_some_and(|own| own.iter().all(|byte| *byte == 0))
    }

    /// A token as people and headers carry it.
    #[must_use]
    pub fn token_to_text(token: &[u8]) -> String {
        URL_SAFE_NO_PAD.encode(token)
    }

    /// A token out of a header or a command line.
    ///
    /// # Errors
    /// The text is no base64url, or longer than any token.
    pub fn token_from_text(text: &str) -> Result<Bytes, ContextError> {
        if text.len() > TOKEN_BYTES_MAX.div_ceil(3) * 4 {
            return Err(ContextError::Length(text.len()));
        }
        URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).map(Bytes::from).map_err(|_| ContextError::Text)
    }
}

/// Makes tokens for the items of one key: what their addresses have in common is hashed once.
pub struct TokenSigner {
    key: TokenKey,
    /// Behind table and key.
    hash: SipHasher24,
}

impl TokenSigner {
    /// For the items that have table and key in common with this address.
    #[must_use]
    pub fn new(address: &Address, keys: &TokenKeys) -> Self {
        Self { key: keys.current, hash: hash_of_key(address, &keys.current) }
    }

    /// The token for a client, bound to the item with this sort key.
    #[must_use]
    pub fn token(&self, context: &CausalContext, sort: &[u8]) -> Bytes {
        let CausalContext { vector, own, hlc, has_open_receipt } = context;
        let mut token = Vec::with_capacity(FIXED_BYTES + vector.len() * ENTRY_BYTES);
        let flags = if *has_open_receipt { OPEN_RECEIPT } else { 0 };
        self.encode(&mut token, (*hlc, *own, flags), vector.entries().iter().copied(), sort);
        token.into()
    }

    /// Appends the token for a client that is shown this, and says how many bytes it has.
    pub fn encode_single(&self, out: &mut Vec<u8>, single: &SingleValue<'_>, sort: &[u8]) -> usize {
        let start = out.len();
        self.encode(out, (single.version.hlc, None, 0), single.context_entries(), sort);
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
