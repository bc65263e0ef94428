//! Bucket configurations and lifecycle rules.

use quorate_protocol::types::{BUCKET_CONFIGS_TABLE, WallTime};

use super::races::{REQUESTS_MAX, SIZE};
use super::*;
use crate::item_store::{Attempt, ItemStore as _};

const PAST: Expiration = Expiration::Date(WallTime::from_millis(0));

fn rule(prefix: &str, expiration: Expiration) -> LifecycleRule {
    LifecycleRule { is_enabled: true, prefix: prefix.into(), expiration: Some(expiration), ..LifecycleRule::default() }
}

impl Fixture {
    pub(super) fn config(&self) -> BucketConfig {
        poll_once(self.objects.bucket_config(&self.bucket)).unwrap().1
    }

    async fn publish(&self) -> TestResult<()> {
        self.objects.configure_bucket(&self.bucket, |config| config.acl = BucketAcl::PublicRead).await
    }

    pub(super) fn set_rules(&self, rules: &[LifecycleRule]) {
        poll_once(self.objects.configure_bucket(&self.bucket, |config| config.lifecycle = rules.to_vec())).unwrap();
    }

    pub(super) fn recreate(&self) {
        poll_once(self.objects.delete_bucket(&self.bucket)).unwrap();
        poll_once(self.objects.create_bucket(&self.bucket)).unwrap();
    }

    async fn first_step(&self) -> u64 {
        self.objects.lifecycle_step(&self.bucket, &mut LifecycleCursor::default()).await.unwrap().expired
    }

    /// Finishes a pass, and returns the numbers of expired objects and aborted uploads.
    pub(super) async fn pass(&self, cursor: &mut LifecycleCursor) -> (u64, u64) {
        let mut total = (0, 0);
        loop {
            let stats = self.objects.lifecycle_step(&self.bucket, cursor).await.unwrap();
            total = (total.0 + stats.expired, total.1 + stats.aborted);
            if cursor.is_finished() {
                return total;
            }
        }
    }
}

/// The clock stands still, so both buckets have the same creation time.
#[test]
fn new_bucket_never_inherits_a_configuration() {
    for requests in 2..=REQUESTS_MAX {
        let fixture = Fixture::new();
        fixture.set_rules(&[rule("", PAST)]);
        fixture.stall(fixture.publish(), requests, || fixture.recreate()).unwrap();
        assert!(fixture.config().is_default());
        fixture.put("a", &bytes(9, 1)).unwrap();
        assert_eq!((poll_once(fixture.first_step()), fixture.memory.count(BUCKET_CONFIGS_TABLE)), (0, 0));
    }
}

#[test]
fn cleanup_of_a_deleted_bucket_keeps_the_new_configuration() {
    for requests in 0..=REQUESTS_MAX {
        let fixture = Fixture::new();
        fixture.set_rules(&[rule("", PAST)]);
        poll_once(fixture.objects.delete_bucket(&fixture.bucket)).unwrap();
        fixture.stall(fixture.first_step(), requests, || {
            poll_once(fixture.objects.create_bucket(&fixture.bucket)).unwrap();
            poll_once(fixture.publish()).unwrap();
        });
        poll_once(fixture.objects.collect_deleted_buckets()).unwrap();
        assert_eq!(fixture.config(), BucketConfig { acl: BucketAcl::PublicRead, ..BucketConfig::default() });
    }
}

#[test]
fn concurrent_changes_are_combined_and_an_oversized_one_is_refused() {
    for requests in 0..=REQUESTS_MAX {
        let fixture = Fixture::new();
        fixture.stall(fixture.publish(), requests, || fixture.set_rules(&[rule("", PAST)])).unwrap();
        let grow = |config: &mut BucketConfig| config.lifecycle = vec![rule(&"a".repeat(1024), PAST); 128];
        let grown = poll_once(fixture.objects.configure_bucket(&fixture.bucket, grow));
        assert!(matches!(grown, Err(ObjectError::ConfigTooLarge(_))));
        assert_eq!(fixture.config().to_string(), "acl=public-read cors-rules=0 enabled-lifecycle-rules=1");
    }
}

#[tokio::test]
async fn objects_and_uploads_expire_at_the_midnight_after_their_age() {
    let (fixture, cursor) = (Fixture::new(), &mut LifecycleCursor::default());
    let dated = rule("dated", Expiration::Date(WallTime::from_millis(6 * DAY)));
    fixture.set_rules(&[LifecycleRule { abort_upload_days: Some(1), ..rule("aged", Expiration::Days(3)) }, dated]);
    fixture.memory.advance(DAY / 2);
    for name in ["aged", "dated", "other"] {
        fixture.put(name, &bytes(SIZE, 1)).unwrap();
        let name = object_name(name);
        fixture
            .objects
            .create_upload(ObjectPath::new(&fixture.bucket, &name), ObjectLabels::default(), None)
            .await
            .unwrap();
    }
    fixture.memory.advance(DAY / 2 - 1);
    for expected in [(0, 0), (0, 1), (0, 0), (1, 0), (1, 0), (0, 0)] {
        assert_eq!(fixture.pass(&mut LifecycleCursor::default()).await, (0, 0), "just before midnight");
        fixture.memory.advance(1);
        assert_eq!(fixture.pass(cursor).await, expected);
        fixture.memory.advance(DAY - 1);
    }
    assert!(fixture.collect_all() == 1 && fixture.get("other").is_ok());
}

#[tokio::test]
async fn pass_deletes_exactly_what_the_enabled_rules_select() {
    for page_items in [7, 1_000] {
        let (fixture, cursor) = (Fixture::new(), &mut LifecycleCursor::default());
        fixture.memory.limit_pages(page_items);
        let all =
            || ["a/", "a/b/", "a0", "c/", "d/"].into_iter().flat_map(|prefix| (0..150).map(move |size| (prefix, size)));
        for (prefix, size) in all() {
            fixture.put(&format!("{prefix}{size}"), &bytes(size, 1)).unwrap();
        }
        assert_eq!(fixture.pass(cursor).await, (0, 0));
        let sized = LifecycleRule { larger_than: Some(3), smaller_than: Some(6), ..rule("a/", PAST) };
        let disabled = LifecycleRule { is_enabled: false, ..rule("", PAST) };
        fixture.set_rules(&[rule("d/", PAST), rule("a/b/", PAST), sized, disabled, rule("\0", PAST)]);
        assert_eq!(fixture.pass(cursor).await, (302, 0));
        for (prefix, size) in all() {
            let is_due = matches!((prefix, size), ("d/" | "a/b/", _) | ("a/", 4 | 5));
            assert_eq!(fixture.get(&format!("{prefix}{size}")).is_err(), is_due, "{prefix}{size}");
        }
        let scanned = fixture.memory.tombstones_scanned();
        fixture.pass(cursor).await;
        assert_eq!(fixture.memory.tombstones_scanned(), scanned, "there is one pass per day");
    }
}

#[test]
fn rule_with_tags_expires_only_objects_that_have_all_of_them() {
    let fixture = Fixture::new();
    let pairs = |tags: &[(&str, &str)]| tags.iter().map(|&(key, value)| (key.into(), value.into())).collect::<Vec<_>>();
    let wanted = [("a", "1"), ("b", "")];
    let objects: [(_, &[_], _); 5] = [
        ("both", &wanted, true),
        ("more", &[("a", "1"), ("b", ""), ("c", "1")], true),
        ("one", &[("a", "1")], false),
        ("other value", &[("a", "2"), ("b", "")], false),
        ("none", &[], false),
    ];
    for (name, tags, _) in objects {
        fixture.put(name, &bytes(9, 1)).unwrap();
        let tags = pairs(tags).into_iter().collect();
        poll_once(fixture.objects.set_tags(ObjectPath::new(&fixture.bucket, &object_name(name)), None, tags)).unwrap();
    }
    fixture.set_rules(&[LifecycleRule { tags: pairs(&wanted), ..rule("", PAST) }]);
    poll_once(fixture.pass(&mut LifecycleCursor::default()));
    for (name, _, is_due) in objects {
        assert_eq!(fixture.get(name).is_err(), is_due, "{name}");
    }
}

#[test]
fn i21_identical_object_written_during_a_pass_survives() {
    for size in [9, SIZE] {
        let outcomes = (0..=REQUESTS_MAX).map(|requests| {
            let fixture = Fixture::new();
            let put = || drop(fixture.put("a", &bytes(size, 1)).unwrap());
            put();
            fixture.set_rules(&[rule("", Expiration::Days(1))]);
            fixture.memory.advance(2 * DAY);
            let expired = fixture.stall(fixture.first_step(), requests, put);
            assert!(fixture.collect_all() == size / SIZE && fixture.get("a").unwrap() == bytes(size, 1));
            expired
        });
        assert_eq!(outcomes.collect::<BTreeSet<_>>(), [0, 1].into());
    }
}

#[test]
fn i21_object_written_after_the_rule_or_bucket_was_removed_survives() {
    for requests in 0..=REQUESTS_MAX {
        for remove in [Fixture::recreate, |fixture: &Fixture| fixture.set_rules(&[])] {
            let fixture = Fixture::new();
            fixture.set_rules(&[rule("", PAST)]);
            fixture.stall(fixture.first_step(), requests, || {
                remove(&fixture);
                fixture.put("a", &bytes(9, 1)).unwrap();
            });
            fixture.get("a").unwrap();
        }
    }
}

#[test]
fn i21_no_object_or_version_is_deleted_after_its_rule_was_removed() {
    let noncurrent = Some(NoncurrentExpiration { days: Some(1), newer_versions: None });
    let of_versions = LifecycleRule { is_enabled: true, noncurrent, ..LifecycleRule::default() };
    for (is_versioned, rule) in [(false, rule("", PAST)), (true, rule("", PAST)), (true, of_versions)] {
        for requests in 0..REQUESTS_MAX {
            let fixture = if is_versioned { Fixture::versioned() } else { Fixture::new() };
            (0..2).for_each(|seed| drop(fixture.put("a", &bytes(9, seed)).unwrap()));
            fixture.set_rules(std::slice::from_ref(&rule));
            fixture.memory.advance(2 * DAY);
            let steps = async {
                let cursor = &mut LifecycleCursor::default();
                for _ in 0..2 {
                    drop(fixture.objects.lifecycle_step(&fixture.bucket, cursor).await);
                }
            };
            let mut remaining = Vec::new();
            fixture.stall(steps, requests, || {
                fixture.set_rules(&[]);
                remaining = fixture.ids();
            });
            assert_eq!(fixture.ids(), remaining, "{rule:?} {is_versioned} {requests}");
        }
    }
}

#[test]
fn only_the_end_of_an_enabled_rule_waits_and_not_in_an_empty_bucket() {
    let fixture = Fixture::new();
    let waits = |objects: &ObjectStore<MemoryStore>, rules: &[LifecycleRule]| {
        let start = fixture.memory.instant();
        poll_once(objects.configure_bucket(&fixture.bucket, |config| config.lifecycle = rules.to_vec())).unwrap();
        fixture.memory.instant() > start
    };
    fixture.set_rules(&[rule("old", PAST)]);
    assert!(!waits(&fixture.objects, &[rule("a", PAST)]));
    fixture.put("x", &bytes(9, 1)).unwrap();
    let renamed = LifecycleRule { id: "new".into(), has_filter: true, ..rule("a", PAST) };
    let disabled = LifecycleRule { is_enabled: false, ..rule("a", PAST) };
    for (rules, expected) in [
        (vec![rule("b", PAST), renamed], false),
        (vec![rule("b", Expiration::Days(1)), rule("a", PAST)], true),
        (vec![rule("b", Expiration::Days(1)), disabled], true),
        (vec![rule("b", Expiration::Days(1))], false),
    ] {
        assert_eq!(waits(&fixture.objects, &rules), expected, "{rules:?}");
    }
    for attempt in [Attempt::First, Attempt::Repeat] {
        let objects = fixture.objects.clone().with_invocation(Some(Invocation::new("key", b"id", attempt)));
        assert!(waits(&objects, &[]), "{attempt:?}");
    }
}

#[test]
fn pass_over_a_slow_link_deletes_all_due_versions_without_an_error() {
    let fixture = Fixture::versioned();
    let ids: Vec<_> = (0..12).map(|seed| fixture.add(9, seed)).collect();
    let noncurrent = Some(NoncurrentExpiration { days: Some(1), newer_versions: Some(1) });
    fixture.set_rules(&[LifecycleRule { is_enabled: true, noncurrent, ..LifecycleRule::default() }]);
    fixture.memory.advance(2 * DAY);
    fixture.memory.set_link(Some(memory::Link { round_trip_ms: 200, chunk_ms: 0, free_at: 0, queued_ms_max: 0 }));
    fixture.memory.time(async { assert_eq!(fixture.pass(&mut LifecycleCursor::default()).await, (10, 0)) });
    fixture.memory.set_link(None);
    assert_eq!(fixture.ids(), [ids[11], ids[10]]);
}

#[test]
fn pass_keeps_an_unreadable_object_and_expires_the_others() {
    let fixture = Fixture::new();
    fixture.memory.limit_pages(2);
    for name in ["a", "b", "c", "d"] {
        fixture.put(name, &bytes(9, 1)).unwrap();
    }
    fixture.set_rules(&[rule("", PAST)]);
    fixture.memory.set_unreadable(store::with_sort_key(&first_manifest_address(&fixture.bucket), "a".into()).ok());
    let cursor = &mut LifecycleCursor::default();
    let failures = (0..9).filter(|_| poll_once(fixture.objects.lifecycle_step(&fixture.bucket, cursor)).is_err());
    assert_eq!(failures.count(), 2);
    fixture.memory.set_unreadable(None);
    assert_eq!(["a", "b", "c", "d"].map(|name| fixture.get(name).is_ok()), [true, false, false, false]);
}
