//! Collection of the parts that a completion omits, and its races with writers, readers and other collectors.

use super::races::REQUESTS_MAX;
use super::*;

const PARTS: &str = "quorate.object-parts.cas";

impl Fixture {
    /// Sends part 1 of an upload of `a`, with one chunk and `seed` as its ETag.
    async fn send_part(&self, id: u128, seed: usize) -> TestResult<ListedPart> {
        self.put_part(id, 1, source(&bytes(9, seed)), &seed.to_string()).await
    }

    /// Starts an upload of `a`, and sends its part once for each of `seeds`.
    fn upload_attempts(&self, seeds: &[usize]) -> u128 {
        let id = poll_once(self.create_upload());
        for seed in seeds {
            poll_once(self.send_part(id, *seed)).unwrap();
        }
        id
    }

    /// Completes an upload of `a` with the attempt `seed`, which is also the object's ETag.
    async fn complete_with(&self, id: u128, seed: usize) -> TestResult<ObjectInfo> {
        let name = object_name("a");
        let parts = [PartSelection { number: 1, etag: Some(seed.to_string()) }];
        self.objects.complete(ObjectPath::new(&self.bucket, &name), id, ALWAYS, &parts, |_| Ok(seed.to_string())).await
    }

    /// Asserts that `a` has the bytes of `seed`, and that GC leaves only its chunk.
    #[track_caller]
    fn assert_only(&self, seed: usize) {
        assert_eq!(self.collect_all(), 1);
        assert_eq!(self.get("a").unwrap(), bytes(9, seed));
    }
}

#[test]
fn omitted_and_torn_attempts_are_collected_even_on_a_full_disk() {
    let fixture = Fixture::new();
    let id = fixture.upload_attempts(&[1, 2, 3]);
    assert!(fixture.put_part(id, 2, torn(stream::pending()), "").now_or_never().is_none());
    let info = poll_once(fixture.complete_with(id, 2)).unwrap();
    assert_eq!(fixture.memory.count(CHUNKS), 3 + 3);
    fixture.memory.fill_disk();
    assert_eq!(fixture.chunks_after(READERS_MS), 1);
    assert_eq!(fixture.get("a").unwrap(), bytes(9, 2));
    assert_eq!(poll_once(fixture.complete_with(id, 2)).unwrap(), info, "a repeat finds the part records");
    assert!(matches!(poll_once(fixture.complete_with(id, 3)), Err(ObjectError::NoSuchUpload)));
}

#[test]
fn failed_completion_keeps_the_upload_and_all_its_parts() {
    let fixture = Fixture::new();
    let id = fixture.upload_attempts(&[1, 2]);
    poll_once(fixture.complete(id, &ObjectCondition::Present)).unwrap_err();
    assert_eq!(fixture.chunks_after(DAY), 2);
    poll_once(fixture.complete_with(id, 1)).unwrap();
    fixture.assert_only(1);
}

#[test]
fn completion_that_stalls_past_another_and_gc_never_commits_its_deleted_part() {
    let winners = (0..=REQUESTS_MAX).map(|requests| {
        let fixture = Fixture::new();
        let id = fixture.upload_attempts(&[1, 2]);
        let stalled = fixture.stall(fixture.complete_with(id, 1), requests, || {
            drop(poll_once(fixture.complete_with(id, 2)));
            fixture.chunks_after(READERS_MS);
        });
        let winner = if stalled.is_ok() { 1 } else { 2 };
        fixture.assert_only(winner);
        winner
    });
    assert_eq!(winners.collect::<BTreeSet<_>>(), [1, 2].into());
}

/// The part is sent again with the same ETag, so the repeat selects another attempt than the committed one.
#[test]
fn repeated_completion_with_another_list_keeps_the_committed_parts() {
    let fixture = Fixture::new();
    let id = fixture.upload_attempts(&[1]);
    fixture.memory.delay_next_manifest();
    poll_once(fixture.complete_with(id, 1)).unwrap_err();
    poll_once(fixture.send_part(id, 1)).unwrap();
    fixture.memory.deliver_delayed();
    poll_once(fixture.complete_with(id, 1)).unwrap();
    assert_eq!(fixture.chunks_after(READERS_MS), 1);
    fixture.assert_only(1);
}

#[test]
fn omitted_part_is_collected_if_the_completer_stops_after_its_commit() {
    let fixture = Fixture::new();
    let id = fixture.upload_attempts(&[1, 2]);
    fixture.memory.delay_next_manifest();
    poll_once(fixture.complete_with(id, 1)).unwrap_err();
    fixture.memory.deliver_delayed();
    fixture.assert_only(1);
}

#[test]
fn part_that_is_sent_during_the_completion_is_collected() {
    for requests in 0..=REQUESTS_MAX {
        let fixture = Fixture::new();
        let id = fixture.upload_attempts(&[1]);
        fixture.stall(fixture.complete_with(id, 1), requests, || drop(poll_once(fixture.send_part(id, 2)))).unwrap();
        fixture.assert_only(1);
    }
}

/// With the seed 1, the completion selects the stalled attempt if that has finished.
#[test]
fn part_that_ends_after_the_completion_and_gc_leaves_only_the_object() {
    for seed in [1, 2] {
        for requests in 0..=REQUESTS_MAX {
            let fixture = Fixture::new();
            let id = fixture.upload_attempts(&[1]);
            drop(fixture.stall(fixture.send_part(id, seed), requests, || {
                poll_once(fixture.complete_with(id, 1)).unwrap();
                fixture.chunks_after(READERS_MS);
            }));
            fixture.assert_only(1);
        }
    }
}

#[test]
fn part_that_begins_after_its_object_was_collected_leaves_nothing() {
    let fixture = Fixture::new();
    let id = fixture.upload_attempts(&[1]);
    let late = fixture.stall(fixture.send_part(id, 2), 1, || {
        poll_once(fixture.complete_with(id, 1)).unwrap();
        fixture.delete().unwrap();
        assert_eq!(fixture.collect_all(), 0);
    });
    assert!(matches!(late, Err(ObjectError::NoSuchUpload)));
    assert_eq!([CHUNKS, PARTS].map(|table| fixture.memory.count(table)), [0, 0]);
}

#[test]
fn object_replaced_just_before_its_first_check_stays_readable_for_the_grace_period() {
    let fixture = Fixture::new();
    let id = fixture.upload_attempts(&[1, 2]);
    poll_once(fixture.complete_with(id, 1)).unwrap();
    let download = fixture.open();
    fixture.memory.advance(READERS_MS - 1);
    fixture.put("a", &bytes(9, 3)).unwrap();
    assert_eq!(fixture.chunks_after(1), 2);
    assert_eq!(fixture.chunks_after(READERS_MS - 2), 2);
    assert_eq!(read(download, 0..u64::MAX).unwrap(), bytes(9, 1));
    assert_eq!((fixture.collect_all(), fixture.memory.count(PARTS)), (0, 0));
}

/// The replacement is a restore or a second upload, and may be collected by another node before the first resumes.
#[test]
fn stalled_collector_spares_the_object_that_replaces_its_own() {
    for (is_restore, is_collected) in [(false, false), (false, true), (true, false), (true, true)] {
        for requests in 0..REQUESTS_MAX {
            let fixture = Fixture::new();
            poll_once(fixture.complete_with(fixture.upload_attempts(&[1, 2]), 1)).unwrap();
            let snapshot = fixture.open().snapshot();
            fixture.memory.advance(READERS_MS);
            let replace = || {
                if is_restore {
                    poll_once(fixture.restore(&snapshot, source(&bytes(9, 1)))).unwrap();
                } else {
                    poll_once(fixture.complete_with(fixture.upload_attempts(&[1, 3]), 1)).unwrap();
                }
                if is_collected {
                    fixture.collect_all();
                }
            };
            fixture.stall(fixture.objects.collect_garbage(&fixture.bucket), requests, replace).unwrap();
            fixture.assert_only(1);
        }
    }
}

#[test]
fn missing_or_undecodable_part_list_deletes_nothing() {
    for is_missing in [false, true] {
        let fixture = Fixture::new();
        let id = fixture.upload_attempts(&[1, 2]);
        poll_once(fixture.complete_with(id, 1)).unwrap();
        let found =
            poll_once(fixture.objects.read(manifest_address(ObjectPath::new(&fixture.bucket, &object_name("a")))))
                .unwrap();
        let content = Head::of(&found).unwrap().manifest().unwrap().content.clone();
        let manifest::ManifestContent::Multipart { list_hash, .. } = content else { panic!("{content:?}") };
        let address = upload::part_list_address(id, list_hash);
        poll_once(fixture.objects.delete_register(address.clone())).unwrap();
        if !is_missing {
            poll_once(fixture.objects.create_register(address, Bytes::new())).unwrap();
        }
        assert_eq!(fixture.collect_all(), 2);
    }
}
