//! Tests of records that are unreadable, malformed or have a newer format.

use quorate_protocol::register::{Change, Condition};
use quorate_protocol::types::{Address, OBJECTS_TABLE};

use super::*;

pub(super) const MALFORMED: &[u8] = b"";
pub(super) const NEWER: &[u8] = b"\xff";

pub(super) fn overwrite(fixture: &Fixture, address: Address, value: &'static [u8]) {
    poll_once(fixture.objects.write_if(address, Condition::None, Change::put(Bytes::from(value)))).unwrap().unwrap();
}

fn overwrite_manifest(fixture: &Fixture, name: &'static [u8], value: &'static [u8]) {
    overwrite(fixture, store::with_sort_key(&first_manifest_address(&fixture.bucket), name.into()).unwrap(), value);
}

#[test]
fn delete_and_put_remove_an_undecodable_manifest() {
    for value in [MALFORMED, NEWER] {
        let fixture = Fixture::new();
        overwrite_manifest(&fixture, b"a", value);
        for condition in [ObjectCondition::Absent, ObjectCondition::ETag(String::new())] {
            assert!(matches!(fixture.delete_if(&condition), Err(ObjectError::ConditionFailed(_))));
        }
        assert!(matches!(fixture.get("a"), Err(ObjectError::Record(_))));
        assert!(fixture.delete().unwrap());
        assert!(matches!(fixture.get("a"), Err(ObjectError::NoSuchObject(..))));
        for size in [1, 100_000] {
            overwrite_manifest(&fixture, b"a", value);
            fixture.put("a", &bytes(size, 1)).unwrap();
            assert!(fixture.get("a").unwrap() == bytes(size, 1));
        }
    }
}

#[test]
fn gc_keeps_the_chunks_that_an_undecodable_manifest_may_reference() {
    for value in [MALFORMED, NEWER] {
        let fixture = Fixture::new();
        // The lost write leaves a GC record for the first upload, and a second upload to abandon.
        fixture.put("a", &bytes(100_000, 1)).unwrap();
        fixture.memory.delay_next_manifest();
        fixture.put("a", &bytes(100_000, 2)).unwrap_err();
        overwrite_manifest(&fixture, b"a", value);
        for _ in 0..3 {
            fixture.memory.advance(IDLE_WRITER_MS);
            fixture.collect_garbage();
        }
        assert_eq!(fixture.memory.count(CHUNKS), 2);
        fixture.delete().unwrap();
        assert_eq!(fixture.chunks_after(0), 0);
    }
}

#[test]
fn bucket_deletion_removes_malformed_manifests_but_names_a_newer_one() {
    let fixture = Fixture::new();
    overwrite_manifest(&fixture, b"0", MALFORMED);
    overwrite_manifest(&fixture, b"a", NEWER);
    overwrite_manifest(&fixture, b"not UTF-8: \xff", NEWER);
    let options = ListOptions { limit: 1, ..ListOptions::default() };
    assert_eq!(poll_once(fixture.objects.list(&fixture.bucket, &options)).unwrap().undecodable.len(), 3);
    let refused = poll_once(fixture.objects.delete_bucket(&fixture.bucket));
    assert!(matches!(refused, Err(ObjectError::BucketHasNewerObject(name)) if name == "a"));
    assert_eq!(fixture.memory.count(OBJECTS_TABLE), 3);
    fixture.delete().unwrap();
    poll_once(fixture.objects.delete_bucket(&fixture.bucket)).unwrap();
    poll_once(fixture.objects.collect_deleted_buckets()).unwrap();
    assert!(poll_once(fixture.objects.gc_buckets()).0.is_empty());
}

#[test]
fn undecodable_bucket_upload_and_part_records_break_no_listing() {
    for value in [MALFORMED, NEWER] {
        let fixture @ Fixture { objects, bucket, .. } = &Fixture::new();
        let name = &object_name("a");
        for key in ["photos", "Invalid name"] {
            overwrite(fixture, buckets::bucket_address(key.into()), value);
        }
        let id =
            poll_once(objects.create_upload(ObjectPath::new(bucket, name), ObjectLabels::default(), None)).unwrap();
        overwrite(fixture, upload::upload_address(ObjectPath::new(bucket, name), 0), value);
        overwrite(fixture, upload::part_address(id, 1, 0), value);
        assert_eq!(poll_once(objects.buckets()).unwrap().len(), 1);
        assert_eq!(poll_once(objects.uploads(bucket)).unwrap().len(), 1);
        assert!(poll_once(objects.parts(ObjectPath::new(bucket, name), id)).unwrap().is_empty());
        assert_eq!(BTreeSet::from_iter(fixture.memory.take_undecodable()).len(), 4);
        poll_once(objects.delete_bucket(bucket)).unwrap();
        fixture.memory.advance(DAY);
        fixture.collect_garbage();
        poll_once(objects.collect_deleted_buckets()).unwrap();
        assert!(poll_once(objects.buckets()).unwrap().is_empty());
    }
}

#[test]
fn lost_chunks_are_traced_to_objects_and_uploads_around_lost_records() {
    let fixture = Fixture::new();
    let bucket = &fixture.bucket;
    let name = &object_name("a");
    let extent_of =
        |upload| poll_once(fixture.objects.parts(ObjectPath::new(bucket, name), upload)).unwrap()[0].extent.id;
    let completed = fixture.upload_one_part();
    let part = extent_of(completed);
    poll_once(fixture.complete(completed, ALWAYS)).unwrap();
    let open = fixture.upload_one_part();
    overwrite_manifest(&fixture, b"b", MALFORMED);
    fixture.put("c", &bytes(100_000, 1)).unwrap();
    let single =
        poll_once(fixture.objects.open(ObjectPath::new(bucket, &object_name("c")))).unwrap().content_id().unwrap();
    let expected = [
        (extent::chunk_address(part, 0), Some(("a", None))),
        (extent::chunk_address(extent_of(open), 0), Some(("a", Some(open)))),
        (upload::part_address(open, 1, extent_of(open)), Some(("a", Some(open)))),
        (manifest_address(ObjectPath::new(bucket, &object_name("b"))), Some(("b", None))),
        (extent::chunk_address(single, 0), Some(("c", None))),
        (extent::chunk_address(u128::MAX, 0), None),
        (buckets::bucket_address(bucket.to_key()), None),
    ];
    fixture.memory.limit_pages(1);
    let lost = expected.iter().map(|(address, _)| address.clone()).collect();
    let affected = poll_once(fixture.objects.affected_objects(&lost));
    assert_eq!(affected.errors, [""; 0]);
    for (address, object) in expected {
        let found = affected.get(&address);
        assert_eq!(found.as_ref().map(|object| (object.name.as_str(), object.upload)), object, "{address:?}");
    }
}

#[test]
fn any_unreadable_item_costs_no_live_chunk_and_holds_up_one_upload_at_most() {
    let prepare = || {
        let fixture = Fixture::new();
        for name in ["a", "a", "b", "b", "c", "c"] {
            fixture.put(name, &bytes(100_000, 1)).unwrap();
        }
        // The lost write leaves an upload record, and a GC record for a live object.
        fixture.put("d", &bytes(100_000, 1)).unwrap();
        fixture.memory.delay_next_manifest();
        fixture.put("d", &bytes(100_000, 2)).unwrap_err();
        fixture
    };
    for address in prepare().memory.live_addresses() {
        let fixture = prepare();
        for (unreadable, chunks_max) in [(Some(address.clone()), 5), (None, 4)] {
            fixture.memory.set_unreadable(unreadable);
            for _ in 0..3 {
                fixture.memory.advance(IDLE_WRITER_MS);
                for bucket in poll_once(fixture.objects.gc_buckets()).0 {
                    drop(poll_once(fixture.objects.collect_garbage(&bucket)));
                }
            }
            assert!(fixture.memory.count(CHUNKS) <= chunks_max, "{address:?}");
        }
        for name in ["a", "b", "c", "d"] {
            assert!(fixture.get(name).unwrap() == bytes(100_000, 1), "{address:?}");
        }
    }
}

#[test]
fn unreadable_deleted_bucket_is_kept_and_holds_up_no_other() {
    let Fixture { objects, memory, .. } = &Fixture::new();
    let names = ["aaa", "bbb"].map(|name| BucketName::new(name).unwrap());
    for name in &names {
        poll_once(objects.create_bucket(name)).unwrap();
        poll_once(objects.delete_bucket(name)).unwrap();
    }
    memory.set_unreadable(Some(names[0].record_address()));
    poll_once(objects.collect_deleted_buckets()).unwrap_err();
    let (left, _) = poll_once(objects.gc_buckets());
    assert_eq!(names.map(|name| left.contains(&name)), [true, false]);
}

#[test]
fn unavailable_stripe_fails_listings_and_hides_only_its_own_buckets_from_gc() {
    let Fixture { objects, memory, bucket } = &Fixture::new();
    let mut names: Vec<_> = (10..58).map(|number| BucketName::new(&format!("bucket-{number}")).unwrap()).collect();
    for name in &names {
        poll_once(objects.create_bucket(name)).unwrap();
    }
    names.push(bucket.clone());
    memory.limit_pages(2);
    assert!(poll_once(objects.buckets()).unwrap().iter().map(|listed| &listed.name).eq(&names));
    let stripe = memory::key_hash(&bucket.record_address());
    memory.set_unavailable(stripe);
    poll_once(objects.buckets()).unwrap_err();
    poll_once(objects.readable_buckets()).unwrap_err();
    assert_eq!(poll_once(objects.affected_objects(&[extent::chunk_address(1, 0)].into())).errors.len(), 1);
    let (found, listed) = poll_once(objects.gc_buckets());
    names.retain(|name| memory::key_hash(&name.record_address()) != stripe);
    assert!(listed.is_err() && found.len() > 36 && found.iter().eq(&names), "{found:?}");
}
