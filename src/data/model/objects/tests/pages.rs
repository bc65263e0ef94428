//! The cost of a page of parts, uploads or buckets, which must not depend on the size of the collection.

use quorate_protocol::register::Condition;

use super::undecodable::{MALFORMED, overwrite};
use super::*;
use crate::objects::versions::rows::row_address;

impl ObjectStore<MemoryStore> {
    /// Returns all parts of an upload.
    pub(super) async fn parts(&self, path: ObjectPath<'_>, upload: u128) -> TestResult<Vec<ListedPart>> {
        Ok(self.list_parts(&self.find_upload(path, upload).await?, 0, usize::MAX).await?.parts)
    }
}

/// Runs `work`, and returns its result with the number of rows that its range reads have returned.
fn with_rows<T>(fixture: &Fixture, work: impl Future<Output = TestResult<T>>) -> (T, usize) {
    fixture.memory.take_range_rows();
    (poll_once(work).unwrap(), fixture.memory.take_range_rows())
}

#[test]
fn page_of_parts_reads_few_rows_and_has_the_newest_attempts() {
    let fixture = Fixture::new();
    let id = poll_once(fixture.create_upload());
    for (etag, step) in [("old", 1), ("new", 7)] {
        for number in (1..=200).filter(|number| number % step == 0) {
            poll_once(fixture.put_part(id, number, source(&bytes(1, 1)), etag)).unwrap();
        }
    }
    let upload = poll_once(fixture.objects.find_upload(ObjectPath::new(&fixture.bucket, &object_name("a")), id));
    let upload = upload.unwrap();
    for after in (0..=201).chain([u16::MAX]) {
        let (page, rows) = with_rows(&fixture, fixture.objects.list_parts(&upload, after, 5));
        let listed: Vec<_> = page.parts.iter().map(|part| (part.number, part.etag == "new")).collect();
        let expected = (1..=200).filter(|number| *number > after).take(5).map(|number| (number, number % 7 == 0));
        assert_eq!((listed, page.is_truncated), (expected.collect(), after < 195));
        assert!(rows <= 10, "{rows} rows after {after}");
    }
}

#[test]
fn page_of_uploads_skips_the_rest_of_a_common_prefix() {
    let fixture = Fixture::new();
    for number in 0..600 {
        let name = object_name(&format!("{}/{number}", number % 3));
        let path = ObjectPath::new(&fixture.bucket, &name);
        poll_once(fixture.objects.create_upload(path, ObjectLabels::default(), None)).unwrap();
    }
    for (delimiter, after_name, expected) in [("/", "", "0/"), ("/", "0/", "1/"), ("", "1/", "1/1")] {
        let options = UploadListOptions { delimiter, after_name, limit: 1, ..UploadListOptions::default() };
        let (page, rows) = with_rows(&fixture, fixture.objects.list_uploads(&fixture.bucket, options));
        assert_eq!((page.entries[0].0.as_str(), page.is_truncated), (expected, true));
        assert!(rows < 30, "{rows} rows after {after_name:?}");
    }
}

#[test]
fn page_of_buckets_reads_a_few_rows_of_each_stripe() {
    let fixture = Fixture::new();
    let names: Vec<_> = (0..500).map(|number| format!("b{number:03}")).collect();
    for name in &names {
        poll_once(fixture.objects.create_bucket(&BucketName::new(name).unwrap())).unwrap();
    }
    let long = format!("b3{}", "0".repeat(70_000));
    for (prefix, after) in [("b", ""), ("", "b123"), ("b2", "b1"), ("b29", "b297"), ("b1", "b2"), ("b", &long)] {
        let options = BucketListOptions { prefix, after, limit: 3 };
        let (page, rows) = with_rows(&fixture, fixture.objects.list_buckets(options, |_| true));
        let expected = names.iter().filter(|name| name.starts_with(prefix) && name.as_str() > after).take(3);
        assert!(page.iter().map(|bucket| bucket.name.as_str()).eq(expected), "{prefix:?} {after:.9}: {page:?}");
        assert!(rows <= 16 * 4, "{rows}");
    }
    let options = BucketListOptions { prefix: "", after: "", limit: 3 };
    let page = poll_once(fixture.objects.list_buckets(options, |name| name.as_str().ends_with("99"))).unwrap();
    assert!(page.iter().map(|bucket| bucket.name.as_str()).eq(["b099", "b199", "b299"]), "{page:?}");
}

#[test]
fn delete_of_an_empty_bucket_takes_nine_round_trips() {
    let fixture = Fixture::new();
    assert_eq!(fixture.linked_round_trips(fixture.objects.delete_bucket(&fixture.bucket)), 9);
}

#[test]
fn delete_of_a_bucket_aborts_its_uploads_concurrently() {
    let fixture = Fixture::with_link(0);
    let link = fixture.memory.set_link(None);
    for _ in 0..200 {
        poll_once(fixture.create_upload());
    }
    fixture.memory.set_link(link);
    let round_trips = fixture.round_trips(fixture.objects.delete_bucket(&fixture.bucket));
    assert!(round_trips < 40, "{round_trips}");
    assert_eq!(fixture.memory.count(quorate_protocol::types::OBJECTS_TABLE), 0);
}

#[test]
fn delete_of_a_bucket_passes_leftover_heads_and_disputed_tombstones_concurrently() {
    let fixture = Fixture::new();
    let empty = Head { is_versioned: true, ..Head::default() };
    for number in 0..200 {
        let name = object_name(&number.to_string());
        let path = ObjectPath::new(&fixture.bucket, &name);
        overwrite(&fixture, manifest_address(path), MALFORMED);
        if number % 2 == 0 {
            let write = fixture.objects.write_if(manifest_address(path), Condition::None, empty.rewrite());
            poll_once(write).unwrap().unwrap();
        }
        overwrite(&fixture, row_address(path, VersionId::NULL), MALFORMED);
        poll_once(fixture.objects.delete_register(row_address(path, VersionId::NULL))).unwrap();
    }
    fixture.memory.miss_deletes();
    let round_trips = fixture.linked_round_trips(fixture.objects.delete_bucket(&fixture.bucket));
    assert!(round_trips < 200, "{round_trips}");
    assert_eq!(fixture.memory.count(quorate_protocol::types::OBJECTS_TABLE), 0);
}
