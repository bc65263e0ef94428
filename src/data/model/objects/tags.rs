//! Object tags: name-value pairs that can change while the object stays the same.
//!
//! Tags are part of the manifest, so they are written, replaced and deleted atomically with their object. A change
//! keeps the manifest's other fields and its write time. To [other writers](super::commit) and to object GC, it is
//! thus the same as a revision bump. The new tags of a noncurrent [version](super::versions) are a pending write.

use std::collections::BTreeMap;

use quorate_protocol::register::Condition;
use quorate_protocol::types::excerpt;
use quorate_protocol::wire::WritePurpose;

use super::error::ObjectError;
use super::invocation::TargetWrite;
use super::manifest::LabelError;
use super::names::ObjectPath;
use super::read::manifest_address;
use super::store::{CAS_ATTEMPTS_MAX, ObjectStore, StoreError, revision_of};
use super::versions::head::Head;
use super::versions::injected_bug::{VersionBug, has_bug};
use super::versions::{ObjectVersion, VersionId};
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
        Err(TagError::InvalidKey(excerpt(key)))
    } else if key.starts_with("aws:") {
        Err(TagError::ReservedKey)
    } else if !is_valid(value, VALUE_LENGTH_MAX) {
        Err(TagError::InvalidValue(key.to_owned()))
    } else {
        Ok(())
    }
}

impl<I: RegisterStore> ObjectStore<I> {
    /// Replaces all tags of the version `id` of an object, or else of the current one. Its ETag and modification time
    /// stay the same. Returns its [`ObjectInfo::version`](super::ObjectInfo::version).
    ///
    /// If a concurrent request replaces an unversioned object or its tags, this change counts as applied immediately
    /// before that request. The tags therefore never move to a newer object than the one that this call has read. A
    /// versioned object would show the difference, so the tags go to the version that is current at the write.
    pub async fn set_tags(
        &self,
        path: ObjectPath<'_>,
        id: Option<VersionId>,
        tags: BTreeMap<String, String>,
    ) -> Result<Option<VersionId>, StoreError<I>> {
        validate_tags(&tags).map_err(LabelError::Tags)?;
        let address = manifest_address(path);
        let store = self.with_purpose(if tags.is_empty() { WritePurpose::FreeSpace } else { WritePurpose::Store });
        let mut target = store.target(address.clone());
        let mut found = self.read(address.clone()).await?;
        let mut _turn = None;
        if Head::of(&found)?.is_versioned {
            let (turn, current) = self.take_turn(address.clone(), Some(found)).await?;
            _turn = Some(turn);
            found = current;
        }
        let mut first_seen = None;
        for _ in 0..CAS_ATTEMPTS_MAX {
            let mut head = Head::of(&found)?;
            let mut version = match id {
                Some(id) => self.find_version(path, &head, id).await?,
                None => head.current.clone(),
            };
            let is_superseded = *first_seen.get_or_insert_with(|| version.clone()) != version && !head.is_versioned;
            let Some(ObjectVersion { id: found_id, manifest: Some(manifest), .. }) = &mut version else {
                return match (target.resolve().await?, version) {
                    (Some(_), _) => Ok(id),
                    (None, Some(marker)) => {
                        Err(ObjectError::DeleteMarker { id: marker.id, modified: marker.write_time.wall_time() })
                    }
                    (None, None) => Err(self.missing_version(path, id).await),
                };
            };
            let tagged = head.is_versioned.then_some(*found_id);
            if is_superseded || manifest.labels.tags == tags {
                return Ok(if target.resolve().await?.is_some() { id } else { tagged });
            }
            manifest.labels.tags.clone_from(&tags);
            let revision = revision_of(&found)?;
            if head.current_id() != Some(*found_id) && !store.settle(path, &head, revision).await? {
                found = self.read(address.clone()).await?;
                continue;
            }
            if has_bug(VersionBug::TagsDropPending) {
                head.pending = None;
            }
            head.set(version.expect("the version was found"));
            match target.write_if(Condition::Revision(revision), head.rewrite()).await? {
                TargetWrite::ConditionFailed(current) => found = current,
                TargetWrite::Applied(_) => return Ok(tagged),
                // The earlier attempt may have found another current version.
                TargetWrite::AppliedEarlier(_) => return Ok(id),
                // The attempt that canceled the request may have found no object, and so has set no tags.
                TargetWrite::Canceled => break,
            }
        }
        Err(ObjectError::Contended)
    }
}
