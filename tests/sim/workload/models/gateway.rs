//! The requests of HTTP clients, which a *gateway* node executes with the code of `quorate_model`.
//!
//! Each attempt is a task of its own, with the gateway's clock and a session that sends only to that node. The task
//! stalls and dies with the node's process, and keeps running when its client has given up.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::{Either, select};
use quorate_model::item_store::ItemStore as _;
use quorate_protocol::types::WriteId;
use quorate_protocol::wire::{FailureCode, PutReply};

use super::calls::WriteAttempt;
use crate::workload::http::HttpClient;
use crate::workload::item_store::{RequestFailed, SimItemStore};

/// The reply to one attempt of a write.
pub(super) enum WriteReply {
    /// The write was one put.
    Put(PutReply),
    /// The write has succeeded, and the reply does not list its copies.
    Done,
    ConditionFailed,
    /// The column has a cell that is not older, so the client must start again with this ID.
    NewerCell(WriteId),
}

pub(super) type WriteResult = Result<WriteReply, RequestFailed>;

/// An attempt on its way to a gateway.
pub(super) struct HttpRequest {
    pub(super) attempt: WriteAttempt,
    pub(super) response: Rc<Cell<Option<WriteResult>>>,
}

/// The HTTP library of one client.
#[derive(Clone)]
pub(super) struct HttpSender {
    pub(super) client: HttpClient,
    timeout: Duration,
    /// The requests that the workload has yet to pass to a gateway.
    outbox: Rc<RefCell<Vec<HttpRequest>>>,
}

impl HttpSender {
    pub(super) fn new(client: HttpClient, timeout: Duration) -> Self {
        Self { client, timeout, outbox: Rc::default() }
    }

    /// Sends an attempt to a random gateway, and waits for its response or for the timeout on `store`'s clock.
    pub(super) async fn send(&self, store: &SimItemStore, attempt: WriteAttempt) -> WriteResult {
        let response = Rc::<Cell<_>>::default();
        self.outbox.borrow_mut().push(HttpRequest { attempt, response: response.clone() });
        // The workload polls the client when a gateway has finished, so no waker is needed.
        let received = poll_fn(|_| response.take().map_or(Poll::Pending, Poll::Ready));
        match select(received, Box::pin(store.sleep(self.timeout))).await {
            Either::Left((result, _)) => result,
            Either::Right(_) => Err(RequestFailed(FailureCode::TimedOut)),
        }
    }

    pub(super) fn take_requests(&self) -> Vec<HttpRequest> {
        self.outbox.take()
    }
}

/// The process in which an attempt runs.
#[derive(Debug, Clone, Copy)]
pub(super) struct Gateway {
    pub(super) node: u16,
    pub(super) incarnation: u32,
    /// The session of the client that waits for the response.
    pub(super) caller: usize,
}
