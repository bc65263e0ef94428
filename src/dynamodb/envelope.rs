//! The stored form of an item.
//!
//! ```text
//! envelope = format definition_version sections image?
//! ```
//!
//! `format` is the byte 1, and `definition_version` is LEB128. The byte `sections` has one bit for each section that
//! follows, in the order of the bits. Only the image is defined. A decoder refuses a format or a section that it does
//! not know, so a node never rewrites an envelope without a part that a newer node has stored in it.

use bytes::Bytes;

use crate::value::stored::{Reader, write_image, write_integer};
use crate::value::{Item, item_size};
use crate::{Error, ErrorKind};

const FORMAT: u8 = 1;
const SECTION_IMAGE: u8 = 1;

/// The value of the register that holds an item.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope {
    /// The version of the table's definition under which the envelope was written.
    pub definition_version: u64,
    /// The whole item, or `None` if the item is absent.
    pub image: Option<Item>,
}

impl Envelope {
    /// Returns the stored form. The image must be within the limits of size and depth, or it cannot be decoded.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        Self::encode_parts(self.definition_version, self.image.as_ref())
    }

    /// Like [`Self::encode`], for an image that the caller does not own.
    pub(crate) fn encode_parts(definition_version: u64, image: Option<&Item>) -> Bytes {
        // The estimate saves reallocations unless the item has many small nested values.
        let image_bytes = image.map_or(0, |image| item_size(image) + 4 * image.len());
        let mut output = Vec::with_capacity(16 + image_bytes);
        output.push(FORMAT);
        write_integer(definition_version, &mut output);
        output.push(if image.is_some() { SECTION_IMAGE } else { 0 });
        if let Some(image) = image {
            write_image(image, &mut output);
        }
        output.into()
    }

    /// Decodes and validates untrusted bytes. Fails with `InternalServerError`.
    pub fn decode(bytes: &Bytes) -> Result<Self, Error> {
        Self::read(Reader::new(bytes)).ok_or_else(|| {
            let message = "cannot decode a stored item: it is corrupt, or was written by a newer release";
            Error::new(ErrorKind::InternalServerError, message)
        })
    }

    fn read(mut reader: Reader<'_>) -> Option<Self> {
        if reader.byte()? != FORMAT {
            return None;
        }
        let definition_version = reader.integer()?;
        let image = match reader.byte()? {
            0 => None,
            SECTION_IMAGE => Some(reader.image()?),
            _ => return None,
        };
        reader.is_at_end().then_some(Self { definition_version, image })
    }
}
