//! An item in its [stored form](super::stored), which is decoded only as far as a request needs it.
//!
//! A condition, a projection or an update decodes the top-level attributes that it names. An update copies the bytes of
//! the others, and a response converts the bytes to JSON. Only indexes decode the whole item.

use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use serde::{Serialize, Serializer};
use serde_json::value::RawValue;

use super::stored::{Reader, write_entries, write_image, write_integer};
use super::{Item, item_size};

const VALID: &str = "an image was validated or encoded when it was created";

/// The valid stored form of an item. It is cheap to clone. Dereferencing decodes all attributes, once for all clones.
#[derive(Clone)]
pub struct Image(Arc<Forms>);

struct Forms {
    stored: Bytes,
    size: usize,
    decoded: OnceLock<Item>,
}

impl Image {
    fn new(stored: Bytes, size: usize) -> Self {
        Self(Arc::new(Forms { stored, size, decoded: OnceLock::new() }))
    }

    /// Reads and validates an image, which then shares the reader's input.
    pub(crate) fn read(reader: &mut Reader<'_>) -> Option<Self> {
        reader.skip_image().map(|(stored, size)| Self::new(stored, size))
    }

    pub(crate) fn stored(&self) -> &[u8] {
        &self.0.stored
    }

    /// Returns the size in bytes by AWS's formula.
    #[must_use]
    pub fn size(&self) -> usize {
        self.0.size
    }

    /// Returns a copy without the decoded form, which can take a hundred times the memory that a request is charged.
    #[must_use]
    pub fn undecoded(&self) -> Self {
        Self::new(self.0.stored.clone(), self.0.size)
    }

    #[cfg(test)]
    pub(crate) fn is_decoded(&self) -> bool {
        self.0.decoded.get().is_some()
    }

    /// Decodes the top-level attributes whose names are wanted.
    pub(crate) fn select(&self, is_wanted: impl Fn(&str) -> bool) -> Item {
        Reader::new(&self.0.stored).attributes(is_wanted).expect(VALID)
    }

    /// Returns the image with the attributes `new` in place of `old`. `old` must be the result of [`Self::select`] for
    /// at least the names of `new`. The caller must check the size.
    pub(crate) fn splice(&self, old: &Item, new: &Item) -> Self {
        let new_size = item_size(new);
        let mut stored = Vec::with_capacity(self.0.stored.len() + new_size + 8 * new.len());
        let mut reader = Reader::new(&self.0.stored);
        let count = reader.start_image().expect(VALID);
        write_integer((count - old.len() + new.len()) as u64, &mut stored);
        let mut added = new.iter().peekable();
        for _ in 0..count {
            let (name, entry) = reader.skip_entry().expect(VALID);
            write_entries(std::iter::from_fn(|| added.next_if(|(added, _)| added.as_str() < name)), &mut stored);
            if !old.contains_key(name) {
                stored.extend_from_slice(entry);
            }
        }
        write_entries(added, &mut stored);
        Self::new(stored.into(), self.0.size - item_size(old) + new_size)
    }

    /// Returns the item as the API sends it.
    pub(crate) fn to_json(&self) -> Vec<u8> {
        let mut json = Vec::new();
        self.write_json(&mut json);
        json
    }

    pub(crate) fn to_raw_value(&self) -> Box<RawValue> {
        serde_json::from_slice(&self.to_json()).expect("an image writes valid JSON")
    }

    pub(crate) fn write_json(&self, json: &mut Vec<u8>) {
        Reader::new(&self.0.stored).write_json(json, |_, _| ()).expect(VALID);
    }
}

/// Encodes an item, which must be within the limits of size and depth.
impl From<Item> for Image {
    fn from(item: Item) -> Self {
        let size = item_size(&item);
        // The estimate saves reallocations unless the item has many small nested values.
        let mut stored = Vec::with_capacity(size + 4 * item.len() + 4);
        write_image(&item, &mut stored);
        Self(Arc::new(Forms { stored: stored.into(), size, decoded: item.into() }))
    }
}

impl From<Image> for Item {
    fn from(image: Image) -> Self {
        image.select(|_| true)
    }
}

impl Deref for Image {
    type Target = Item;

    fn deref(&self) -> &Item {
        self.0.decoded.get_or_init(|| self.select(|_| true))
    }
}

/// Equal items have equal bytes.
impl PartialEq for Image {
    fn eq(&self, other: &Self) -> bool {
        self.0.stored == other.0.stored
    }
}

impl Eq for Image {}

impl fmt::Debug for Image {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

impl Serialize for Image {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.to_raw_value().serialize(serializer)
    }
}
