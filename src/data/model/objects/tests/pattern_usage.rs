//! Tests of the measurement of a pattern of buckets.

use super::*;
use crate::objects::usage::{PatternPass, STEP_BUCKETS_MAX};

/// Creates a bucket in the store of `fixture`, and returns a fixture for it.
fn add_bucket(fixture: &Fixture, name: &str) -> Fixture {
    let bucket = BucketName::new(name).unwrap();
    poll_once(fixture.objects.create_bucket(&bucket)).unwrap();
    Fixture { memory: fixture.memory.clone(), objects: fixture.objects.clone(), bucket }
}

fn start(fixture: &Fixture) -> PatternPass {
    PatternPass::new(crate::item_store::ItemStore::instant(&fixture.memory))
}

/// Takes a step for the pattern `data-*`, toward which the bucket `data-own` does not count.
fn step(fixture: &Fixture, pass: &mut PatternPass) -> TestResult<bool> {
    poll_once(pass.advance(&fixture.objects, "data-", |bucket| bucket.as_str() != "data-own"))
}

fn finish(fixture: &Fixture, mut pass: PatternPass) -> u64 {
    while !step(fixture, &mut pass).unwrap() {}
    pass.quota_bytes
}

#[test]
fn pattern_adds_up_objects_and_parts_with_a_minimum_per_bucket() {
    let fixture = Fixture::new();
    assert_eq!(finish(&fixture, start(&fixture)), 0);
    for (name, size) in [("data", 1), ("data-large", 200_000), ("data-own", 1), ("data-small", 1), ("datb", 1)] {
        add_bucket(&fixture, name).put("a", &bytes(size, 0)).unwrap();
    }
    let uploading = add_bucket(&fixture, "data-parts");
    let id = poll_once(uploading.create_upload());
    poll_once(uploading.put_part(id, 1, source(&bytes(300_000, 0)), "")).unwrap();
    assert_eq!(finish(&fixture, start(&fixture)), 200_000 + BUCKET_BYTES_MIN + 300_000);
}

#[test]
fn pattern_counts_the_empty_buckets_of_all_pages() {
    let fixture = Fixture::new();
    for number in 0..=STEP_BUCKETS_MAX {
        add_bucket(&fixture, &format!("data-{number}"));
    }
    assert_eq!(finish(&fixture, start(&fixture)), (STEP_BUCKETS_MAX as u64 + 1) * BUCKET_BYTES_MIN);
}

#[test]
fn pattern_waits_for_an_unreadable_bucket_and_skips_a_deleted_one() {
    let fixture = Fixture::new();
    let deleted = add_bucket(&fixture, "data-a");
    let unreadable = add_bucket(&fixture, "data-b");
    unreadable.put("a", &bytes(200_000, 0)).unwrap();
    let mut pass = start(&fixture);
    assert!(!step(&fixture, &mut pass).unwrap());
    poll_once(fixture.objects.delete_bucket(&deleted.bucket)).unwrap();
    fixture.memory.set_unreadable(Some(unreadable.bucket.record_address()));
    assert!((0..3).all(|_| step(&fixture, &mut pass).is_err()));
    fixture.memory.set_unreadable(None);
    assert_eq!(finish(&fixture, pass), 200_000);
}
