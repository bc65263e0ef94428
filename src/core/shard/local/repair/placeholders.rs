//! Lost items in the exchanges of a replica that is catching up.
//!
//! The exchange must not wait for such an item, which would stop the move or verification of all others. Nor may it
//! skip the item, because the replica would then count toward quorums without its writes: I4 (unknown is not absent).
//! The replica therefore stores a [`Placeholder`], which is repaired like any corrupt record.

use bytes::Bytes;
use quorate_protocol::merkle::ListedItem;
use quorate_protocol::replica::{ItemKey, Mutation, Placeholder, decode_verified};
use quorate_protocol::types::Address;
use quorate_protocol::version::{DueTimes, Siblings};
use quorate_protocol::wire::ReadResult;

use super::FailedRead;
use crate::local::{ItemRef, LocalCopy, ShardContext, StoredItem};

/// The other replica's copy of an item that differs in an exchange.
#[derive(Debug)]
pub(crate) enum PeerCopy {
    /// The item, or `None` if it is absent.
    Readable(Option<StoredItem>),
    /// The copy is lost, and its record had this hash.
    Lost(Option<u64>),
}

impl ShardContext<'_> {
    /// Returns the failed read of this input, if exchanges need not wait for the copy's repair.
    fn irreparable_read(&self, key: &ItemKey) -> Option<&FailedRead> {
        let item = self.local.repairs.items.get(key)?;
        item.read.as_ref().filter(|read| item.is_irreparable || read.survivors(key).is_some())
    }

    /// Returns whether a copy that has just been found corrupt is lost.
    pub(crate) fn is_irreparable(&self, key: &ItemKey) -> bool {
        self.irreparable_read(key).is_some()
    }

    /// Returns whether a copy that has just been found corrupt is a placeholder with readable versions.
    pub(crate) fn has_survivors(&self, key: &ItemKey) -> bool {
        self.irreparable_read(key).and_then(|read| read.survivors(key)).is_some_and(|record| !record.is_empty())
    }

    /// Returns the reply to a peer's read of a copy that has just been found corrupt.
    pub(crate) fn corrupt_result(&self, key: &ItemKey) -> ReadResult {
        match self.irreparable_read(key) {
            None => ReadResult::Corrupt,
            // No single record would restore this copy.
            Some(_) if self.has_survivors(key) => ReadResult::Lost(None),
            Some(read) => ReadResult::Lost(read.hash(key)),
        }
    }

    /// Merges two copies of which at least one is lost into a placeholder. A corrupt local record stays as it is.
    ///
    /// Returns `false` if the local copy does not stand for `theirs` afterward.
    pub(crate) fn merge_lost(
        &mut self,
        at: ItemRef<'_>,
        address: &Address,
        ours: &LocalCopy,
        theirs: PeerCopy,
    ) -> bool {
        let key = at.key.as_bytes();
        let mut hashes = Vec::new();
        let (before, mut survivors) = if let Ok(ours) = ours {
            (
                ours.as_ref().map(|stored| stored.summary(at.key)),
                ours.as_ref().map_or_default(|stored| stored.item.clone()),
            )
        } else {
            let Some(read) = self.irreparable_read(at.key) else { return false };
            let Some(survivors) = read.survivors(at.key) else {
                // A record with a known hash may become readable again, and would then count without `theirs`.
                return read.hash(at.key).is_none_or(|ours| match theirs {
                    PeerCopy::Lost(hash) => hash.is_none_or(|theirs| theirs == ours),
                    PeerCopy::Readable(theirs) => theirs.is_none() || !self.is_unverified(at.partition),
                });
            };
            hashes.push(read.hash(at.key));
            let before = ListedItem::of(key.clone(), &read.stored).summary();
            (Some(before), decode_verified(address, &survivors).unwrap_or_default())
        };
        match theirs {
            PeerCopy::Lost(hash) => hashes.push(hash),
            PeerCopy::Readable(None) => {}
            PeerCopy::Readable(Some(theirs)) => {
                survivors.join(&theirs.item, self.env.initial_policy(address.table()));
            }
        }
        let hash = hashes.into_iter().reduce(|a, b| if a == b { a } else { None }).flatten();
        let survivors = Some(if survivors.is_empty() { Bytes::new() } else { survivors.to_record() });
        let value = Placeholder { hash, survivors }.encode(key);
        let listed = ListedItem::of(key.clone(), &value);
        if before == Some(listed.summary()) {
            return true;
        }
        if self.check_space_for_merge(0, value.len()).is_err() {
            return false;
        }
        if let Ok(Some(ours)) = ours {
            self.assign_files(at, Some(ours), &mut StoredItem::encode(Siblings::default()));
            self.update_indexes(at.partition, at.key, ours.item.due_times(), DueTimes::default());
        }
        self.write_metadata(Mutation { partition: at.partition, key: key.clone(), value: Some(value) });
        self.write_digest(at.partition, &listed, &[]);
        self.update_tree(at, before, Some(listed.summary()));
        self.local.items.record_placeholder(at.key);
        self.local.repairs.rounds.remove(at.key);
        self.suspect_damage(at);
        self.report_loss(at);
        true
    }
}
