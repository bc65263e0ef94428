//! The entry point through which `tests/fuzz` reaches the private decoders of the object store. It is not a stable API.

use std::hint::black_box;

use bytes::Bytes;
use quorate_protocol::register::Change;
use quorate_protocol::version::Version;
use quorate_protocol::wire::GetReply;

use super::extent::slices;
use super::gc_record::{GcGracePeriods, GcRecord};
use super::listing::ListedEntry as _;
use super::manifest::PartList;
use super::shared_uploads::trailer;
use super::upload::{PartRecord, Upload, is_upload_key, parse_part_key};
use super::versions::head::Head;
use super::versions::rows::{decode_row, parse_row_key};
use super::{BucketConfig, CHUNK_BYTES, OBJECT_BYTES_MAX, ObjectInfo, record};

/// The number of chunks of a part list that are located. A short list can describe millions.
const SLICES_MAX: usize = 64;

/// Decodes an item as each record of the object store.
///
/// # Panics
/// Panics if a decoded record changes when it is encoded and decoded again.
pub fn decode_item(sort: &Bytes, found: &GetReply) {
    black_box((is_upload_key(sort), parse_part_key(sort)));
    let Some(version) = found.versions.first() else { return };
    let value = &version.value;
    drop(ObjectInfo::decode(sort, version));
    if let Ok(head) = Head::decode(version)
        && let Change::Put { value, .. } = head.rewrite()
    {
        drop(head.manifest().map(|manifest| manifest.labels.validate()));
        assert_eq!(Head::decode(&Version { value, ..version.clone() }), Ok(head));
    }
    if let Some((_, id)) = parse_row_key(sort)
        && let Ok(row) = decode_row(id, value)
    {
        assert_eq!(decode_row(id, &record::encode(&row)), Ok(row));
    }
    if let Ok(part) = PartRecord::decode(value) {
        assert_eq!(PartRecord::decode(&part.encode()), Ok(part));
    }
    if let Ok(gc) = GcRecord::decode(value) {
        assert!(gc.first_due(&GcGracePeriods::DEFAULT).as_millis() >= gc.created);
        assert_eq!(GcRecord::decode(&gc.encode()), Ok(gc));
    }
    if let Ok(config) = BucketConfig::decode(value) {
        assert!(!config.1.to_string().is_empty());
        assert_eq!(BucketConfig::decode(&record::encode(&config)), Ok(config));
    }
    if let Ok(Some(upload)) = Upload::of(found) {
        assert_eq!(record::decode("upload record", &upload.encode(), usize::MAX), Ok(upload));
    }
    drop(trailer::split(value, 0));
    decode_part_list(value);
}

fn decode_part_list(value: &[u8]) {
    // A manifest supplies the size. The sum of the parts is the only one that the decoder accepts.
    let Ok(unchecked) = record::decode::<PartList>("part list", value, usize::MAX) else { return };
    let size = unchecked.extents.iter().fold(0_u64, |sum, extent| sum.wrapping_add(extent.size));
    let Ok(list) = PartList::decode(value, size.min(OBJECT_BYTES_MAX)) else { return };
    for slice in slices(list.extents.iter().copied(), size / 2..size).take(SLICES_MAX) {
        assert!(slice.bytes.end <= slice.chunk_len && slice.chunk_len <= CHUNK_BYTES, "{slice:?}");
    }
    assert_eq!(PartList::decode(&list.encode(), size), Ok(list));
}
