//! Tests of whole requests, on a store in memory.
//!
//! A [`TestCluster`] has three nodes on one copy of the items, a virtual clock and an executor of its own. Each request
//! to the store takes [`LATENCY`] each way, and a [hook](TestCluster::set_hook) can fail or delay it.

mod catalog;
mod guesses;
mod index_definitions;
mod indexes;
mod items;
mod queries;
mod retries;
mod store;
mod streams;
mod sweeper;
mod tables;
mod transactions;
mod write_path;

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use quorate_protocol::access::AccessLevel;
use quorate_protocol::types::Address;
use serde_json::{Value as Json, json};

pub(crate) use self::store::{Fault, LATENCY, RequestKind, StoreRequest, TestStore};
use self::store::{Shared, State};
use crate::envelope::Envelope;
use crate::tables::{TableDefinition, TableId, TableName, read_definition};
use crate::{
    Database, Error, ErrorKind, InjectedBug, Invocation, Operation, Requester, ResponseQuota, Session, StorageQuota,
};

pub(crate) const REGION: &str = "us-east-1";
pub(crate) const ACCOUNT: &str = "123456789012";
/// The virtual time after which one [`TestCluster::run`] counts as stuck.
const RUN_TIME_MAX: Duration = Duration::from_secs(3_600);

/// A caller that has one level on all tables whose names have a prefix.
pub(crate) struct TestRequester {
    pub(crate) prefix: &'static str,
    pub(crate) level: AccessLevel,
    pub(crate) invocation: Option<Invocation>,
    pub(crate) storage_quota: Option<Arc<dyn StorageQuota>>,
    pub(crate) response_quota: Option<Arc<dyn ResponseQuota>>,
}

/// The caller that may do everything.
pub(crate) const ADMIN: TestRequester = TestRequester {
    prefix: "",
    level: AccessLevel::Admin,
    invocation: None,
    storage_quota: None,
    response_quota: None,
};

impl Requester for TestRequester {
    fn authorize(&self, table: &TableName, level: AccessLevel) -> Result<(), Error> {
        match self.may_read(table) && level <= self.level {
            true => Ok(()),
            false => Err(Error::new(ErrorKind::AccessDenied, format!("no grant of {level} on {table}"))),
        }
    }

    fn may_read(&self, table: &TableName) -> bool {
        table.as_str().starts_with(self.prefix)
    }

    fn may_read_all(&self) -> bool {
        self.prefix.is_empty()
    }

    fn principal(&self) -> String {
        self.prefix.to_owned()
    }

    fn endpoint(&self) -> &'static str {
        "localhost:8000"
    }

    fn invocation(&self) -> Option<Invocation> {
        self.invocation
    }

    fn storage_quota(&self, _: &TableName) -> Option<Arc<dyn StorageQuota>> {
        self.storage_quota.clone()
    }

    fn response_quota(&self) -> Option<Arc<dyn ResponseQuota>> {
        self.response_quota.clone()
    }
}

/// One node of a [`TestCluster`].
pub(crate) struct TestNode {
    pub(crate) database: Arc<Database>,
    /// The node's own store.
    pub(crate) store: TestStore,
}

impl TestNode {
    pub(crate) fn session<'a>(&'a self, requester: &'a dyn Requester) -> Session<'a, TestStore> {
        Session { database: &self.database, store: self.store.for_caller(), node_store: &self.store, requester }
    }

    /// Sends a request as [`ADMIN`]. The future must be passed to [`TestCluster::run`].
    pub(crate) async fn call(&self, operation: &str, body: Json) -> Result<Json, Error> {
        self.call_as(&ADMIN, operation, body).await
    }

    pub(crate) async fn call_as(&self, requester: &dyn Requester, operation: &str, body: Json) -> Result<Json, Error> {
        let operation = *Operation::ALL.iter().find(|known| known.name() == operation).expect("unknown operation");
        let response = self.session(requester).call(operation, body.to_string().as_bytes()).await?;
        Ok(if response.is_empty() { Json::Null } else { serde_json::from_slice(&response).unwrap() })
    }
}

pub(crate) struct TestCluster {
    shared: Arc<Shared>,
    pub(crate) nodes: [TestNode; 3],
}

impl TestCluster {
    pub(crate) fn new() -> Self {
        let shared = Arc::default();
        let node = |index| TestNode { database: Database::new(REGION, ACCOUNT), store: TestStore::new(&shared, index) };
        Self { nodes: [0, 1, 2].map(node), shared }
    }

    /// Returns the items, the log of requests and the clock.
    pub(crate) fn state(&self) -> parking_lot::MutexGuard<'_, State> {
        self.shared.lock()
    }

    /// Runs `future` and all spawned tasks until `future` is ready. The clock jumps whenever all of them wait.
    pub(crate) fn run<T>(&self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        let waker = Waker::from(self.shared.clone());
        let mut cx = Context::from_waker(&waker);
        let limit = self.elapsed() + RUN_TIME_MAX;
        loop {
            if let Poll::Ready(output) = future.as_mut().poll(&mut cx) {
                return output;
            }
            self.shared.poll_tasks(&mut cx);
            assert!(self.elapsed() < limit, "the test does not end");
        }
    }

    /// Returns the virtual time since the cluster was created.
    pub(crate) fn elapsed(&self) -> Duration {
        self.state().now
    }

    /// Lets virtual time pass.
    pub(crate) fn advance(&self, duration: Duration) {
        self.run(self.sleep(duration));
    }

    pub(crate) async fn sleep(&self, duration: Duration) {
        self.shared.sleep(duration).await;
    }

    /// Runs `future` once `delay` has passed.
    pub(crate) async fn after<T>(&self, delay: Duration, future: impl Future<Output = T>) -> T {
        self.sleep(delay).await;
        future.await
    }

    /// Lets `hook` decide the fate of each later request to the store. It must not use the cluster.
    pub(crate) fn set_hook(&self, hook: impl FnMut(&StoreRequest) -> Option<Fault> + Send + 'static) {
        self.state().hook = Some(Box::new(hook));
    }

    /// Applies `fault` to the later requests that `is_chosen` accepts.
    pub(crate) fn fail_if(&self, fault: Fault, mut is_chosen: impl FnMut(&StoreRequest) -> bool + Send + 'static) {
        self.set_hook(move |request| is_chosen(request).then_some(fault));
    }

    /// Applies `fault` to the later requests of this kind in the internal table `id`.
    pub(crate) fn fail_in(&self, id: &TableId, kind: RequestKind, fault: Fault) {
        let table = id.storage().as_bytes().clone();
        self.fail_if(fault, move |request| request.kind == kind && request.table == table);
    }

    /// Ends all faults.
    pub(crate) fn heal(&self) {
        self.state().hook = None;
    }

    /// Applies `fault` to the next request of this kind only.
    pub(crate) fn fail_next(&self, kind: RequestKind, fault: Fault) {
        let mut fault = Some(fault);
        self.set_hook(move |request| fault.take_if(|_| request.kind == kind));
    }

    /// Applies `fault` to all later requests of this kind.
    pub(crate) fn fail_all(&self, kind: RequestKind, fault: Fault) {
        self.fail_if(fault, move |request| request.kind == kind);
    }

    /// Injects a bug into all nodes, if there is one.
    pub(crate) fn inject_bug(&self, bug: Option<InjectedBug>) {
        if let Some(bug) = bug {
            self.nodes.iter().for_each(|node| node.database.inject_bug(bug));
        }
    }

    /// Returns the requests to the store since the last call.
    pub(crate) fn take_requests(&self) -> Vec<StoreRequest> {
        std::mem::take(&mut self.state().requests)
    }

    /// Sends a request to the first node as [`ADMIN`], and waits for the response.
    pub(crate) fn call(&self, operation: &str, body: Json) -> Result<Json, Error> {
        self.call_as(&ADMIN, operation, body)
    }

    pub(crate) fn call_as(&self, requester: &dyn Requester, operation: &str, body: Json) -> Result<Json, Error> {
        self.run(self.nodes[0].call_as(requester, operation, body))
    }

    /// Like [`Self::call`], through another node.
    pub(crate) fn call_at(&self, node: usize, operation: &str, body: Json) -> Result<Json, Error> {
        self.run(self.nodes[node].call(operation, body))
    }

    /// Returns the items of the internal table `id` that have a value.
    pub(crate) fn addresses(&self, id: &TableId) -> Vec<Address> {
        let state = self.state();
        let is_live = |at: &&Address| at.table() == id.storage() && !state.get(at).versions.is_empty();
        state.items.keys().filter(is_live).cloned().collect()
    }

    /// Returns the envelope that is stored at `address`, if there is one.
    pub(crate) fn envelope(&self, address: &Address) -> Option<Envelope> {
        self.state().get(address).versions.first().map(|version| Envelope::decode(&version.value).unwrap())
    }

    /// Creates an on-demand table. Each key is given by its name and type.
    pub(crate) fn create_table(&self, name: &str, partition: (&str, &str), sort: Option<(&str, &str)>) {
        self.call("CreateTable", create_table_request(name, partition, sort)).unwrap();
    }

    /// Returns the definition of a table that exists.
    pub(crate) fn definition(&self, name: &str) -> TableDefinition {
        self.run(read_definition(&self.nodes[0].store, &name.parse().unwrap())).unwrap().unwrap()
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        self.shared.drop_tasks();
    }
}

/// Returns `object` with the members of `more`.
pub(crate) fn with(mut object: Json, more: &Json) -> Json {
    object.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    object
}

/// Returns the kind of the error, if there is one.
pub(crate) fn failure<T>(result: Result<T, Error>) -> Option<ErrorKind> {
    result.err().map(|error| error.kind)
}

/// Returns the body of a `CreateTable` for an on-demand table.
pub(crate) fn create_table_request(name: &str, partition: (&str, &str), sort: Option<(&str, &str)>) -> Json {
    let keys = || [partition].into_iter().chain(sort);
    let attributes: Vec<_> = keys().map(|(name, kind)| json!({"AttributeName": name, "AttributeType": kind})).collect();
    let schema: Vec<_> = keys()
        .zip(["HASH", "RANGE"])
        .map(|((name, _), role)| json!({"AttributeName": name, "KeyType": role}))
        .collect();
    json!({
        "TableName": name,
        "AttributeDefinitions": attributes,
        "KeySchema": schema,
        "BillingMode": "PAY_PER_REQUEST",
    })
}

/// Returns the body of an `UpdateTable` that creates a global index of whole items, with this key name and type.
pub(crate) fn create_index_request(table: &str, index: &str, (key, kind): (&str, &str)) -> Json {
    json!({
        "TableName": table,
        "AttributeDefinitions": [{"AttributeName": key, "AttributeType": kind}],
        "GlobalSecondaryIndexUpdates": [{"Create": {
            "IndexName": index,
            "KeySchema": [{"AttributeName": key, "KeyType": "HASH"}],
            "Projection": {"ProjectionType": "ALL"},
        }}],
    })
}

/// Returns all pages of a `Query` or a `Scan`, which `read` sends with the given parameters.
pub(crate) fn all_pages(mut parameters: Json, read: impl Fn(&Json) -> Result<Json, Error>) -> Vec<Json> {
    let mut pages = Vec::new();
    loop {
        let page = read(&parameters).unwrap();
        parameters["ExclusiveStartKey"] = page["LastEvaluatedKey"].clone();
        pages.push(page);
        if parameters["ExclusiveStartKey"].is_null() {
            return pages;
        }
        assert!(pages.len() < 1_000, "the pages do not end: {parameters}");
    }
}
