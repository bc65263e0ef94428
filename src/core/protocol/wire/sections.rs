//! Tagged sections, the encoding of the cluster metadata and of a node's status.
//!
//! ```text
//!   section count | (tag u8 | length | content) for each section, by ascending tag
//! ```
//!
//! Each content is a postcard message. A release can add a section without changing the others. The caller of
//! [`SectionReader`] decides whether a section that it does not know is an error.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::encode_control;

/// The error for sections that are truncated, repeated or out of order, or for a missing or undecodable one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MalformedSections;

/// The sections of a message that is being encoded.
#[derive(Debug, Default)]
pub(crate) struct SectionWriter(BTreeMap<u8, Vec<u8>>);

impl SectionWriter {
    pub(crate) fn put(&mut self, tag: u8, content: &impl Serialize) {
        self.put_record(tag, encode_control(content).into());
    }

    /// Adds a section whose content is already encoded.
    pub(crate) fn put_record(&mut self, tag: u8, record: Vec<u8>) {
        assert!(self.0.insert(tag, record).is_none(), "two sections have the tag {tag}");
    }

    pub(crate) fn finish(self) -> Bytes {
        encode_control(&self.0)
    }
}

/// The sections of a received message that have not been read yet.
#[derive(Debug)]
pub(crate) struct SectionReader<'a>(BTreeMap<u8, &'a [u8]>);

impl<'a> SectionReader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Result<Self, MalformedSections> {
        let sections: Vec<(u8, &[u8])> = decode_all(bytes)?;
        if !sections.is_sorted_by(|one, next| one.0 < next.0) {
            return Err(MalformedSections);
        }
        Ok(Self(BTreeMap::from_iter(sections)))
    }

    /// Returns the content of a section without decoding it.
    pub(crate) fn record(&mut self, tag: u8) -> Option<&'a [u8]> {
        self.0.remove(&tag)
    }

    pub(crate) fn required<T: Deserialize<'a>>(&mut self, tag: u8) -> Result<T, MalformedSections> {
        decode_all(self.record(tag).ok_or(MalformedSections)?)
    }

    /// Decodes a section, or returns the default value if the message lacks it.
    pub(crate) fn or_default<T: Deserialize<'a> + Default>(&mut self, tag: u8) -> Result<T, MalformedSections> {
        self.record(tag).map_or_else(|| Ok(T::default()), decode_all)
    }

    /// Returns the lowest tag of the sections that have not been read.
    pub(crate) fn first_unread(&self) -> Option<u8> {
        self.0.keys().next().copied()
    }
}

fn decode_all<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, MalformedSections> {
    postcard::from_bytes_exact(bytes).map_err(|_| MalformedSections)
}
