//! Twins: the second dots of writes that several owners coordinated.
//!
//! A client whose owner is silent asks another one, and the write may have got a dot from each:
//!
//! ```text
//!   n1  put w ->  w is a:1     (silent)
//!   n2  put w ->  w is b:1     the client sees b:1, and replaces it: c:1 beside the past {b:1}
//! ```
//!
//! Nobody's past covers `a:1`, so where it meets `c:1` it would stand beside it as a sibling that no client wanted; and
//! beside a tombstone it would bring a deleted value back. A write is one write (I3), so it is replaced under all
//! its dots when it is replaced under one. Within an item that a put replaces, `Siblings::put` sees to that. What is
//! here is for dots that meet later: the change log of an owner that stored the one which was replaced still knows
//! whose it was, and so that the other one is its twin. A twin is retired, so that its dot enters the past: whoever
//! learns of that past drops it too.
//!
//! The join itself knows nothing of this (`version/tests.rs` says why), and need not: a past only grows, and owners
//! that exchange pasts end with the same one, whichever of them knew of the twin.
//!
//! *Caveats.* An owner that never stored the dot that was replaced cannot tell, and may show the other one until its
//! next exchange with an owner that did. When no owner has it in its log any more, the other one stays a sibling until
//! a client merges it. Of last writes the greatest stamp stays, whatever was replaced: there the past also covers a
//! twin that lost to the other one, and it proves nothing.

use quorate_protocol::replica::{ItemKey, Partition};
use quorate_protocol::version::{CausalContext, ConflictPolicy, Dot, RequestFingerprint, Siblings, Version};

/// The versions of an item whose write this replica stored under another dot, which the item knows to be replaced, or
/// the client of a write has seen. To let them enter the past is safe for the reason that `Siblings::put` has for its
/// own.
///
/// What replaced a write is another write. Where an item holds nothing else, its past covers the other dot because the
/// one that is held came of a coordinator that had seen it: a write that was made twice, one after the other, and must
/// not replace itself.
pub(crate) fn duplicates_of_replaced(
    (state, key): (&Partition, &ItemKey),
    initial_policy: ConflictPolicy,
    item: &Siblings,
    context: &CausalContext,
) -> Vec<Dot> {
    // As after nearly every merge: one version, which is beside no other. The log is not searched for it.
    let has_none = context.is_empty() && (item.vector().is_empty() || item.versions().len() < 2);
    let is_sibling = |version: &Version| version.policy(initial_policy) == ConflictPolicy::Siblings;
    if has_none || !item.versions().iter().any(is_sibling) {
        return Vec::new();
    }
    let is_duplicate = |version: &&Version| {
        let has_other_write = || item.versions().iter().any(|other| !other.is_duplicate_of(version));
        let replaced = |dot: Dot| context.covers(dot) || item.has_replaced(dot) && has_other_write();
        // An id that was used again, over what its first write had become, names no twin of that one.
        let same = |(dot, mark): &(Dot, RequestFingerprint)| {
            *dot != version.dot && mark.is_same_request(version.fingerprint())
        };
        state.uses_of(version.write_id, key).filter(same).any(|(dot, _)| replaced(dot))
    };
    // What the client has seen it replaces anyhow, and by that its other twins are known: also a last write, which a
    // table had for a while.
    let is_concurrent = |version: &&Version| is_sibling(version) && !context.covers(version.dot);
    item.versions().iter().filter(is_concurrent).filter(is_duplicate).map(|version| version.dot).collect()
}
