//! Lets concurrent requests share the gets of one linearizable item.
//!
//! The first caller is the *leader*, and sends a get. A caller that arrives meanwhile becomes the leader of the next
//! get, which waits for the one in flight. Until it starts, further callers join it as *followers*.
//!
//! A caller never joins a get that has started. The get therefore runs entirely within each call that it serves, and
//! is as linearizable as a get of the caller's own. Nothing is cached, and safety does not depend on a clock.
//!
//! Only the requests of one client share a get, so that none waits for the quota of another. Errors are not shared: if
//! the leader fails, is canceled or takes too long, each follower sends its own get.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quorate_protocol::types::{Address, Instant};
use quorate_protocol::wire::GetReply;
use tokio::sync::SetOnce;

use super::RegisterStore;
use crate::item_store::{ItemStore, QuorumOptions};

/// The time for which a get in flight holds back the next. It bounds the latency that a hung get or a long link adds,
/// and allows at most 50 overlapping gets per second.
const HOLD_MAX: Duration = Duration::from_millis(20);

/// The ID of a client, and the item that it reads.
type GetKey = (u64, Address);

/// The latest get for each key. An entry lasts only as long as the call of its leader.
#[derive(Debug, Default)]
pub(crate) struct SharedGets {
    latest: Mutex<BTreeMap<GetKey, Arc<SharedGet>>>,
    /// The injected bug that lets a caller join a get that has started.
    #[cfg(test)]
    pub(crate) joins_started_get: OnceLock<()>,
}

#[derive(Debug, Default)]
struct SharedGet {
    /// The time at which the get was sent. It is set under the lock of [`SharedGets`].
    started: OnceLock<Instant>,
    /// The reply, or `None` if the leader has ended without one.
    reply: SetOnce<Option<GetReply>>,
}

enum Role<'a> {
    Leader { leader: Leader<'a>, previous: Option<Arc<SharedGet>> },
    Follower(Arc<SharedGet>),
}

/// The caller that sends a get. Dropping it releases the followers and the next leader.
struct Leader<'a> {
    gets: &'a SharedGets,
    key: GetKey,
    get: Arc<SharedGet>,
    reply: Option<GetReply>,
}

/// Reads a linearizable item with a get that starts during the call, and that other calls may share.
///
/// A follower sends its own get after `patience`. The timeout of `store` should include that wait.
pub async fn share_get<S: RegisterStore>(
    store: &S,
    address: Address,
    patience: Duration,
) -> Result<GetReply, S::Error> {
    let mut leader = match store.session().shared_gets.join((store.client_id(), address.clone())) {
        Role::Follower(get) => match get.wait(store, store.instant().after(patience)).await {
            Some(reply) => return Ok(reply.clone()),
            None => None,
        },
        Role::Leader { leader, previous } => {
            if let Some(previous) = previous
                && let Some(started) = previous.started.get()
            {
                previous.wait(store, started.after(HOLD_MAX)).await;
            }
            leader.start(store.instant());
            Some(leader)
        }
    };
    let reply = store.get(QuorumOptions::MAJORITY.get(address)).await?;
    if let Some(leader) = &mut leader {
        leader.reply = Some(reply.clone());
    }
    Ok(reply)
}

impl SharedGets {
    fn join(&self, key: GetKey) -> Role<'_> {
        let mut latest = self.lock();
        if let Some(get) = latest.get(&key).filter(|get| self.may_join(get)) {
            return Role::Follower(get.clone());
        }
        let get = Arc::new(SharedGet::default());
        let previous = latest.insert(key.clone(), get.clone());
        Role::Leader { leader: Leader { gets: self, key, get, reply: None }, previous }
    }

    #[cfg_attr(not(test), expect(clippy::unused_self, reason = "only tests inject the bug"))]
    fn may_join(&self, get: &SharedGet) -> bool {
        #[cfg(test)]
        if self.joins_started_get.get().is_some() {
            return true;
        }
        get.started.get().is_none()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<GetKey, Arc<SharedGet>>> {
        self.latest.lock()
    }
}

impl SharedGet {
    /// Returns the reply, if there is one by `deadline`.
    async fn wait(&self, store: &impl ItemStore, deadline: Instant) -> Option<&GetReply> {
        tokio::select! {
            biased;
            reply = self.reply.wait() => reply.as_ref(),
            () = store.sleep_until(deadline) => None,
        }
    }
}

impl Leader<'_> {
    /// Closes the get to further followers.
    fn start(&self, now: Instant) {
        let _latest = self.gets.lock();
        self.get.started.get_or_init(|| now);
    }
}

impl Drop for Leader<'_> {
    fn drop(&mut self) {
        let mut latest = self.gets.lock();
        if latest.get(&self.key).is_some_and(|get| Arc::ptr_eq(get, &self.get)) {
            latest.remove(&self.key);
        }
        drop(latest);
        self.get.reply.set(self.reply.take()).expect("a get has one leader");
    }
}
