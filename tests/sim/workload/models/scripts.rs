//! Fixed sequences of calls on a record, for the rules whose conditions random calls do not meet.
//!
//! Each run of a script has a record of its own. It adds its calls to the history like any client, and asserts nothing
//! itself.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join;
use quorate_history::models::{Action, Changes};
use quorate_model::expiry::Ttl;
use quorate_model::item_store::{Attempt, ItemStore as _, TimedItemStore as _};
use quorate_protocol::types::{Expiry, WallTime, WriteId};
use quorate_protocol::wire::{FailureCode, PutRequest, WriteMode};

use super::calls::{Application, LONG_TTL_MS, record_update, replacement};
use crate::checkers::models::CONCURRENT_TOUCH_MS;
use crate::workload::http::BURST_WRITES;
use crate::workload::item_store::RequestFailed;

/// The number of touches after which a script gives up. Most requests of a client go to one node, which may be cut off.
const TOUCHES_MAX: usize = 10;

/// A fixed sequence of calls on one record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordScript {
    /// A delete has the context of a read that preceded an acknowledged update.
    DeleteWithOldContext,
    /// The first attempt of a touch arrives after its retry has found no record, and the record has been created.
    LateTouch,
    /// The first attempt of a put with a `UUIDv7` arrives after deletes have evicted the receipt of its retry.
    LateUuid,
    /// An attribute is set and then removed. The removal changes nothing if it is applied to an outdated copy.
    RemovalAfterUpdate,
    /// A record that is about to expire is updated, and then touched even if the update has failed.
    TouchAfterUpdate,
    /// Two concurrent updates leave siblings, and the record is touched after one of them has expired.
    TouchAfterExpiry,
}

impl Application {
    /// Runs `script` on the current record, which other clients then leave alone.
    pub(super) async fn run_script(mut self, script: RecordScript) -> Result<(), RequestFailed> {
        self.key.is_retired.set(true);
        match script {
            RecordScript::DeleteWithOldContext => self.delete_with_old_context().await,
            RecordScript::LateTouch => self.send_late_touch().await,
            RecordScript::LateUuid => self.send_late_uuid().await,
            RecordScript::RemovalAfterUpdate => self.remove_after_update().await,
            RecordScript::TouchAfterUpdate => self.touch_after_update().await,
            RecordScript::TouchAfterExpiry => self.touch_after_expiry().await,
        }
    }

    async fn delete_with_old_context(&mut self) -> Result<(), RequestFailed> {
        self.write_until(replacement(0, 0), None).await?;
        let token = self.read_record().await?;
        self.update(1, None).await?;
        // The delete removes only the attribute that its read has shown.
        let call = self.begin(Action::Write([(0, None)].into()), self.now());
        let delete = self.request(self.store.new_write_id(), WriteMode::Delete, Bytes::new());
        self.store.put(PutRequest { token, ..delete }).await?;
        self.end(call);
        self.read_record().await.map(drop)
    }

    async fn send_late_touch(&mut self) -> Result<(), RequestFailed> {
        let expiry = self.expiry_within(LONG_TTL_MS);
        let expires_at = Expiry::from_millis(expiry).expect("the expiry time is in range");
        let touch =
            PutRequest { expires_at, ..self.request(self.store.new_write_id(), WriteMode::Touch, Bytes::new()) };
        let call = self.begin_with_expiry(Action::Touch, Some(expiry), self.now());
        match self.store.put_attempt(touch.clone(), Attempt::Repeat).await {
            Err(RequestFailed(FailureCode::Conflict)) => {}
            other => return other.map(drop),
        }
        self.key.history.borrow_mut().calls[call].action = Action::Refused(call);
        self.write_until(replacement(0, 0), None).await?;
        self.deliver_first_attempt(touch).await
    }

    async fn send_late_uuid(&self) -> Result<(), RequestFailed> {
        let uuid = u128::from(self.store.now().as_millis()) << 80 | 7 << 76 | 1 << 63 | self.store.random_id() >> 66;
        let changes = Changes::from([(0, Some(0))]);
        let value = record_update(&changes).encode_blind()?;
        let put = self.request(WriteId::new(uuid), WriteMode::Replace, value);
        let call = self.begin(Action::Write(changes), self.now());
        self.store.put_attempt(put.clone(), Attempt::Repeat).await?;
        self.end(call);
        self.pause().await;
        let call = self.begin(Action::Delete, self.now());
        for _ in 0..BURST_WRITES {
            let delete = self.request(self.store.new_write_id(), WriteMode::DeleteCurrent, Bytes::new());
            self.store.put_attempt(delete, Attempt::Repeat).await?;
        }
        self.end(call);
        self.deliver_first_attempt(put).await
    }

    async fn remove_after_update(&mut self) -> Result<(), RequestFailed> {
        for value in [Some(self.key.call_count()), None] {
            self.write_until(Action::Patch([(0, value)].into()), None).await?;
            self.pause().await;
        }
        self.read_record().await.map(drop)
    }

    async fn touch_after_update(&mut self) -> Result<(), RequestFailed> {
        self.create_expiring(1_000).await?;
        self.update(1, None).await.unwrap_or_default();
        for _ in 0..TOUCHES_MAX {
            if self.write_with_retries(Action::Touch).await.is_ok() {
                break;
            }
        }
        Ok(())
    }

    async fn touch_after_expiry(&mut self) -> Result<(), RequestFailed> {
        let ttl_ms = 200;
        self.create_expiring(ttl_ms).await?;
        let expiry = self.expiry_within(LONG_TTL_MS);
        try_join(self.update(1, None), self.update(2, Some(expiry))).await?;
        self.store.sleep(Duration::from_millis(ttl_ms + CONCURRENT_TOUCH_MS)).await;
        self.read_record().await?;
        self.pause().await;
        self.write_with_retries(Action::Touch).await?;
        self.read_record().await.map(drop)
    }

    /// Delivers the first attempt of a write whose call has ended, and then reads the record.
    async fn deliver_first_attempt(&self, request: PutRequest) -> Result<(), RequestFailed> {
        // The client no longer waits for this reply.
        drop(self.store.put_attempt(request, Attempt::First).await);
        self.read_record().await.map(drop)
    }

    /// Creates the record with a TTL that ends during the run.
    async fn create_expiring(&mut self, ttl_ms: u64) -> Result<(), RequestFailed> {
        self.key.is_short_lived.set(true);
        let expiry = self.expiry_within((ttl_ms, ttl_ms));
        self.write_until(replacement(0, 0), Some(expiry)).await.map(drop)
    }

    /// Lets time pass, because a call that begins in the microsecond in which another has ended is concurrent with it.
    async fn pause(&self) {
        self.store.sleep(Duration::from_millis(1)).await;
    }

    /// Sets one attribute, without a retry.
    async fn update(&self, field: usize, expiry: Option<u64>) -> Result<(), RequestFailed> {
        let changes = Changes::from([(field, Some(self.key.call_count()))]);
        let update = record_update(&changes);
        let call = self.begin_with_expiry(Action::Patch(changes), expiry, self.now());
        let target = (self.key.address.clone(), self.store.new_write_id());
        let ttl = expiry.map(|end| Ttl::Until(WallTime::from_millis(end)));
        update.write(&self.store, target, None, self.quorum(), ttl, Duration::ZERO).await?;
        self.end(call);
        Ok(())
    }

    /// Returns a write of the record that has neither an expiry nor a context.
    fn request(&self, write_id: WriteId, mode: WriteMode, value: Bytes) -> PutRequest {
        self.quorum().put((self.key.address.clone(), write_id), mode, (value, Expiry::NEVER), Bytes::new())
    }
}
