//! Versioned buckets: every change stalled at every step, object GC, retries, lifecycle rules and listings.

use std::cell::RefCell;
use std::collections::BTreeMap;

use quorate_protocol::types::{Hlc, OBJECTS_TABLE, VERSIONS_TABLE};

use super::links::zeros;
use super::races::{REQUESTS_MAX, SIZE, schedules};
use super::tags::largest_tags;
use super::undecodable::{MALFORMED, NEWER, overwrite};
use super::*;
use crate::item_store::{Attempt, ItemStore as _};
use crate::objects::versions::rows::row_address;

/// The content of a version, or `None` for a marker.
pub(super) type Content = Option<Bytes>;

impl Fixture {
    pub(super) fn versioned() -> Self {
        let fixture = Self::new();
        fixture.enable();
        fixture
    }

    pub(super) fn enable(&self) {
        poll_once(self.objects.enable_versioning(&self.bucket)).unwrap();
    }

    /// Returns a view of the same store whose writers do not take turns with those of this one.
    pub(super) fn other_node(&self) -> Self {
        let memory = self.memory.with_new_session();
        Self { objects: ObjectStore::new(memory.clone()), memory, bucket: self.bucket.clone() }
    }

    pub(super) fn add(&self, size: usize, seed: usize) -> VersionId {
        poll_once(self.put_if(ObjectCondition::None, size, seed)).unwrap().version.unwrap()
    }

    pub(super) async fn add_marker(&self) -> VersionId {
        match self.objects.delete(ObjectPath::new(&self.bucket, &object_name("a")), ALWAYS).await.unwrap() {
            Deletion::Marker(id) => id,
            other => panic!("the delete has added no marker: {other:?}"),
        }
    }

    pub(super) async fn destroy(&self, id: VersionId) -> TestResult<Deletion> {
        self.objects.delete_version(ObjectPath::new(&self.bucket, &object_name("a")), id, ALWAYS).await
    }

    async fn open_id(&self, id: VersionId) -> TestResult<Object<MemoryStore>> {
        self.objects.open_version(ObjectPath::new(&self.bucket, &object_name("a")), Some(id)).await
    }

    async fn page(&self, limit: usize) -> VersionListing {
        let options = ListOptions { limit, ..ListOptions::default() };
        self.objects.list_versions(&self.bucket, &options, None).await.unwrap()
    }

    /// Returns the IDs of all versions in the bucket, from the newest to the oldest.
    pub(super) fn ids(&self) -> Vec<VersionId> {
        poll_once(self.page(usize::MAX)).versions.iter().map(|version| version.id).collect()
    }

    /// Lists the versions of the object `a`, and reads each by its ID.
    pub(super) fn contents(&self) -> Vec<(VersionId, Content)> {
        let content = |id| match poll_once(self.open_id(id)) {
            Err(ObjectError::DeleteMarker { .. }) => None,
            opened => Some(read(opened.unwrap(), 0..u64::MAX).unwrap().into()),
        };
        self.ids().into_iter().map(|id| (id, content(id))).collect()
    }

    /// Deletes every version by its ID, and checks that nothing remains after object GC.
    pub(super) fn purge(&self) {
        for id in self.ids() {
            assert_ne!(poll_once(self.destroy(id)).unwrap(), Deletion::Absent);
        }
        self.collect_all();
        let tables = [OBJECTS_TABLE, VERSIONS_TABLE, CHUNKS, "quorate.object-parts.cas", "quorate.object-garbage"];
        assert_eq!(tables.map(|table| self.memory.count(table)), [0; 5]);
    }
}

/// Regression test: the response lacked `x-amz-delete-marker`, although the client had sent only one attempt.
#[test]
fn delete_of_a_marker_reports_it_although_the_node_repeats_its_write() {
    let fixture = Fixture::versioned();
    let version = fixture.add(9, 1);
    let marker = poll_once(fixture.add_marker());
    // This delete leaves the head settled, so that the next update is the commit.
    poll_once(fixture.destroy(version)).unwrap();
    fixture.memory.repeat_next_update();
    let request = fixture.attempt("request", Attempt::First);
    assert_eq!(poll_once(request.destroy(marker)).unwrap(), Deletion::Marker(marker));
    assert_eq!(fixture.ids(), []);
}

#[test]
fn overwrites_and_deletes_keep_every_version_through_gc() {
    let fixture = Fixture::new();
    assert_eq!(poll_once(fixture.put_if(ObjectCondition::None, SIZE, 1)).unwrap().version, None);
    fixture.enable();
    let multipart = poll_once(fixture.complete(fixture.upload_one_part(), ALWAYS)).unwrap().version.unwrap();
    let inline = fixture.add(9, 2);
    let chunked = fixture.add(SIZE, 3);
    let marker = poll_once(fixture.add_marker());
    assert_eq!(fixture.collect_all(), 3);
    let expected = [
        (marker, None),
        (chunked, Some(bytes(SIZE, 3))),
        (inline, Some(bytes(9, 2))),
        (multipart, Some(bytes(9, 9))),
        (VersionId::NULL, Some(bytes(SIZE, 1))),
    ];
    assert!(fixture.contents() == expected);
    assert!(matches!(fixture.get("a"), Err(ObjectError::DeleteMarker { id, .. }) if id == marker));
    assert!(matches!(poll_once(fixture.objects.delete_bucket(&fixture.bucket)), Err(ObjectError::BucketNotEmpty(_))));

    assert_eq!(poll_once(fixture.destroy(marker)).unwrap(), Deletion::Marker(marker));
    assert!(fixture.get("a").unwrap() == bytes(SIZE, 3));
    assert!(matches!(poll_once(fixture.open_id(marker)), Err(ObjectError::NoSuchVersion(..))));
    fixture.purge();
    poll_once(fixture.objects.delete_bucket(&fixture.bucket)).unwrap();
}

#[derive(Debug, Clone, Copy)]
enum Request {
    Put,
    AddMarker,
    /// Deletes the initial version with this index, where 0 is the oldest.
    Destroy(usize),
    /// Deletes the other initial versions in one batch.
    DestroyAllBut(usize),
    /// Tags the initial version with this index.
    Tag(usize),
    Collect,
}

/// An object with three initial versions, and the versions that the finished requests have left.
struct History {
    initial: [VersionId; 3],
    versions: RefCell<BTreeMap<VersionId, Content>>,
}

impl History {
    fn new(fixture: &Fixture) -> Self {
        let initial = [0, 1, 2].map(|seed| fixture.add(SIZE, seed));
        let versions = initial.into_iter().zip((0..).map(|seed| Some(bytes(SIZE, seed))));
        Self { initial, versions: versions.collect::<BTreeMap<_, _>>().into() }
    }

    async fn run(&self, node: &Fixture, request: Request, seed: usize) {
        match request {
            Request::Put => match node.put_if(ObjectCondition::None, SIZE, seed).await {
                // Object GC has come first.
                Err(ObjectError::UploadAbandoned) => {}
                put => drop(self.versions.borrow_mut().insert(put.unwrap().version.unwrap(), Some(bytes(SIZE, seed)))),
            },
            Request::AddMarker => {
                let id = node.add_marker().await;
                self.versions.borrow_mut().insert(id, None);
            }
            Request::Destroy(index) => {
                node.destroy(self.initial[index]).await.unwrap();
                self.versions.borrow_mut().remove(&self.initial[index]);
            }
            Request::DestroyAllBut(index) => {
                let mut ids = self.initial.to_vec();
                ids.remove(index);
                node.destroy_all(&ids, None).await.unwrap();
                self.versions.borrow_mut().retain(|id, _| !ids.contains(id));
            }
            Request::Tag(index) => {
                let tags = BTreeMap::from([("seed".to_owned(), seed.to_string())]);
                let id = self.initial[index];
                let tagged =
                    node.objects.set_tags(ObjectPath::new(&node.bucket, &object_name("a")), Some(id), tags).await;
                assert!(matches!(tagged, Ok(_) | Err(ObjectError::NoSuchVersion(..))), "{tagged:?}");
            }
            Request::Collect => {
                // The second pass abandons a stalled put.
                node.memory.advance(IDLE_WRITER_MS / 2);
                node.objects.collect_garbage(&node.bucket).await.unwrap();
            }
        }
    }

    fn newest_first(&self) -> Vec<(VersionId, Content)> {
        self.versions.borrow().clone().into_iter().rev().collect()
    }
}

const REQUESTS: [Request; 10] = [
    Request::Put,
    Request::AddMarker,
    Request::Destroy(0),
    Request::Destroy(1),
    Request::Destroy(2),
    Request::DestroyAllBut(0),
    Request::DestroyAllBut(2),
    Request::Tag(0),
    Request::Tag(2),
    Request::Collect,
];

/// Returns every sequence of two requests.
fn pairs() -> impl Iterator<Item = [Request; 2]> {
    REQUESTS.into_iter().flat_map(|first| REQUESTS.map(|second| [first, second]))
}

#[test]
#[ignore = "check"]
fn change_stalled_at_any_step_loses_and_revives_no_version() {
    for (stalled, others) in REQUESTS.into_iter().flat_map(|stalled| pairs().map(move |others| (stalled, others))) {
        for requests in 0..=REQUESTS_MAX {
            let fixture = Fixture::versioned();
            let other = fixture.other_node();
            let history = History::new(&fixture);
            fixture.stall(history.run(&fixture, stalled, 3), requests, || {
                for (request, seed) in others.into_iter().zip(4..) {
                    poll_once(history.run(&other, request, seed));
                }
            });
            let chunks = history.newest_first().iter().filter(|(_, content)| content.is_some()).count();
            assert_eq!(fixture.collect_all(), chunks, "{stalled:?} at {requests}, {others:?}");
            assert!(fixture.contents() == history.newest_first(), "{stalled:?} at {requests}, {others:?}");
            fixture.purge();
        }
    }
}

#[test]
fn stalled_listing_has_each_lasting_version_once() {
    for (requests, others) in (1..4).flat_map(|requests| pairs().map(move |others| (requests, others))) {
        let fixture = Fixture::versioned();
        let history = History::new(&fixture);
        let page = fixture.stall(fixture.page(9), requests, || {
            for (request, seed) in others.into_iter().zip(4..) {
                poll_once(history.run(&fixture, request, seed));
            }
        });
        let listed: Vec<_> = page.versions.iter().map(|version| version.id).collect();
        assert!(listed.is_sorted_by(|newer, older| newer > older), "{requests} {others:?}");
        let mut lasting = history.initial.into_iter().filter(|id| history.versions.borrow().contains_key(id));
        assert!(lasting.all(|id| listed.contains(&id)), "{requests} {others:?}");
    }
}

#[test]
fn delete_by_id_that_dies_at_any_step_is_atomic_and_leaves_nothing() {
    for (count, requests) in (1..=3).flat_map(|count| (0..=REQUESTS_MAX).map(move |requests| (count, requests))) {
        let fixture = Fixture::versioned();
        let ids: Vec<_> = (0..count).map(|seed| fixture.add(SIZE, seed)).collect();
        let before = fixture.contents();
        fixture.memory.stall_after(Some(requests));
        fixture.destroy(ids[count - 1]).now_or_never();
        fixture.memory.stall_after(None);
        let chunks = fixture.collect_all();
        let after = fixture.contents();
        assert!((after == before || after == before[1..]) && chunks == after.len(), "{count} {requests}");
        for id in fixture.ids() {
            poll_once(fixture.destroy(id)).unwrap();
        }
        poll_once(fixture.objects.delete_bucket(&fixture.bucket)).unwrap();
        assert_eq!([OBJECTS_TABLE, VERSIONS_TABLE].map(|table| fixture.memory.count(table)), [0, 0]);
    }
}

#[test]
fn i51_enabling_waits_unless_the_bucket_is_empty() {
    let fixture = Fixture::new();
    let time_to_enable = || {
        let start = fixture.memory.instant();
        fixture.enable();
        fixture.memory.instant().since(start).as_secs()
    };
    assert_eq!(time_to_enable(), 0);
    poll_once(fixture.put_if(ObjectCondition::None, 9, 0)).unwrap();
    assert_eq!(time_to_enable(), 7);
}

/// An overwrite stalls before each of its requests in turn, for as long as it takes to enable versioning or not.
#[test]
fn i51_stalled_overwrite_succeeds_and_keeps_the_old_object_once_versioning_is_enabled() {
    let invocations = [None, Some(Invocation::new("key", b"id", Attempt::First))];
    for (invocation, enables) in invocations.into_iter().flat_map(|id| [(id, false), (id, true)]) {
        for requests in 0..8 {
            let fixture = Fixture::new();
            poll_once(fixture.put_if(ObjectCondition::None, 9, 0)).unwrap();
            let mut writer = fixture.other_node();
            writer.objects = writer.objects.with_invocation(invocation);
            let mut put = Box::pin(writer.put_if(ObjectCondition::None, 9, 1));
            fixture.memory.stall_after(Some(requests));
            if put.as_mut().now_or_never().is_some() {
                break;
            }
            fixture.memory.stall_after(None);
            if enables {
                fixture.enable();
            } else {
                fixture.memory.advance(7_000);
            }
            let old = fixture.contents();
            poll_once(put).unwrap();
            let new = fixture.contents();
            assert_eq!(new[0].1, Some(bytes(9, 1)));
            assert!(if enables { new.ends_with(&old) } else { new.len() == 1 }, "{requests}: {old:?} and {new:?}");
        }
    }
}

#[test]
fn racing_writers_of_several_nodes_each_get_a_version() {
    let fixture = Fixture::with_link(0);
    fixture.round_trips(fixture.objects.enable_versioning(&fixture.bucket));
    let nodes = [(); 3].map(|()| fixture.other_node());
    let mut expected = Vec::new();
    fixture.memory.time(async {
        let puts = (0..24).map(|seed| nodes[seed % 3].put_if(ObjectCondition::None, 9, seed));
        let stored = join_all(puts).await.into_iter().zip(0..);
        expected.extend(stored.map(|(put, seed)| (put.unwrap().version.unwrap(), Some(bytes(9, seed)))));
    });
    fixture.memory.set_link(None);
    expected.sort_by(|one, other| other.cmp(one));
    assert_eq!(fixture.contents(), expected);
}

#[test]
fn attempts_of_one_request_add_one_version_and_return_its_id() {
    for (size, requests) in schedules() {
        let fixture = Fixture::versioned();
        let old = fixture.add(size, 1);
        let first = fixture.attempt("request", Attempt::First);
        let retry = fixture.other_node().attempt("request", Attempt::Repeat);
        let mut ids = vec![old];
        let late = fixture.stall(first.put_if(ObjectCondition::None, size, 2), requests, || {
            ids.push(retry.add(size, 2));
            ids.push(poll_once(fixture.other_node().add_marker()));
        });
        assert_eq!(late.unwrap().version, Some(ids[1]), "{size} {requests}");
        assert_eq!(fixture.collect_all(), 2 * (size / SIZE));
        assert!(fixture.ids().iter().rev().eq(&ids), "{size} {requests}");
    }
}

/// Regression test: the third attempt reported that the absent object exists.
#[test]
fn delete_if_absent_that_is_retried_across_the_enabling_does_not_fail_its_condition() {
    let fixture = Fixture::new();
    let retry = fixture.attempt("request", Attempt::Repeat);
    let delete =
        || poll_once(retry.objects.delete(ObjectPath::new(&retry.bucket, &object_name("a")), &ObjectCondition::Absent));
    assert_eq!(delete().unwrap(), Deletion::Absent);
    fixture.enable();
    assert!(matches!(delete(), Err(ObjectError::Contended)));
}

/// The first completion applies without a reply, so it leaves its upload record.
#[test]
fn repeated_completion_never_gives_two_versions_the_same_chunks() {
    for puts in 0..3 {
        let fixture = Fixture::versioned();
        let upload = fixture.upload_one_part();
        fixture.memory.delay_next_manifest();
        poll_once(fixture.complete(upload, ALWAYS)).unwrap_err();
        fixture.memory.deliver_delayed();
        let completed = fixture.ids()[0];
        for seed in 0..puts {
            fixture.add(9, seed);
        }
        assert_eq!(poll_once(fixture.complete(upload, ALWAYS)).unwrap().version, Some(completed));
        assert_eq!((fixture.collect_all(), fixture.ids().len()), (1, 1 + puts));
        fixture.purge();
    }
}

#[test]
fn put_whose_body_outlasts_the_enabling_keeps_the_null_version() {
    for size in [9, SIZE] {
        let fixture = Fixture::new();
        fixture.put("a", &bytes(size, 1)).unwrap();
        let enable = stream::iter([()]).map(|()| fixture.enable()).map(|()| Ok(Bytes::new()));
        let id = poll_once(fixture.upload("a", zeros(size).chain(enable))).unwrap().version.unwrap();
        fixture.collect_all();
        assert!(fixture.contents() == [(id, Some(vec![0; size].into())), (VersionId::NULL, Some(bytes(size, 1)))]);
    }
}

#[test]
fn enabling_keeps_the_configuration_and_a_new_bucket_starts_without_versions() {
    let fixture = Fixture::new();
    fixture.set_rules(&[noncurrent_rule(1, None)]);
    fixture.memory.advance(1);
    fixture.enable();
    assert_eq!(fixture.config().lifecycle.len(), 1);
    fixture.recreate();
    assert_eq!(poll_once(fixture.objects.versioning(&fixture.bucket)).unwrap(), Versioning::Disabled);
}

#[test]
fn delete_of_null_leaves_the_name_of_an_unversioned_bucket_unversioned() {
    for requests in 0..=REQUESTS_MAX {
        let fixture = Fixture::new();
        let other = fixture.other_node();
        fixture.put("a", &bytes(SIZE, 1)).unwrap();
        let put = || assert_eq!(other.put("a", &bytes(SIZE, 2)).unwrap().version, None);
        fixture.stall(fixture.destroy(VersionId::NULL), requests, put).unwrap();
        fixture.purge();
    }
}

#[test]
fn delete_by_id_succeeds_despite_a_writer_that_never_pauses() {
    let fixture = Fixture::with_link(0);
    let link = fixture.memory.set_link(None);
    fixture.enable();
    let ids = [0, 1, 2].map(|seed| fixture.add(SIZE, seed));
    let writer = fixture.other_node();
    fixture.memory.set_link(link);
    let puts = async {
        loop {
            writer.put_if(ObjectCondition::None, 9, 3).await.unwrap();
        }
    };
    let round_trips = fixture.round_trips(async {
        tokio::select! {
            biased;
            deleted = puts => deleted,
            deleted = fixture.destroy(ids[0]) => deleted,
        }
    });
    assert!(round_trips < 30, "{round_trips}");
}

#[test]
fn uploads_that_add_no_version_cause_no_search_of_older_ones() {
    let fixture = Fixture::versioned();
    for seed in 0..100 {
        fixture.add(1_000, seed);
    }
    let before = fixture.memory.range_bytes();
    let upload = fixture.upload_one_part();
    poll_once(fixture.complete(upload, &ObjectCondition::Absent)).unwrap_err();
    fixture.abort(upload).unwrap();
    assert!(fixture.upload("a", torn(stream::pending())).now_or_never().is_none());
    for attempt in [Attempt::First, Attempt::Repeat] {
        fixture.attempt("request", attempt).add(SIZE, 0);
    }
    assert_eq!(fixture.collect_all(), 1);
    assert!(fixture.memory.range_bytes() - before < 50_000);
}

#[test]
fn omitted_part_is_collected_if_the_completion_dies_after_its_commit() {
    let fixture = Fixture::versioned();
    let upload = fixture.upload_one_part();
    poll_once(fixture.put_part(upload, 2, source(&bytes(9, 1)), "")).unwrap();
    fixture.memory.delay_next_manifest();
    poll_once(fixture.complete(upload, ALWAYS)).unwrap_err();
    fixture.memory.deliver_delayed();
    for seed in 0..2 {
        fixture.add(9, seed);
    }
    assert_eq!(fixture.collect_all(), 1);
}

#[test]
fn listing_passes_no_deleted_versions_beyond_its_prefix() {
    let fixture = Fixture::versioned();
    for seed in 0..9 {
        fixture.add(9, seed);
    }
    fixture.purge();
    fixture.put("0", &bytes(9, 1)).unwrap();
    let before = fixture.memory.tombstones_scanned();
    let options = ListOptions { prefix: "0".into(), limit: 9, ..ListOptions::default() };
    assert_eq!(poll_once(fixture.objects.list_versions(&fixture.bucket, &options, None)).unwrap().versions.len(), 1);
    assert_eq!(fixture.memory.tombstones_scanned(), before);
}

/// Regression test: the continuation token of a public listing had the name of a deleted object.
#[test]
fn page_that_ends_among_markers_can_withhold_their_names() {
    let fixture = Fixture::versioned();
    fixture.memory.limit_pages(1);
    fixture.put("a", &bytes(1, 0)).unwrap();
    for number in 0..20 {
        poll_once(
            fixture.objects.delete(ObjectPath::new(&fixture.bucket, &object_name(&format!("secret{number}"))), ALWAYS),
        )
        .unwrap();
    }
    for (after, expected) in [("", Some("a")), ("a", None)] {
        let options = ListOptions { after: after.into(), limit: 9, ..ListOptions::default() };
        let page = fixture.stall(fixture.objects.list(&fixture.bucket, &options), 6, || fixture.memory.advance(20_000));
        let page = page.unwrap();
        assert!(page.next.as_ref().unwrap().starts_with("secret"));
        assert_eq!(page.without_deleted_name().map(|page| page.next.unwrap()).as_deref(), expected);
    }
}

#[test]
fn conditions_apply_to_the_current_version_and_a_marker_is_absent() {
    let fixture = Fixture::versioned();
    let put = |condition, seed| poll_once(fixture.put_if(condition, 9, seed));
    put(ObjectCondition::Absent, 1).unwrap();
    put(ObjectCondition::ETag("1".into()), 2).unwrap();
    assert!(matches!(put(ObjectCondition::ETag("1".into()), 3), Err(ObjectError::ConditionFailed(_))));
    poll_once(fixture.add_marker());
    assert!(matches!(put(ObjectCondition::ETag("2".into()), 3), Err(ObjectError::NoSuchObject(..))));
    put(ObjectCondition::Absent, 3).unwrap();
    assert_eq!(fixture.ids().len(), 4);
}

#[test]
fn head_holds_two_versions_with_the_largest_tags() {
    let fixture = Fixture::versioned();
    let ids = [0, 1, 2].map(|seed| fixture.add(manifest::INLINE_BYTES_MAX, seed));
    for id in ids.into_iter().rev() {
        poll_once(fixture.objects.set_tags(
            ObjectPath::new(&fixture.bucket, &object_name("a")),
            Some(id),
            largest_tags(),
        ))
        .unwrap();
    }
    fixture.add(9, 3);
    for id in ids {
        assert_eq!(poll_once(fixture.open_id(id)).unwrap().info().labels.tags, largest_tags());
    }
    fixture.purge();
}

#[test]
fn versions_are_deleted_on_a_full_disk() {
    let fixture = Fixture::versioned();
    let ids = [0, 1, 2, 3].map(|seed| fixture.add(SIZE, seed));
    fixture.set_rules(&[noncurrent_rule(1, Some(2))]);
    fixture.memory.fill_disk();
    poll_once(fixture.put_if(ObjectCondition::None, 9, 4)).unwrap_err();
    assert_eq!(fixture.expire_after(2), 1);
    assert_eq!(fixture.ids(), [ids[3], ids[2], ids[1]]);
    fixture.purge();
}

#[test]
fn unavailable_row_fails_only_the_requests_that_need_it() {
    let fixture = Fixture::versioned();
    let ids = [0, 1, 2].map(|seed| fixture.add(9, seed));
    let make_unreadable =
        |id| fixture.memory.set_unreadable(Some(row_address(ObjectPath::new(&fixture.bucket, &object_name("a")), id)));
    make_unreadable(ids[0]);
    assert!(matches!(poll_once(fixture.open_id(ids[0])), Err(ObjectError::Store(_))));
    make_unreadable(ids[1]);
    assert!(matches!(poll_once(fixture.put_if(ObjectCondition::None, 9, 3)), Err(ObjectError::Store(_))));
    assert_eq!(fixture.get("a").unwrap(), bytes(9, 2));
}

#[test]
fn undecodable_row_is_never_skipped_and_its_id_deletes_it() {
    let fixture = Fixture::versioned();
    let ids = [0, 1, 2, 3].map(|seed| fixture.add(SIZE, seed));
    overwrite(&fixture, row_address(ObjectPath::new(&fixture.bucket, &object_name("a")), ids[1]), MALFORMED);
    let page = poll_once(fixture.page(9));
    assert_eq!((page.versions.len(), page.undecodable), (3, vec!["a".to_owned()]));
    poll_once(fixture.destroy(ids[3])).unwrap();
    assert!(matches!(poll_once(fixture.destroy(ids[2])), Err(ObjectError::UndecodableVersion(id, _)) if id == ids[1]));
    assert_eq!(fixture.collect_all(), 3);
    poll_once(fixture.destroy(ids[1])).unwrap();
    poll_once(fixture.destroy(ids[2])).unwrap();
    assert!(fixture.get("a").unwrap() == bytes(SIZE, 0));
}

#[test]
fn undecodable_head_is_replaced_only_by_a_delete_of_null() {
    let fixture = Fixture::versioned();
    let ids = [0, 1, 2].map(|seed| fixture.add(SIZE, seed));
    let head = manifest_address(ObjectPath::new(&fixture.bucket, &object_name("a")));
    overwrite(&fixture, head.clone(), NEWER);
    assert!(matches!(poll_once(fixture.destroy(VersionId::NULL)), Err(ObjectError::UndecodableHead(_))));
    overwrite(&fixture, head, MALFORMED);
    assert!(matches!(poll_once(fixture.put_if(ObjectCondition::None, 9, 3)), Err(ObjectError::UndecodableHead(_))));
    poll_once(fixture.objects.delete_bucket(&fixture.bucket)).unwrap_err();
    poll_once(fixture.destroy(VersionId::NULL)).unwrap();
    assert!(fixture.contents() == [(ids[0], Some(bytes(SIZE, 0)))]);
}

#[test]
fn versions_restored_in_any_order_keep_their_ids_and_stay_below_later_ones() {
    let ids: [VersionId; 3] = ["null", "0100000000000001", "0100000000000002"].map(|id| id.parse().unwrap());
    for order in [[0, 1, 2], [2, 1, 0], [1, 2, 0], [2, 0, 1]] {
        let fixture = Fixture::versioned();
        let object = ObjectPath { bucket: &fixture.bucket, name: &object_name("a") };
        for index in order {
            let id = ids[index];
            let snapshot = restore::snapshot(SIZE, &[]);
            let content = source(&bytes(SIZE, index));
            match index {
                1 => poll_once(fixture.objects.restore_marker(object, id, ALWAYS, Hlc::from_bits(9))).unwrap(),
                _ => poll_once(fixture.objects.restore_object(object, Some(id), ALWAYS, &snapshot, content)).unwrap(),
            }
        }
        let later = fixture.add(9, 3);
        fixture.collect_all();
        let restored = [(ids[2], Some(bytes(SIZE, 2))), (ids[1], None), (ids[0], Some(bytes(SIZE, 0)))];
        assert!(fixture.contents()[0].0 == later && fixture.contents()[1..] == restored, "{order:?}");
        fixture.purge();
    }
}

#[test]
fn versioned_overwrite_takes_at_most_four_more_round_trips() {
    for size in [1 << 10, 64 << 10] {
        let [plain, versioned] = [Fixture::with_link(0), Fixture::with_link(0)];
        versioned.round_trips(versioned.objects.enable_versioning(&versioned.bucket));
        for _ in 0..4 {
            let [before, now] = [&plain, &versioned].map(|bucket| bucket.round_trips(bucket.upload("a", zeros(size))));
            assert!(now <= before + 4, "{size} bytes: {now} after {before}");
        }
        assert_eq!(
            versioned.round_trips(versioned.objects.open(ObjectPath::new(&versioned.bucket, &object_name("a")))),
            1
        );
    }
}

pub(super) fn noncurrent_rule(days: u32, newer_versions: Option<u32>) -> LifecycleRule {
    let noncurrent = Some(NoncurrentExpiration { days: Some(days), newer_versions });
    LifecycleRule { is_enabled: true, noncurrent, ..LifecycleRule::default() }
}

impl Fixture {
    /// Runs a lifecycle pass after this many days, and returns the number of deletes.
    fn expire_after(&self, days: u64) -> u64 {
        self.memory.advance(days * DAY);
        poll_once(self.pass(&mut LifecycleCursor::default())).0
    }
}

#[test]
fn version_expires_by_the_time_since_it_became_noncurrent() {
    let fixture = Fixture::versioned();
    let expiration = LifecycleRule { expiration: Some(Expiration::Days(20)), ..noncurrent_rule(3, None) };
    fixture.set_rules(&[expiration]);
    let old = fixture.add(SIZE, 0);
    assert_eq!(fixture.expire_after(10), 0);
    let new = fixture.add(SIZE, 1);
    assert_eq!((fixture.expire_after(3), fixture.ids()), (0, vec![new, old]));
    assert_eq!((fixture.expire_after(1), fixture.ids()), (1, vec![new]));
    // The expiration adds a marker. That outlasts the version, and is removed at the same age as an object.
    assert_eq!((fixture.expire_after(17), fixture.ids().len()), (1, 2));
    assert_eq!((fixture.expire_after(4), fixture.contents()[0].1.clone()), (1, None));
    assert_eq!((fixture.expire_after(17), fixture.ids()), (1, vec![]));
    fixture.purge();
}

#[test]
fn marker_expires_only_without_older_versions() {
    let fixture = Fixture::versioned();
    let markers = LifecycleRule { is_enabled: true, removes_delete_markers: Some(true), ..LifecycleRule::default() };
    let old = fixture.add(9, 0);
    poll_once(fixture.add_marker());
    fixture.set_rules(&[markers]);
    assert_eq!(fixture.expire_after(9), 0);
    poll_once(fixture.destroy(old)).unwrap();
    assert_eq!((fixture.expire_after(0), fixture.memory.count(OBJECTS_TABLE)), (1, 0));
}

#[test]
fn stalled_lifecycle_pass_spares_a_version_that_is_no_longer_due() {
    for (newer, requests) in [None, Some(1)].into_iter().flat_map(|newer| (0..REQUESTS_MAX).map(move |at| (newer, at)))
    {
        let fixture = Fixture::versioned();
        let other = fixture.other_node();
        fixture.set_rules(&[noncurrent_rule(1, newer)]);
        let ids: Vec<_> = (0..2 + usize::from(newer.is_some())).map(|seed| fixture.add(SIZE, seed)).collect();
        fixture.memory.advance(2 * DAY);
        let mut remaining = Vec::new();
        fixture.stall(fixture.pass(&mut LifecycleCursor::default()), requests, || {
            poll_once(other.destroy(ids[1])).unwrap();
            remaining = other.contents();
        });
        fixture.collect_all();
        assert!(fixture.contents() == remaining, "{newer:?} {requests}");
    }
}

#[test]
fn lifecycle_pass_finishes_an_object_that_is_put_and_tagged_all_the_time() {
    let fixture = Fixture::versioned();
    fixture.set_rules(&[noncurrent_rule(1, None)]);
    let ids: Vec<_> = (0..60).map(|seed| fixture.add(9, seed)).collect();
    fixture.memory.advance(2 * DAY);
    let mut cursor = LifecycleCursor::default();
    loop {
        poll_once(fixture.objects.lifecycle_step(&fixture.bucket, &mut cursor)).unwrap();
        if cursor.is_finished() {
            break;
        }
        fixture.add(9, 0);
        poll_once(fixture.objects.set_tags(ObjectPath::new(&fixture.bucket, &object_name("a")), None, largest_tags()))
            .unwrap();
    }
    assert_eq!(fixture.ids().last(), ids.last());
}

#[test]
fn listing_and_lifecycle_step_read_a_bounded_part_of_many_versions() {
    let fixture = Fixture::versioned();
    for seed in 0..600 {
        fixture.add(1_000, seed);
    }
    fixture.set_rules(&[noncurrent_rule(1, Some(590))]);
    let before = fixture.memory.range_bytes();
    assert_eq!(poll_once(fixture.page(10)).versions.len(), 10);
    assert!(fixture.memory.range_bytes() - before < 30_000);

    fixture.memory.advance(2 * DAY);
    let mut cursor = LifecycleCursor::default();
    loop {
        let before = fixture.memory.range_bytes();
        poll_once(fixture.objects.lifecycle_step(&fixture.bucket, &mut cursor)).unwrap();
        assert!(fixture.memory.range_bytes() - before < 400_000);
        if cursor.is_finished() {
            break;
        }
    }
    assert_eq!(fixture.ids().len(), 591);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// With the long stem, names differ on both sides of the length from which the keys of their rows are shortened.
    #[test]
    fn paged_listings_agree_with_the_changes_of_each_name(
        stem in prop_oneof![Just(String::new()), Just("x".repeat(1_013))],
        changes in prop::collection::vec(("[a/]{1,3}", 0..4_usize), 0..30),
        prefix in "[a/]{0,1}",
        delimiter in prop_oneof![Just(""), Just("/")],
        limit in 1..4_usize,
    ) {
        let fixture = Fixture::versioned();
        let Fixture { memory, objects, bucket } = &fixture;
        memory.limit_pages(2);
        // The ID of each version from the oldest on, and whether it is a marker.
        let mut names: BTreeMap<String, Vec<(VersionId, bool)>> = BTreeMap::new();
        for (name, kind) in changes {
            let name = format!("{stem}{name}");
            let path = ObjectPath { bucket, name: &object_name(&name) };
            let versions = names.entry(name.clone()).or_default();
            if kind == 0 && !versions.is_empty() {
                let (id, _) = versions.remove(versions.len() / 2);
                poll_once(objects.delete_version(path, id, ALWAYS)).unwrap();
            } else if kind > 1 {
                versions.push((fixture.put(&name, &bytes(1, 0)).unwrap().version.unwrap(), false));
            } else if let Ok(Deletion::Marker(id)) = poll_once(objects.delete(path, ALWAYS)) {
                versions.push((id, true));
            }
        }
        let prefix = format!("{stem}{prefix}");
        let mut expected_versions = BTreeSet::new();
        let mut expected_names = BTreeSet::new();
        for (name, versions) in &names {
            let Some(rest) = name.strip_prefix(&prefix) else { continue };
            let group = rest.find('/').filter(|_| delimiter == "/").map(|at| name[..=prefix.len() + at].to_owned());
            let listed = group.as_ref().unwrap_or(name);
            expected_versions.extend(versions.iter().map(|(id, _)| (listed.clone(), group.is_none().then_some(*id))));
            expected_names.extend(versions.last().filter(|(_, is_marker)| !is_marker).map(|_| listed.clone()));
        }
        let options = |after| ListOptions { prefix: prefix.clone(), delimiter: delimiter.into(), after, limit };

        let mut found = Vec::new();
        let mut next = Some((String::new(), None));
        while let Some((after, after_version)) = next {
            let page = poll_once(objects.list_versions(bucket, &options(after), after_version)).unwrap();
            prop_assert!(page.versions.len() + page.common_prefixes.len() <= limit);
            for version in page.versions {
                prop_assert_eq!(version.is_latest, names[&version.name].last().unwrap().0 == version.id);
                found.push((version.name, Some(version.id)));
            }
            found.extend(page.common_prefixes.into_iter().map(|prefix| (prefix, None)));
            next = page.next;
        }
        found.sort();
        prop_assert_eq!(found, Vec::from_iter(expected_versions));

        let mut found = Vec::new();
        let mut next = Some(String::new());
        while let Some(after) = next {
            let page = poll_once(objects.list(bucket, &options(after))).unwrap();
            found.extend(page.objects.into_iter().map(|object| object.name).chain(page.common_prefixes));
            next = page.next;
        }
        found.sort();
        prop_assert_eq!(found, Vec::from_iter(expected_names));
    }
}
