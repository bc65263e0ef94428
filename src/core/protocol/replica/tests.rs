//! Tests of the dot issuer, the recent-writes log and the verification of copies.

use bytes::Bytes;

use super::*;
use crate::ring::KeyHash;
use crate::types::{ActorId, Address, Hlc, PartitionId, WallTime, WriteId};
use crate::version::{CausalContext, ConflictPolicy, Dot, Siblings, Version, VersionVector, WriteOrigin, checksum};

fn dot(actor: u64, counter: u64) -> Dot {
    Dot::new(ActorId::new(actor), counter)
}

fn address(key: &str) -> Address {
    Address::new(Bytes::from_static(b"t"), Bytes::copy_from_slice(key.as_bytes()), Bytes::new()).unwrap()
}

fn key(name: &str) -> ItemKey {
    ItemKey::new(&address(name), KeyHash::from_bits(7))
}

fn version(dot: Dot, write_id: u128) -> Version {
    let write_id = WriteId::new(write_id);
    let value = Bytes::from_static(b"v");
    let checksum = checksum(&address("k"), write_id, false, &value);
    Version::new(dot, Hlc::ZERO, WriteOrigin::new(write_id, checksum), value)
}

/// A fake disk that stores one partition's recent-writes log.
#[derive(Default)]
struct Disk {
    image: PartitionImage,
}

impl Disk {
    fn commit(&mut self, batch: &Batch) {
        for mutation in &batch.mutations {
            match (mutation.key[0], &mutation.value) {
                (3, value) => {
                    let sequence = u64::from_be_bytes(mutation.key[1..].try_into().unwrap());
                    self.image.log.retain(|(at, _)| *at != sequence);
                    if let Some(record) = value {
                        self.image.log.push((sequence, record.clone()));
                    }
                }
                other => panic!("unexpected mutation {other:?}"),
            }
        }
    }
}

fn item_with(dot: Dot) -> Siblings {
    Siblings::from_parts(VersionVector::new(), vec![version(dot, 1)]).unwrap()
}

#[test]
fn actor_is_not_reused_after_restart() {
    let mut issuer = DotIssuer::new(u64::MAX);
    let first = issuer.next_dot(None);
    assert_eq!(issuer.next_dot(Some(&item_with(first))), Dot::new(first.actor(), 2));
    assert_ne!(DotIssuer::new(1_000).next_dot(Some(&item_with(first))).actor(), first.actor());
}

#[test]
fn missing_record_gets_a_new_actor() {
    let mut issuer = DotIssuer::new(7);
    assert_ne!(issuer.next_dot(None).actor(), issuer.next_dot(None).actor());
}

/// A peer's copy claims a dot that the actor has not issued. That claim must not cover the next write.
#[test]
fn dot_is_never_minted_below_what_the_item_claims() {
    let mut issuer = DotIssuer::new(7);
    let first = issuer.next_dot(None);
    // The claim is for the actor in use, or for the one that would be created next.
    for (offset, versions) in [(0, vec![]), (0, vec![version(first, 1)]), (1, vec![])] {
        let mut vector = VersionVector::new();
        vector.add(dot(first.actor().as_u64() + offset, 5), Hlc::ZERO);
        let (item, mut issuer) = (Siblings::from_parts(vector, versions).unwrap(), issuer);
        assert!(!item.knows(issuer.next_dot(Some(&item))), "{item:?}");
    }
}

#[test]
fn retry_finds_its_write_in_the_log_until_the_window_ends() {
    let mut log = RecentWrites::load(&[], LOG_BYTES_MAX).unwrap();
    let turn = |log: &mut RecentWrites, n: u64, wall_time: u64| {
        log.record(&key("k"), &version(dot(1, n), u128::from(n)));
        let mut batch = Batch::default();
        log.flush_into(PartitionId::new(0), WallTime::from_millis(wall_time), &mut batch);
    };
    let find =
        |log: &RecentWrites, id: u128, name: &str| log.uses_of(WriteId::new(id), &key(name)).map(|(dot, _)| dot).next();
    turn(&mut log, 1, 1000);
    assert_eq!(find(&log, 1, "k"), Some(dot(1, 1)));
    assert_eq!(find(&log, 1, "other"), None, "a write ID is scoped to one item");
    turn(&mut log, 2, 1000 + RETRY_WINDOW_MS);
    assert_eq!(find(&log, 1, "k"), Some(dot(1, 1)));
    turn(&mut log, 3, 1001 + RETRY_WINDOW_MS);
    assert_eq!(find(&log, 1, "k"), None);
    assert_eq!(find(&log, 3, "k"), Some(dot(1, 3)));
}

/// Two owners coordinated the same write. Each dot is trimmed with its own log entry, oldest first.
#[test]
fn log_keeps_all_dots_of_a_write_until_each_is_trimmed() {
    let mut disk = Disk::default();
    let mut log = RecentWrites::load(&disk.image.log, LOG_BYTES_MAX).unwrap();
    let store = |disk: &mut Disk, log: &mut RecentWrites, write_id: u128, at: Dot, wall_time: u64| {
        log.record(&key("k"), &version(at, write_id));
        let mut batch = Batch::default();
        log.flush_into(PartitionId::new(0), WallTime::from_millis(wall_time), &mut batch);
        disk.commit(&batch);
    };
    let dots = |log: &RecentWrites| log.uses_of(WriteId::new(7), &key("k")).map(|(dot, _)| dot).collect::<Vec<_>>();
    store(&mut disk, &mut log, 7, dot(2, 1), 1000);
    store(&mut disk, &mut log, 7, dot(1, 1), 2000);
    assert_eq!(dots(&log), [dot(2, 1), dot(1, 1)]);
    assert_eq!(dots(&RecentWrites::load(&disk.image.log, LOG_BYTES_MAX).unwrap()), [dot(2, 1), dot(1, 1)]);
    assert_eq!(log.uses_of(WriteId::new(7), &key("other")).count(), 0);
    store(&mut disk, &mut log, 8, dot(1, 2), 1001 + RETRY_WINDOW_MS);
    assert_eq!(dots(&log), [dot(1, 1)]);
    store(&mut disk, &mut log, 9, dot(1, 3), 2001 + RETRY_WINDOW_MS);
    assert!(dots(&log).is_empty());
}

#[test]
fn log_stays_within_its_size_limit_under_load() {
    let mut disk = Disk::default();
    let mut log = RecentWrites::load(&disk.image.log, LOG_BYTES_MAX).unwrap();
    for n in 1..30_000_u64 {
        log.record(&key("k"), &version(dot(1, n), u128::from(n)));
        if n % 4 == 0 {
            let mut batch = Batch::default();
            log.flush_into(PartitionId::new(0), WallTime::from_millis(1000), &mut batch);
            disk.commit(&batch);
        }
    }
    assert_eq!(disk.image.log.len(), LOG_BYTES_MAX / (4 * 48));

    // Purges add deltas, but no writes.
    for _ in 0..3_000 {
        (0..100).for_each(|_| log.record_delta(crate::merkle::TreeDelta::new(&[], 0, None, None)));
        let mut batch = Batch::default();
        log.flush_into(PartitionId::new(0), WallTime::from_millis(1000), &mut batch);
        disk.commit(&batch);
    }
    let bytes: usize = disk.image.log.iter().map(|(_, record)| record.len()).sum();
    assert!(bytes <= 4 * LOG_BYTES_MAX + 1024, "{bytes}");
}

#[test]
fn copy_with_a_flipped_bit_is_unreadable() {
    let mut item = Siblings::default();
    item.put(&CausalContext::default(), version(dot(1, 1), 1), ConflictPolicy::default());
    let record = item.to_record();
    assert_eq!(decode_verified(&address("k"), &record), Ok(item));
    assert!(decode_verified(&address("l"), &record).is_err(), "the checksum must cover the address");
    for at in 0..record.len() {
        let mut corrupt = record.to_vec();
        corrupt[at] ^= 4;
        let opened = decode_verified(&address("k"), &Bytes::from(corrupt));
        assert!(opened.is_err(), "byte {at}");
    }
}
