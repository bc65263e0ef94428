//! The load generator's bounded cache of causal contexts.
//!
//! The cache is direct-mapped. With more than [`CONTEXTS_MAX`] keys, several keys share a slot and the most recently
//! inserted one wins, so popular keys stay cached even in a much larger key space. A put whose context is not cached
//! reads the item first.

use crate::error::SettingsError;

/// Maximum number of cached causal contexts. With tokens of about 80 bytes, they use about 200 MiB.
pub const CONTEXTS_MAX: usize = 1 << 21;
/// Maximum total size of the cached context tokens. Keys written through many coordinators have longer tokens.
const TOKEN_BYTES_MAX: usize = 512 << 20;
/// Key number that marks a cache slot as vacant.
const EMPTY_KEY: u64 = u64::MAX;

/// A cache of causal context tokens that lets the load generator overwrite a key without reading it first. It is
/// direct-mapped by key number.
#[derive(Debug)]
pub(crate) struct ContextCache {
    slots: Vec<ContextSlot>,
    /// Total size of the cached tokens.
    bytes: usize,
}

/// A cache entry that holds the causal context token of one key.
#[derive(Debug, Clone)]
struct ContextSlot {
    key: u64,
    token: Box<[u8]>,
}

impl ContextCache {
    /// Creates an empty cache of causal contexts, which allocates its entries on demand.
    pub(crate) const fn new() -> Self {
        Self { slots: Vec::new(), bytes: 0 }
    }

    /// Returns whether the cache can hold this many keys without collisions.
    pub(crate) fn can_hold(keys: u64) -> bool {
        usize::try_from(keys).is_ok_and(|keys| keys <= CONTEXTS_MAX)
    }

    fn slot_index(key: u64) -> usize {
        usize::try_from(key).unwrap_or(usize::MAX) % CONTEXTS_MAX
    }

    fn slot_mut(&mut self, key: u64) -> &mut ContextSlot {
        let index = Self::slot_index(key);
        if self.slots.len() <= index {
            self.slots.resize(index + 1, ContextSlot { key: EMPTY_KEY, token: Box::default() });
        }
        self.slots.get_mut(index).expect("the slots were resized to include the index")
    }

    /// Returns the cached context token of `key`.
    pub(crate) fn token(&self, key: u64) -> Option<&[u8]> {
        let slot = self.slots.get(Self::slot_index(key))?;
        (slot.key == key).then_some(&slot.token)
    }

    /// Caches the causal context token of `key`, evicting any colliding key. The token is not cached if it would exceed
    /// the memory limit.
    pub(crate) fn insert(&mut self, key: u64, token: &[u8]) {
        let slot = self.slot_mut(key);
        // The new token almost always has the length of the old one, so reuse the allocation.
        if slot.token.len() == token.len() {
            slot.token.copy_from_slice(token);
            slot.key = key;
            return;
        }
        let replaced = slot.token.len();
        if self.bytes - replaced + token.len() > TOKEN_BYTES_MAX {
            return self.remove(key);
        }
        *self.slot_mut(key) = ContextSlot { key, token: token.into() };
        self.bytes = self.bytes - replaced + token.len();
    }

    /// Caches the causal context token of `key`, unless that would replace a cached token. Reads use this method so
    /// that they do not evict the tokens that writes returned.
    pub(crate) fn insert_if_vacant(&mut self, key: u64, token: &[u8]) {
        if self.slots.get(Self::slot_index(key)).is_none_or(|slot| slot.key == EMPTY_KEY) {
            self.insert(key, token);
        }
    }

    /// Evicts the cached causal context of `key`, so that the key is read before its next write. Used after a write
    /// that failed or left siblings.
    pub(crate) fn remove(&mut self, key: u64) {
        if let Some(slot) = self.slots.get_mut(Self::slot_index(key)).filter(|slot| slot.key == key) {
            slot.key = EMPTY_KEY;
        }
    }
}

/// A bitmap of the benchmark keys that have a write in flight, used to avoid concurrent writes to the same key.
#[derive(Debug, Default)]
pub(crate) struct KeyBitmap(Vec<u64>);

/// Maximum number of keys in a benchmark run. At one bit per key, tracking them takes 128 MiB.
pub const KEYS_MAX: u64 = 1 << 30;

impl KeyBitmap {
    /// Checks that the number of keys is between 1 and [`KEYS_MAX`].
    pub(crate) fn check_key_count(keys: u64) -> Result<(), SettingsError> {
        match keys {
            1..=KEYS_MAX => Ok(()),
            0 => Err(SettingsError::field("keys", "a benchmark needs at least 1 key")),
            _ => Err(SettingsError::field("keys", format!("{keys} keys are too many; the limit is {KEYS_MAX}"))),
        }
    }

    fn position(key: u64) -> (usize, u64) {
        (usize::try_from(key / 64).unwrap_or(usize::MAX), 1 << (key % 64))
    }

    /// Marks `key` as having a write in flight. Returns `false` if it was already marked.
    pub(crate) fn set(&mut self, key: u64) -> bool {
        let (index, bit) = Self::position(key);
        if self.0.len() <= index {
            self.0.resize(index + 1, 0);
        }
        let word = self.0.get_mut(index).expect("the bitmap was resized to include the key");
        let was_free = *word & bit == 0;
        *word |= bit;
        was_free
    }

    pub(crate) fn clear(&mut self, key: u64) {
        let (index, bit) = Self::position(key);
        if let Some(word) = self.0.get_mut(index) {
            *word &= !bit;
        }
    }

    pub(crate) fn contains(&self, key: u64) -> bool {
        let (index, bit) = Self::position(key);
        self.0.get(index).is_some_and(|word| word & bit != 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_returns_the_last_inserted_token() {
        let mut contexts = ContextCache::new();
        assert_eq!(contexts.token(3), None);
        contexts.insert(3, b"first");
        contexts.insert(3, b"other");
        assert_eq!(contexts.token(3), Some(&b"other"[..]));
        contexts.insert(3, b"longer than that");
        assert_eq!(contexts.token(3), Some(&b"longer than that"[..]));
        assert_eq!(contexts.bytes, 16);
        contexts.insert_if_vacant(3, b"read meanwhile");
        assert_eq!(contexts.token(3), Some(&b"longer than that"[..]));
        contexts.remove(3);
        assert_eq!(contexts.token(3), None);
        contexts.insert_if_vacant(3, b"read");
        assert_eq!(contexts.token(3), Some(&b"read"[..]));
        assert_eq!(contexts.bytes, 4);
    }

    #[test]
    fn colliding_keys_never_get_each_others_context() {
        let mut contexts = ContextCache::new();
        assert!(!ContextCache::can_hold(1 << 40) && ContextCache::can_hold(1 << 21));
        let other = 5 + (1 << 21);
        contexts.insert(5, b"five");
        contexts.insert_if_vacant(other, b"else");
        assert_eq!((contexts.token(5), contexts.token(other)), (Some(&b"five"[..]), None));
        contexts.insert(other, b"else");
        assert_eq!((contexts.token(5), contexts.token(other)), (None, Some(&b"else"[..])));
        contexts.remove(5);
        assert_eq!(contexts.token(other), Some(&b"else"[..]));
    }

    #[test]
    fn bitmap_set_succeeds_once_until_cleared() {
        let mut bitmap = KeyBitmap::default();
        for key in [0, 63, 64, 1000] {
            assert!(!bitmap.contains(key) && bitmap.set(key) && !bitmap.set(key) && bitmap.contains(key));
        }
        bitmap.clear(64);
        assert!(!bitmap.contains(64) && bitmap.contains(63) && bitmap.set(64));
    }
}
