//! The `ItemStore` through which HTTP handlers use the data models.

use std::mem::take;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::Duration;

use quorate_model::item_store::{Attempt, ItemStore, TimedItemStore, drop_corrupt_items};
use quorate_model::registers::{OpenAttempts, RegisterSession, RegisterStore, WriteError};
use quorate_protocol::types::{self, WallTime, WriteId, backoff};
use quorate_protocol::wire::{
    Body, Failure, FailureCode, GetReply, GetRequest, Kind, PutReply, PutRequest, RangeReply, RangeRequest,
    UpdateReply, UpdateRequest,
};
use tokio::time::Instant;

use crate::error::{ApiError, ErrorCode};
use crate::listener::memory_budget::MemoryCharge;
use crate::reply::response_bytes;
use crate::routes::kv::{call_backend, get, malformed_reply, put};
use crate::state::AppState;
use crate::system::{random, wall_clock};
use crate::{Backend, ClientIdentity, body};

/// The delay before the first retry of a write to a linearizable item: about the duration of one round.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(10);
/// The cap on the delay between such retries. It allows several retries within the default timeout.
const RETRY_DELAY_MAX: Duration = Duration::from_millis(200);

/// Lets HTTP handlers read and write items by sending requests to the local node on behalf of one client.
#[derive(Debug)]
pub(crate) struct HttpItemStore<D> {
    state: Arc<AppState<D>>,
    client: ClientIdentity,
    /// The timeout of each backend request.
    request_timeout: Duration,
    /// The deadline for all backend requests together.
    deadline: Option<Instant>,
    /// The memory reservations for the backend replies from which one HTTP response is built. `None` disables memory
    /// accounting, for example in a read-modify-write, which holds its replies only briefly.
    charges: Option<Arc<Mutex<Vec<MemoryCharge>>>>,
    /// The write ID that the HTTP client supplied. A write with this ID may be a retry, so it is deduplicated.
    supplied_id: Option<WriteId>,
}

impl<D> Clone for HttpItemStore<D> {
    fn clone(&self) -> Self {
        let Self { state, client, request_timeout, deadline, charges, supplied_id } = self;
        Self {
            state: state.clone(),
            client: client.clone(),
            request_timeout: *request_timeout,
            deadline: *deadline,
            charges: charges.clone(),
            supplied_id: *supplied_id,
        }
    }
}

impl<D> HttpItemStore<D> {
    /// Creates a handle through which an HTTP handler reads and writes items. Each backend request may take
    /// `request_timeout`.
    pub(crate) fn new(state: &Arc<AppState<D>>, client: &ClientIdentity, request_timeout: Duration) -> Self {
        Self {
            state: state.clone(),
            client: client.clone(),
            request_timeout,
            deadline: None,
            charges: None,
            supplied_id: None,
        }
    }

    /// Sets the write ID that the client supplied.
    pub(crate) fn with_supplied_id(self, supplied_id: Option<WriteId>) -> Self {
        Self { supplied_id, ..self }
    }

    /// Creates a handle through which an HTTP handler reads and writes items. All backend requests together may take
    /// `timeout`.
    pub(crate) fn with_total_timeout(state: &Arc<AppState<D>>, client: &ClientIdentity, timeout: Duration) -> Self {
        Self { deadline: Some(Instant::now() + timeout), ..Self::new(state, client, timeout) }
    }

    /// Creates an item store for an HTTP response that is built from several paginated reads. Each reply counts toward
    /// the client's memory quota as it arrives.
    pub(crate) fn with_memory_accounting(
        state: &Arc<AppState<D>>,
        client: &ClientIdentity,
        request_timeout: Duration,
    ) -> Self {
        Self { charges: Some(Arc::default()), ..Self::new(state, client, request_timeout) }
    }

    /// Takes the memory reserved for all backend replies so far, as a single reservation. The HTTP response built from
    /// those replies should hold it.
    pub(crate) fn take_charge(&self) -> Result<MemoryCharge, ApiError> {
        let mut total = self.state.reply_memory.charge(&self.client, 0)?;
        if let Some(charges) = &self.charges {
            for charge in take(&mut *charges.lock().unwrap_or_else(PoisonError::into_inner)) {
                total.merge(charge);
            }
        }
        Ok(total)
    }

    /// Charges a reply to the client's memory quota, including the second copy that JSON encoding creates.
    fn charge_reply(&self, reply: &GetReply) -> Result<(), ApiError> {
        if let Some(charges) = &self.charges {
            let charge = self.state.reply_memory.charge(&self.client, response_bytes(reply, true))?;
            charges.lock().unwrap_or_else(PoisonError::into_inner).push(charge);
        }
        Ok(())
    }

    fn next_timeout(&self) -> Duration {
        let deadline = self.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        deadline.map_or(self.request_timeout, |remaining| remaining.min(self.request_timeout))
    }
}

impl<D: Backend> ItemStore for HttpItemStore<D> {
    type Error = ApiError;

    async fn get(&self, request: GetRequest) -> Result<GetReply, ApiError> {
        let reply = get(&self.state, &self.client, &request, self.next_timeout()).await?;
        self.charge_reply(&reply)?;
        Ok(reply)
    }

    async fn put(&self, request: PutRequest) -> Result<PutReply, ApiError> {
        let attempt = if self.supplied_id == Some(request.write_id) { Attempt::Repeat } else { Attempt::First };
        self.put_attempt(request, attempt).await
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeReply, ApiError> {
        let (kinds, message) = ((Kind::Range, Kind::RangeReply), request.to_body());
        let body = call_backend(&self.state, &self.client, kinds, message, Attempt::First, self.next_timeout()).await?;
        let mut reply = RangeReply::decode(body).map_err(malformed_reply)?;
        drop_corrupt_items(&request, &mut reply);
        reply.items.iter().filter_map(|(_, item)| item.as_ref()).try_for_each(|item| self.charge_reply(item))?;
        Ok(reply)
    }

    fn replicas(&self) -> u8 {
        // Without a cluster every request fails anyway.
        self.state.backend.view().map_or(1, |view| view.layout.parameters().replicas)
    }

    fn now(&self) -> WallTime {
        wall_clock()
    }

    fn instant(&self) -> types::Instant {
        static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
        types::Instant::default().after(ORIGIN.elapsed())
    }

    async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    fn random_id(&self) -> u128 {
        u128::from_be_bytes(random())
    }
}

impl<D: Backend> RegisterStore for HttpItemStore<D> {
    async fn send_update(
        &self,
        request: &UpdateRequest,
        attempt: Attempt,
    ) -> Result<UpdateReply, WriteError<ApiError>> {
        let (kinds, message) = ((Kind::Update, Kind::UpdateReply), request.to_body());
        let deadline = Instant::now() + self.next_timeout();
        let (mut attempts, mut retries) = (OpenAttempts::new(attempt), 0);
        loop {
            // If the first attempt times out, there is time left for a repeat to learn its outcome.
            let timeout = deadline.saturating_duration_since(Instant::now()) / if retries == 0 { 2 } else { 1 };
            let body = call_backend(&self.state, &self.client, kinds, message.clone(), attempts.start(), timeout).await;
            let error = match body.and_then(|body| UpdateReply::decode_for(request, body).map_err(malformed_reply)) {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };
            let code = Self::failure_code(&error);
            if let Some(code) = code {
                attempts.record_failure(code);
            }
            let error = if attempts.is_empty() { error.without_effect() } else { error };
            let error = attempts.classify(request.write_id, code, error);
            let should_retry = match code {
                Some(FailureCode::Stopping | FailureCode::Uninitialized | FailureCode::DiskFull) => false,
                // An overloaded node sheds a write, unless that would leave its outcome unknown.
                Some(FailureCode::Overloaded) => matches!(error, WriteError::OutcomeUnknown { .. }),
                code => code.is_none_or(FailureCode::is_retryable),
            };
            let delay = backoff(RETRY_DELAY_MIN, retries, RETRY_DELAY_MAX);
            // The next attempt gets at least as much time as the delay.
            if !should_retry || Instant::now() + 2 * delay >= deadline {
                return Err(error);
            }
            tokio::time::sleep(delay).await;
            retries += 1;
        }
    }

    fn session(&self) -> &RegisterSession {
        &self.state.register_session
    }

    fn local_error(failure: Failure) -> ApiError {
        failure.into()
    }
}

impl<D: Backend> TimedItemStore for HttpItemStore<D> {
    fn with_timeout(&self, timeout: Duration) -> Self {
        Self { request_timeout: timeout.min(self.request_timeout), ..self.clone() }
    }

    async fn put_attempt(&self, request: PutRequest, attempt: Attempt) -> Result<PutReply, ApiError> {
        let limit = self.state.backend.value_bytes_max();
        if request.value.len() > limit {
            return Err(body::too_large(&format!("{} bytes", request.value.len()), limit));
        }
        put(&self.state, &self.client, &request, attempt, self.next_timeout()).await
    }

    fn failure_code(error: &ApiError) -> Option<FailureCode> {
        if let ErrorCode::Failed(code) = error.code { Some(code) } else { None }
    }

    fn is_unavailable(error: &ApiError) -> bool {
        matches!(error.code, ErrorCode::Failed(code) if code.is_retryable())
    }
}
