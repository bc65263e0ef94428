//! Puts under shared uploads: their costs, and I53 (shared uploads lose nothing).

use quorate_protocol::types::{OBJECT_GC_TABLE, OBJECTS_TABLE};

use super::links::zeros;
use super::races::{REQUESTS_MAX, SIZE};
use super::*;

/// A size that needs three chunks.
const LARGE: usize = 2 * CHUNK_BYTES + 1;
const OPEN_MS: u64 = 600_000;

impl Fixture {
    /// Returns a view of the same store whose puts declare `size` bytes.
    pub(super) fn declaring(&self, size: usize) -> Self {
        let objects = self.objects.clone().with_body_size(size as u64);
        Self { memory: self.memory.clone(), objects, bucket: self.bucket.clone() }
    }

    fn shared_uploads(&self) -> usize {
        self.memory.live_addresses().iter().filter(|address| upload::is_shared_upload_key(address.sort())).count()
    }

    /// Lets the open shared uploads end, and returns the number that the process has not released.
    fn release(&self) -> usize {
        self.memory.advance(OPEN_MS);
        poll_once(self.objects.release_shared_uploads());
        self.shared_uploads()
    }

    /// Runs `work` until it has made `requests` requests, and drops it. Returns its result if it has ended.
    fn crash<T>(&self, work: impl Future<Output = T>, requests: usize) -> Option<T> {
        self.memory.stall_after(Some(requests));
        let result = work.now_or_never();
        self.memory.stall_after(None);
        result
    }

    /// Collects everything, and checks that exactly the chunks of the versions remain. Returns the bytes of `a`.
    #[track_caller]
    fn audit(&self) -> Option<Vec<u8>> {
        self.release();
        let chunks = self.collect_all();
        poll_once(self.objects.collect_deleted_buckets()).unwrap();
        let options = ListOptions { limit: 10, ..ListOptions::default() };
        let versions = poll_once(self.objects.list_versions(&self.bucket, &options, None)).unwrap().versions;
        let sizes = versions.iter().map(|version| {
            let name = object_name(&version.name);
            let object = poll_once(self.objects.open_version(ObjectPath::new(&self.bucket, &name), Some(version.id)));
            read(object.unwrap(), 0..u64::MAX).unwrap().len()
        });
        assert_eq!(chunks, sizes.filter(|size| *size >= SIZE).map(|size| size.div_ceil(CHUNK_BYTES)).sum::<usize>());
        assert_eq!((self.shared_uploads(), self.memory.count(OBJECT_GC_TABLE)), (0, 0));
        self.get("a").ok()
    }
}

/// Returns a fixture for each request of a put: of one chunk or several, new or not, and with versioning or without.
fn schedules() -> impl Iterator<Item = (Fixture, Bytes, usize)> {
    let cases = [(SIZE, 0, false), (LARGE, 0, false), (SIZE, 1, false), (SIZE, 0, true), (SIZE, 2, true)];
    cases.into_iter().flat_map(|(size, earlier_puts, is_versioned)| {
        let content = bytes(size, 9);
        (0..=REQUESTS_MAX).map(move |requests| {
            let fixture = if is_versioned { Fixture::versioned() } else { Fixture::new() }.declaring(size);
            for seed in 0..earlier_puts {
                fixture.put("a", &bytes(size, seed)).unwrap();
            }
            (fixture, content.clone(), requests)
        })
    })
}

#[test]
fn new_object_takes_four_rounds_and_an_overwrite_three() {
    for (size, expected) in [(64 << 10, [6, 4, 3]), (CHUNK_BYTES, [6, 4, 3]), (4 * CHUNK_BYTES, [7, 5, 4])] {
        let fixture = Fixture::with_link(0).declaring(size);
        assert_eq!(["a", "b", "b"].map(|name| fixture.round_trips(fixture.upload(name, zeros(size)))), expected);
    }
    let fixture = Fixture::with_link(0).declaring(SIZE);
    fixture.round_trips(fixture.objects.start_versioning(&fixture.bucket));
    assert_eq!(["a", "b"].map(|name| fixture.round_trips(fixture.upload(name, zeros(SIZE)))), [6, 4]);
}

#[test]
fn new_object_takes_two_writes_and_its_shared_uploads_are_released() {
    let fixture = Fixture::new().declaring(SIZE);
    fixture.memory.take_write_count();
    for name in 0..400 {
        poll_once(fixture.upload(&name.to_string(), zeros(SIZE))).unwrap();
    }
    // The shared uploads have 8, 48, 256 and 256 extents.
    assert_eq!(fixture.memory.take_write_count(), 2 * 400 + 4);
    poll_once(fixture.objects.release_shared_uploads());
    assert_eq!([fixture.shared_uploads(), fixture.release()], [1, 0]);
    assert_eq!([OBJECTS_TABLE, CHUNKS, OBJECT_GC_TABLE].map(|table| fixture.memory.count(table)), [400, 400, 0]);
}

#[test]
fn put_writes_its_own_record_without_the_format_level_or_a_fitting_size() {
    for (declared, is_enabled) in [(SIZE, false), (0, true), (16 * CHUNK_BYTES + 1, true)] {
        let fixture = Fixture::new().declaring(declared);
        fixture.memory.set_old_formats(!is_enabled);
        fixture.memory.take_write_count();
        fixture.put("a", &bytes(SIZE, 1)).unwrap();
        assert_eq!((fixture.memory.take_write_count(), fixture.shared_uploads()), (4, 0));
    }
}

#[test]
fn reads_return_no_byte_of_the_trailer() {
    for size in [SIZE, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, LARGE] {
        let fixture = Fixture::new().declaring(size);
        let content = bytes(size, size);
        assert_eq!(fixture.put("a", &content).unwrap().size, size as u64);
        assert_eq!(fixture.shared_uploads(), 1);
        for start in [0, size / 3, size - 1] {
            assert!(read(fixture.open(), start as u64..u64::MAX).unwrap() == content[start..], "{start} of {size}");
        }
    }
}

#[tokio::test]
async fn concurrent_puts_into_several_buckets_get_distinct_extents() {
    let first = Fixture::new().declaring(SIZE);
    let second = Fixture { bucket: BucketName::new("videos").unwrap(), ..first.declaring(SIZE) };
    second.objects.create_bucket(&second.bucket).await.unwrap();
    first.memory.interleave(3);
    let writer = async |fixture: &Fixture, writer: usize| {
        for seed in (writer * 20..).take(20) {
            fixture.upload(&seed.to_string(), source(&bytes(SIZE, seed))).await.unwrap();
            fixture.objects.release_shared_uploads().await;
        }
    };
    join_all((0..16).map(|number| writer([&first, &second][number % 2], number))).await;
    first.memory.interleave(0);
    assert_eq!((first.release(), first.collect_all(), second.collect_all()), (0, 320, 320));
    for seed in 0..320 {
        assert!([&first, &second][seed / 20 % 2].get(&seed.to_string()).unwrap() == bytes(SIZE, seed));
    }
}

#[test]
fn i53_put_that_crashes_at_any_step_leaves_no_chunk() {
    for (fixture, content, requests) in schedules() {
        let result = fixture.crash(fixture.upload("a", source(&content)), requests);
        let stored = fixture.audit();
        assert!(result.is_none() || stored.is_some_and(|stored| stored == content), "{requests}");
    }
}

#[test]
fn i53_put_that_gc_overtakes_at_any_step_keeps_its_chunks_or_fails() {
    let mut failures = 0;
    for (fixture, content, requests) in schedules() {
        let result = fixture.stall(fixture.upload("a", source(&content)), requests, || _ = fixture.collect_all());
        assert!(matches!(result, Ok(_) | Err(ObjectError::UploadAbandoned)), "{result:?}");
        assert_eq!(fixture.audit().is_some_and(|stored| stored == content), result.is_ok(), "{requests}");
        failures += usize::from(result.is_err());
    }
    assert!(failures >= 5);
}

#[test]
fn i53_collector_that_crashes_at_any_step_leaves_no_chunk() {
    for (passes, requests) in (0..3).flat_map(|passes| (0..2 * REQUESTS_MAX).map(move |requests| (passes, requests))) {
        let fixture = Fixture::new().declaring(SIZE);
        fixture.put("kept", &bytes(SIZE, 1)).unwrap();
        fixture.memory.delay_next_manifest();
        assert!(matches!(fixture.put("a", &bytes(SIZE, 2)), Err(ObjectError::OutcomeUnknown(_))));
        assert_eq!(fixture.release(), 1);
        for _ in 0..passes {
            fixture.chunks_after(IDLE_WRITER_MS);
        }
        fixture.memory.advance(IDLE_WRITER_MS);
        drop(fixture.crash(fixture.objects.collect_garbage(&fixture.bucket), requests));
        // An even number of requests lets the commit arrive after the crash, and an odd one after the collection.
        if requests % 2 == 1 {
            assert_eq!(fixture.collect_all(), 1);
        }
        fixture.memory.deliver_delayed();
        assert!(fixture.audit().is_none() || requests % 2 == 0);
    }
}

#[test]
fn i53_chunk_that_arrives_after_the_first_search_is_found_by_the_second() {
    let fixture = Fixture::new().declaring(SIZE);
    let mut put = Box::pin(fixture.upload("a", zeros(SIZE)));
    // These requests read the bucket and the head, and write the shared upload.
    fixture.memory.stall_after(Some(3));
    assert!(put.as_mut().now_or_never().is_none());
    fixture.memory.stall_after(None);
    assert_eq!([IDLE_WRITER_MS, READERS_MS].map(|millis| fixture.chunks_after(millis)), [0, 0]);
    assert!(fixture.crash(put, 1).is_none());
    assert_eq!((fixture.shared_uploads(), fixture.memory.count(CHUNKS)), (0, 1));
    assert_eq!(fixture.audit(), None);
}

#[test]
fn unreadable_chunk_keeps_its_gc_record_but_stops_failing_every_pass() {
    let fixture = Fixture::new().declaring(SIZE);
    fixture.memory.delay_next_manifest();
    assert!(matches!(fixture.put("a", &bytes(SIZE, 1)), Err(ObjectError::OutcomeUnknown(_))));
    let chunk = fixture.memory.live_addresses().into_iter().find(|address| address.table().as_str() == CHUNKS);
    fixture.memory.set_unreadable(chunk);
    let mut cursor = GcCursor::default();
    let mut collect_after = |millis| {
        fixture.memory.advance(millis);
        poll_once(fixture.objects.collect_garbage_from(&fixture.bucket, &mut cursor)).ok().map(|stats| stats.chunks)
    };
    assert_eq!(collect_after(IDLE_WRITER_MS), Some(0));
    assert_eq!([READERS_MS; 5].map(&mut collect_after), [None, None, None, None, Some(0)]);

    for seed in 0..2 {
        fixture.put("b", &bytes(SIZE, seed)).unwrap();
    }
    assert_eq!((collect_after(READERS_MS), fixture.memory.count(OBJECT_GC_TABLE)), (Some(1), 1));
    assert_eq!(collect_after(GcGracePeriods::DEFAULT.full_pass_ms), None, "a full pass repeats the search");
    fixture.memory.set_unreadable(None);
    assert_eq!(fixture.audit(), None);
}

#[test]
fn failed_put_frees_a_full_disk_within_minutes_and_releases_its_shared_upload() {
    let reset = || stream::iter([Err(io::Error::other("reset"))]);
    for (declared, message) in [(4 * CHUNK_BYTES, "reset"), (CHUNK_BYTES, "longer than its declared size")] {
        let fixture = Fixture::new().declaring(declared);
        let error = poll_once(fixture.upload("a", torn(reset()))).unwrap_err();
        assert!(error.to_string().contains(message), "{error}");
        fixture.memory.fill_disk();
        assert!(fixture.memory.count(CHUNKS) > 0);
        assert_eq!((fixture.chunks_after(READERS_MS), fixture.release()), (0, 0));
    }
}

#[test]
fn put_takes_effect_after_the_writes_that_finish_during_its_body() {
    for condition in [ObjectCondition::None, ObjectCondition::Present] {
        let fixture = Fixture::new();
        let other = || fixture.put("a", &bytes(9, 1)).map(|_| Bytes::new()).map_err(io::Error::other);
        let body = zeros(SIZE).chain(stream::iter([()]).map(|()| other()));
        let objects = fixture.declaring(SIZE).objects;
        let name = object_name("a");
        let path = ObjectPath::new(&fixture.bucket, &name);
        poll_once(objects.put(path, &condition, ObjectLabels::default(), body, || Ok(String::new()))).unwrap();
        assert_eq!(fixture.audit().unwrap().len(), SIZE);
    }
}

#[test]
fn put_fails_if_its_bucket_is_replaced_during_its_body_but_the_next_succeeds() {
    let fixture = Fixture::new().declaring(SIZE);
    let replace_bucket = |()| {
        poll_once(fixture.objects.delete_bucket(&fixture.bucket)).unwrap();
        poll_once(fixture.objects.create_bucket(&fixture.bucket)).unwrap();
        Ok(Bytes::new())
    };
    let result = poll_once(fixture.upload("a", zeros(SIZE).chain(stream::iter([()]).map(replace_bucket))));
    assert!(matches!(result, Err(ObjectError::UploadAbandoned)), "{result:?}");
    fixture.put("b", &bytes(SIZE, 1)).unwrap();
    assert_eq!((fixture.release(), fixture.audit()), (0, None));
}

#[test]
fn i53_put_that_outlives_its_bucket_makes_gc_visit_it_again() {
    let fixture = Fixture::new().declaring(SIZE);
    let body = stream::iter([()]).map(|()| {
        poll_once(fixture.objects.delete_bucket(&fixture.bucket)).unwrap();
        poll_once(fixture.objects.collect_deleted_buckets()).unwrap();
        assert_eq!(poll_once(fixture.objects.gc_buckets()).0.len(), 0);
        Ok(bytes(SIZE, 1))
    });
    assert!(matches!(poll_once(fixture.upload("a", body)), Err(ObjectError::UploadAbandoned)));
    for buckets in [1, 0] {
        poll_once(fixture.objects.collect_deleted_buckets()).unwrap();
        assert_eq!(poll_once(fixture.objects.gc_buckets()).0.len(), buckets);
        assert_eq!((fixture.release(), fixture.collect_all()), (0, 0));
    }
}

#[test]
fn slow_put_keeps_its_shared_upload_from_being_abandoned() {
    let fixture = Fixture::new().declaring(4 * CHUNK_BYTES);
    let body = stream::iter(0..4).map(|_| {
        fixture.release();
        fixture.chunks_after(IDLE_WRITER_MS / 2);
        Ok(Bytes::from(vec![0; CHUNK_BYTES]))
    });
    poll_once(fixture.upload("a", body)).unwrap();
    assert_eq!((fixture.shared_uploads(), fixture.release()), (1, 0));
    assert_eq!(fixture.audit().unwrap().len(), 4 * CHUNK_BYTES);
}

#[test]
fn shared_upload_is_not_listed_or_counted_as_aborted_or_named_as_a_lost_object() {
    let fixture = Fixture::new().declaring(SIZE);
    fixture.put("a", &bytes(SIZE, 1)).unwrap();
    let options = UploadListOptions { limit: 10, ..UploadListOptions::default() };
    assert_eq!(poll_once(fixture.objects.list_uploads(&fixture.bucket, options)).unwrap().entries, []);
    assert_eq!(poll_once(fixture.objects.uploads(&fixture.bucket)).unwrap(), []);
    let live = fixture.memory.live_addresses();
    let shared = live.iter().find(|address| upload::is_shared_upload_key(address.sort())).unwrap();
    let chunk = live.iter().find(|address| address.table().as_str() == CHUNKS).unwrap();
    let affected = poll_once(fixture.objects.affected_objects(&[chunk.clone()].into()));
    assert_eq!((affected.get(chunk).unwrap().name.as_str(), affected.get(shared)), ("a", None));
    assert_eq!(affected.errors, [""; 0]);
    fixture.memory.advance(IDLE_WRITER_MS);
    assert_eq!((fixture.collect_garbage().abandoned, fixture.shared_uploads()), (0, 0));
}
