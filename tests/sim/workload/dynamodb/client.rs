//! A simulated user of the DynamoDB API. Scenarios write their clients as async functions around a [`Client`].
//!
//! The tables of [`create_table`] have the partition key `p` and the sort key `s`, which is the number of the item.

use std::cell::{Cell, RefCell, RefMut};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt as _;
use quorate_dynamodb::{ErrorKind, Invocation, Operation, Session};
use quorate_model::item_store::{Attempt, ItemStore as _};
use quorate_protocol::types::{Instant, WallTime};
use serde_json::{Value, json};

use super::frontend::{Administrator, Connection, Job};
use super::options::DynamoDbOptions;
use crate::checkers::dynamodb::NEVER;
use crate::checkers::violation::{Checker, Violation};
use crate::event::MS;
use crate::node::WALL_START_MS;
use crate::report::DynamoDbStats;
use crate::rng::SimRng;
use crate::workload::item_store::SimItemStore;

/// The number of partition keys of a table.
pub(super) const PARTITION_KEYS: usize = 2;
/// The interval between the bursts in which the clients compete.
const BURST_NS: u64 = 400 * MS;
/// The time after which a patient client gives up. It outlasts the time limit of a request.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The number of attempts of a write that the client retries like an SDK.
const ATTEMPTS_MAX: usize = 4;
/// The member of a response which shows that its node has acknowledged a write that it could not settle in time.
pub(super) const UNSETTLED: &str = "Unsettled";

/// The state that all clients share with their workload.
#[derive(Default)]
pub(super) struct Shared {
    /// The connections that have yet to reach a node.
    pub(super) connections: Vec<Rc<Connection>>,
    pub(super) violation: Option<Violation>,
    pub(super) stats: DynamoDbStats,
}

/// The result of a request, as its client sees it.
#[derive(Debug)]
pub(super) enum Reply {
    Success(Value),
    /// The request has failed with a status other than 500. Holds the body of the error.
    Refused(ErrorKind, Value),
    /// The request has failed with a 500, or its node has stopped. Holds that time, or [`NEVER`] if the client left.
    Unknown(u64),
}

/// One simulated user.
pub(super) struct Client {
    pub(super) rng: SimRng,
    pub(super) clock: SimItemStore,
    pub(super) shared: Rc<RefCell<Shared>>,
    pub(super) options: DynamoDbOptions,
    /// The connection of a first attempt that has arrived after its request was answered.
    pub(super) late_attempt: Option<Rc<Connection>>,
}

impl Client {
    /// Sends a request to a random node, and waits for the response.
    ///
    /// Reports an error that is neither in `expected` nor one of the three that faults cause.
    pub(super) async fn send(&mut self, operation: Operation, request: &Value, expected: &[ErrorKind]) -> Reply {
        self.send_attempt(operation, request, expected, None).await
    }

    /// Like [`Self::send`], but may retry the write on other nodes under one invocation ID, as an SDK does.
    ///
    /// All attempts count as one call. The first one may be held up until the call has ended.
    pub(super) async fn send_write(&mut self, operation: Operation, request: &Value, expected: &[ErrorKind]) -> Reply {
        if self.options.retried_writes == 0 || !self.rng.chance(self.options.retried_writes) {
            return self.send(operation, request, expected).await;
        }
        let id = self.rng.next_u64().to_be_bytes();
        let sign = |now: u64, attempt| {
            Invocation::new(&[&id], WallTime::from_millis(WALL_START_MS.cast_unsigned() + now / MS), attempt)
        };
        let first = sign(self.now(), Attempt::First);
        let is_held_up = self.rng.chance(200_000);
        let mut unknown = None;
        for number in usize::from(is_held_up)..ATTEMPTS_MAX {
            let invocation = if number == 0 { first } else { sign(self.now(), Attempt::Repeat) };
            match self.send_attempt(operation, request, expected, Some(invocation)).await {
                Reply::Unknown(ended) => unknown = unknown.max(Some(ended)),
                reply @ (Reply::Success(_) | Reply::Refused(ErrorKind::ConditionalCheckFailed, _)) => {
                    if is_held_up {
                        self.late_attempt = Some(self.connect(job(operation, request, Some(first))));
                    }
                    return reply;
                }
                refused @ Reply::Refused(..) if unknown.is_none() => return refused,
                Reply::Refused(..) => {}
            }
            self.pause().await;
        }
        Reply::Unknown(unknown.unwrap_or(NEVER))
    }

    async fn send_attempt(
        &mut self,
        operation: Operation,
        request: &Value,
        expected: &[ErrorKind],
        invocation: Option<Invocation>,
    ) -> Reply {
        let reply = self.run(job(operation, request, invocation)).await;
        if let Reply::Refused(kind, error) = &reply
            && !expected.contains(kind)
            && !matches!(kind, ErrorKind::Throttling | ErrorKind::ServiceUnavailable)
        {
            self.report(Checker::DynamoDbTables, format!("{operation:?} {request} fails with {error}"));
        }
        reply
    }

    /// Runs `job` on a random node, under the same faults as a request. Tools such as backups work in this way.
    pub(super) async fn run(&mut self, job: Job) -> Reply {
        let timeout = match self.rng.chance(self.options.impatience) {
            true => Duration::from_nanos(self.rng.between(1, 20 * MS)),
            false => TIMEOUT,
        };
        let connection = self.connect(job);
        let mut timer = pin!(self.clock.sleep(timeout));
        let response = poll_fn(|context| match connection.response.take() {
            Some(response) => Poll::Ready(Ok(response)),
            None if connection.is_canceled.get() => Poll::Ready(Err(NEVER)),
            None if connection.is_closed() => Poll::Ready(Err(self.now())),
            None => timer.as_mut().poll(context).map(|()| Err(NEVER)),
        });
        match response.await {
            Ok(Ok(body)) => Reply::Success(body),
            Ok(Err(error)) if error.kind == ErrorKind::InternalServerError => Reply::Unknown(self.now()),
            Ok(Err(error)) => {
                Reply::Refused(error.kind, serde_json::from_slice(&error.to_json()).expect("an error is JSON"))
            }
            Err(ended) => Reply::Unknown(ended),
        }
    }

    fn connect(&self, job: Job) -> Rc<Connection> {
        let connection = Rc::new(Connection { job: Cell::new(Some(job)), ..Connection::default() });
        self.shared.borrow_mut().connections.push(connection.clone());
        connection
    }

    /// Sends a `CreateTable` request until a response shows that the table exists.
    pub(super) async fn ensure_table(&mut self, request: &Value) {
        loop {
            match self.send(Operation::CreateTable, request, &[ErrorKind::ResourceInUse]).await {
                Reply::Success(_) | Reply::Refused(ErrorKind::ResourceInUse, _) => return,
                _ => self.pause().await,
            }
        }
    }

    /// Waits for the client's next request, in this burst, in the next one, or after the lull.
    pub(super) async fn pause(&mut self) {
        let start = if self.rng.chance(200_000) { self.now().next_multiple_of(BURST_NS) } else { self.now() };
        let lull = self.options.lull_ms.start * MS..self.options.lull_ms.end * MS;
        let start = if lull.contains(&start) { lull.end } else { start };
        self.clock.sleep_until(Instant::from_nanos(start + self.rng.between(1_000, 20 * MS))).await;
    }

    /// Returns the virtual time in nanoseconds.
    pub(super) fn now(&self) -> u64 {
        self.clock.instant().as_nanos()
    }

    pub(super) fn stats(&self) -> RefMut<'_, DynamoDbStats> {
        RefMut::map(self.shared.borrow_mut(), |shared| &mut shared.stats)
    }

    /// Ends the run with a violation.
    pub(super) fn report(&self, checker: Checker, message: impl Into<String>) {
        self.shared.borrow_mut().violation.get_or_insert_with(|| Violation::new(checker, message.into()));
    }
}

fn job(operation: Operation, request: &Value, invocation: Option<Invocation>) -> Job {
    let body = request.to_string();
    Box::new(move |database, store| {
        async move {
            let requester = &Administrator(invocation);
            let session = Session { database: &database, store: store.clone(), node_store: &store, requester };
            let unsettled = database.stats.unsettled_writes.get();
            let response = session.call(operation, body.as_bytes()).await?;
            let mut response: Value = serde_json::from_slice(&response).expect("a response is JSON");
            if database.stats.unsettled_writes.get() > unsettled {
                response[UNSETTLED] = true.into();
            }
            Ok(response)
        }
        .boxed_local()
    })
}

/// Returns whether the response to a `BatchWriteItem` on `table` returns the write of `item` as unprocessed.
pub(super) fn is_unprocessed(reply: &Reply, table: &str, item: usize) -> bool {
    let Reply::Success(response) = reply else { return false };
    let sort = &key(item)["s"];
    let mut writes = response["UnprocessedItems"][table].as_array().into_iter().flatten();
    writes.any(|write| write["PutRequest"]["Item"]["s"] == *sort || write["DeleteRequest"]["Key"]["s"] == *sort)
}

pub(crate) fn create_table(name: &str) -> Value {
    json!({
        "TableName": name,
        "BillingMode": "PAY_PER_REQUEST",
        "KeySchema": [{"AttributeName": "p", "KeyType": "HASH"}, {"AttributeName": "s", "KeyType": "RANGE"}],
        "AttributeDefinitions": [
            {"AttributeName": "p", "AttributeType": "S"},
            {"AttributeName": "s", "AttributeType": "N"},
        ],
    })
}

pub(super) fn key(item: usize) -> Value {
    json!({"p": {"S": format!("key-{}", item % PARTITION_KEYS)}, "s": {"N": item.to_string()}})
}

pub(super) fn number(value: u64) -> Value {
    json!({"N": value.to_string()})
}

pub(super) fn parse_number<T: std::str::FromStr>(value: &Value) -> T {
    value["N"].as_str().and_then(|text| text.parse().ok()).expect("the clients write only integers")
}
