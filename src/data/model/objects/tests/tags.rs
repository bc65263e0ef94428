//! Tags, and their races with other writers and object GC.

use std::collections::BTreeMap;

use super::races::{REQUESTS_MAX, SIZE, schedules};
use super::*;

pub(super) fn largest_tags() -> BTreeMap<String, String> {
    ('\u{4e00}'..).take(10).map(|c| (c.to_string().repeat(128), c.to_string().repeat(256))).collect()
}

impl Fixture {
    fn with_object(size: usize) -> Self {
        let fixture = Self::new();
        poll_once(fixture.put_if(ObjectCondition::None, size, 1)).unwrap();
        fixture.memory.advance(1);
        fixture
    }

    async fn tag(&self, tags: BTreeMap<String, String>) -> TestResult<()> {
        self.objects.set_tags(ObjectPath::new(&self.bucket, &object_name("a")), None, tags).await.map(drop)
    }

    fn tags(&self) -> BTreeMap<String, String> {
        self.open().snapshot().labels.tags
    }
}

#[test]
fn tags_follow_the_s3_rules() {
    let fixture = Fixture::with_object(9);
    let is_valid = |key: &str, value: &str| poll_once(fixture.tag([(key.into(), value.into())].into())).is_ok();
    assert!(is_valid("aws +-=._:/@ \u{fc}7", "") && is_valid(&"\u{20000}".repeat(64), "aws:"));
    for key in ["", "aws:a", "a,b", "a\n", &"a".repeat(129), &"\u{20000}".repeat(65)] {
        assert!(!is_valid(key, ""), "{key}");
    }
    assert!(!is_valid("a", "<") && !is_valid("a", &"a".repeat(257)));
    let labels = ObjectLabels { tags: (0..11).map(|n| (n.to_string(), String::new())).collect(), ..Default::default() };
    assert_eq!(labels.validate(), Err(LabelError::Tags(TagError::TooMany(11))));
}

#[test]
fn tagging_changes_nothing_but_the_tags() {
    for size in [3_700, SIZE] {
        let fixture = Fixture::with_object(size);
        let mut expected = fixture.open().snapshot();
        for tags in [largest_tags(), BTreeMap::new()] {
            poll_once(fixture.tag(tags.clone())).unwrap();
            expected.labels.tags = tags;
            assert_eq!(fixture.collect_all(), size / SIZE);
            assert!(fixture.open().snapshot() == expected && fixture.get("a").unwrap() == bytes(size, 1));
        }
    }
}

/// With seed 1, an inline object is replaced by an identical manifest.
#[test]
fn stalled_tagging_neither_undoes_nor_tags_a_later_put() {
    for (size, requests) in schedules() {
        for seed in [1, 2] {
            let fixture = Fixture::with_object(size);
            let put = || drop(poll_once(fixture.put_if(ObjectCondition::None, size, seed)).unwrap());
            fixture.stall(fixture.tag(largest_tags()), requests, put).unwrap();
            assert_eq!(fixture.tags().is_empty(), requests > 0);
            assert!(fixture.collect_all() == size / SIZE && fixture.get("a").unwrap() == bytes(size, seed));
        }
    }
}

#[test]
fn stalled_tagging_does_not_revive_a_deleted_object() {
    let fixture = Fixture::with_object(SIZE);
    let result = fixture.stall(fixture.tag(largest_tags()), 1, || assert!(fixture.delete().unwrap()));
    assert!(matches!(result, Err(ObjectError::NoSuchObject(..))));
    assert!(matches!(fixture.get("a"), Err(ObjectError::NoSuchObject(..))));
}

#[test]
fn stalled_put_is_neither_superseded_nor_failed_by_tagging() {
    for (size, requests) in schedules() {
        for condition in [ObjectCondition::None, ObjectCondition::ETag("1".into())] {
            let (fixture, mut was_first) = (Fixture::with_object(size), false);
            let tag = || {
                was_first = fixture.open().info().etag == "2";
                poll_once(fixture.tag(largest_tags())).unwrap();
            };
            fixture.stall(fixture.put_if(condition, size, 2), requests, tag).unwrap();
            assert_eq!(fixture.tags().is_empty(), !was_first);
            assert!(fixture.collect_all() == size / SIZE && fixture.get("a").unwrap() == bytes(size, 2));
        }
    }
}

/// The delayed delete leaves a GC record, for which the collector bumps the manifest's revision.
#[test]
fn tagging_that_races_gc_keeps_tags_and_chunks() {
    for requests in 0..=REQUESTS_MAX {
        for is_gc_stalled in [false, true] {
            let fixture = Fixture::with_object(SIZE);
            fixture.memory.delay_next_manifest();
            fixture.delete().unwrap_err();
            fixture.memory.advance(READERS_MS);
            let tag = fixture.tag(largest_tags());
            let gc = async { fixture.objects.collect_garbage(&fixture.bucket).await.map(drop) };
            match is_gc_stalled {
                true => fixture.stall(gc, requests, || poll_once(tag).unwrap()).unwrap(),
                false => fixture.stall(tag, requests, || poll_once(gc).unwrap()).unwrap(),
            }
            fixture.memory.deliver_delayed();
            assert!(fixture.collect_all() == 1 && fixture.tags() == largest_tags());
        }
    }
}

#[tokio::test]
async fn many_concurrent_tag_changes_all_succeed() {
    let fixture = Fixture::with_object(9);
    fixture.memory.interleave(2);
    let changes = (0..3 * store::CAS_ATTEMPTS_MAX).map(|n| fixture.tag([(n.to_string(), String::new())].into()));
    assert!(join_all(changes).await.iter().all(Result::is_ok));
    fixture.memory.interleave(0);
    assert_eq!(fixture.tags().len(), 1);
}

#[test]
fn page_of_objects_with_large_tags_ends_early() {
    let fixture = Fixture::new();
    for name in (0..400).map(|n| n.to_string()) {
        fixture.put(&name, &Bytes::new()).unwrap();
        poll_once(fixture.objects.set_tags(
            ObjectPath::new(&fixture.bucket, &object_name(&name)),
            None,
            largest_tags(),
        ))
        .unwrap();
    }
    let list = |after| {
        let options = ListOptions { after, limit: 1_000, ..ListOptions::default() };
        poll_once(fixture.objects.list(&fixture.bucket, &options)).unwrap()
    };
    let first = list(String::new());
    assert_eq!((first.objects.len(), list(first.next.unwrap()).objects.len()), (350, 50));
}
