//! The answer in a [receipt](crate::receipts), from which a retry gets the result of the attempt that was applied.
//!
//! An answer is a tag and a payload, or empty for a success that returns nothing. Attributes that are too large to keep
//! are replaced by their hash, and by those that the write has updated. A retry takes the others from the item. It
//! fails if the hash then differs, because other attributes would be a wrong answer that no client could detect.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::draft::{Action, ItemQuota, ItemWrite, Written, condition_failed, reserve_response};
use crate::capacity::{Capacity, IndexCapacity};
use crate::envelope::Envelope;
use crate::value::{Image, Item};
use crate::{Error, ErrorKind, ResponseQuota};

const APPLIED: u8 = 0;
const CONDITION_FAILED: u8 = 2;
const INVALID: u8 = 4;
/// The bit of a tag that marks the payload as a hash, followed by any updated attributes.
const HASHED: u8 = 1;
/// Maximum size of the attributes in an answer. They stay in the envelope, and crowd out the item's other receipts.
const ATTRIBUTES_BYTES_MAX: usize = 1 << 10;
/// The same for a delete in a table without a storage quota, whose overhead has no limit. That answer is archived
/// at once, and cannot be taken from the item.
const DELETED_BYTES_MAX: usize = 64 << 10;

fn encode_attributes(attributes: impl Into<Image>) -> Bytes {
    Envelope::of_image(0, attributes).encode()
}

/// Returns the answer for `result`. There is none for an error that SDKs retry.
pub(super) fn encode(write: &ItemWrite, result: &Result<Written, Error>, quota: Option<&ItemQuota>) -> Option<Vec<u8>> {
    let attributes = result.as_ref().map_or_else(|error| &error.item, |written| &written.attributes);
    let returned = attributes.clone().map_or_default(encode_attributes);
    let tag = match result {
        Ok(_) if returned.is_empty() => return Some(Vec::new()),
        Ok(_) => APPLIED,
        Err(Error { kind: ErrorKind::ConditionalCheckFailed, .. }) => CONDITION_FAILED,
        Err(Error { kind: ErrorKind::Validation, message, .. }) => {
            return Some([&[INVALID][..], message.as_bytes()].concat());
        }
        Err(_) => return None,
    };
    let is_deleted = tag == APPLIED && matches!(write.action, Action::Delete { .. });
    let bytes_max = if is_deleted && quota.is_none() { DELETED_BYTES_MAX } else { ATTRIBUTES_BYTES_MAX };
    if returned.len() <= bytes_max {
        return Some([&[tag][..], &returned].concat());
    }
    let updated = attributes.as_ref().and_then(|returned| updated_attributes(write, returned)).unwrap_or_default();
    Some([&[tag | HASHED][..], &xxh3_64(&returned).to_be_bytes(), &updated].concat())
}

/// Returns those of the `returned` attributes that an update names, if they are small. Other writers of a counter or a
/// status change the same ones.
fn updated_attributes(write: &ItemWrite, returned: &Image) -> Option<Bytes> {
    let Action::Update { update, .. } = &write.action else { return None };
    let attributes = returned.select(|name| update.has_target_in(name));
    Some(encode_attributes(attributes)).filter(|encoded| encoded.len() <= ATTRIBUTES_BYTES_MAX)
}

/// Returns the result that `answer` describes. `image` is the current item, by which the capacity is reported.
pub(super) fn replay(
    write: &ItemWrite,
    answer: &Bytes,
    image: Option<&Image>,
    response: Option<&dyn ResponseQuota>,
) -> Result<Written, Error> {
    let (tag, payload) = answer.split_first().map_or((APPLIED, &[][..]), |(tag, payload)| (*tag, payload));
    if tag == INVALID {
        return Err(Error::validation(String::from_utf8_lossy(payload).into_owned()));
    }
    let is_applied = tag & !HASHED == APPLIED;
    let decode = |stored: &[u8]| match stored {
        [] => Ok(None),
        _ => Envelope::decode(&answer.slice_ref(stored)).map(Envelope::into_image),
    };
    let attributes = match tag {
        APPLIED | CONDITION_FAILED => decode(payload)?,
        _ => {
            let (hash, updated) = payload.split_first_chunk().ok_or_else(|| lost_attributes(is_applied))?;
            let current = if is_applied { write.returned_attributes(image, image) } else { image.cloned() };
            let mut rebuilt = current.map_or_default(Item::from);
            rebuilt.extend(decode(updated)?.map_or_default(Item::from));
            let rebuilt = Image::from(rebuilt).undecoded();
            if xxh3_64(&encode_attributes(rebuilt.clone())).to_be_bytes() != *hash {
                return Err(lost_attributes(is_applied));
            }
            Some(rebuilt)
        }
    };
    reserve_response(response, attributes.as_ref())?;
    if !is_applied {
        return Err(condition_failed(attributes));
    }
    let bytes = image.map_or(0, Image::size);
    let capacity = Capacity::write(bytes);
    Ok(Written { attributes, capacity, bytes, index_capacity: IndexCapacity::default(), is_change: true, intent: None })
}

fn lost_attributes(is_applied: bool) -> Error {
    let outcome = if is_applied { "was applied, and is not applied again" } else { "has failed its condition" };
    let message = format!(
        "an earlier attempt of this request {outcome}, but the attributes that it returned were too large to keep for \
         a retry; read the item, and ask for at most {ATTRIBUTES_BYTES_MAX} bytes of return values"
    );
    Error::new(ErrorKind::InternalServerError, message)
}
