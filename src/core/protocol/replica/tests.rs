//! Tests of the dot issuer and the verification of copies.

use bytes::Bytes;

use super::*;
use crate::types::{ActorId, Address, Hlc, WriteId};
use crate::version::{CausalContext, ConflictPolicy, Dot, Siblings, Version, VersionVector, WriteOrigin, checksum};

fn dot(actor: u64, counter: u64) -> Dot {
    Dot::new(ActorId::new(actor), counter)
}

fn address(key: &str) -> Address {
    Address::new(Bytes::from_static(b"t"), Bytes::copy_from_slice(key.as_bytes()), Bytes::new()).unwrap()
}

fn version(dot: Dot, write_id: u128) -> Version {
    let write_id = WriteId::new(write_id);
    let value = Bytes::from_static(b"v");
    let checksum = checksum(&address("k"), write_id, false, &value);
    Version::new(dot, Hlc::ZERO, WriteOrigin::new(write_id, checksum), value)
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
