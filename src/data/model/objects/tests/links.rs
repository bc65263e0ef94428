//! The time that operations take on long and thin links.

use std::time::Duration;

use futures_util::future::{join, join3};

use super::memory::Link;
use super::*;
use crate::item_store::ItemStore as _;

const ROUND_TRIP_MS: u64 = 80;

impl Fixture {
    pub(super) fn with_link(chunk_ms: u64) -> Self {
        let fixture = Self::new();
        fixture.memory.set_link(Some(Link { round_trip_ms: ROUND_TRIP_MS, chunk_ms, free_at: 0, queued_ms_max: 0 }));
        fixture
    }

    pub(super) fn round_trips<T>(&self, work: impl Future<Output = TestResult<T>>) -> u64 {
        self.memory.time(async { drop(work.await.unwrap()) }).div_ceil(ROUND_TRIP_MS)
    }

    /// Like [`Self::round_trips`], for a fixture that has no link before and after `work`.
    pub(super) fn linked_round_trips<T>(&self, work: impl Future<Output = TestResult<T>>) -> u64 {
        self.memory.set_link(Self::with_link(0).memory.set_link(None));
        let round_trips = self.round_trips(work);
        self.memory.set_link(None);
        round_trips
    }

    pub(super) async fn upload(&self, name: &str, content: impl ByteSource) -> TestResult<ObjectInfo> {
        let name = object_name(name);
        self.objects
            .put(ObjectPath::new(&self.bucket, &name), ALWAYS, ObjectLabels::default(), content, || Ok(String::new()))
            .await
    }
}

pub(super) fn zeros(size: usize) -> impl ByteSource {
    stream::iter([Ok(Bytes::from(vec![0; size]))])
}

#[test]
fn operations_take_few_round_trips_in_sequence() {
    for (size, create, replace) in [(1 << 10, 4, 4), (64 << 10, 7, 6), (4 << 20, 8, 7)] {
        let fixture = Fixture::with_link(0);
        assert_eq!([(); 2].map(|()| fixture.round_trips(fixture.upload("a", zeros(size)))), [create, replace]);
        let get = async {
            let object = fixture.objects.open(ObjectPath::new(&fixture.bucket, &object_name("a"))).await?;
            object.read(0..u64::MAX).try_collect::<Vec<_>>().await
        };
        assert_eq!(fixture.round_trips(get), 1);
    }
}

#[test]
fn parts_and_completions_take_few_round_trips_in_sequence() {
    let fixture = Fixture::with_link(0);
    let link = fixture.memory.set_link(None);
    let id = fixture.upload_one_part();
    fixture.memory.set_link(link);
    assert_eq!(fixture.round_trips(fixture.put_part(id, 1, zeros(64 << 10), "")), 5);
    assert_eq!(fixture.round_trips(fixture.complete(id, ALWAYS)), 8);
}

#[test]
fn gc_deletes_the_omitted_and_the_replaced_parts_concurrently() {
    let fixture = Fixture::new();
    let id = poll_once(fixture.create_upload());
    for number in 1..=160 {
        poll_once(fixture.put_part(id, number, zeros(1), "")).unwrap();
    }
    poll_once(fixture.complete(id, ALWAYS)).unwrap();
    for chunks in [1, 0] {
        fixture.memory.advance(READERS_MS);
        let round_trips = fixture.linked_round_trips(fixture.objects.collect_garbage(&fixture.bucket));
        assert!(round_trips < 140, "{round_trips}");
        assert_eq!(fixture.memory.count(CHUNKS), chunks);
        fixture.delete().unwrap();
    }
    assert_eq!(fixture.memory.count("quorate.object-parts.cas"), 0);
}

#[test]
fn gc_handles_idle_uploads_and_deleted_buckets_concurrently() {
    let fixture = Fixture::new();
    for number in 0..80 {
        poll_once(fixture.create_upload());
        let bucket = BucketName::new(&format!("bucket-{number}")).unwrap();
        poll_once(fixture.objects.create_bucket(&bucket)).unwrap();
        poll_once(fixture.objects.delete_bucket(&bucket)).unwrap();
    }
    fixture.memory.advance(IDLE_MULTIPART_MS);
    let uploads = fixture.linked_round_trips(fixture.objects.collect_garbage(&fixture.bucket));
    let buckets = fixture.linked_round_trips(fixture.objects.collect_deleted_buckets());
    assert!(uploads < 80 && buckets < 120, "{uploads} {buckets}");
    assert_eq!(poll_once(fixture.objects.uploads(&fixture.bucket)).unwrap(), []);
    assert_eq!(poll_once(fixture.objects.gc_buckets()).0.len(), 1);
}

#[test]
fn measurement_and_search_for_lost_chunks_read_the_parts_of_uploads_concurrently() {
    let fixture = Fixture::new();
    for _ in 0..160 {
        let id = poll_once(fixture.create_upload());
        poll_once(fixture.put_part(id, 1, zeros(1_000), "")).unwrap();
    }
    fixture.memory.set_disputed(false);
    let mut pass = usage::UsagePass::new(fixture.memory.instant(), true);
    let measurement = fixture.linked_round_trips(async {
        while !pass.advance(&fixture.objects, &fixture.bucket).await? {}
        Ok(())
    });
    assert_eq!(pass.quota_bytes, 160 * 1_000);
    let chunks = fixture.memory.live_addresses().into_iter().filter(|address| address.table().as_str() == CHUNKS);
    let lost: BTreeSet<_> = chunks.collect();
    let search = fixture.linked_round_trips(async {
        let affected = fixture.objects.affected_objects(&lost).await;
        assert_eq!(lost.iter().filter_map(|chunk| affected.get(chunk)).count(), 160);
        Ok(())
    });
    assert!(measurement < 80 && search < 40, "{measurement} {search}");
}

/// With four chunks per upload, the queue would be 13 seconds long.
#[test]
fn uploads_share_a_link_of_20_megabits_and_small_or_idle_ones_do_not_interfere() {
    const CHUNK_MS: u64 = 420;
    let fixture = Fixture::with_link(CHUNK_MS);
    let names = ["a", "b", "c", "d", "e", "f", "g", "h"];
    let large = join_all(names.map(|name| fixture.upload(name, zeros(4 * CHUNK_BYTES))));
    let small = async {
        fixture.memory.sleep(Duration::from_secs(3)).await;
        let start = fixture.memory.instant();
        fixture.upload("small", zeros(64 << 10)).await.unwrap();
        assert_eq!(fixture.memory.instant().since(start), Duration::from_millis(7 * ROUND_TRIP_MS));
    };
    let idle = || fixture.upload("idle", zeros(CHUNK_BYTES + 1).chain(stream::pending()));
    let millis = fixture.memory.time(async {
        tokio::select! {
            biased;
            _ = join3(idle(), idle(), idle()) => unreachable!("the bodies never end"),
            (stored, ()) = join(large, small) => assert!(stored.iter().all(Result::is_ok)),
        }
    });
    let link = fixture.memory.set_link(None).unwrap();
    assert!(link.queued_ms_max <= 4 * CHUNK_MS && millis < 38 * CHUNK_MS, "{} {millis}", link.queued_ms_max);
}

#[test]
fn put_that_finishes_during_the_body_of_another_does_not_supersede_it() {
    let fixture = Fixture::new();
    let rest =
        stream::iter([()]).map(|()| fixture.put("a", &bytes(9, 1)).map(|_| Bytes::new()).map_err(io::Error::other));
    poll_once(fixture.upload("a", zeros(2 * CHUNK_BYTES).chain(rest))).unwrap();
    assert_eq!(fixture.get("a").unwrap().len(), 2 * CHUNK_BYTES);
}
