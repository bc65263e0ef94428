//! Conditional writes, and writes that are delayed past other writers and object GC.

use futures_util::future::{join, maybe_done};

use super::*;
use crate::item_store::Attempt;

/// A size that needs one chunk.
pub(super) const SIZE: usize = manifest::INLINE_BYTES_MAX + 1;
/// An upper bound on the number of requests of one operation.
pub(super) const REQUESTS_MAX: usize = 16;

/// Returns each combination of an inline or chunked size and a request at which to stall.
pub(super) fn schedules() -> impl Iterator<Item = (usize, usize)> {
    [9, SIZE].into_iter().flat_map(|size| (0..=REQUESTS_MAX).map(move |requests| (size, requests)))
}

impl Fixture {
    /// Puts the object `a`, with `seed` as its ETag.
    pub(super) async fn put_if(&self, condition: ObjectCondition, size: usize, seed: usize) -> TestResult<ObjectInfo> {
        let (labels, content, etag) = (ObjectLabels::default(), source(&bytes(size, seed)), || Ok(seed.to_string()));
        self.objects.put(ObjectPath::new(&self.bucket, &object_name("a")), &condition, labels, content, etag).await
    }

    pub(super) fn upload_one_part(&self) -> u128 {
        let id = poll_once(self.create_upload());
        poll_once(self.put_part(id, 1, source(&bytes(9, 9)), "")).unwrap();
        id
    }

    pub(super) async fn complete(&self, id: u128, condition: &ObjectCondition) -> TestResult<ObjectInfo> {
        let (name, parts) = (object_name("a"), [PartSelection { number: 1, etag: None }]);
        self.objects.complete(ObjectPath::new(&self.bucket, &name), id, condition, &parts, |_| Ok(String::new())).await
    }

    /// Lets every grace period pass, and returns the number of chunks that remain.
    pub(super) fn collect_all(&self) -> usize {
        for _ in 0..3 {
            self.memory.advance(IDLE_MULTIPART_MS);
            self.collect_garbage();
        }
        self.memory.count(CHUNKS)
    }

    /// Runs `work` until it has made `requests` requests, then `meanwhile`, and then the rest of `work`.
    pub(super) fn stall<T>(&self, work: impl Future<Output = T>, requests: usize, meanwhile: impl FnOnce()) -> T {
        let mut work = Box::pin(work);
        self.memory.stall_after(Some(requests));
        let early = work.as_mut().now_or_never();
        self.memory.stall_after(None);
        assert!(early.is_some() || requests < REQUESTS_MAX, "the later requests are never stalled");
        meanwhile();
        early.unwrap_or_else(|| poll_once(work))
    }
}

#[test]
fn plain_put_between_etag_and_if_match_fails_it() {
    for (size, requests) in schedules() {
        let (fixture, mut was_first) = (Fixture::new(), false);
        poll_once(fixture.put_if(ObjectCondition::None, size, 1)).unwrap();
        let result = fixture.stall(fixture.put_if(ObjectCondition::ETag("1".into()), size, 2), requests, || {
            was_first = fixture.get("a").unwrap() == bytes(size, 2);
            poll_once(fixture.put_if(ObjectCondition::None, size, 3)).unwrap();
        });
        assert!(matches!((was_first, result), (true, Ok(_)) | (false, Err(ObjectError::ConditionFailed(_)))));
        assert!(fixture.get("a").unwrap() == bytes(size, 3));
    }
}

#[test]
fn plain_put_is_not_superseded_by_a_conditional_put_or_by_gc() {
    for requests in 0..=REQUESTS_MAX {
        for is_gc in [false, true] {
            let fixture = Fixture::new();
            poll_once(fixture.put_if(ObjectCondition::None, SIZE, 1)).unwrap();
            let result = fixture.stall(fixture.put_if(ObjectCondition::None, 9, 2), requests, || match is_gc {
                true => _ = fixture.collect_all(),
                false => drop(poll_once(fixture.put_if(ObjectCondition::ETag("1".into()), SIZE, 3))),
            });
            assert!(result.is_ok() && fixture.get("a").unwrap() == bytes(9, 2));
            assert_eq!(fixture.collect_all(), 0);
        }
    }
}

#[tokio::test]
async fn chunks_of_puts_that_lose_a_race_are_collected() {
    const WRITERS: usize = 3 * store::CAS_ATTEMPTS_MAX;
    let fixture = Fixture::new();
    for (condition, successes) in [(ObjectCondition::Absent, 1), (ObjectCondition::None, WRITERS)] {
        fixture.memory.interleave(2);
        let results = join_all((0..WRITERS).map(|seed| fixture.put_if(condition.clone(), SIZE, seed))).await;
        assert_eq!(results.iter().flatten().count(), successes);
        fixture.memory.interleave(0);
        assert_eq!((fixture.chunks_after(READERS_MS), fixture.memory.count("quorate.objects.cas")), (1, 1));
        fixture.get("a").unwrap();
    }
}

#[test]
fn abandoned_manifest_never_surfaces() {
    for old in [None, Some(bytes(9, 1)), Some(bytes(SIZE, 1))] {
        let fixture = Fixture::new();
        let stored = old.as_ref().map(|old| fixture.put("a", old).unwrap());
        fixture.memory.delay_next_manifest();
        assert!(matches!(fixture.put("a", &bytes(SIZE, 2)), Err(ObjectError::OutcomeUnknown(_))));
        assert_eq!(fixture.collect_all(), old.as_ref().map_or(0, |old| old.len() / SIZE));
        fixture.memory.deliver_delayed();
        assert!(fixture.get("a").ok().map(Bytes::from) == old);
        let found = poll_once(fixture.objects.open(ObjectPath::new(&fixture.bucket, &object_name("a"))));
        assert_eq!(found.ok().map(|object| object.info().clone()), stored, "the modification time stays too");
    }
}

#[test]
fn manifest_that_arrives_during_gc_keeps_its_chunks_or_fails() {
    let outcomes = (0..=REQUESTS_MAX).map(|requests| {
        let fixture = Fixture::new();
        fixture.memory.delay_next_manifest();
        fixture.put("a", &bytes(SIZE, 1)).unwrap_err();
        fixture.memory.advance(IDLE_WRITER_MS);
        assert_eq!(fixture.collect_garbage().abandoned, 1);
        fixture.memory.advance(DAY);
        let gc = fixture.objects.collect_garbage(&fixture.bucket);
        fixture.stall(gc, requests, || fixture.memory.deliver_delayed()).unwrap();
        (fixture.memory.count("quorate.objects.cas"), fixture.collect_all())
    });
    assert_eq!(outcomes.collect::<BTreeSet<_>>(), [(0, 0), (1, 1)].into());
}

/// The first completion applies without a reply, so it leaves its upload record. The client sends a second one.
#[test]
fn stalled_second_completion_never_revives_a_deleted_object() {
    for requests in 0..=REQUESTS_MAX {
        let fixture = Fixture::new();
        let id = fixture.upload_one_part();
        fixture.memory.delay_next_manifest();
        poll_once(fixture.complete(id, ALWAYS)).unwrap_err();
        drop(fixture.stall(fixture.complete(id, ALWAYS), requests, || {
            fixture.memory.deliver_delayed();
            assert!(fixture.delete().unwrap());
            assert_eq!(poll_once(fixture.objects.uploads(&fixture.bucket)).unwrap(), []);
            assert_eq!(fixture.collect_all(), 0);
        }));
        assert!(matches!(fixture.get("a"), Err(ObjectError::NoSuchObject(..))));
    }
}

#[test]
fn conditional_completion_can_be_repeated_after_failure_and_success() {
    let fixture = Fixture::new();
    let id = fixture.upload_one_part();
    let complete = || poll_once(fixture.complete(id, &ObjectCondition::Absent));
    fixture.put("a", &bytes(9, 1)).unwrap();
    assert!(matches!(complete(), Err(ObjectError::ConditionFailed(_))));
    fixture.delete().unwrap();
    fixture.memory.delay_next_manifest();
    complete().unwrap_err();
    fixture.memory.deliver_delayed();
    assert_eq!(complete().unwrap(), complete().unwrap());
    assert!(fixture.collect_all() == 1 && fixture.get("a").unwrap() == bytes(9, 9));
}

#[test]
fn objects_uploads_and_buckets_are_deleted_on_a_full_disk() {
    let fixture = Fixture::new();
    poll_once(fixture.complete(fixture.upload_one_part(), ALWAYS)).unwrap();
    let open = fixture.upload_one_part();
    fixture.memory.fill_disk();
    fixture.put("b", &bytes(9, 1)).unwrap_err();
    assert!(fixture.delete().unwrap());
    fixture.abort(open).unwrap();
    poll_once(fixture.objects.delete_bucket(&fixture.bucket)).unwrap();
    for buckets in [1, 0] {
        poll_once(fixture.objects.collect_deleted_buckets()).unwrap();
        assert_eq!(poll_once(fixture.objects.gc_buckets()).0.len(), buckets);
        assert_eq!(fixture.collect_all(), 0);
    }
}

#[test]
fn delayed_completion_does_not_apply_after_an_abort() {
    let fixture = Fixture::new();
    let id = fixture.upload_one_part();
    fixture.memory.delay_next_manifest();
    poll_once(fixture.complete(id, ALWAYS)).unwrap_err();
    fixture.abort(id).unwrap();
    fixture.memory.deliver_delayed();
    assert!(matches!(fixture.get("a"), Err(ObjectError::NoSuchObject(..))));
}

#[test]
fn deleting_a_bucket_aborts_its_uploads() {
    let fixture = Fixture::new();
    let id = fixture.upload_one_part();
    poll_once(fixture.objects.delete_bucket(&fixture.bucket)).unwrap();
    assert!(matches!(poll_once(fixture.complete(id, ALWAYS)), Err(ObjectError::NoSuchUpload)));
}

/// Each of the two requests runs up to each of its steps, and then either one finishes first.
#[test]
fn of_a_write_and_a_delete_of_its_bucket_exactly_one_succeeds() {
    let steps = || (0..=REQUESTS_MAX).flat_map(|write| (0..=REQUESTS_MAX).map(move |delete| (write, delete)));
    let own = [(Some(9), false), (Some(SIZE), false), (Some(9), true), (None, false), (None, true)];
    let shared = [(Some(SIZE), false), (Some(SIZE), true)];
    for ((size, is_versioned), declared) in own.map(|case| (case, 0)).into_iter().chain(shared.map(|case| (case, SIZE)))
    {
        for ((write_steps, delete_steps), is_write_first) in steps().flat_map(|steps| [(steps, true), (steps, false)]) {
            let case = format!("{size:?} {declared} {is_versioned} {write_steps} {delete_steps} {is_write_first}");
            let fixture = if is_versioned { Fixture::versioned() } else { Fixture::new() };
            let generation = || poll_once(fixture.objects.bucket_generation(&fixture.bucket)).unwrap();
            let before = generation();
            let upload = size.is_none().then(|| fixture.upload_one_part());
            let writer = fixture.attempt("request", Attempt::First).declaring(declared);
            let mut write = Box::pin(maybe_done(async {
                match upload {
                    Some(id) => writer.complete(id, ALWAYS).await,
                    None => writer.put_if(ObjectCondition::None, size.unwrap(), 1).await,
                }
            }));
            let mut delete = Box::pin(maybe_done(fixture.objects.delete_bucket(&fixture.bucket)));
            fixture.memory.stall_after(Some(write_steps));
            write.as_mut().now_or_never();
            fixture.memory.stall_after(Some(delete_steps));
            delete.as_mut().now_or_never();
            fixture.memory.stall_after(None);
            if is_write_first {
                poll_once(write.as_mut());
            }
            poll_once(join(delete.as_mut(), write.as_mut()));
            let is_written = write.as_mut().take_output().unwrap().is_ok();
            let is_deleted = delete.as_mut().take_output().unwrap().is_ok();
            assert_ne!(is_written, is_deleted, "{case}");
            poll_once(fixture.objects.collect_deleted_buckets()).unwrap();
            assert_eq!(generation(), before.filter(|_| is_written), "{case}");
            assert_eq!(fixture.get("a").is_ok(), is_written, "{case}");
            assert_eq!(fixture.collect_all(), usize::from(is_written && size != Some(9)), "{case}");
        }
    }
}

#[test]
fn gc_clears_the_mark_of_a_bucket_delete_that_has_stopped() {
    let fixture = Fixture::new();
    // These requests read the record, find no head and no row, and copy and mark the record.
    fixture.memory.stall_after(Some(5));
    assert!(fixture.objects.delete_bucket(&fixture.bucket).now_or_never().is_none());
    fixture.memory.stall_after(None);
    for is_marked in [true, false] {
        poll_once(fixture.objects.collect_deleted_buckets()).unwrap();
        assert_eq!(poll_once(fixture.objects.find_record(&fixture.bucket)).unwrap().0.is_marked, is_marked);
        fixture.memory.advance(2 * READERS_MS);
    }
}

#[test]
fn part_that_outlives_its_upload_leaves_no_chunks() {
    let fixture = Fixture::new();
    let id = fixture.upload_one_part();
    let part = fixture.put_part(id, 2, source(&bytes(9, 1)), "");
    fixture.stall(part, 2, || assert_eq!(fixture.collect_all(), 0)).unwrap_err();
    assert_eq!(fixture.collect_all(), 0);
}

#[test]
fn object_of_8_kib_needs_no_chunk() {
    for (size, chunks) in [(4 << 10, 0), (8 << 10, 0), (SIZE, 1)] {
        let fixture = Fixture::new();
        fixture.put("a", &bytes(size, 1)).unwrap();
        assert_eq!(fixture.collect_all(), chunks, "{size} bytes");
    }
}
