//! Lets the writers of one versioned object take turns, so that only one per process competes for its head.
//!
//! Every versioned write needs a revision of its own, so racing writers would need a quadratic number of attempts.
//! Safety does not depend on the turns.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quorate_protocol::types::Address;
use quorate_protocol::wire::GetReply;
use tokio::sync::OwnedMutexGuard;

use crate::objects::error::ObjectError;
use crate::objects::store::{ObjectStore, StoreError};
use crate::registers::RegisterStore;

/// The time after which a waiting writer fails. AWS's SDKs wait 30 seconds or more for a response.
const WAIT_MAX: Duration = Duration::from_secs(15);

/// The ID of a client, and the head that it writes. Clients do not wait for each other, because one may be throttled.
type TurnKey = (u64, Address);

/// The queues of the heads that have writers.
#[derive(Debug, Default)]
pub(crate) struct WriteTurns(Mutex<BTreeMap<TurnKey, WriterQueue>>);

#[derive(Debug, Default)]
struct WriterQueue {
    writers: usize,
    turn: Arc<tokio::sync::Mutex<()>>,
}

/// A writer's place in the queue of a head.
pub(in crate::objects) struct WriteTurn<'a> {
    turns: &'a WriteTurns,
    key: TurnKey,
    guard: Option<OwnedMutexGuard<()>>,
}

impl WriteTurns {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<TurnKey, WriterQueue>> {
        self.0.lock()
    }
}

impl Drop for WriteTurn<'_> {
    fn drop(&mut self) {
        let mut queues = self.turns.lock();
        let queue = queues.get_mut(&self.key).expect("a queue lasts as long as its writers");
        queue.writers -= 1;
        if queue.writers == 0 {
            queues.remove(&self.key);
        }
    }
}

impl<I: RegisterStore> ObjectStore<I> {
    /// Waits for the turn to write the head at `address`, and returns it with the head. That is `known`, if it is given
    /// and no other writer came first.
    pub(in crate::objects) async fn take_turn(
        &self,
        address: Address,
        known: Option<GetReply>,
    ) -> Result<(WriteTurn<'_>, GetReply), StoreError<I>> {
        let turns = &self.items.session().write_turns;
        let key = (self.items.client_id(), address.clone());
        let mutex = {
            let mut queues = turns.lock();
            let queue = queues.entry(key.clone()).or_default();
            queue.writers += 1;
            queue.turn.clone()
        };
        let mut turn = WriteTurn { turns, key, guard: mutex.clone().try_lock_owned().ok() };
        if turn.guard.is_none() {
            turn.guard = tokio::select! {
                biased;
                guard = mutex.lock_owned() => Some(guard),
                () = self.items.sleep(WAIT_MAX) => return Err(ObjectError::Contended),
            };
        } else if let Some(found) = known {
            return Ok((turn, found));
        }
        Ok((turn, self.read(address).await?))
    }
}
