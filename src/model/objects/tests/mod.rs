//! Objects over items in memory.

mod memory;

use std::collections::BTreeSet;
use std::future::Future;
use std::io;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{FutureExt as _, TryStreamExt as _, stream};
use memory::{Memory, Refused};
use proptest::prelude::*;
use quorate_protocol::types::limits::VERSIONS_MAX;

use super::gc_record::Patience;
use super::*;

const CHUNKS: &str = "quorate.object-chunks";
const DAY: u64 = 24 * 3_600_000;
const READERS_MS: u64 = Patience::USUAL.readers_ms;
const RESTING_MS: u64 = Patience::USUAL.resting_ms;
const SILENT_MS: u64 = Patience::USUAL.silent_ms;

/// Nothing here waits.
fn done<T>(work: impl Future<Output = T>) -> T {
    work.now_or_never().expect("items in memory answer at once")
}

struct Shop {
    memory: Memory,
    objects: Objects<Memory>,
    bucket: BucketName,
}

impl Shop {
    fn open() -> Self {
        let memory = Memory::default();
        memory.pass(DAY);
        let (objects, bucket) = (Objects::new(memory.clone()), BucketName::new("photos").unwrap());
        done(objects.create_bucket(&bucket)).unwrap();
        Self { memory, objects, bucket }
    }

    fn put(&self, name: &str, content: &Bytes) -> Result<Info, ObjectError<Refused>> {
        let etag = || Ok(format!("{:x}", content.len()));
        done(self.objects.put((&self.bucket, &named(name)), Labels::default(), source(content), etag))
    }

    fn get(&self, name: &str) -> Result<Vec<u8>, ObjectError<Refused>> {
        read(done(self.objects.open(&self.bucket, &named(name)))?, 0..u64::MAX)
    }

    fn sweep(&self) -> Swept {
        done(self.objects.sweep(&self.bucket)).unwrap()
    }
}

fn named(name: &str) -> ObjectName {
    ObjectName::new(name).unwrap()
}

fn read(object: Object<Memory>, range: std::ops::Range<u64>) -> Result<Vec<u8>, ObjectError<Refused>> {
    let all: Vec<Bytes> = done(object.read(range).try_collect())?;
    Ok(all.concat())
}

/// In pieces that fit no chunk.
fn source(content: &Bytes) -> impl Source + use<> {
    let pieces: Vec<io::Result<Bytes>> =
        content.chunks(300_001).map(|piece| Ok(Bytes::copy_from_slice(piece))).collect();
    stream::iter(pieces)
}

fn bytes(count: usize, seed: usize) -> Bytes {
    (0..count).map(|at| u8::try_from((at / 7 + seed) % 253).unwrap()).collect::<Vec<_>>().into()
}

#[test]
fn object_of_any_size_comes_back_whole_and_in_part() {
    let shop = Shop::open();
    for size in [0, 1, 3_000, 4_096, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 20 * CHUNK_BYTES + 5] {
        let content = bytes(size, size);
        let info = shop.put("a", &content).unwrap();
        assert_eq!((info.size, info.etag), (size as u64, format!("{size:x}")));
        assert!(shop.get("a").unwrap() == content, "{size} bytes");
        let (from, until) = (size / 3, size - size / 5);
        let object = done(shop.objects.open(&shop.bucket, &named("a"))).unwrap();
        assert_eq!(object.parts(), None, "{size} bytes");
        assert!(read(object, from as u64..until as u64).unwrap() == content[from..until], "a part of {size} bytes");
    }
    assert!(done(shop.objects.delete(&shop.bucket, &named("a"))).unwrap());
    assert!(!done(shop.objects.delete(&shop.bucket, &named("a"))).unwrap());
    assert!(matches!(shop.get("a"), Err(ObjectError::NoSuchObject(..))));
    shop.memory.pass(READERS_MS);
    shop.sweep();
    assert_eq!(shop.memory.count(CHUNKS), 0);
}

#[test]
fn whoever_reads_an_object_that_is_replaced_reads_it_to_the_end() {
    let shop = Shop::open();
    let (old, new) = (bytes(2_500_000, 1), bytes(2_500_000, 2));
    shop.put("a", &old).unwrap();
    let reader = || done(shop.objects.open(&shop.bucket, &named("a"))).unwrap();
    let (early, late) = (reader(), reader());
    shop.put("a", &new).unwrap();
    assert_eq!(shop.sweep().chunks, 0);
    assert!(read(early, 0..u64::MAX).unwrap() == old);
    shop.memory.pass(READERS_MS);
    assert_eq!(shop.sweep().chunks, 3);
    // Never a mixture, whatever was cleaned up.
    assert!(matches!(read(late, 0..u64::MAX), Err(ObjectError::Replaced)));
    assert!(shop.get("a").unwrap() == new);
}

/// A user would have lost the object: a manifest that a stand-in kept comes home when its chunks are gone, and takes
/// the place of a good one.
#[test]
fn chunks_stay_as_long_as_a_late_hint_may_bring_their_manifest() {
    let shop = Shop::open();
    let (old, new) = (bytes(2_000_000, 1), bytes(3_000_000, 2));
    shop.put("a", &old).unwrap();
    shop.memory.lose_next_manifest();
    assert!(matches!(shop.put("a", &new), Err(ObjectError::Items(_))));
    for _ in 0..20 {
        shop.memory.pass(SILENT_MS);
        shop.memory.reap();
        assert_eq!(shop.sweep().chunks, 0, "a hint is on its way");
        assert!(shop.get("a").unwrap() == old);
    }
    shop.memory.deliver();
    assert!(shop.get("a").unwrap() == new);
    for _ in 0..3 {
        shop.memory.pass(SILENT_MS);
        shop.memory.reap();
        shop.sweep();
    }
    assert!(shop.get("a").unwrap() == new);
    assert_eq!(shop.memory.count(CHUNKS), 3, "those of the old one are gone");
}

#[test]
fn what_a_writer_leaves_that_is_gone_is_cleaned_up() {
    let shop = Shop::open();
    let torn = stream::iter([Ok(bytes(9_000_000, 1)), Err(io::Error::other("the cat pulled the plug"))]);
    let name = named("a");
    let put = shop.objects.put((&shop.bucket, &name), Labels::default(), torn, || Ok(String::new()));
    assert!(matches!(done(put), Err(ObjectError::Source(_))));
    assert!(shop.memory.count(CHUNKS) >= 4);
    assert_eq!(shop.sweep(), Swept::default(), "it may be there yet");
    shop.memory.pass(SILENT_MS);
    assert_eq!(shop.sweep().abandoned, 1);
    shop.memory.pass(DAY);
    assert_eq!(shop.sweep(), Swept { waiting: 1, ..Swept::default() }, "somebody remembers its record");
    shop.memory.reap();
    shop.memory.pass(DAY);
    shop.sweep();
    assert_eq!((shop.memory.count(CHUNKS), shop.memory.count("quorate.object-garbage")), (0, 0));
}

#[test]
fn writer_that_was_taken_for_gone_is_not_told_that_its_object_is_stored() {
    let shop = Shop::open();
    let memory = shop.memory.clone();
    let sweeper = (shop.objects.clone(), shop.bucket.clone());
    // It falls asleep once all has come.
    let etag = move || {
        memory.pass(SILENT_MS);
        assert_eq!(done(sweeper.0.sweep(&sweeper.1)).unwrap().abandoned, 1);
        Ok(String::new())
    };
    let name = named("a");
    let put = shop.objects.put((&shop.bucket, &name), Labels::default(), source(&bytes(5_000_000, 1)), etag);
    assert!(matches!(done(put), Err(ObjectError::GivenUp)));
    assert!(matches!(shop.get("a"), Err(ObjectError::NoSuchObject(..))));
}

#[test]
fn object_comes_in_parts_in_any_order_and_is_finished_once() {
    let shop = Shop::open();
    let (name, least) = (named("a"), usize::try_from(PART_BYTES_MIN).unwrap());
    let id = done(shop.objects.begin((&shop.bucket, &name), Labels::of_type("text/plain"), "")).unwrap();
    let part = |number: u16, content: &Bytes, etag: &str| {
        let etag = etag.to_owned();
        done(shop.objects.put_part((&shop.bucket, &name, id), number, source(content), || Ok(etag)))
    };
    let (one, two, three) = (bytes(least, 1), bytes(least + 7, 2), bytes(5, 3));
    part(3, &three, "three").unwrap();
    part(1, &two, "wrong").unwrap();
    part(2, &two, "two").unwrap();
    part(1, &one, "one").unwrap();
    assert!(matches!(part(0, &one, "none"), Err(ObjectError::PartOrder)));
    assert!(matches!(shop.get("a"), Err(ObjectError::NoSuchObject(..))), "not before it is finished");
    let listed = done(shop.objects.parts(&shop.bucket, &name, id)).unwrap();
    assert_eq!(listed.len(), 3);

    let chosen = |numbers: &[(u16, &str)]| -> Vec<Chosen> {
        numbers.iter().map(|(number, etag)| Chosen { number: *number, etag: Some((*etag).to_owned()) }).collect()
    };
    let whole = |parts: &[ListedPart]| parts.iter().map(|part| part.etag.as_str()).collect::<Vec<_>>().join("-");
    let complete = |parts: &[(u16, &str)]| {
        done(shop.objects.complete((&shop.bucket, &name, id), &chosen(parts), |parts| Ok(whole(parts))))
    };
    assert!(matches!(complete(&[]), Err(ObjectError::PartOrder)));
    assert!(matches!(complete(&[(2, "two"), (1, "one")]), Err(ObjectError::PartOrder)));
    assert!(matches!(complete(&[(1, "nobody's")]), Err(ObjectError::NoSuchPart(1))));
    assert!(matches!(complete(&[(2, "two"), (3, "three"), (4, "four")]), Err(ObjectError::NoSuchPart(4))));
    let info = complete(&[(1, "one"), (2, "two"), (3, "three")]).unwrap();
    assert_eq!((info.etag.as_str(), info.labels), ("one-two-three", Labels::of_type("text/plain")));
    let object = done(shop.objects.open(&shop.bucket, &name)).unwrap();
    let sizes = object.parts().unwrap().iter().map(|part| part.size).collect::<Vec<_>>();
    assert_eq!(sizes, [&one, &two, &three].map(|part| part.len() as u64));
    assert!(shop.get("a").unwrap() == [one, two, three].concat());
    assert_eq!(shop.memory.count(CHUNKS), 5 + 6 + 1 + 6, "the attempt that was not chosen goes with the object");
    // The answer was lost, and it is asked again.
    assert_eq!(complete(&[(1, "one"), (2, "two"), (3, "three")]).unwrap().etag, "one-two-three");
    assert!(done(shop.objects.uploads(&shop.bucket)).unwrap().is_empty());

    done(shop.objects.delete(&shop.bucket, &name)).unwrap();
    shop.memory.pass(READERS_MS);
    shop.sweep();
    assert_eq!((shop.memory.count(CHUNKS), shop.memory.count("quorate.object-parts")), (0, 0));
}

/// The 65th was told that the object is too large.
#[tokio::test]
async fn more_writers_of_one_name_than_an_item_has_versions_are_all_served() {
    let shop = Shop::open();
    shop.memory.take_turns(1);
    let (name, content) = (named("a"), bytes(9, 1));
    let put = || shop.objects.put((&shop.bucket, &name), Labels::default(), source(&content), || Ok(String::new()));
    for stored in join_all((0..3 * VERSIONS_MAX).map(|_| put())).await {
        stored.unwrap();
    }
}

/// Each wrote the record of the upload anew.
#[tokio::test]
async fn more_parts_than_an_item_has_versions_may_end_at_once() {
    for rested in [0, DAY] {
        let shop = Shop::open();
        let (name, content) = (named("a"), bytes(9, 1));
        let id = done(shop.objects.begin((&shop.bucket, &name), Labels::default(), "")).unwrap();
        shop.memory.pass(rested);
        shop.memory.take_turns(1);
        let target = (&shop.bucket, &name, id);
        let put = |number| shop.objects.put_part(target, number, source(&content), || Ok(String::new()));
        for stored in join_all((1..=3 * u16::try_from(VERSIONS_MAX).unwrap()).map(put)).await {
            stored.unwrap();
        }
    }
}

/// Whoever got no answer asks again while the first request is still carried out. The object was there, and the answer
/// that there is no such upload.
#[tokio::test]
async fn upload_that_is_finished_twice_at_once_is_an_object() {
    let (shop, name) = (Shop::open(), named("a"));
    shop.memory.take_turns(4);
    for _ in 0..200 {
        let id = shop.objects.begin((&shop.bucket, &name), Labels::default(), "").await.unwrap();
        let (target, chosen) = ((&shop.bucket, &name, id), [Chosen { number: 1, etag: None }]);
        shop.objects.put_part(target, 1, source(&bytes(9, 1)), || Ok("part".to_owned())).await.unwrap();
        let complete = || shop.objects.complete(target, &chosen, |_| Ok("whole".to_owned()));
        let (one, other) = tokio::join!(complete(), complete());
        assert_eq!((one.unwrap().etag, other.unwrap().etag), ("whole".to_owned(), "whole".to_owned()));
    }
}

/// Each deleted the part of the other as left out, and both wrote one list.
#[tokio::test]
async fn upload_that_is_finished_with_two_lists_at_once_is_one_of_them_whole() {
    let (shop, name) = (Shop::open(), named("a"));
    shop.memory.take_turns(4);
    for _ in 0..50 {
        let id = shop.objects.begin((&shop.bucket, &name), Labels::default(), "").await.unwrap();
        let target = (&shop.bucket, &name, id);
        for number in 1..=3 {
            shop.objects
                .put_part(target, number, source(&bytes(9, number.into())), || Ok(String::new()))
                .await
                .unwrap();
        }
        let complete = async |number: u16| {
            shop.objects.complete(target, &[Chosen { number, etag: None }], |_| Ok(number.to_string())).await
        };
        let (one, other) = tokio::join!(complete(1), complete(2));
        assert!(one.is_ok() || other.is_ok());
        let object = shop.objects.open(&shop.bucket, &name).await.unwrap();
        let number = object.info().etag.parse().unwrap();
        assert_eq!(object.read(0..9).try_collect::<Vec<_>>().await.unwrap().concat(), bytes(9, number));
        assert!(matches!(complete(3).await, Err(ObjectError::NoSuchUpload)), "a third list is no repetition");
    }
}

/// Its writer was not told that it was finished, and might do so again while its chunks go.
#[test]
fn upload_that_can_still_be_finished_is_ended_before_it_is_collected() {
    let (shop, name) = (Shop::open(), named("a"));
    let id = done(shop.objects.begin((&shop.bucket, &name), Labels::default(), "")).unwrap();
    let (target, chosen) = ((&shop.bucket, &name, id), [Chosen { number: 1, etag: None }]);
    done(shop.objects.put_part(target, 1, source(&bytes(9, 1)), || Ok(String::new()))).unwrap();
    shop.memory.lose_next_manifest();
    done(shop.objects.complete(target, &chosen, |_| Ok(String::new()))).unwrap_err();
    shop.memory.deliver();
    assert!(done(shop.objects.delete(&shop.bucket, &name)).unwrap());
    shop.memory.pass(READERS_MS);
    assert_eq!((shop.sweep().chunks, done(shop.objects.uploads(&shop.bucket)).unwrap().len()), (0, 0));
    shop.memory.reap();
    shop.memory.pass(DAY);
    assert_eq!(shop.sweep().chunks, 1);
}

#[test]
fn upload_in_parts_rests_for_days_and_not_for_ever() {
    let shop = Shop::open();
    let name = named("a");
    let begin = || done(shop.objects.begin((&shop.bucket, &name), Labels::default(), "")).unwrap();
    let (rests, aborted) = (begin(), begin());
    done(shop.objects.abort(&shop.bucket, &name, aborted)).unwrap();
    assert!(matches!(done(shop.objects.abort(&shop.bucket, &name, aborted)), Err(ObjectError::NoSuchUpload)));
    let put =
        |id| done(shop.objects.put_part((&shop.bucket, &name, id), 1, source(&bytes(9, 1)), || Ok(String::new())));
    assert!(matches!(put(aborted), Err(ObjectError::NoSuchUpload)));
    shop.memory.pass(RESTING_MS - 1);
    assert_eq!(shop.sweep().abandoned, 0);
    put(rests).unwrap();
    shop.memory.pass(RESTING_MS - 1);
    assert_eq!(shop.sweep().abandoned, 0, "a part has come meanwhile");
    shop.memory.pass(1);
    assert_eq!(shop.sweep().abandoned, 1);
    assert!(matches!(put(rests), Err(ObjectError::NoSuchUpload)));
}

#[test]
fn bucket_is_deleted_when_it_is_empty_and_comes_back_with_an_object() {
    let shop = Shop::open();
    assert!(matches!(done(shop.objects.create_bucket(&shop.bucket)), Err(ObjectError::BucketExists(_))));
    shop.put("a", &bytes(9, 1)).unwrap();
    assert!(matches!(done(shop.objects.delete_bucket(&shop.bucket)), Err(ObjectError::BucketNotEmpty(_))));
    done(shop.objects.delete(&shop.bucket, &named("a"))).unwrap();
    done(shop.objects.delete_bucket(&shop.bucket)).unwrap();
    assert!(matches!(shop.put("a", &bytes(9, 1)), Err(ObjectError::NoSuchBucket(_))));
    assert!(done(shop.objects.buckets()).unwrap().is_empty());
    // Somebody had found the bucket before it went, and was told that the object is stored.
    let manifest = manifest::Manifest {
        size: 1,
        etag: String::new(),
        labels: Labels::default(),
        content: manifest::Content::Inline(b"x".to_vec()),
    };
    done(shop.objects.name(&shop.bucket, &named("late"), &manifest)).unwrap();
    done(shop.objects.sweep_deleted()).unwrap();
    assert_eq!(shop.get("late").unwrap(), b"x");
    done(shop.objects.delete(&shop.bucket, &named("late"))).unwrap();
    done(shop.objects.delete_bucket(&shop.bucket)).unwrap();
    done(shop.objects.sweep_deleted()).unwrap();
    assert_eq!(shop.memory.count("quorate.buckets"), 0);
}

proptest! {
    /// Against the names themselves, sorted and grouped by hand.
    #[test]
    fn pages_of_a_listing_are_the_names_in_order(
        names in prop::collection::btree_set("[ab/\u{fc}]{1,5}", 0..25),
        prefix in "[ab/]{0,2}",
        delimiter in prop_oneof![Just(""), Just("/"), Just("b/")],
        limit in 1..5_usize,
    ) {
        let shop = Shop::open();
        for name in &names {
            shop.put(name, &bytes(1, 1)).unwrap();
        }
        let (mut objects, mut groups) = (Vec::new(), BTreeSet::new());
        for name in names.iter().filter(|name| name.starts_with(&prefix)) {
            match name[prefix.len()..].split_once(delimiter).filter(|_| !delimiter.is_empty()) {
                Some((group, _)) => drop(groups.insert(format!("{prefix}{group}{delimiter}"))),
                None => objects.push(name.clone()),
            }
        }
        let mut selection = ObjectSelection { prefix, delimiter: delimiter.to_owned(), from: Bytes::new(), limit };
        let (mut found, mut found_groups) = (Vec::new(), Vec::new());
        loop {
            let page = done(shop.objects.list(&shop.bucket, &selection)).unwrap();
            prop_assert!(page.objects.len() + page.groups.len() <= limit);
            let last = page.objects.iter().map(|info| &info.name).chain(&page.groups).max().cloned();
            found.extend(page.objects.into_iter().map(|info| info.name));
            found_groups.extend(page.groups);
            let Some(next) = page.next else { break };
            // By the cursor, or by the last name that was shown, as older programs go on.
            selection.from = if found.len() % 2 == 0 { next } else { selection.behind(&last.unwrap()) };
        }
        prop_assert_eq!(found, objects);
        prop_assert_eq!(found_groups, groups.into_iter().collect::<Vec<_>>());
    }
}
