//! The deletes in tables that have no room for more overhead.
//!
//! A client must always be able to delete its data. But a delete of an absent item only adds a tombstone, and one that
//! fails its condition can add a receipt. Each delete therefore waits here for a read of its item, and goes on to its
//! shard only if it would remove a value. The admission permits of the requests bound the queue.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use quorate_frontend::{NodeItemStore, StorageMeter};
use quorate_model::item_store::{ItemStore as _, QuorumOptions, TimedItemStore as _};
use quorate_protocol::register::Condition;
use quorate_protocol::types::Address;
use quorate_protocol::version::CausalContext;
use quorate_protocol::wire::{RequestBody, WriteMode};
use tokio::sync::{Mutex, mpsc};

use crate::state::inbox::{Inbox, ShardInput};

/// The number of items that are read concurrently.
const BATCH_MAX: usize = 64;
/// The time limit of a read. The delete needs the rest of the default timeout.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// The period in which only one delete of an item passes. Concurrent ones would all find the same value.
const PERIOD: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct HeldDelete {
    meter: Arc<StorageMeter>,
    inbox: Arc<Inbox>,
    input: ShardInput,
}

/// The queue of the deletes that wait for a read.
#[derive(Debug)]
pub(crate) struct HeldDeletes {
    sender: mpsc::UnboundedSender<HeldDelete>,
    receiver: Mutex<mpsc::UnboundedReceiver<HeldDelete>>,
}

impl Default for HeldDeletes {
    fn default() -> Self {
        let (sender, receiver) = mpsc::unbounded_channel();
        Self { sender, receiver: receiver.into() }
    }
}

impl HeldDeletes {
    /// Queues a delete that is meant for `inbox`.
    pub(crate) fn push(&self, meter: Arc<StorageMeter>, inbox: Arc<Inbox>, input: ShardInput) {
        self.sender.send(HeldDelete { meter, inbox, input }).expect("the queue owns its receiver");
    }

    /// Passes on or refuses each held delete, until the node stops.
    pub(super) async fn run(&self, store: &NodeItemStore) {
        let store = store.with_timeout(READ_TIMEOUT);
        let mut receiver = self.receiver.lock().await;
        let mut batch = Vec::new();
        let mut passed = BTreeSet::new();
        let mut period_start = Instant::now();
        while receiver.recv_many(&mut batch, BATCH_MAX).await > 0 {
            if period_start.elapsed() >= PERIOD {
                period_start = Instant::now();
                passed.clear();
            }
            let reads: Vec<_> = batch.iter().map(|held| find_removed(&store, decoded_body(&held.input))).collect();
            let removed = join_all(reads).await;
            for (HeldDelete { meter, inbox, input }, removed) in batch.drain(..).zip(removed) {
                let frees_space = removed.is_some_and(|address| passed.insert(address));
                if frees_space {
                    inbox.push(input);
                } else {
                    input.reject(&meter.no_room());
                }
            }
        }
    }
}

fn decoded_body(input: &ShardInput) -> Option<RequestBody> {
    let ShardInput::Request { frame, .. } = input else { return None };
    let mut request = frame.clone();
    request.decode().ok()?;
    Some(request.body)
}

/// Returns the address of the item if `delete` would remove one of its values.
async fn find_removed(store: &NodeItemStore, delete: Option<RequestBody>) -> Option<Address> {
    let delete = delete?;
    let address = delete.address()?.clone();
    let item = store.get(QuorumOptions::MAJORITY.get(address.clone())).await.ok()?;
    let applies = match &delete {
        RequestBody::Put(put) if put.mode == WriteMode::Delete => {
            let context = CausalContext::from_unverified_token(&put.token)?;
            item.versions.iter().any(|version| context.covers(version.dot))
        }
        RequestBody::Update(update) => match update.condition {
            Condition::None | Condition::Present => true,
            Condition::Absent => false,
            Condition::Revision(revision) => item.revision() == Some(revision) && update.guessed_checksum.is_none(),
        },
        _ => true,
    };
    (applies && !item.versions.is_empty()).then_some(address)
}
