//! Attempts of one request that execute after another attempt was answered.

use std::collections::BTreeMap;

use quorate_protocol::register::CALLERS_MAX;

use super::races::{SIZE, schedules};
use super::*;
use crate::item_store::{Attempt, ItemStore as _};

impl Fixture {
    /// Returns a view of the same store for one attempt of the request `id`.
    pub(super) fn attempt(&self, id: &str, attempt: Attempt) -> Self {
        let invocation = Invocation::new("key", id.as_bytes(), attempt).with_signature_time(Some(self.memory.now()));
        let objects = self.objects.clone().with_invocation(Some(invocation));
        Self { memory: self.memory.clone(), objects, bucket: self.bucket.clone() }
    }

    fn put_seed(&self, size: usize, seed: usize) {
        poll_once(self.put_if(ObjectCondition::None, size, seed)).unwrap();
    }

    fn set_tag(&self, value: &str) -> TestResult<()> {
        let tags = BTreeMap::from([("tag".to_owned(), value.to_owned())]);
        poll_once(self.objects.set_tags(ObjectPath::new(&self.bucket, &object_name("a")), None, tags)).map(drop)
    }
}

/// Returns a store, and its views for the first and the second attempt of one request.
fn attempts() -> [Fixture; 3] {
    let fixture = Fixture::new();
    let [first, retry] = [Attempt::First, Attempt::Repeat].map(|attempt| fixture.attempt("request", attempt));
    [fixture, first, retry]
}

#[test]
fn put_stalled_at_any_step_does_not_undo_a_later_write() {
    for (size, requests) in schedules() {
        for deletes in [false, true] {
            let [fixture, first, retry] = attempts();
            fixture.put_seed(size, 1);
            let late = fixture.stall(first.put_if(ObjectCondition::None, size, 2), requests, || {
                retry.put_seed(size, 2);
                if deletes {
                    assert!(fixture.delete().unwrap());
                } else {
                    fixture.put_seed(size, 3);
                }
            });
            late.unwrap();
            assert_eq!(fixture.collect_all(), usize::from(size == SIZE && !deletes), "{size} {requests}");
            assert!(fixture.get("a").ok() == (!deletes).then(|| bytes(size, 3).to_vec()), "{size} {requests}");
        }
    }
}

#[test]
fn late_first_attempt_is_refused_only_if_a_repeat_may_have_been_forgotten() {
    let [fixture, first, retry] = attempts();
    let [slow, slower] = ["slow", "slower"].map(|id| fixture.attempt(id, Attempt::First));
    let put_others = |seeds: std::ops::Range<usize>| {
        for seed in seeds {
            fixture.memory.advance(10);
            fixture.attempt(&seed.to_string(), Attempt::First).put_seed(9, seed);
        }
    };
    fixture.memory.advance(5_000);
    retry.put_seed(9, 1);
    put_others(10..20);
    slow.put_seed(9, 2);
    assert!(fixture.get("a").unwrap() == bytes(9, 2));

    put_others(20..20 + CALLERS_MAX);
    let newest = fixture.get("a").unwrap();
    assert!(matches!(poll_once(first.put_if(ObjectCondition::None, 9, 1)), Err(ObjectError::Store(_))));
    assert_eq!(fixture.get("a").unwrap(), newest);

    // A client that still waits sends a repeat. An upload that outlasts its signature needs none.
    retry.put_seed(9, 3);
    fixture.memory.advance(16 * 60_000);
    slower.put_seed(9, 4);
    assert!(fixture.get("a").unwrap() == bytes(9, 4));
}

#[test]
fn late_delete_spares_a_later_object_even_if_the_retry_found_none() {
    for existed in [true, false] {
        let [fixture, first, retry] = attempts();
        if existed {
            fixture.put_seed(SIZE, 1);
        }
        assert_eq!(retry.delete().unwrap(), existed);
        fixture.put_seed(SIZE, 2);
        first.delete().unwrap();
        assert_eq!(fixture.collect_all(), 1);
        assert!(fixture.get("a").unwrap() == bytes(SIZE, 2));
    }
}

#[test]
fn retry_of_an_applied_conditional_put_succeeds_with_the_stored_etag() {
    for size in [9, SIZE] {
        let [fixture, first, retry] = attempts();
        poll_once(first.put_if(ObjectCondition::Absent, size, 1)).unwrap();
        assert_eq!(poll_once(retry.put_if(ObjectCondition::Absent, size, 2)).unwrap().etag, "1");
        let other = fixture.attempt("other request", Attempt::Repeat);
        let refused = poll_once(other.put_if(ObjectCondition::Absent, size, 3));
        assert!(matches!(refused, Err(ObjectError::ConditionFailed(_))));
        assert_eq!(fixture.collect_all(), usize::from(size == SIZE));
        assert!(fixture.get("a").unwrap() == bytes(size, 1));
    }
}

#[test]
fn late_put_or_completion_does_not_apply_after_a_failed_condition() {
    for is_multipart in [false, true] {
        let [fixture, first, retry] = attempts();
        let upload = fixture.upload_one_part();
        let send = |attempt: &Fixture| match is_multipart {
            true => poll_once(attempt.complete(upload, &ObjectCondition::Absent)),
            false => poll_once(attempt.put_if(ObjectCondition::Absent, 9, 2)),
        };
        fixture.put_seed(9, 1);
        assert!(matches!(send(&retry), Err(ObjectError::ConditionFailed(_))));
        fixture.delete().unwrap();
        assert!(matches!(send(&first), Err(ObjectError::ConditionFailed(_))));
        assert!(matches!(fixture.get("a"), Err(ObjectError::NoSuchObject(..))));
    }
}

#[test]
fn tags_are_not_acknowledged_after_an_attempt_found_no_object() {
    let [fixture, _, retry] = attempts();
    assert!(matches!(retry.set_tag("lost"), Err(ObjectError::NoSuchObject(..))));
    fixture.put_seed(9, 1);
    assert!(matches!(retry.set_tag("lost"), Err(ObjectError::Contended)));
    assert!(fixture.open().info().labels.tags.is_empty());
}

#[test]
fn late_tags_do_not_replace_later_ones_even_if_the_retry_changed_nothing() {
    for initial in ["initial", "retried"] {
        let [fixture, first, retry] = attempts();
        fixture.put_seed(9, 1);
        fixture.set_tag(initial).unwrap();
        retry.set_tag("retried").unwrap();
        fixture.set_tag("later").unwrap();
        // A canceled request does not say whether its tags were set.
        assert_eq!(first.set_tag("retried").is_ok(), initial == "initial");
        assert_eq!(fixture.open().info().labels.tags["tag"], "later");
    }
}

#[test]
fn late_bucket_delete_spares_a_new_bucket_and_its_uploads() {
    let [fixture, first, retry] = attempts();
    let bucket = &fixture.bucket;
    poll_once(retry.objects.delete_bucket(bucket)).unwrap();
    poll_once(retry.objects.delete_bucket(bucket)).unwrap();
    poll_once(fixture.objects.create_bucket(bucket)).unwrap();
    let upload = fixture.upload_one_part();
    poll_once(first.objects.delete_bucket(bucket)).unwrap();
    poll_once(fixture.objects.collect_deleted_buckets()).unwrap();
    poll_once(fixture.objects.find_bucket(bucket)).unwrap();
    poll_once(fixture.complete(upload, ALWAYS)).unwrap();
}

#[test]
fn late_create_does_not_bring_back_a_deleted_bucket() {
    let [fixture, first, retry] = attempts();
    let bucket = &fixture.bucket;
    assert!(matches!(poll_once(retry.objects.create_bucket(bucket)), Err(ObjectError::BucketExists(_))));
    poll_once(fixture.objects.delete_bucket(bucket)).unwrap();
    assert!(matches!(poll_once(first.objects.create_bucket(bucket)), Err(ObjectError::BucketExists(_))));
    assert_eq!(poll_once(fixture.objects.buckets()).unwrap(), []);
}

#[test]
fn late_configuration_does_not_publish_a_bucket_again() {
    let [fixture, first, retry] = attempts();
    for (store, acl) in
        [(&retry, BucketAcl::PublicRead), (&fixture, BucketAcl::Private), (&first, BucketAcl::PublicRead)]
    {
        poll_once(store.objects.configure_bucket(&fixture.bucket, |config| config.acl = acl)).unwrap();
    }
    assert_eq!(poll_once(fixture.objects.bucket_config(&fixture.bucket)).unwrap().1.acl, BucketAcl::Private);
}
