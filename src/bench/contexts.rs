//! The contexts that the generator remembers, in bounded memory.
//!
//! Every key has one place, and where there are more keys than [`CONTEXTS_MAX`], several share one and the last that
//! was remembered has it. So popular keys are there even in a key space that is far larger. A put whose context is not
//! there reads it first.

use crate::error::SettingsError;

/// Most contexts that are remembered: with their tokens of some 80 bytes about 200 MiB.
pub const CONTEXTS_MAX: usize = 1 << 21;
/// Most memory of their tokens; a key that is written through many coordinators has longer ones.
const TOKEN_BYTES_MAX: usize = 512 << 20;
/// Nobody's key.
const EMPTY_KEY: u64 = u64::MAX;

/// Contexts by key.
#[derive(Debug)]
pub(crate) struct ContextCache {
    slots: Vec<ContextSlot>,
    /// Bytes of all tokens.
    bytes: usize,
}

#[derive(Debug, Clone)]
struct ContextSlot {
    key: u64,
    token: Box<[u8]>,
}

impl ContextCache {
    /// Nothing remembered yet. There are places for keys as far as they are remembered.
    pub(crate) const fn new() -> Self {
        Self { slots: Vec::new(), bytes: 0 }
    }

    /// Whether every one of so many keys has a place of its own.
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
        self.slots.get_mut(index).expect("there is a place for it now")
    }

    /// A key's token, if it is remembered.
    pub(crate) fn token(&self, key: u64) -> Option<&[u8]> {
        let slot = self.slots.get(Self::slot_index(key))?;
        (slot.key == key).then_some(&slot.token)
    }

    /// Remembers a token.
    pub(crate) fn insert(&mut self, key: u64, token: &[u8]) {
        let slot = self.slot_mut(key);
        // Nearly always the new token of a key is as long as its old one, and takes its memory.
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

    /// Remembers a token in a place that is free, so that reading does not push out what was written.
    pub(crate) fn insert_if_vacant(&mut self, key: u64, token: &[u8]) {
        if self.slots.get(Self::slot_index(key)).is_none_or(|slot| slot.key == EMPTY_KEY) {
            self.insert(key, token);
        }
    }

    /// The next write of the key has to read first: its last one may have happened or not, or left siblings.
    pub(crate) fn remove(&mut self, key: u64) {
        if let Some(slot) = self.slots.get_mut(Self::slot_index(key)).filter(|slot| slot.key == key) {
            slot.key = EMPTY_KEY;
        }
    }
}

/// A bit for each key: whether it is being written.
#[derive(Debug, Default)]
pub(crate) struct KeyBitmap(Vec<u64>);

/// Most keys of a run: a bit each is 128 MiB.
pub const KEYS_MAX: u64 = 1 << 30;

impl KeyBitmap {
    /// Refuses key spaces that no machine has the memory for.
    pub(crate) fn check_key_count(keys: u64) -> Result<(), SettingsError> {
        match keys {
            1..=KEYS_MAX => Ok(()),
            0 => Err(SettingsError::field("keys", "0 keys leave nothing to do; use at least 1")),
            _ => Err(SettingsError::field("keys", format!("{keys} keys are too many; the limit is {KEYS_MAX}"))),
        }
    }

    fn position(key: u64) -> (usize, u64) {
        (usize::try_from(key / 64).unwrap_or(usize::MAX), 1 << (key % 64))
    }

    /// Marks a key; false when it was marked.
    pub(crate) fn set(&mut self, key: u64) -> bool {
        let (index, bit) = Self::position(key);
        if self.0.len() <= index {
            self.0.resize(index + 1, 0);
        }
        let word = self.0.get_mut(index).expect("there is a place for it now");
        let was_free = *word & bit == 0;
        *word |= bit;
        was_free
    }

    /// Takes a key's mark away.
    pub(crate) fn clear(&mut self, key: u64) {
        let (index, bit) = Self::position(key);
        if let Some(word) = self.0.get_mut(index) {
            *word &= !bit;
        }
    }

    /// Whether a key is marked.
    pub(crate) fn contains(&self, key: u64) -> bool {
        let (index, bit) = Self::position(key);
        self.0.get(index).is_some_and(|word| word & bit != 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remembered_is_what_was_kept_last() {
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
    fn keys_of_one_place_never_take_each_others_context() {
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
    fn marks_are_taken_once() {
        let mut bitmap = KeyBitmap::default();
        for key in [0, 63, 64, 1000] {
            assert!(!bitmap.contains(key) && bitmap.set(key) && !bitmap.set(key) && bitmap.contains(key));
        }
        bitmap.clear(64);
        assert!(!bitmap.contains(64) && bitmap.contains(63) && bitmap.set(64));
    }
}
