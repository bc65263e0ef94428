//! The HTTP door as the items that data models stand on.

use std::mem::take;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quorate_model::item_store::{Items, TimedItems, leave_out_damaged};
use quorate_protocol::types::WallTime;
use quorate_protocol::wire::{
    Body, FailureCode, GetReply, GetRequest, Kind, PutReply, PutRequest, RangeReply, RangeRequest,
};
use tokio::time::Instant;

use crate::error::{Code, Refusal};
use crate::listener::memory_budget::Charge;
use crate::reply::shown_bytes;
use crate::routes::kv::{ask, get, put, senseless};
use crate::state::Desk;
use crate::system::{random, wall};
use crate::{Door, Visitor, body};

/// The items of the cluster as a visitor reaches them.
#[derive(Debug)]
pub(crate) struct DoorItems<D> {
    desk: Arc<Desk<D>>,
    who: Visitor,
    /// Time for each request ..
    each: Duration,
    /// .. and for all of them.
    until: Option<Instant>,
    /// For what is read to be shown, while more is read. What is read to be changed is gone before long.
    charges: Option<Arc<Mutex<Vec<Charge>>>>,
}

impl<D> Clone for DoorItems<D> {
    fn clone(&self) -> Self {
        let Self { desk, who, each, until, charges } = self;
        Self { desk: desk.clone(), who: who.clone(), each: *each, until: *until, charges: charges.clone() }
    }
}

impl<D> DoorItems<D> {
    /// With so much time for each request.
    pub(crate) fn new(desk: &Arc<Desk<D>>, who: &Visitor, each: Duration) -> Self {
        Self { desk: desk.clone(), who: who.clone(), each, until: None, charges: None }
    }

    /// With so much time for all requests together.
    pub(crate) fn for_all(desk: &Arc<Desk<D>>, who: &Visitor, time: Duration) -> Self {
        Self { until: Some(Instant::now() + time), ..Self::new(desk, who, time) }
    }

    /// For an answer of several pages: each is charged to the visitor as it comes.
    pub(crate) fn charged(desk: &Arc<Desk<D>>, who: &Visitor, each: Duration) -> Self {
        Self { charges: Some(Arc::default()), ..Self::new(desk, who, each) }
    }

    /// The charge for all that was read so, for the answer that it is in.
    pub(crate) fn charge(&self) -> Result<Charge, Refusal> {
        let mut all = self.desk.reply_memory.charge(&self.who, 0)?;
        if let Some(charges) = &self.charges {
            for charge in take(&mut *charges.lock().unwrap_or_else(PoisonError::into_inner)) {
                all.absorb(charge);
            }
        }
        Ok(all)
    }

    /// As JSON it is there a second time.
    fn pay(&self, read: &GetReply) -> Result<(), Refusal> {
        if let Some(charges) = &self.charges {
            let charge = self.desk.reply_memory.charge(&self.who, shown_bytes(read, true))?;
            charges.lock().unwrap_or_else(PoisonError::into_inner).push(charge);
        }
        Ok(())
    }

    fn left(&self) -> Duration {
        let until = self.until.map(|until| until.saturating_duration_since(Instant::now()));
        until.map_or(self.each, |left| left.min(self.each))
    }
}

impl<D: Door> Items for DoorItems<D> {
    type Error = Refusal;

    async fn get(&self, request: GetRequest) -> Result<GetReply, Refusal> {
        let read = get(&self.desk, &self.who, &request, self.left()).await?;
        self.pay(&read)?;
        Ok(read)
    }

    async fn put(&self, request: PutRequest) -> Result<PutReply, Refusal> {
        let limit = self.desk.door.value_bytes_max();
        if request.value.len() > limit {
            return Err(body::too_large(&format!("{} bytes", request.value.len()), limit));
        }
        put(&self.desk, &self.who, &request, self.left()).await
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeReply, Refusal> {
        let message = request.to_body();
        let answer = ask(&self.desk, &self.who, (Kind::Range, Kind::RangeReply), message, self.left()).await?;
        let mut reply = RangeReply::decode(answer).map_err(senseless)?;
        leave_out_damaged(&request, &mut reply);
        reply.items.iter().filter_map(|(_, got)| got.as_ref()).try_for_each(|got| self.pay(got))?;
        Ok(reply)
    }

    fn is_crowded(refusal: &Refusal) -> bool {
        refusal.code == Code::Failed(FailureCode::TooLarge)
    }

    fn replicas(&self) -> u8 {
        // Without a cluster every request fails anyway.
        self.desk.door.view().map_or(1, |view| view.layout.parameters().replicas)
    }

    fn now(&self) -> WallTime {
        wall()
    }

    fn draw(&self) -> u128 {
        u128::from_be_bytes(random())
    }
}

impl<D: Door> TimedItems for DoorItems<D> {
    fn within(&self, time: Duration) -> Self {
        Self { each: time.min(self.each), ..self.clone() }
    }

    fn is_out_of_reach(refusal: &Refusal) -> bool {
        matches!(refusal.code, Code::Failed(code) if code.is_retryable())
    }
}
