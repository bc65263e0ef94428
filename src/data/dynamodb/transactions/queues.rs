//! The queues in which the write transactions of one node wait for each other, without any request to the store.
//!
//! A transaction joins the queues of all its items at once, and has its turn when it is the first in each. All queues
//! thus have the same order, which rules out deadlocks. A transaction that waits here has no record and no intents.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;

use futures_util::future::{Either, select};
use parking_lot::Mutex;
use quorate_protocol::types::{Address, Instant};
use tokio::sync::oneshot;

use crate::{Error, ErrorKind, Store};

/// The queues of the items for which the node runs transactions.
#[derive(Debug, Default)]
pub(super) struct TransactionQueues(Mutex<Queues>);

#[derive(Debug, Default)]
struct Queues {
    /// The numbers of the transactions in each queue. They rise in the order of arrival.
    items: BTreeMap<Address, BTreeSet<u64>>,
    /// The number of queues in which each waiting transaction is not the first, and the sender that wakes it.
    waiting: BTreeMap<u64, (usize, oneshot::Sender<()>)>,
    last_number: u64,
}

/// The place of one transaction in the queues, which it leaves when this is dropped.
pub(super) struct QueueEntry<'a> {
    queues: &'a TransactionQueues,
    number: u64,
    addresses: Vec<Address>,
    /// Whether an earlier transaction had one of the items.
    pub(super) has_waited: bool,
}

impl TransactionQueues {
    /// Waits for the turn of a transaction on distinct `addresses`. Fails with `Throttling` at `deadline`.
    pub(super) async fn take<S: Store>(
        &self,
        store: &S,
        addresses: Vec<Address>,
        deadline: Instant,
    ) -> Result<QueueEntry<'_>, Error> {
        let (entry, woken) = self.join(addresses);
        let Some(woken) = woken else { return Ok(entry) };
        let since = store.instant();
        let longest = entry.longest_queue();
        let is_late = matches!(select(woken, pin!(store.sleep_until(deadline))).await, Either::Right(_));
        if let Some((length, address)) = longest {
            store.report_queue_wait(address, length - 1, since);
        }
        if is_late {
            return Err(Error::new(ErrorKind::Throttling, "too many transactions are waiting for the items; retry"));
        }
        Ok(entry)
    }

    fn join(&self, addresses: Vec<Address>) -> (QueueEntry<'_>, Option<oneshot::Receiver<()>>) {
        let mut queues = self.0.lock();
        queues.last_number += 1;
        let number = queues.last_number;
        let mut blocked = 0;
        for address in &addresses {
            let queue = queues.items.entry(address.clone()).or_default();
            blocked += usize::from(!queue.is_empty());
            queue.insert(number);
        }
        let mut woken = None;
        if blocked > 0 {
            let (sender, receiver) = oneshot::channel();
            queues.waiting.insert(number, (blocked, sender));
            woken = Some(receiver);
        }
        (QueueEntry { queues: self, number, addresses, has_waited: blocked > 0 }, woken)
    }
}

impl QueueEntry<'_> {
    fn longest_queue(&self) -> Option<(usize, &Address)> {
        let queues = self.queues.0.lock();
        self.addresses.iter().filter_map(|address| Some((queues.items.get(address)?.len(), address))).max()
    }
}

impl Drop for QueueEntry<'_> {
    fn drop(&mut self) {
        let Queues { items, waiting, .. } = &mut *self.queues.0.lock();
        waiting.remove(&self.number);
        for address in &self.addresses {
            let queue = items.get_mut(address).expect("a queue exists until it is empty");
            queue.remove(&self.number);
            match queue.first() {
                None => drop(items.remove(address)),
                Some(next) if *next > self.number => {
                    let (blocked, _) = waiting.get_mut(next).expect("a transaction waits until it is first");
                    *blocked -= 1;
                    if *blocked == 0 {
                        // Dropping the sender wakes the transaction.
                        waiting.remove(next);
                    }
                }
                Some(_) => {}
            }
        }
    }
}
