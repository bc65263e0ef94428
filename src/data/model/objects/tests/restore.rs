//! Restoring objects and buckets from snapshots.

use std::time::Duration;

use futures_util::StreamExt as _;
use quorate_protocol::types::{Address, Hlc, WallTime};

use super::races::{REQUESTS_MAX, SIZE};
use super::tags::largest_tags;
use super::*;
use crate::item_store::ItemStore as _;
use crate::objects::manifest::ManifestContent;
use crate::objects::upload::part_list_address;
use crate::registers::RecentDeletes;

/// The sizes and part sizes of an inline, a single-part and a multipart object.
const SHAPES: [(usize, &[u64]); 3] = [(9, &[]), (SIZE, &[]), (9, &[9])];

pub(super) fn snapshot(size: usize, part_sizes: &[u64]) -> ObjectSnapshot {
    ObjectSnapshot {
        size: size as u64,
        etag: "original".to_owned(),
        write_time: Hlc::from_bits(0x7_0003),
        labels: ObjectLabels::with_content_type("image/png"),
        part_sizes: part_sizes.to_vec(),
        part_checksums: part_sizes.iter().map(u64::to_string).collect(),
    }
}

impl Fixture {
    pub(super) fn restore(
        &self,
        snapshot: &ObjectSnapshot,
        source: impl ByteSource,
    ) -> impl Future<Output = TestResult<()>> + Send {
        let name = object_name("a");
        async move {
            self.objects.restore_object(ObjectPath::new(&self.bucket, &name), None, ALWAYS, snapshot, source).await
        }
    }

    pub(super) fn open(&self) -> Object<MemoryStore> {
        poll_once(self.objects.open(ObjectPath::new(&self.bucket, &object_name("a")))).unwrap()
    }
}

#[test]
fn restored_object_equals_its_snapshot_and_survives_gc() {
    let (fixture, mut ids) = (Fixture::new(), BTreeSet::new());
    let part = usize::try_from(PART_BYTES_MIN).unwrap();
    let more: [(usize, &[u64]); 5] =
        [(0, &[]), (0, &[0]), (CHUNK_BYTES, &[]), (part, &[PART_BYTES_MIN, 0]), (part + 8, &[PART_BYTES_MIN + 1, 7])];
    for (size, parts) in SHAPES.into_iter().chain(more) {
        let (snapshot, content) = (snapshot(size, parts), bytes(size, 1));
        for _ in 0..2 {
            poll_once(fixture.restore(&snapshot, source(&content))).unwrap();
            let is_inline = size <= 9 && parts.is_empty();
            assert_eq!(fixture.open().content_id().map(|id| ids.insert(id)), (!is_inline).then_some(true));
        }
        assert_eq!(fixture.memory.count("quorate.objects.cas"), 1, "no upload record remains");
        fixture.collect_all();
        assert_eq!(fixture.open().snapshot(), snapshot);
        assert_eq!(fixture.open().info().modified, snapshot.write_time.wall_time());
        assert!(fixture.get("a").unwrap() == content);
    }
}

#[test]
fn restore_sends_each_part_while_the_earlier_ones_finish() {
    let fixture = Fixture::new();
    let part_bytes = usize::try_from(PART_BYTES_MIN).unwrap();
    let parts: Vec<Bytes> = (0..10_u8).map(|seed| vec![seed; part_bytes].into()).collect();
    let snapshot = snapshot(10 * part_bytes, &[PART_BYTES_MIN; 10]);
    let content = stream::iter(parts.clone()).map(Ok::<_, io::Error>);
    let round_trips = fixture.linked_round_trips(fixture.restore(&snapshot, content));
    assert!(round_trips < 55, "{round_trips}");
    assert_eq!(fixture.open().snapshot(), snapshot);
    assert!(fixture.get("a").unwrap().chunks(part_bytes).eq(parts.iter().map(|part| &part[..])));
}

#[test]
fn restore_that_fails_in_a_later_part_reports_the_cause_and_leaves_nothing() {
    let fixture = Fixture::new();
    let part_bytes = usize::try_from(PART_BYTES_MIN).unwrap();
    let snapshot = snapshot(2 * part_bytes + 9, &[PART_BYTES_MIN, PART_BYTES_MIN, 9]);
    let content = stream::iter([Ok(Bytes::from(vec![1; part_bytes + CHUNK_BYTES])), Err(io::Error::other("corrupt"))]);
    let error = poll_once(fixture.restore(&snapshot, content)).unwrap_err();
    assert!(error.to_string().contains("corrupt"), "{error}");
    assert_eq!((fixture.collect_all(), fixture.memory.count("quorate.object-parts.cas")), (0, 0));
}

#[test]
fn largest_labels_with_checksums_are_restored() {
    let fill = |bytes: usize| (0..32).map(|n| (format!("{n:02}"), "x".repeat(bytes / 32 - 2))).collect();
    let labels =
        ObjectLabels { headers: fill(HEADER_BYTES_MAX), metadata: fill(METADATA_BYTES_MAX), tags: largest_tags() };
    let digest = ObjectDigest { headers: [("checksum".into(), "c".repeat(240))].into(), .."e".repeat(40).into() };
    for (size, parts) in SHAPES {
        let (from, to, name, content) = (Fixture::new(), Fixture::new(), object_name("a"), bytes(size, 1));
        let digest = || Ok(digest.clone());
        poll_once(from.objects.put(
            ObjectPath::new(&from.bucket, &name),
            ALWAYS,
            labels.clone(),
            source(&content),
            digest,
        ))
        .unwrap();
        let saved = ObjectSnapshot { part_sizes: parts.to_vec(), ..from.open().snapshot() };
        poll_once(to.restore(&saved, source(&content))).unwrap();
        assert_eq!(to.open().snapshot(), saved);
    }
}

#[test]
fn failed_restore_keeps_the_object_and_leaves_only_garbage() {
    for (size, parts) in SHAPES.into_iter().chain([(CHUNK_BYTES, &[][..])]) {
        let (fixture, snapshot, name) = (Fixture::new(), snapshot(size, parts), object_name("a"));
        fixture.put("a", &bytes(3, 1)).unwrap();
        for (length, error) in [(size - 1, None), (size + 1, None), (size, Some(Err(io::Error::other("corrupt"))))] {
            let result = poll_once(fixture.restore(&snapshot, source(&bytes(length, 2)).chain(stream::iter(error))));
            assert!(matches!(result, Err(ObjectError::Source(_))), "{result:?}");
        }
        let (target, content) = (ObjectPath::new(&fixture.bucket, &name), source(&bytes(size, 2)));
        let result =
            poll_once(fixture.objects.restore_object(target, None, &ObjectCondition::Absent, &snapshot, content));
        assert!(matches!(result, Err(ObjectError::ConditionFailed(_))));
        assert_eq!(poll_once(fixture.objects.uploads(&fixture.bucket)).unwrap(), []);
        assert_eq!(fixture.collect_all(), 0);
        assert_eq!(fixture.get("a").unwrap(), bytes(3, 1));
    }
}

#[test]
fn restore_interrupted_at_any_request_leaves_only_garbage() {
    for (size, parts) in SHAPES {
        let finishes = |requests| {
            let (fixture, content) = (Fixture::new(), bytes(size, 2));
            fixture.put("a", &bytes(SIZE, 1)).unwrap();
            fixture.memory.stall_after(Some(requests));
            let result = fixture.restore(&snapshot(size, parts), source(&content)).now_or_never();
            fixture.memory.stall_after(None);
            assert_eq!(fixture.collect_all(), usize::from(fixture.open().content_id().is_some()));
            assert!([bytes(SIZE, 1), content].contains(&fixture.get("a").unwrap().into()));
            result.transpose().unwrap().is_some()
        };
        assert!((0..3 * REQUESTS_MAX).any(finishes));
    }
}

/// The restored manifest has the write time of the one that it replaces, as after a revision bump by object GC.
#[test]
fn put_that_races_a_restore_of_the_same_object_leaks_no_chunks() {
    for requests in 0..=REQUESTS_MAX {
        let (fixture, old, new) = (Fixture::new(), bytes(SIZE, 1), bytes(SIZE, 2));
        fixture.put("a", &old).unwrap();
        let (snapshot, mut was_first) = (fixture.open().snapshot(), false);
        let restore = || {
            was_first = fixture.get("a").unwrap() == new;
            poll_once(fixture.restore(&snapshot, source(&old))).unwrap();
        };
        fixture.stall(fixture.put_if(ObjectCondition::None, SIZE, 2), requests, restore).unwrap();
        assert_eq!(fixture.collect_all(), 1);
        assert!(fixture.get("a").unwrap() == if was_first { old } else { new });
    }
}

/// An aborted upload fences the manifest twice. That must neither look like a delete nor hide one.
#[test]
fn restore_keeps_the_deletes_of_clients_but_ignores_fences() {
    for (size, parts) in SHAPES {
        for (steps, is_restored) in [
            ("put delete start", true),
            ("put delete start abort", true),
            ("start abort abort", true),
            ("start put delete", false),
            ("start delete", false),
            ("put start delete abort", false),
            ("start abort put delete", false),
        ] {
            let fixture = Fixture::new();
            let name = object_name("a");
            let mut deletes = RecentDeletes { since: WallTime::default(), purge_after: Duration::from_hours(1) };
            for step in steps.split(' ') {
                match step {
                    "start" => deletes.since = fixture.memory.now(),
                    "put" => drop(fixture.put("a", &bytes(3, 1)).unwrap()),
                    "delete" => _ = fixture.delete().unwrap(),
                    _ => fixture.abort(fixture.upload_one_part()).unwrap(),
                }
                fixture.memory.advance(READERS_MS);
                fixture.collect_garbage();
            }
            let condition = ObjectCondition::AbsentSince(deletes);
            let snapshot = snapshot(size, parts);
            let content = source(&bytes(size, 2));
            let stored = fixture.objects.restore_object(
                ObjectPath::new(&fixture.bucket, &name),
                None,
                &condition,
                &snapshot,
                content,
            );
            assert_eq!(matches!(poll_once(stored), Err(ObjectError::ConditionFailed(_))), !is_restored, "{steps}");
            assert_eq!(fixture.get("a").is_ok(), is_restored, "{steps}");
        }
    }
}

/// A backup can save a completion that then fails. The same upload may later be completed with other parts.
#[test]
fn content_id_depends_on_the_list_of_parts() {
    let fixture = Fixture::new();
    let objects = &fixture.objects;
    let name = object_name("a");
    poll_once(fixture.complete(fixture.upload_one_part(), ALWAYS)).unwrap();
    let found = poll_once(objects.read(manifest_address(ObjectPath::new(&fixture.bucket, &name)))).unwrap();
    let mut version = Head::of(&found).unwrap().current.unwrap();
    let manifest = version.manifest.as_mut().unwrap();
    let ManifestContent::Multipart { upload, list_hash } = &mut manifest.content else { panic!("{manifest:?}") };
    let list = poll_once(objects.read(part_list_address(*upload, *list_hash))).unwrap().versions.remove(0).value;
    *list_hash ^= 1;
    poll_once(objects.create_register(part_list_address(*upload, *list_hash), list)).unwrap();
    let other = poll_once(objects.open_found(ObjectPath::new(&fixture.bucket, &name), version)).unwrap();
    assert_ne!(other.content_id(), fixture.open().content_id());
}

#[test]
fn invalid_snapshots_are_rejected_before_any_request() {
    let fixture = Fixture::new();
    fixture.memory.stall_after(Some(0));
    let too_many = vec![PART_BYTES_MIN; usize::from(PARTS_MAX) + 1];
    for invalid in [
        ObjectSnapshot { write_time: Hlc::ZERO, ..snapshot(9, &[]) },
        ObjectSnapshot { etag: "e".repeat(41), ..snapshot(9, &[]) },
        ObjectSnapshot { labels: ObjectLabels::with_content_type(&"x".repeat(13_000)), ..snapshot(9, &[]) },
        ObjectSnapshot { size: OBJECT_BYTES_MAX + 1, ..snapshot(9, &[]) },
        ObjectSnapshot { size: too_many.iter().sum(), ..snapshot(9, &too_many) },
        ObjectSnapshot { part_checksums: vec![String::new(); 2], ..snapshot(9, &[9]) },
        snapshot(9, &[8]),
        snapshot(9, &[4, 5]),
        snapshot(9, &[u64::MAX, 10]),
    ] {
        let result = poll_once(fixture.restore(&invalid, source(&bytes(9, 1))));
        assert!(matches!(result, Err(ObjectError::InvalidSnapshot(_))), "{result:?}");
    }
}

#[test]
fn restored_bucket_has_its_creation_time_unless_it_exists() {
    let (fixture, name) = (Fixture::new(), BucketName::new("restored").unwrap());
    for created in [7, 8] {
        poll_once(fixture.objects.restore_bucket(&name, WallTime::from_millis(created))).unwrap();
        assert_eq!(poll_once(fixture.objects.find_bucket(&name)).unwrap().as_millis(), 7);
    }
}

#[test]
fn only_manifest_addresses_name_an_object() {
    let (bucket, name) = (BucketName::new("photos").unwrap(), object_name("a"));
    assert_eq!(object_at(&upload::upload_address(ObjectPath::new(&bucket, &name), 7)), None);
    assert_eq!(object_at(&Address::new("t".into(), "photos".into(), "a".into()).unwrap()), None);
    assert_eq!(object_at(&manifest_address(ObjectPath::new(&bucket, &name))), Some((bucket, name)));
}
