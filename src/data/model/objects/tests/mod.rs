//! Tests of the object store against an in-memory item store.

mod batches;
mod bucket_config;
mod clocks;
mod invocations;
mod links;
mod listing;
mod memory;
mod omitted_parts;
mod pages;
mod pattern_usage;
mod races;
mod reservations;
mod restore;
mod shared_gets;
mod shared_uploads;
mod tags;
mod undecodable;
mod versions;

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use memory::{MemoryError, MemoryStore};
use proptest::prelude::*;
use quorate_protocol::types::limits::SORT_KEY_BYTES_MAX;
use quorate_protocol::wire::WriteMode;

use super::gc_record::GcGracePeriods;
use super::versions::head::Head;
use super::*;

const CHUNKS: &str = "quorate.object-chunks";
const DAY: u64 = 24 * 3_600_000;
const READERS_MS: u64 = GcGracePeriods::DEFAULT.readers_ms;
const IDLE_MULTIPART_MS: u64 = GcGracePeriods::DEFAULT.idle_multipart_ms;
const IDLE_WRITER_MS: u64 = GcGracePeriods::DEFAULT.idle_writer_ms;
const ALWAYS: &ObjectCondition = &ObjectCondition::None;

type TestResult<T> = Result<T, ObjectError<MemoryError>>;

/// Runs a future that must complete without waiting.
fn poll_once<T>(work: impl Future<Output = T>) -> T {
    work.now_or_never().expect("the in-memory store never waits")
}

struct Fixture {
    memory: MemoryStore,
    objects: ObjectStore<MemoryStore>,
    bucket: BucketName,
}

impl Fixture {
    fn new() -> Self {
        let memory = MemoryStore::default();
        memory.advance(DAY);
        let (objects, bucket) = (ObjectStore::new(memory.clone()), BucketName::new("photos").unwrap());
        poll_once(objects.create_bucket(&bucket)).unwrap();
        Self { memory, objects, bucket }
    }

    fn put(&self, name: &str, content: &Bytes) -> TestResult<ObjectInfo> {
        let etag = || Ok(format!("{:x}", content.len()));
        let labels = ObjectLabels::default();
        poll_once(self.objects.put(
            ObjectPath::new(&self.bucket, &object_name(name)),
            ALWAYS,
            labels,
            source(content),
            etag,
        ))
    }

    fn get(&self, name: &str) -> TestResult<Vec<u8>> {
        read(poll_once(self.objects.open(ObjectPath::new(&self.bucket, &object_name(name))))?, 0..u64::MAX)
    }

    /// Deletes the object `a`, and returns whether it existed.
    fn delete(&self) -> TestResult<bool> {
        self.delete_if(ALWAYS)
    }

    fn delete_if(&self, condition: &ObjectCondition) -> TestResult<bool> {
        Ok(poll_once(self.objects.delete(ObjectPath::new(&self.bucket, &object_name("a")), condition))?
            != Deletion::Absent)
    }

    /// Starts a multipart upload of the object `a`.
    async fn create_upload(&self) -> u128 {
        self.objects
            .create_upload(ObjectPath::new(&self.bucket, &object_name("a")), ObjectLabels::default(), None)
            .await
            .unwrap()
    }

    async fn put_part(&self, id: u128, number: u16, content: impl ByteSource, etag: &str) -> TestResult<ListedPart> {
        self.objects
            .put_part(ObjectPath::new(&self.bucket, &object_name("a")), id, number, content, || Ok(etag.to_owned()))
            .await
    }

    fn abort(&self, id: u128) -> TestResult<()> {
        poll_once(self.objects.abort(ObjectPath::new(&self.bucket, &object_name("a")), id))
    }

    fn collect_garbage(&self) -> GcStats {
        poll_once(self.objects.collect_garbage(&self.bucket)).unwrap()
    }

    /// Collects after `millis`, and returns the number of chunks that remain.
    fn chunks_after(&self, millis: u64) -> usize {
        self.memory.advance(millis);
        self.collect_garbage();
        self.memory.count(CHUNKS)
    }
}

fn object_name(name: &str) -> ObjectName {
    ObjectName::new(name).unwrap()
}

fn read(object: Object<MemoryStore>, range: std::ops::Range<u64>) -> TestResult<Vec<u8>> {
    let all: Vec<Bytes> = poll_once(object.read(range).try_collect())?;
    Ok(all.concat())
}

/// Streams `content` in slices that are not aligned with chunk boundaries.
fn source(content: &Bytes) -> impl ByteSource + use<> {
    let slices: Vec<io::Result<Bytes>> =
        content.chunks(300_001).map(|slice| Ok(Bytes::copy_from_slice(slice))).collect();
    stream::iter(slices)
}

/// Streams three chunks and a part of the fourth, and then `rest`.
fn torn(rest: impl ByteSource) -> impl ByteSource {
    stream::iter([Ok(Bytes::from(vec![1; 3_500_000]))]).chain(rest)
}

fn inline_manifest(labels: ObjectLabels) -> manifest::Manifest {
    let content = manifest::ManifestContent::Inline("x".into());
    manifest::Manifest { size: 1, etag: String::new(), labels, content, is_unconditional: true, generation: None }
}

fn bytes(count: usize, seed: usize) -> Bytes {
    (0..count).map(|at| u8::try_from((at / 7 + seed) % 253).unwrap()).collect::<Vec<_>>().into()
}

#[test]
fn objects_of_all_sizes_support_full_and_range_reads() {
    let fixture = Fixture::new();
    for size in [0, 1, 8 << 10, 9 << 10, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 20 * CHUNK_BYTES + 5] {
        let content = bytes(size, size);
        let info = fixture.put("a", &content).unwrap();
        assert_eq!((info.size, info.etag), (size as u64, format!("{size:x}")));
        assert!(fixture.get("a").unwrap() == content, "{size} bytes");
        let (from, until) = (size / 3, size - size / 5);
        let object = fixture.open();
        assert_eq!(object.parts(), None, "{size} bytes");
        assert!(read(object, from as u64..until as u64).unwrap() == content[from..until], "a part of {size} bytes");
    }
    assert!(fixture.delete().unwrap());
    assert!(!fixture.delete().unwrap());
    assert!(matches!(fixture.get("a"), Err(ObjectError::NoSuchObject(..))));
    assert_eq!(fixture.chunks_after(READERS_MS), 0);
}

#[test]
fn replaced_object_stays_readable_for_the_grace_period() {
    let fixture = Fixture::new();
    let (old, new) = (bytes(2_500_000, 1), bytes(2_500_000, 2));
    fixture.put("a", &old).unwrap();
    let early = fixture.open();
    let late = fixture.open();
    fixture.put("a", &new).unwrap();
    assert_eq!(fixture.collect_garbage().chunks, 0);
    assert!(read(early, 0..u64::MAX).unwrap() == old);
    fixture.memory.advance(READERS_MS);
    assert_eq!(fixture.collect_garbage().chunks, 3);
    // After collection, the read fails instead of mixing old and new data.
    assert!(matches!(read(late, 0..u64::MAX), Err(ObjectError::Replaced)));
    assert!(fixture.get("a").unwrap() == new);
}

#[test]
fn slow_download_keeps_a_deleted_object_until_its_lease_ends() {
    let fixture = Fixture::new();
    let content = bytes(20 * CHUNK_BYTES, 1);
    fixture.put("a", &content).unwrap();
    let mut download = fixture.open().read(0..u64::MAX);
    for (number, expected) in content.chunks(CHUNK_BYTES).enumerate() {
        if number == 2 {
            assert_eq!(fixture.memory.count("quorate.object-garbage"), 0, "a current object needs no lease");
            fixture.delete().unwrap();
        }
        fixture.memory.advance(READERS_MS / 2);
        assert_eq!(fixture.collect_garbage().chunks, 0);
        assert!(poll_once(download.try_next()).unwrap().unwrap() == expected);
    }
    fixture.memory.advance(GcGracePeriods::DEFAULT.read_lease_ms);
    assert_eq!(fixture.collect_garbage().chunks, 20);
}

#[test]
fn deleter_with_a_slow_clock_does_not_shorten_the_grace_period() {
    let (fixture, cause) = (Fixture::new(), gc_record::GcCause::Replaced);
    let record = gc_record::GcRecord {
        name: "a".into(),
        upload: 7,
        versions: gc_record::VersionSearch::Only(VersionId::NULL),
        cause,
        chunks: 1,
        multipart: false,
        created: 0,
    };
    poll_once(fixture.objects.schedule_gc(&fixture.bucket, &record, record.first_due(&GcGracePeriods::DEFAULT)))
        .unwrap();
    fixture.memory.advance(READERS_MS - 1);
    assert_eq!(fixture.collect_garbage().chunks, 0);
    fixture.memory.advance(1);
    assert_eq!(fixture.collect_garbage().chunks, 1);
}

#[test]
fn collector_with_a_cursor_skips_tombstones_until_its_next_full_pass() {
    let (fixture, mut cursor) = (Fixture::new(), GcCursor::default());
    let mut collect_after = |millis| {
        fixture.memory.advance(millis);
        let before = fixture.memory.tombstones_scanned();
        let stats = poll_once(fixture.objects.collect_garbage_from(&fixture.bucket, &mut cursor)).unwrap();
        (stats.chunks, fixture.memory.tombstones_scanned() - before)
    };
    for seed in 0..3 {
        fixture.memory.advance(1_000);
        fixture.put("a", &bytes(CHUNK_BYTES, seed)).unwrap();
    }
    assert_eq!(collect_after(READERS_MS - 500).0, 1);
    assert_eq!(collect_after(1_000), (1, 0));
    assert_eq!(collect_after(1_000), (0, 0));
    assert!(collect_after(GcGracePeriods::DEFAULT.full_pass_ms).1 >= 2);
}

#[test]
fn failed_aborted_and_orphaned_uploads_free_a_full_disk_within_minutes() {
    for case in ["failed put", "aborted upload", "deleted bucket"] {
        let fixture = Fixture::new();
        let upload = (case == "aborted upload").then(|| fixture.upload_one_part());
        match case {
            "failed put" => drop(poll_once(fixture.upload("a", torn(stream::iter([Err(io::Error::other("reset"))]))))),
            "deleted bucket" => assert!(fixture.upload("a", torn(stream::pending())).now_or_never().is_none()),
            _ => {}
        }
        fixture.memory.fill_disk();
        if let Some(upload) = upload {
            fixture.abort(upload).unwrap();
        } else if case == "deleted bucket" {
            poll_once(fixture.objects.delete_bucket(&fixture.bucket)).unwrap();
        }
        assert!(fixture.memory.count(CHUNKS) > 0, "{case}");
        assert_eq!(fixture.chunks_after(READERS_MS), 0, "{case}");
    }
}

#[test]
fn failed_part_deletes_only_its_own_chunks() {
    let fixture = Fixture::new();
    let id = fixture.upload_one_part();
    let before = fixture.memory.count(CHUNKS);
    poll_once(fixture.put_part(id, 1, torn(stream::iter([Err(io::Error::other("reset"))])), "")).unwrap_err();
    assert_eq!(fixture.memory.count(CHUNKS), before);
    assert_eq!(
        poll_once(fixture.objects.parts(ObjectPath::new(&fixture.bucket, &object_name("a")), id)).unwrap().len(),
        1
    );
}

#[test]
fn chunk_that_arrives_after_the_first_collection_is_deleted_by_the_second() {
    let fixture = Fixture::new();
    let upload = fixture.upload_one_part();
    let extent = poll_once(fixture.objects.parts(ObjectPath::new(&fixture.bucket, &object_name("a")), upload)).unwrap()
        [0]
    .extent;
    fixture.abort(upload).unwrap();
    fixture.memory.advance(READERS_MS);
    fixture.collect_garbage();
    let address = extent::chunk_address(extent.id, 0);
    poll_once(fixture.objects.put_item(address, WriteMode::Put, "late".into(), Bytes::new())).unwrap();
    fixture.memory.advance(GcGracePeriods::DEFAULT.in_flight_ms);
    fixture.collect_garbage();
    let tables = [CHUNKS, "quorate.object-parts.cas", "quorate.object-garbage"];
    assert_eq!(tables.map(|table| fixture.memory.count(table)), [0; 3]);
}

#[test]
fn chunks_of_an_abandoned_upload_are_collected() {
    let fixture = Fixture::new();
    assert!(fixture.upload("a", torn(stream::pending())).now_or_never().is_none());
    assert_eq!(fixture.memory.count(CHUNKS), 3);
    assert_eq!(fixture.collect_garbage(), GcStats::default(), "the writer may still be active");
    fixture.memory.advance(IDLE_WRITER_MS);
    assert_eq!(fixture.collect_garbage().abandoned, 1);
    assert_eq!((fixture.chunks_after(DAY), fixture.memory.count("quorate.object-garbage")), (0, 0));
}

#[test]
fn put_fails_if_gc_has_abandoned_its_upload() {
    let fixture = Fixture::new();
    // The writer stalls after it has received all bytes.
    let etag = || {
        fixture.memory.advance(IDLE_WRITER_MS);
        assert_eq!(fixture.collect_garbage().abandoned, 1);
        Ok(String::new())
    };
    let object = ObjectPath { bucket: &fixture.bucket, name: &object_name("a") };
    let put = fixture.objects.put(object, ALWAYS, ObjectLabels::default(), source(&bytes(5_000_000, 1)), etag);
    assert!(matches!(poll_once(put), Err(ObjectError::UploadAbandoned)));
    assert!(matches!(fixture.get("a"), Err(ObjectError::NoSuchObject(..))));
}

#[test]
fn multipart_upload_accepts_any_order_and_completes_idempotently() {
    let fixture = Fixture::new();
    let (name, min_size) = (object_name("a"), usize::try_from(PART_BYTES_MIN).unwrap());
    let labels = ObjectLabels::with_content_type("text/plain");
    let id = poll_once(fixture.objects.create_upload(ObjectPath::new(&fixture.bucket, &name), labels.clone(), None))
        .unwrap();
    let part =
        |number: u16, content: &Bytes, etag: &str| poll_once(fixture.put_part(id, number, source(content), etag));
    let (one, two, three) = (bytes(min_size, 1), bytes(min_size + 7, 2), bytes(5, 3));
    part(3, &three, "three").unwrap();
    part(1, &two, "wrong").unwrap();
    part(2, &two, "two").unwrap();
    part(1, &one, "one").unwrap();
    assert!(matches!(part(0, &one, "none"), Err(ObjectError::InvalidPartOrder)));
    assert!(matches!(fixture.get("a"), Err(ObjectError::NoSuchObject(..))), "the upload is not complete yet");
    let listed = poll_once(fixture.objects.parts(ObjectPath::new(&fixture.bucket, &name), id)).unwrap();
    assert_eq!(listed.len(), 3);

    let selected = |numbers: &[(u16, &str)]| -> Vec<PartSelection> {
        numbers.iter().map(|(number, etag)| PartSelection { number: *number, etag: Some((*etag).to_owned()) }).collect()
    };
    let etag_of = |parts: &[ListedPart]| parts.iter().map(|part| part.etag.as_str()).collect::<Vec<_>>().join("-");
    let complete = |parts: &[(u16, &str)]| {
        let path = ObjectPath::new(&fixture.bucket, &name);
        poll_once(fixture.objects.complete(path, id, ALWAYS, &selected(parts), |parts| Ok(etag_of(parts))))
    };
    assert!(matches!(complete(&[]), Err(ObjectError::InvalidPartOrder)));
    assert!(matches!(complete(&[(2, "two"), (1, "one")]), Err(ObjectError::InvalidPartOrder)));
    assert!(matches!(complete(&[(1, "unknown")]), Err(ObjectError::NoSuchPart(1))));
    assert!(matches!(complete(&[(2, "two"), (3, "three"), (4, "four")]), Err(ObjectError::NoSuchPart(4))));
    let info = complete(&[(1, "one"), (2, "two"), (3, "three")]).unwrap();
    assert_eq!((info.etag.as_str(), info.labels), ("one-two-three", labels));
    let object = fixture.open();
    let sizes = object.parts().unwrap().iter().map(|part| part.size).collect::<Vec<_>>();
    assert_eq!(sizes, [&one, &two, &three].map(|part| part.len() as u64));
    assert!(fixture.get("a").unwrap() == [one, two, three].concat());
    assert_eq!(fixture.memory.count(CHUNKS), 5 + 6 + 1 + 6);
    assert_eq!(fixture.chunks_after(READERS_MS), 5 + 6 + 1, "the unused attempt is collected");
    // The client retries after losing the reply.
    assert_eq!(complete(&[(1, "one"), (2, "two"), (3, "three")]).unwrap().etag, "one-two-three");
    assert!(poll_once(fixture.objects.uploads(&fixture.bucket)).unwrap().is_empty());

    fixture.delete().unwrap();
    assert_eq!((fixture.chunks_after(READERS_MS), fixture.memory.count("quorate.object-parts.cas")), (0, 0));
}

#[tokio::test]
async fn many_concurrent_parts_all_succeed() {
    for idle_ms in [0, DAY] {
        let fixture = Fixture::new();
        let id = fixture.create_upload().await;
        fixture.memory.advance(idle_ms);
        fixture.memory.interleave(1);
        let put = |number| fixture.put_part(id, number, source(&bytes(9, 1)), "");
        for stored in join_all((1..=200).map(put)).await {
            stored.unwrap();
        }
    }
}

/// Regression test: a retry that overlapped the first request failed with `NoSuchUpload` although the object existed.
#[tokio::test]
async fn concurrent_identical_completions_both_succeed() {
    let (fixture, name) = (Fixture::new(), object_name("a"));
    fixture.memory.interleave(4);
    for _ in 0..200 {
        let id = fixture.create_upload().await;
        let path = ObjectPath::new(&fixture.bucket, &name);
        let selected = [PartSelection { number: 1, etag: None }];
        fixture.put_part(id, 1, source(&bytes(9, 1)), "part").await.unwrap();
        let complete = || fixture.objects.complete(path, id, ALWAYS, &selected, |_| Ok("whole".to_owned()));
        let (one, other) = tokio::join!(complete(), complete());
        assert_eq!((one.unwrap().etag, other.unwrap().etag), ("whole".to_owned(), "whole".to_owned()));
    }
}

/// Regression test: each completion deleted the other's part as unused, and both wrote their list to the same item.
#[tokio::test]
async fn concurrent_different_completions_leave_one_intact_object() {
    let (fixture, name) = (Fixture::new(), object_name("a"));
    fixture.memory.interleave(4);
    for _ in 0..50 {
        let id = fixture.create_upload().await;
        let path = ObjectPath::new(&fixture.bucket, &name);
        for number in 1..=3 {
            fixture.put_part(id, number, source(&bytes(9, number.into())), "").await.unwrap();
        }
        let complete = async |number: u16| {
            let parts = [PartSelection { number, etag: None }];
            fixture.objects.complete(path, id, ALWAYS, &parts, |_| Ok(number.to_string())).await
        };
        let (one, other) = tokio::join!(complete(1), complete(2));
        assert!(one.is_ok() != other.is_ok());
        let object = fixture.objects.open(ObjectPath::new(&fixture.bucket, &name)).await.unwrap();
        let number = object.info().etag.parse().unwrap();
        assert_eq!(object.read(0..9).try_collect::<Vec<_>>().await.unwrap().concat(), bytes(9, number));
        assert!(matches!(complete(3).await, Err(ObjectError::NoSuchUpload)), "a third part list is not a retry");
    }
}

#[test]
fn multipart_upload_is_abandoned_only_after_its_idle_period() {
    let fixture = Fixture::new();
    let [idle, aborted] = [(); 2].map(|()| poll_once(fixture.create_upload()));
    fixture.abort(aborted).unwrap();
    assert!(matches!(fixture.abort(aborted), Err(ObjectError::NoSuchUpload)));
    let put = |id| poll_once(fixture.put_part(id, 1, source(&bytes(9, 1)), ""));
    assert!(matches!(put(aborted), Err(ObjectError::NoSuchUpload)));
    fixture.memory.advance(IDLE_MULTIPART_MS - 1);
    assert_eq!(fixture.collect_garbage().abandoned, 0);
    put(idle).unwrap();
    fixture.memory.advance(IDLE_MULTIPART_MS - 1);
    assert_eq!(fixture.collect_garbage().abandoned, 0, "uploading a part resets the idle time");
    fixture.memory.advance(1);
    assert_eq!(fixture.collect_garbage().abandoned, 1);
    assert!(matches!(put(idle), Err(ObjectError::NoSuchUpload)));
}

#[test]
fn only_empty_bucket_is_deleted_and_late_put_restores_it() {
    let fixture = Fixture::new();
    assert!(matches!(poll_once(fixture.objects.create_bucket(&fixture.bucket)), Err(ObjectError::BucketExists(_))));
    fixture.put("a", &bytes(9, 1)).unwrap();
    assert!(matches!(poll_once(fixture.objects.delete_bucket(&fixture.bucket)), Err(ObjectError::BucketNotEmpty(_))));
    fixture.delete().unwrap();
    poll_once(fixture.objects.delete_bucket(&fixture.bucket)).unwrap();
    assert!(matches!(fixture.put("a", &bytes(9, 1)), Err(ObjectError::NoSuchBucket(_))));
    assert!(poll_once(fixture.objects.buckets()).unwrap().is_empty());
    // A writer found the bucket before the delete, and stopped after it had written its head.
    let manifest = inline_manifest(ObjectLabels::default());
    let name = object_name("late");
    poll_once(fixture.objects.commit(commit::Commit::new(
        ObjectPath::new(&fixture.bucket, &name),
        ALWAYS,
        Some(&manifest),
        None,
    )))
    .unwrap();
    poll_once(fixture.objects.collect_deleted_buckets()).unwrap();
    poll_once(fixture.objects.find_bucket(&fixture.bucket)).unwrap();
    assert_eq!(fixture.get("late").unwrap(), b"x");
    poll_once(fixture.objects.delete(ObjectPath::new(&fixture.bucket, &object_name("late")), ALWAYS)).unwrap();
    poll_once(fixture.objects.delete_bucket(&fixture.bucket)).unwrap();
    poll_once(fixture.objects.collect_deleted_buckets()).unwrap();
    assert_eq!(poll_once(fixture.objects.gc_buckets()).0.len(), 0);
}

#[test]
fn paging_continues_after_a_sort_key_of_maximum_length() {
    let Fixture { memory, objects, bucket } = &Fixture::new();
    memory.limit_pages(1);
    let names = ["a", "b", "c"].map(|letter| object_name(&letter.repeat(SORT_KEY_BYTES_MAX)));
    for name in &names {
        let etag = || Ok(String::new());
        poll_once(objects.put(
            ObjectPath::new(bucket, name),
            ALWAYS,
            ObjectLabels::default(),
            source(&bytes(1, 0)),
            etag,
        ))
        .unwrap();
        poll_once(objects.create_upload(ObjectPath::new(bucket, name), ObjectLabels::default(), None)).unwrap();
    }
    poll_once(objects.delete(ObjectPath::new(bucket, &names[0]), ALWAYS)).unwrap();
    let uploads = poll_once(objects.uploads(bucket)).map(|uploads| uploads.len());
    let found = (uploads, poll_once(objects.has_objects(bucket)));
    assert!(matches!(found, (Ok(3), Ok(true))), "{found:?}");
    let options = ListOptions { limit: 10, ..ListOptions::default() };
    assert_eq!(poll_once(objects.list(bucket, &options)).unwrap().objects.len(), 2);
}

#[test]
fn gc_reports_and_keeps_undecodable_records_but_collects_the_rest() {
    let bucket = Fixture::new().bucket;
    let gc_record = gc_record::gc_record_address(&bucket, quorate_protocol::types::WallTime::from_millis(1), 0);
    let outcomes = [gc_record, upload::upload_address(ObjectPath::new(&bucket, &object_name("a")), 0)].map(|address| {
        let fixture = Fixture::new();
        match address.table().is_linearizable() {
            true => poll_once(fixture.objects.create_register(address.clone(), "garbage".into())).unwrap(),
            false => {
                poll_once(fixture.objects.put_item(address.clone(), WriteMode::Put, "garbage".into(), Bytes::new()))
                    .unwrap();
            }
        }
        for seed in 0..2 {
            fixture.put("a", &bytes(CHUNK_BYTES, seed)).unwrap();
        }
        fixture.memory.advance(READERS_MS);
        fixture.collect_garbage();
        assert_eq!(fixture.memory.take_undecodable(), std::slice::from_ref(&address));
        assert_eq!(poll_once(fixture.objects.read(address)).unwrap().versions.len(), 1);
        assert!(fixture.get("a").unwrap() == bytes(CHUNK_BYTES, 1));
        fixture.memory.count(CHUNKS)
    });
    assert_eq!(outcomes, [1, 1], "only the current object's chunk remains");
}

proptest! {
    /// With the long stem, names differ on both sides of the point where their sort keys are truncated.
    #[test]
    fn paged_upload_listing_is_ordered_by_name_and_start_time(
        stem in prop_oneof![Just(String::new()), Just("x".repeat(1_004))],
        names in prop::collection::vec(("[ab/]{1,4}", 0..4_u64), 0..20),
        prefix in "[ab/]{0,1}",
        delimiter in prop_oneof![Just(""), Just("/"), Just("b/")],
        limit in 1..4_usize,
    ) {
        let (fixture, prefix, mut expected) = (Fixture::new(), format!("{stem}{prefix}"), BTreeSet::new());
        fixture.memory.limit_pages(2);
        for (id, (name, created)) in (0..).zip(names) {
            let name = format!("{stem}{name}");
            let multipart = Some(ObjectLabels::default());
            expected.extend(name.strip_prefix(&prefix).map(|rest| match rest.find(delimiter) {
                Some(at) if !delimiter.is_empty() => (name[..prefix.len() + at + delimiter.len()].to_owned(), None),
                _ => (name.clone(), Some((created, id))),
            }));
            let address = upload::upload_address(ObjectPath::new(&fixture.bucket, &object_name(&name)), id);
            let version_floor = VersionId::NULL;
            let checksum = None;
            let upload = Upload { name, id, created, touched: 0, reserved: 0, multipart, checksum, version_floor };
            poll_once(fixture.objects.create_register(address, upload.encode())).unwrap();
        }
        let mut found: Vec<(String, Option<(u64, u128)>)> = Vec::new();
        while found.len() <= expected.len() {
            let (after_name, after_upload) = found.last().map_or(("", None), |(name, at)| (name, at.map(|at| at.1)));
            let options = UploadListOptions { prefix: &prefix, delimiter, after_name, after_upload, limit };
            let page = poll_once(fixture.objects.list_uploads(&fixture.bucket, options)).unwrap();
            prop_assert_eq!(page.entries.len(), limit.min(expected.len() - found.len()));
            for (name, upload) in page.entries {
                found.push((name, upload.map(|upload| (upload.created, upload.id))));
            }
            if !page.is_truncated {
                break;
            }
        }
        prop_assert_eq!(found, Vec::from_iter(expected));
    }
}
