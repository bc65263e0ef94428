//! A page of the items of one key.
//!
//! ```text
//!   bytes    length | key | record | length | key | record | ..       as the hash of an item goes over them
//!   places   where each lies in there, and its hash
//! ```
//!
//! All of it is in two buffers. A page is made by a thread that may wait for the disk and taken apart by a shard, and
//! what one thread allocates and another frees costs both of them: with a buffer for each key and record that was more
//! than reading them.

use std::collections::VecDeque;

use crate::merkle::encode_and_hash_item;

/// An item of a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RangeRow<'a> {
    /// Its item key.
    pub key: &'a [u8],
    /// The hash of what is stored ([`item_hash`](crate::merkle::item_hash)).
    pub hash: u64,
    /// What is stored; empty when hashes are enough.
    pub record: &'a [u8],
}

/// A page of the items of one key, in the order that was asked for.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RangePage {
    bytes: Vec<u8>,
    spans: VecDeque<RowSpan>,
    /// There is more behind the last of them.
    pub more: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RowSpan {
    start: usize,
    key_end: usize,
    end: usize,
    hash: u64,
}

/// A hundred small items: a buffer that grows from nothing is moved a dozen times on the way there.
const INITIAL_CAPACITY: usize = 32 * 1024;
/// Before a key in the buffer.
const LENGTH_BYTES: usize = 8;

impl RangePage {
    /// How many items it has.
    #[must_use]
    pub fn len(&self) -> usize {
        self.spans.len()
    }

    /// Whether it has none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// The bytes that it holds.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Its items.
    #[must_use]
    pub fn rows(&self) -> impl DoubleEndedIterator<Item = RangeRow<'_>> + ExactSizeIterator {
        self.spans.iter().map(|span| self.row(span))
    }

    fn row(&self, span: &RowSpan) -> RangeRow<'_> {
        let slice = |from: usize, to: usize| self.bytes.get(from..to).unwrap_or_default();
        let key = slice(span.start + LENGTH_BYTES, span.key_end);
        RangeRow { key, hash: span.hash, record: slice(span.key_end, span.end) }
    }

    /// Puts an item behind the others, with its record or only its hash.
    pub fn push(&mut self, key: &[u8], record: &[u8], only_hash: bool) {
        if self.spans.is_empty() {
            self.bytes.reserve(INITIAL_CAPACITY);
        }
        let start = self.bytes.len();
        let hash = encode_and_hash_item(key, record, &mut self.bytes);
        let key_end = start + LENGTH_BYTES + key.len();
        if only_hash {
            self.bytes.truncate(key_end);
        }
        self.spans.push_back(RowSpan { start, key_end, end: self.bytes.len(), hash });
    }

    /// Takes the first item away, of a page that was not turned round.
    pub fn drop_first(&mut self) {
        self.spans.pop_front();
        let dropped = self.spans.front().map_or(self.bytes.len(), |first| first.start);
        // Each time as much is moved as was dropped at least: a long key that is read for its end is never held whole.
        if dropped > self.bytes.len() / 2 {
            self.bytes.drain(..dropped);
            for span in &mut self.spans {
                span.start -= dropped;
                span.key_end -= dropped;
                span.end -= dropped;
            }
        }
    }

    /// Puts the last item first, and so on.
    pub fn reverse(&mut self) {
        self.spans.make_contiguous().reverse();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::merkle::item_hash;

    #[test]
    fn rows_are_as_they_were_put_whatever_is_dropped_before_them() {
        let mut page = RangePage::default();
        for number in 0..200_u8 {
            page.push(&[number], &vec![number; number.into()], number % 3 == 0);
            if page.len() > 5 {
                page.drop_first();
            }
            assert!(page.bytes.len() < 4_000, "{}", page.bytes.len());
        }
        page.reverse();
        for (row, number) in page.rows().zip((195..200_u8).rev()) {
            let record = vec![number; number.into()];
            assert_eq!((row.key, row.hash), (&[number][..], item_hash(&[number], &record)));
            assert_eq!(row.record, if number % 3 == 0 { &[][..] } else { &record });
        }
        assert_eq!(page.len(), 5);
        page.reverse();
        (0..5).for_each(|_| page.drop_first());
        assert_eq!(page, RangePage::default());
    }
}
