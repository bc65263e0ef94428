//! The versions of the objects in a versioned bucket.
//!
//! The item that holds an object's manifest is its *head*. It has the current version, which may be a delete marker,
//! and at most one *pending change*. Older versions are *rows* in a table of their own, and the pending change either
//! writes one row or removes some. The versions of an object are its rows with the pending change applied, and the
//! current version, which overrides its own row.
//!
//! The ID of a version is the revision with which its commit wrote the head. IDs therefore grow without a clock, and a
//! recognized retry gets the same one. A slow put [reserves](reservation) an earlier revision as its ID. These rules
//! uphold I46 (versions are kept):
//!
//! | Rule | Statement |
//! |---|---|
//! | V1 | Every change of any version is one compare-and-set of the head. |
//! | V2 | A writer *settles* the pending change, by applying it to its rows, before it replaces that change. |
//! | V3 | A put or a marker makes the former current version the pending write. A delete by ID is a pending removal. |
//! | V4 | Deleting the current version copies the newest remaining row into the head, and leaves that row. |
//! | V5 | A reader reads the head first, and rows afterward. |
//! | V6 | Only a delete by ID releases chunks. Object GC keeps those that any version references. |
//!
//! A head is deleted only when it has no version and is settled, so an absent head has no rows. A head that has become
//! versioned stays so, even for a writer that has not yet seen the flag in the bucket's record.
//!
//! # Limitations
//!
//! - A write that read the bucket's record before versioning was enabled can still replace or delete the `null`
//!   version, unless a versioned write comes first. It reads that record after its body has arrived.
//! - A receipt does not say whether its write was versioned. If versioning is enabled between the attempts of a
//!   request, a retry may return no ID, or one that no version has.
//! - If a head is lost, its rows are not listed until the name is written again. Backups report them as missing.

pub(super) mod conditional_delete;
pub(super) mod delete;
pub(super) mod enabling;
pub(super) mod expiry;
pub(super) mod head;
pub(super) mod injected_bug;
pub(super) mod listing;
pub(super) mod reservation;
pub(super) mod rows;
pub(crate) mod turns;

use std::fmt;
use std::str::FromStr;

use quorate_protocol::register::Revision;
use quorate_protocol::types::Hlc;
use serde::{Deserialize, Serialize};

use super::manifest::Manifest;

/// Whether a bucket keeps the versions that puts and deletes replace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Versioning {
    /// A put or a delete destroys the object that it replaces.
    #[default]
    Disabled,
    /// A put adds a version, and a delete adds a marker. This lasts as long as the bucket.
    Enabled,
}

/// The ID of a version among those of its object. A newer version has a greater ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct VersionId(u64);

/// The error for a text that is not a [`VersionId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid version ID: use `null` or the 16 hexadecimal digits that a listing of the versions shows")]
pub struct VersionIdError;

impl VersionId {
    /// The ID of an object that was written before versioning was enabled. It is the lowest.
    pub const NULL: Self = Self(0);

    pub(super) const fn of_commit(revision: Revision) -> Self {
        Self(revision.as_u64())
    }

    pub(super) const fn revision(self) -> Revision {
        Revision::new(self.0)
    }
}

impl fmt::Display for VersionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::NULL { f.write_str("null") } else { write!(f, "{:016x}", self.0) }
    }
}

impl FromStr for VersionId {
    type Err = VersionIdError;

    fn from_str(text: &str) -> Result<Self, VersionIdError> {
        let id = u64::from_str_radix(text, 16).map_or(Self::NULL, Self);
        if id.to_string() == text { Ok(id) } else { Err(VersionIdError) }
    }
}

/// One version of an object, or a delete marker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectVersion {
    pub(super) id: VersionId,
    pub(super) write_time: Hlc,
    /// The manifest, which a delete marker lacks.
    pub(super) manifest: Option<Manifest>,
}

impl ObjectVersion {
    /// Returns the version's ID.
    #[must_use]
    pub const fn id(&self) -> VersionId {
        self.id
    }

    /// Returns the time at which the version was written.
    #[must_use]
    pub const fn write_time(&self) -> Hlc {
        self.write_time
    }

    /// Returns whether the version is a delete marker.
    #[must_use]
    pub const fn is_marker(&self) -> bool {
        self.manifest.is_none()
    }

    /// Returns the size of the version in bytes, which is 0 for a marker.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.manifest.as_ref().map_or(0, |manifest| manifest.size)
    }

    /// Returns whether the version uses the chunks that `upload` wrote.
    pub(super) fn references(&self, upload: u128) -> bool {
        self.manifest.as_ref().is_some_and(|manifest| manifest.upload() == Some(upload))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_id_has_exactly_one_text() {
        for id in [VersionId::NULL, VersionId(0xab), VersionId(u64::MAX)] {
            assert_eq!(id.to_string().parse(), Ok(id));
        }
        for text in ["", "NULL", "ab", "0000000000000000", "00000000000000AB", "+0000000000000ab", "1ffffffffffffffff"]
        {
            assert_eq!(text.parse::<VersionId>(), Err(VersionIdError), "{text}");
        }
    }
}
