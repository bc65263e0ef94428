//! The target for the values that the data models store, which any client can replace with arbitrary bytes.
//!
//! An input is one item: its sort key and the values of its siblings, with [`SEPARATOR`] between them.

use std::hint::black_box;

use bytes::Bytes;
use quorate_model::records::{AttributeValue, Attributes, RecordUpdate};
use quorate_model::row::{Cell, Timestamp};
use quorate_model::{WriteStamp, json, objects, registers, set};
use quorate_protocol::types::limits::MERGED_VERSIONS_MAX;
use quorate_protocol::types::{ActorId, Address, Hlc, OBJECTS_TABLE, WriteId};
use quorate_protocol::version::{Dot, Version};
use quorate_protocol::wire::GetReply;

use crate::split;

const SEPARATOR: &[u8] = b"\n--\n";

pub(crate) fn decode(input: &Bytes) {
    let mut parts = split(input, SEPARATOR).map(|part| input.slice_ref(part));
    let sort = parts.next().unwrap_or_default();
    let version = |(number, value)| Version {
        hlc: Hlc::from_bits(number << 16),
        value,
        ..Version::sample(Dot::new(ActorId::new(number % 3), number), WriteId::new(number.into()))
    };
    let versions = (1..=MERGED_VERSIONS_MAX as u64).zip(parts).map(version).collect();
    let found = GetReply { token: Bytes::new(), versions, horizon: Hlc::ZERO };

    decode_record(&found.versions);
    black_box(Cell::read(&sort, &found.versions).first().map(|cell| (cell.to_json(), cell.time.to_string())));
    black_box(str::from_utf8(&sort).ok().map(str::parse::<Timestamp>));
    objects::fuzzing::decode_item(&sort, &found);
    if let Ok(address) = Address::new(OBJECTS_TABLE.into(), "photos".into(), sort.clone()) {
        black_box((objects::require_known(&address).is_ok(), objects::object_at(&address)));
    }

    let Some(Version { value, .. }) = found.versions.first() else { return };
    black_box((registers::is_lock_value(value), registers::is_held_lock(value), json::to_json(value)));
    if let Some(member) = set::decode_value(&sort, value) {
        let (sort, content) = set::encode_value(member.clone());
        assert_eq!(set::decode_value(&sort, &content), Some(member));
    }
    if let Ok(Ok(attribute)) = str::from_utf8(value).map(AttributeValue::from_json) {
        assert_eq!(AttributeValue::from_json(attribute.as_json()).as_ref(), Ok(&attribute));
    }
}

/// Merges the siblings of a record, and checks that an update without changes keeps its attributes.
fn decode_record(versions: &[Version]) {
    let Ok(record) = Attributes::read(versions) else { return };
    serde_json::to_vec(&record).expect("attributes are valid JSON");
    let value = RecordUpdate::default().apply_to(&record).expect("an update without changes exceeds no limit");
    let stamp = WriteStamp::new(Hlc::from_bits(1 << 40), Dot::new(ActorId::new(9), 1), &value);
    let updated = Attributes::read([(stamp, &value)]).expect("an update writes a record");
    assert!(updated.iter().eq(record.iter()), "{updated:?} differs from {record:?}");
}
