//! Object tags: name-value pairs that can change while the object stays the same.
//!
//! Tags are part of the manifest, so they are written, replaced and deleted atomically with their object. A change
//! keeps the manifest's other fields and its write time. To [other writers](super::commit) and to object GC, it is
//! thus the same as a revision bump.

use std::collections::BTreeMap;

use quorate_protocol::register::Change;
use quorate_protocol::types::Expiry;
use quorate_protocol::wire::WritePurpose;

use super::error::ObjectError;
use super::invocation::TargetWrite;
use super::manifest::{LabelError, Manifest};
use super::names::{BucketName, ObjectName};
use super::read::manifest_address;
use super::store::{CAS_ATTEMPTS_MAX, ObjectStore, StoreError, if_unchanged};
use crate::registers::RegisterStore;

/// The maximum number of tags of an object, as in Amazon S3.
const TAGS_MAX: usize = 10;
/// The maximum length of a tag key in UTF-16 code units, as in Amazon S3.
const KEY_LENGTH_MAX: usize = 128;
/// The maximum length of a tag value in UTF-16 code units, as in Amazon S3.
const VALUE_LENGTH_MAX: usize = 256;
/// The maximum encoded size of an object's tags. A code unit takes up to three bytes, and a length prefix two.
pub(super) const TAG_BYTES_MAX: usize = TAGS_MAX * (3 * (KEY_LENGTH_MAX + VALUE_LENGTH_MAX) + 4);
/// The characters that tags may contain in addition to letters, digits and spaces.
const PUNCTUATION: &str = "+-=._:/@";

/// The error for tags that violate the rules of Amazon S3. Nothing changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TagError {
    /// There are too many tags.
    #[error("the object has {0} tags; the limit is {TAGS_MAX}")]
    TooMany(usize),
    /// This key is empty or too long, or has an invalid character.
    #[error("invalid tag key {0:?}: use 1 to {KEY_LENGTH_MAX} letters, digits, spaces or characters of {PUNCTUATION}")]
    InvalidKey(String),
    /// A key starts with `aws:`.
    #[error("tag keys cannot start with the reserved prefix `aws:`")]
    ReservedKey,
    /// The value of this key is too long or has an invalid character.
    #[error(
        "invalid value of the tag {0:?}: use up to {VALUE_LENGTH_MAX} letters, digits, spaces or characters of \
         {PUNCTUATION}"
    )]
    InvalidValue(String),
}

pub(super) fn validate_tags(tags: &BTreeMap<String, String>) -> Result<(), TagError> {
    if tags.len() > TAGS_MAX {
        return Err(TagError::TooMany(tags.len()));
    }
    tags.iter().try_for_each(|(key, value)| validate_tag(key, value))
}

/// Checks the key and the value of one tag.
pub fn validate_tag(key: &str, value: &str) -> Result<(), TagError> {
    let is_allowed = |c: char| c.is_alphanumeric() || (c.is_whitespace() && !c.is_control()) || PUNCTUATION.contains(c);
    let is_valid = |text: &str, max| text.encode_utf16().count() <= max && text.chars().all(is_allowed);
    if key.is_empty() || !is_valid(key, KEY_LENGTH_MAX) {
        Err(TagError::InvalidKey(key.chars().take(KEY_LENGTH_MAX + 1).collect()))
    } else if key.starts_with("aws:") {
        Err(TagError::ReservedKey)
    } else if !is_valid(value, VALUE_LENGTH_MAX) {
        Err(TagError::InvalidValue(key.to_owned()))
    } else {
        Ok(())
    }
}

impl<I: RegisterStore> ObjectStore<I> {
    /// Replaces all tags of an object. Its ETag and modification time stay the same.
    ///
    /// If a concurrent request replaces the object or its tags, this change counts as applied immediately before that
    /// request. The tags therefore never move to a newer object than the one that this call has read.
    pub async fn set_tags(
        &self,
        (bucket, name): (&BucketName, &ObjectName),
        tags: BTreeMap<String, String>,
    ) -> Result<(), StoreError<I>> {
        validate_tags(&tags).map_err(LabelError::Tags)?;
        let address = manifest_address(bucket, name);
        let store = self.with_purpose(if tags.is_empty() { WritePurpose::FreeSpace } else { WritePurpose::Store });
        let mut target = store.target(address.clone());
        let mut found = self.read(address).await?;
        let mut first_seen = None;
        for _ in 0..CAS_ATTEMPTS_MAX {
            let Some(version) = found.versions.first() else {
                if target.resolve().await?.is_some() {
                    return Ok(());
                }
                self.find_bucket(bucket).await?;
                return Err(ObjectError::NoSuchObject(bucket.clone(), name.clone()));
            };
            let seen = (version.write_time(), version.value.clone());
            let is_superseded = *first_seen.get_or_insert_with(|| seen.clone()) != seen;
            let mut manifest = Manifest::decode(&version.value)?;
            if is_superseded || manifest.labels.tags == tags {
                return target.resolve().await.map(drop);
            }
            manifest.labels.tags.clone_from(&tags);
            let preserved_time = Some(version.write_time());
            let change = Change::Put { value: manifest.encode(), expires_at: Expiry::NEVER, preserved_time };
            match target.write_if(if_unchanged(&found)?, change).await? {
                TargetWrite::ConditionFailed(current) => found = current,
                // The attempt that canceled the request found these tags, or came before a write that replaced them.
                TargetWrite::Applied(_) | TargetWrite::AppliedEarlier(_) | TargetWrite::Canceled => return Ok(()),
            }
        }
        Err(ObjectError::Contended)
    }
}
