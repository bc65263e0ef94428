//! Groups of sort keys with a common prefix, like the directories of an S3 listing.

use bytes::Bytes;

use super::limits::SORT_KEY_BYTES_MAX;

/// A rule that groups sort keys by their prefix up to the first delimiter after an offset.
///
/// Every sort key that starts with a group's prefix is in that group, so a reader can skip a group with one seek.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grouping {
    offset: u16,
    delimiter: Bytes,
}

impl Grouping {
    /// The grouping of a stripe's items by their keys. It applies to positions in the stripe instead of sort keys.
    pub const BY_KEY: Self = Self { offset: u16::MAX, delimiter: Bytes::new() };

    /// Creates a grouping. Returns `None` if `delimiter` is empty or cannot fit in a sort key after `offset` bytes.
    #[must_use]
    pub fn new(offset: usize, delimiter: Bytes) -> Option<Self> {
        let offset = u16::try_from(offset).ok()?;
        let fits = usize::from(offset) + delimiter.len() <= SORT_KEY_BYTES_MAX;
        (fits && !delimiter.is_empty()).then_some(Self { offset, delimiter })
    }

    /// Returns the prefix of the group of `sort`, including the delimiter, or `None` if it is in no group.
    #[must_use]
    pub fn prefix_of<'a>(&self, sort: &'a [u8]) -> Option<&'a [u8]> {
        let (offset, delimiter) = if *self == Self::BY_KEY { (0, &[0, 0][..]) } else { self.parts() };
        let offset = usize::from(offset);
        let position = sort.get(offset..)?.windows(delimiter.len()).position(|window| window == delimiter)?;
        sort.get(..offset + position + delimiter.len())
    }

    pub(crate) fn parts(&self) -> (u16, &[u8]) {
        (self.offset, &self.delimiter)
    }
}

/// Returns the exclusive upper bound of the sort keys that start with `prefix`, or an empty key if they are unbounded.
#[must_use]
pub fn end_of_prefix(prefix: &[u8]) -> Bytes {
    let Some(last) = prefix.iter().rposition(|byte| *byte < u8::MAX) else { return Bytes::new() };
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    end.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn end_of_prefix_is_first_key_without_the_prefix() {
        let ends = [(&b""[..], &b""[..]), (b"a", b"b"), (b"a\xff\xff", b"b"), (b"\xff", b""), (b"2026-", b"2026.")];
        for (prefix, end) in ends {
            assert_eq!(end_of_prefix(prefix), end, "{}", prefix.escape_ascii());
        }
    }
}
