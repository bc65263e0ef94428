//! The concurrent reads that resolve the intents of many items, so that a page does not make a round for each.
//!
//! They are the reads of [`LeasedTable::visible_with`], in the same order for each item: first the record of the
//! attempt, and then the item again if that attempt has ended.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_protocol::register::Revision;
use quorate_protocol::types::Address;

use super::StoredItem;
use crate::envelope::{Attempt, Envelope};
use crate::tables::LeasedTable;
use crate::transactions::{AttemptState, read_state};
use crate::{Error, Store};

/// Maximum number of concurrent reads of records or of items. It is that of a page's other gets.
const READS_MAX: usize = 32;

/// An item that was read with an intent that would change it.
pub(crate) struct HeldItem {
    address: Address,
    revision: Revision,
    attempt: Attempt,
}

impl HeldItem {
    /// Returns `None` unless the `stored` envelope has such an intent.
    pub(crate) fn of(address: &Address, revision: Revision, stored: &Bytes) -> Option<Self> {
        Envelope::decode_attempt(stored).map(|attempt| Self { address: address.clone(), revision, attempt })
    }
}

/// The results of the reads that one request has made for intents.
#[derive(Default)]
pub(crate) struct IntentReads {
    /// The states of the attempts, by ID.
    pub(crate) outcomes: BTreeMap<u128, AttemptState>,
    /// The items as they were after their attempts had ended, by the address and the revision that had the intent.
    pub(super) second_reads: BTreeMap<(Address, Revision), StoredItem>,
}

impl<S: Store> LeasedTable<S> {
    /// Adds to `reads` what [`Self::visible_with`] needs for the `held` items.
    pub(crate) async fn read_intents(&self, mut held: Vec<HeldItem>, reads: &mut IntentReads) -> Result<(), Error> {
        // The reads of a single item cannot overlap, and the page may end before it.
        if held.len() < 2 {
            return Ok(());
        }
        let mut attempts: BTreeMap<_, _> = held.iter().map(|item| (item.attempt.id, &item.attempt)).collect();
        attempts.retain(|id, _| !reads.outcomes.contains_key(id));
        let ids: Vec<_> = attempts.keys().copied().collect();
        let records: Vec<_> = attempts.into_values().map(|attempt| read_state(self, attempt)).collect();
        let states: Vec<_> = stream::iter(records).buffered(READS_MAX).try_collect().await?;
        reads.outcomes.extend(ids.into_iter().zip(states));

        held.retain(|item| reads.outcomes.get(&item.attempt.id) == Some(&AttemptState::Ended));
        let gets: Vec<_> = held.iter().map(|item| self.get(&item.address)).collect();
        let current: Vec<_> = stream::iter(gets).buffered(READS_MAX).try_collect().await?;
        reads.second_reads = held.into_iter().map(|item| (item.address, item.revision)).zip(current).collect();
        Ok(())
    }
}
