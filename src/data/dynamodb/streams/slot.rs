//! The stored form of slots and records.
//!
//! ```text
//! slot   = format (0 entry* | 1)
//! entry  = event_id length record
//! record = time cause change keys (0 | 1 old_image) (0 | 1 new_image)
//! ```
//!
//! `format` is the byte 1. Lengths and times are LEB128, and IDs are big-endian. A publisher reads only the IDs.

use bytes::Bytes;
use quorate_protocol::types::WallTime;
use serde::Serialize;

use super::StreamViewType;
use crate::envelope::{Cause, EVENT_CHANGES_MAX, Event};
use crate::key::KeySchema;
use crate::value::stored::{Reader, write_image, write_integer, write_with_length};
use crate::value::{Image, Item};
use crate::{Error, ErrorKind};

const FORMAT: u8 = 1;
const KIND_RECORDS: u8 = 0;
const KIND_SEAL: u8 = 1;
/// Maximum number of records in a slot. A sequence number has three digits for a record's place.
pub(super) const SLOT_RECORDS_MAX: usize = 256;
const _: () = assert!(EVENT_CHANGES_MAX <= SLOT_RECORDS_MAX);

fn corrupt() -> Error {
    let message = "cannot decode a stream record: it is corrupt, or was written by a newer release";
    Error::new(ErrorKind::InternalServerError, message)
}

/// An encoded [`StreamRecord`], with the ID of its event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SlotEntry {
    pub(super) id: u128,
    pub(super) record: Bytes,
}

/// The content of a slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Slot {
    /// A batch of records. It is empty if the sweeper has appended it, so that the slot before it can be trimmed.
    Records(Vec<SlotEntry>),
    /// The last slot of a closed log.
    Seal,
}

impl Slot {
    pub(super) fn entries(&self) -> &[SlotEntry] {
        match self {
            Self::Records(entries) => entries,
            Self::Seal => &[],
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut output =
            Vec::with_capacity(2 + self.entries().iter().map(|entry| 20 + entry.record.len()).sum::<usize>());
        output.extend([FORMAT, if *self == Self::Seal { KIND_SEAL } else { KIND_RECORDS }]);
        for entry in self.entries() {
            output.extend(entry.id.to_be_bytes());
            write_with_length(&entry.record, &mut output);
        }
        output
    }

    pub(super) fn decode(bytes: &Bytes) -> Result<Self, Error> {
        Self::read(&mut Reader::new(bytes)).ok_or_else(corrupt)
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let slot = match reader.array()? {
            [FORMAT, KIND_SEAL] => Self::Seal,
            [FORMAT, KIND_RECORDS] => {
                let mut entries = Vec::new();
                while !reader.is_at_end() && entries.len() < SLOT_RECORDS_MAX {
                    entries.push(SlotEntry { id: u128::from_be_bytes(reader.array()?), record: reader.sized_bytes()? });
                }
                Self::Records(entries)
            }
            _ => return None,
        };
        reader.is_at_end().then_some(slot)
    }
}

/// The kind of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "UPPERCASE")]
pub(super) enum EventName {
    Insert = 0,
    Modify = 1,
    Remove = 2,
}

/// One change of an item, with the images that the stream's view type selects.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct StreamRecord {
    pub(super) time: WallTime,
    pub(super) cause: Cause,
    pub(super) name: EventName,
    pub(super) keys: Item,
    pub(super) old_image: Option<Item>,
    pub(super) new_image: Option<Item>,
}

impl StreamRecord {
    /// Encodes the record of `event`. There is none if the item is absent both before and after it.
    ///
    /// The images are copied in their stored form, and only the key is decoded.
    pub(super) fn encode(
        event: &Event,
        new: Option<&Image>,
        schema: &KeySchema,
        view: StreamViewType,
    ) -> Option<Bytes> {
        let old = event.old_image.as_ref();
        let (name, image) = match (old, new) {
            (None, None) => return None,
            (None, Some(new)) => (EventName::Insert, new),
            (Some(_), Some(new)) => (EventName::Modify, new),
            (Some(old), None) => (EventName::Remove, old),
        };
        let images = [(old, StreamViewType::OldImage), (new, StreamViewType::NewImage)]
            .map(|(image, only)| image.filter(|_| view == only || view == StreamViewType::NewAndOldImages));
        let image_bytes: usize = images.iter().flatten().map(|image| image.stored().len()).sum();
        let mut output = Vec::with_capacity(128 + image_bytes);
        write_integer(event.time.as_millis(), &mut output);
        output.extend([event.cause as u8, name as u8]);
        write_image(&image.select(|attribute| schema.contains(attribute)), &mut output);
        for image in images {
            output.push(image.is_some().into());
            if let Some(image) = image {
                output.extend_from_slice(image.stored());
            }
        }
        Some(output.into())
    }

    pub(super) fn decode(bytes: &Bytes) -> Result<Self, Error> {
        Self::read(&mut Reader::new(bytes)).ok_or_else(corrupt)
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let time = WallTime::from_millis(reader.integer()?);
        let cause = *[Cause::User, Cause::Ttl].get(usize::from(reader.byte()?))?;
        let name = *[EventName::Insert, EventName::Modify, EventName::Remove].get(usize::from(reader.byte()?))?;
        let keys = reader.image()?;
        let mut images = [None, None];
        for image in &mut images {
            match reader.byte()? {
                0 => {}
                1 => *image = Some(reader.image()?),
                _ => return None,
            }
        }
        let [old_image, new_image] = images;
        reader.is_at_end().then_some(Self { time, cause, name, keys, old_image, new_image })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::key::{KeyAttribute, KeyType};
    use crate::value::Value;

    fn schema() -> KeySchema {
        KeySchema { partition: KeyAttribute { name: "k".to_owned(), kind: KeyType::S }, sort: None }
    }

    /// Returns a slot with the record of a TTL deletion.
    fn sample() -> Vec<u8> {
        let old_image = Some(Item::from([("k".to_owned(), Value::Null)]).into());
        let event = Event {
            id: 7,
            stream: 1,
            slot: 0,
            time: WallTime::from_millis(9),
            cause: Cause::Ttl,
            old_image,
            steps: Vec::new(),
        };
        let record = StreamRecord::encode(&event, None, &schema(), StreamViewType::OldImage).unwrap();
        Slot::Records(vec![SlotEntry { id: event.id, record }]).encode()
    }

    #[test]
    fn stored_slot_keeps_its_format() {
        let golden: &[&[u8]] =
            &[b"\x01\x00", &7_u128.to_be_bytes(), b"\x0d\x09\x01\x02\x01\x01k\x00\x01\x01\x01k\x00\x00"];
        assert_eq!(sample(), golden.concat());
        assert_eq!(Slot::Seal.encode(), b"\x01\x01");
    }

    #[test]
    fn record_has_both_images_although_neither_is_decoded() {
        let keys = Item::from([("k".to_owned(), Value::Null)]);
        let [old, new] = [false, true].map(|flag| {
            Image::from(Item::from([("a".to_owned(), Value::Bool(flag)), ("k".to_owned(), Value::Null)])).undecoded()
        });
        let time = WallTime::from_millis(9);
        let cause = Cause::User;
        let event = Event { id: 7, stream: 1, slot: 0, time, cause, old_image: Some(old.clone()), steps: Vec::new() };
        let record = StreamRecord::encode(&event, Some(&new), &schema(), StreamViewType::NewAndOldImages).unwrap();
        assert!(!old.is_decoded() && !new.is_decoded());
        let [old_image, new_image] = [old, new].map(|image| Some(Item::from(image)));
        let expected = StreamRecord { time, cause, name: EventName::Modify, keys, old_image, new_image };
        assert_eq!(StreamRecord::decode(&record), Ok(expected));
    }

    #[test]
    fn slot_with_too_many_records_is_refused() {
        for (count, is_valid) in [(0, true), (SLOT_RECORDS_MAX, true), (SLOT_RECORDS_MAX + 1, false)] {
            let slot = Slot::Records(vec![SlotEntry { id: 1, record: Bytes::new() }; count]);
            assert_eq!(Slot::decode(&slot.encode().into()).ok(), is_valid.then_some(slot));
        }
    }

    proptest! {
        #[test]
        fn corrupt_slot_is_refused_or_has_one_encoding(
            at in 0..sample().len(),
            cut in 0..3_usize,
            inserted in prop::collection::vec(any::<u8>(), 0..12),
        ) {
            let mut bytes = sample();
            bytes.splice(at..bytes.len().min(at + cut), inserted);
            if let Ok(slot) = Slot::decode(&bytes.clone().into()) {
                prop_assert_eq!(slot.encode(), bytes);
                for entry in slot.entries() {
                    drop(StreamRecord::decode(&entry.record));
                }
            }
        }
    }
}
