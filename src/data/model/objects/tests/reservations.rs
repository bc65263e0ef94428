//! Slow puts that announce their version ID, with other requests between the announcement and the commit.

use std::future::ready;
use std::sync::OnceLock;

use tokio::sync::oneshot;

use super::races::SIZE;
use super::*;
use crate::item_store::Attempt;

impl Fixture {
    /// Puts `size` bytes with the seed 7, which arrive only after `meanwhile` has run.
    fn put_slowly(
        &self,
        condition: &ObjectCondition,
        size: usize,
        meanwhile: impl FnOnce(),
    ) -> (Announcement, TestResult<ObjectInfo>) {
        let (sender, receiver) = oneshot::channel();
        let body = receiver.map(|content| Ok(content.unwrap())).into_stream();
        let announced = OnceLock::new();
        let early = EarlyResponse { is_slow: ready(()), begin: |announcement| announced.set(announcement).unwrap() };
        let name = object_name("a");
        let labels = ObjectLabels::default();
        let etag = || Ok("7".to_owned());
        let mut put = Box::pin(self.objects.put_announcing(
            ObjectPath::new(&self.bucket, &name),
            condition,
            labels,
            body,
            etag,
            early,
        ));
        assert!((&mut put).now_or_never().is_none());
        let announcement = *announced.get().unwrap();
        meanwhile();
        sender.send(bytes(size, 7)).unwrap();
        (announcement, poll_once(put))
    }

    fn modified(&self, id: VersionId) -> quorate_protocol::types::WallTime {
        let version = poll_once(self.objects.read_version(ObjectPath::new(&self.bucket, &object_name("a")), Some(id)));
        version.unwrap().unwrap().write_time().wall_time()
    }
}

#[test]
fn i46_slow_put_has_the_announced_id_and_a_put_in_between_stays_current() {
    for (size, has_null, is_overtaken) in [(9, false, false), (9, true, true), (SIZE, true, false), (SIZE, false, true)]
    {
        let fixture = Fixture::new();
        let mut expected = Vec::new();
        if has_null {
            fixture.put("a", &bytes(SIZE, 1)).unwrap();
            expected.push((VersionId::NULL, Some(bytes(SIZE, 1))));
        }
        fixture.enable();
        let mut newer = None;
        let (announced, stored) = fixture.put_slowly(ALWAYS, size, || {
            assert!(fixture.contents() == expected, "the reservation has changed the versions");
            fixture.memory.advance(5_000);
            newer = is_overtaken.then(|| fixture.add(SIZE, 2));
        });
        let stored = stored.unwrap();
        let id = announced.version.unwrap();
        assert_eq!((stored.version, stored.modified), (Some(id), fixture.modified(id)));
        expected.push((id, Some(bytes(size, 7))));
        expected.extend(newer.map(|id| (id, Some(bytes(SIZE, 2)))));
        expected.reverse();
        fixture.collect_all();
        assert!(fixture.contents() == expected, "{size} {has_null} {is_overtaken}");
        fixture.purge();
    }
}

#[test]
fn slow_put_into_an_unversioned_bucket_announces_no_id() {
    let fixture = Fixture::new();
    let (announced, stored) = fixture.put_slowly(ALWAYS, SIZE, || {});
    assert_eq!((announced.version, stored.unwrap().version), (None, None));
    assert!(fixture.get("a").unwrap() == bytes(SIZE, 7));
}

#[test]
fn slow_put_is_not_stored_below_a_newer_version_if_either_has_a_condition() {
    let present = ObjectCondition::Present;
    for (own, other) in [
        (present.clone(), Some(ObjectCondition::None)),
        (ObjectCondition::None, Some(present)),
        (ObjectCondition::None, None),
    ] {
        let fixture = Fixture::versioned();
        fixture.add(9, 1);
        let (_, stored) = fixture.put_slowly(&own, SIZE, || match other {
            Some(condition) => drop(poll_once(fixture.put_if(condition, 9, 2)).unwrap()),
            None => assert_ne!(poll_once(fixture.add_marker()), VersionId::NULL),
        });
        assert!(matches!(stored, Err(ObjectError::Contended)), "{stored:?}");
        assert_eq!((fixture.ids().len(), fixture.collect_all()), (2, 0));
    }
}

#[test]
fn retry_of_a_slow_put_reports_its_id_or_none() {
    for is_overtaken in [false, true] {
        let fixture = Fixture::versioned();
        let overtake = || assert!(!is_overtaken || fixture.add(9, 1) > VersionId::NULL);
        let (first, stored) = fixture.attempt("copy", Attempt::First).put_slowly(ALWAYS, SIZE, overtake);
        assert_eq!(stored.unwrap().version, first.version);
        fixture.add(9, 2);
        let before = fixture.contents();
        let (retry, stored) = fixture.attempt("copy", Attempt::Repeat).put_slowly(ALWAYS, SIZE, || {});
        let version = first.version.filter(|_| !is_overtaken);
        assert_eq!((retry, stored.unwrap().version), (Announcement { version, is_stored: true }, version));
        assert!(fixture.collect_all() == 1 && fixture.contents() == before);
    }
}

#[test]
fn slow_put_fails_if_another_attempt_commits_after_its_announcement() {
    let fixture = Fixture::versioned();
    let mut id = VersionId::NULL;
    let first = || id = fixture.attempt("copy", Attempt::First).add(SIZE, 7);
    let (_, stored) = fixture.attempt("copy", Attempt::Repeat).put_slowly(ALWAYS, SIZE, first);
    assert!(matches!(stored, Err(ObjectError::OtherVersion(_))), "{stored:?}");
    assert_eq!((fixture.ids(), fixture.collect_all()), (vec![id], 1));
}

/// The writer does not learn that its commit was applied, so object GC must find the version of its upload.
#[test]
fn gc_keeps_the_chunks_of_a_version_below_the_one_that_its_upload_has_seen() {
    let fixture = Fixture::versioned();
    let (announced, stored) = fixture.put_slowly(ALWAYS, SIZE, || {
        fixture.add(9, 1);
        fixture.memory.delay_next_manifest();
    });
    stored.unwrap_err();
    fixture.memory.deliver_delayed();
    fixture.add(9, 2);
    assert_eq!(fixture.collect_all(), 1);
    assert!(fixture.contents().last() == Some(&(announced.version.unwrap(), Some(bytes(SIZE, 7)))));
}
