//! Table administration: settings, and operations on all items of a table.
//!
//! Each table has one settings entry. Any member accepts a change and propagates it to the others.
//!
//! Items are scanned by key and then read or written individually, by [`quorate_model::tables`].

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use quorate_model::item_store::QuorumOptions;
use quorate_model::tables::{ItemAction, ItemCounts, KeyPosition, keep_latest};
use quorate_protocol::merkle::{PartitionUsage, Usage};
use quorate_protocol::ring::{TableEntry, TableSettings, Tables};
use quorate_protocol::settings::TableDefaults;
use quorate_protocol::types::{Address, NodeId, PartitionId, TableName};
use quorate_protocol::wire::{
    Gathered, HotKeys, Kind, RANGE_ITEMS_MAX, RequestTrace, TableAdminCheck, TableChange, TableListing, TraceQuery,
    UsageRequest, decode_usage_reply, encode_control,
};
use serde::de::DeserializeOwned;
use tokio::task::JoinHandle;

use crate::admin::AdminClient;
use crate::client::Client;
use crate::error::ClientError;
use crate::item_store::ClientItemStore;
use crate::options::Quorums;
use crate::out_nodes::OutNodes;
use crate::retry::RetryingRequest;

/// Maximum number of keys that a table operation processes concurrently.
const KEY_CONCURRENCY: usize = 16;
/// Maximum number of items whose siblings are discarded concurrently.
const ITEM_CONCURRENCY: usize = 16;
/// Maximum number of partitions whose usage is requested concurrently. It is high because a partition without a
/// reachable owner occupies its slot until the request times out.
const USAGE_CONCURRENCY: usize = 256;
/// Time to wait for a settings change to reach all members. A member that takes longer is probably down.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval at which a member is polled until it has received a settings change.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A handle for managing table settings and for operations on entire tables. Changing settings requires `admin`
/// access to the table. Settings and usage include only the tables that the client may read.
#[derive(Clone)]
pub struct TableAdmin(Client);

/// The result of a successful change to a table's settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableChangeResult {
    /// The settings of all tables after the change.
    pub tables: Tables,
    /// The names of the members that do not report the new table settings yet. They receive them when they become
    /// reachable.
    pub lagging: Vec<String>,
}

/// The approximate number and size of the items in a cluster, counting one replica of each.
#[derive(Debug, Default)]
pub struct ClusterUsage {
    /// The tables that have items, including deleted ones that have not been purged.
    pub tables: BTreeMap<TableName, Usage>,
    /// The items that are not attributed to a table, because their partition has had more than 1,024 tables.
    pub other: Usage,
    /// The partitions that are not included because no owner could report them, each with the reason.
    pub missing: BTreeMap<PartitionId, ClientError>,
}

impl Client {
    /// Returns a handle for table administration.
    #[must_use]
    pub fn tables(&self) -> TableAdmin {
        TableAdmin(self.clone())
    }

    /// Deletes the items of all sort keys under the key of `address`, one by one. [`Client::quorums`] returns the
    /// default `quorums`.
    ///
    /// Adds the items to `counts`, even on failure. Items that are written concurrently may remain.
    ///
    /// # Errors
    /// Fails if too few owners respond. The call can be retried.
    pub async fn delete_key(
        &self,
        address: &Address,
        quorums: Quorums,
        counts: &mut ItemCounts,
    ) -> Result<(), ClientError> {
        self.for_each_item_of_key(address, ItemAction::Delete, quorums.options(), counts).await
    }

    async fn for_each_item_of_key(
        &self,
        address: &Address,
        action: ItemAction,
        quorum: QuorumOptions,
        counts: &mut ItemCounts,
    ) -> Result<(), ClientError> {
        let store = ClientItemStore::new(&self.0, self.0.timeouts.request);
        let mut next = Some(KeyPosition::start(address));
        while let Some(position) = next {
            next = action.apply_to_page(&store, quorum, position, RANGE_ITEMS_MAX, counts).await?;
        }
        Ok(())
    }
}

impl TableAdmin {
    /// Fetches the settings of every table that has ever been configured, from the first cluster member that responds.
    ///
    /// # Errors
    /// Fails if no member responds.
    pub async fn all(&self) -> Result<Tables, ClientError> {
        self.ask_any_member(|member| async move { member.tables().await }).await
    }

    /// Returns a table's settings. An unconfigured table keeps siblings and has no default TTL.
    ///
    /// # Errors
    /// Fails if no member responds.
    pub async fn settings(&self, name: &TableName) -> Result<TableSettings, ClientError> {
        Ok(self.all().await?.settings(name.as_str()))
    }

    /// Checks that the client has `admin` access to a table, so that a long operation need not fail halfway.
    ///
    /// # Errors
    /// Fails if access is denied or no member responds.
    pub async fn check_admin(&self, name: &TableName) -> Result<(), ClientError> {
        let check = &TableAdminCheck { name: name.as_str().to_owned(), starts_drop: false };
        self.ask_any_member(|member| async move { member.check_table_admin(check).await }).await
    }

    /// Returns the cluster settings for tables.
    ///
    /// # Errors
    /// Fails if no member responds.
    pub async fn defaults(&self) -> Result<TableDefaults, ClientError> {
        self.ask_any_member(|member| async move { Ok(member.status().await?.table_defaults()) }).await
    }

    /// Records in the audit log that the client is about to drop a table with [`Self::delete_all`].
    ///
    /// # Errors
    /// Fails if the client lacks `admin` access to the table or no member responds.
    pub async fn start_drop(&self, name: &TableName) -> Result<(), ClientError> {
        let check = &TableAdminCheck { name: name.as_str().to_owned(), starts_drop: true };
        self.ask_any_member(|member| async move { member.check_table_admin(check).await }).await
    }

    /// Sets or clears a table's settings, provided that they have not changed since the caller read them as `current`.
    ///
    /// One member persists the change and propagates it. The call waits up to 3 s for the other members to receive it.
    ///
    /// # Errors
    /// Fails without effect if `current` is outdated or the new settings are invalid. Also fails if no member responds.
    pub async fn change(
        &self,
        name: &TableName,
        current: Option<&TableEntry>,
        settings: Option<TableSettings>,
    ) -> Result<TableChangeResult, ClientError> {
        let expected = current.map(|entry| entry.stamp);
        let change = &TableChange { name: name.as_str().to_owned(), expected, settings };
        let tables = self.ask_any_member(|member| async move { member.change_table(change).await }).await?;
        let lagging = self.lagging_members(name, &tables).await;
        Ok(TableChangeResult { tables, lagging })
    }

    /// Returns the usage of all tables without reading any item. Check [`ClusterUsage::missing`] for failures.
    ///
    /// One owner reports each partition, so the result lacks the writes that this owner has yet to receive.
    pub async fn usage(&self) -> ClusterUsage {
        let partitions = self.0.0.map().ring().partitions();
        let fetch = |partition| async move { (partition, self.partition_usage(partition).await) };
        let mut replies = stream::iter(partitions).map(fetch).buffer_unordered(USAGE_CONCURRENCY);
        let mut total = ClusterUsage::default();
        while let Some((partition, reply)) = replies.next().await {
            match reply {
                Ok(usage) => {
                    total.other += usage.other();
                    for (name, table) in usage.tables() {
                        *total.tables.entry(name.clone()).or_default() += *table;
                    }
                }
                Err(error) => drop(total.missing.insert(partition, error)),
            }
        }
        total
    }

    /// Returns the tables of all APIs that have items and that the client may read. Unlike [`Self::usage`], it names
    /// every table, however many there are.
    pub async fn list(&self) -> Result<TableListing, ClientError> {
        self.0.query_cluster(Kind::TableList, Bytes::new(), Kind::TableListReply).await
    }

    async fn partition_usage(&self, partition: PartitionId) -> Result<PartitionUsage, ClientError> {
        let shared = &self.0.0;
        let mut retrying =
            RetryingRequest::for_partition(shared, partition, Kind::Usage.into(), shared.timeouts.request);
        let decode = |body: Bytes| Ok(decode_usage_reply(&body)?);
        retrying.run(&UsageRequest { partition }, Kind::UsageReply, decode).await
    }

    /// Counts the items and values of a table by scanning it.
    ///
    /// # Errors
    /// Fails if too few owners of a partition respond.
    pub async fn measure(&self, name: &TableName) -> Result<ItemCounts, ClientError> {
        let mut size = ItemCounts::default();
        self.for_each_item(name, ItemAction::Count, &mut size).await.map(|()| size)
    }

    /// Rewrites each item with only its latest value, keeping that value's expiry time.
    ///
    /// Use this after switching a table to last-writer-wins. Reads then hide the older siblings, but they would
    /// reappear if the policy were switched back.
    ///
    /// # Errors
    /// Fails if too few owners of an item respond. Some items may already have been rewritten.
    pub async fn keep_latest(&self, items: Vec<Address>) -> Result<(), ClientError> {
        let mut remaining = items.into_iter().peekable();
        while remaining.peek().is_some() {
            let tasks = remaining.by_ref().take(ITEM_CONCURRENCY).map(|address| {
                let store = ClientItemStore::new(&self.0.0, self.0.0.timeouts.request);
                let quorum = self.0.0.quorums.options();
                tokio::spawn(async move { keep_latest(&store, quorum, address).await })
            });
            for task in tasks.collect::<Vec<_>>() {
                join_task(task).await?;
            }
        }
        Ok(())
    }

    /// Deletes all items of a table with ordinary deletes, so that a node that was down cannot resurrect them.
    ///
    /// Adds the number of deleted items to `deleted`, even on failure. Items written concurrently may survive.
    ///
    /// # Errors
    /// Fails if too few owners of a partition respond. The call can be retried.
    pub async fn delete_all(&self, name: &TableName, deleted: &mut u64) -> Result<(), ClientError> {
        let mut done = ItemCounts::default();
        let result = self.for_each_item(name, ItemAction::Delete, &mut done).await;
        *deleted += done.items;
        result
    }

    /// Sends `request` to the first member that can serve it.
    ///
    /// A request that got no reply may have been executed, so it is not repeated. A member must therefore first
    /// answer a ping.
    async fn ask_any_member<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        request: impl Fn(AdminClient) -> F,
    ) -> Result<T, ClientError> {
        let mut refusal = None;
        let mut unreachable = ClientError::NoNodes;
        for node in self.0.0.map().nodes_by_preference() {
            let connect = async {
                let member = self.0.admin(node.id).await?;
                member.ping().await.map(|()| member)
            };
            match connect.await {
                Ok(member) => match request(member).await {
                    Err(error) if error.code().is_some_and(|code| code.is_retryable() && !code.may_have_applied()) => {
                        refusal = Some(error);
                    }
                    result => return result,
                },
                Err(error) => unreachable = error,
            }
        }
        Err(refusal.unwrap_or(unreachable))
    }

    /// Returns the names of members that do not report the table's newest settings in time.
    async fn lagging_members(&self, name: &TableName, tables: &Tables) -> Vec<String> {
        let Some(entry) = tables.entry(name.as_str()) else { return Vec::new() };
        let map = self.0.0.map();
        let waits = map.nodes().iter().map(|node| {
            let is_absent = map.out.absent().contains(&node.id) && !node.is_up();
            let timeout = if is_absent { OutNodes::ABSENT_TIMEOUT } else { PROPAGATION_TIMEOUT };
            tokio::time::timeout(timeout, self.confirm(node.id, name, entry))
        });
        let results = map.nodes().iter().zip(join_all(waits.collect::<Vec<_>>()).await);
        results.filter(|(_, result)| *result != Ok(true)).map(|(node, _)| node.name.clone()).collect()
    }

    /// Waits until `node` has this entry of a table or a later one. Returns `false` if it is out and cannot get it.
    async fn confirm(&self, node: NodeId, name: &TableName, entry: &TableEntry) -> bool {
        let map = self.0.0.map();
        loop {
            match async { map.out.require_healthy(self.0.admin(node).await?).await?.tables().await }.await {
                Ok(theirs) if theirs.entry(name.as_str()) >= Some(entry) => return true,
                Err(ClientError::Out(_)) => return false,
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn for_each_item(
        &self,
        name: &TableName,
        action: ItemAction,
        done: &mut ItemCounts,
    ) -> Result<(), ClientError> {
        let mut scan = self.0.scan(Some(name));
        let mut tasks = VecDeque::new();
        let mut failed = None;
        let mut scan_done = false;
        loop {
            while !scan_done && tasks.len() < KEY_CONCURRENCY {
                match scan.next().await {
                    Ok(Some(found)) => {
                        scan.skip_key(&found);
                        let client = self.0.clone();
                        tasks.push_back(tokio::spawn(async move {
                            let mut counts = ItemCounts::default();
                            let quorum = client.0.quorums.options();
                            let result = client.for_each_item_of_key(&found, action, quorum, &mut counts).await;
                            (counts, result)
                        }));
                    }
                    Ok(None) => scan_done = true,
                    Err(error) => {
                        failed = failed.or(Some(error));
                        scan_done = true;
                    }
                }
            }
            let Some(work) = tasks.pop_front() else { break };
            let (size, result) = join_task(work).await;
            done.add(size);
            if let Err(error) = result {
                failed = failed.or(Some(error));
                scan_done = true;
            }
        }
        failed.map_or(Ok(()), Err)
    }
}

/// Waits for a task and returns its output, propagating any panic.
async fn join_task<T>(task: JoinHandle<T>) -> T {
    task.await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
}

impl Client {
    /// Returns the records of recent requests through all nodes. Requires an admin certificate.
    pub async fn traces(&self, query: TraceQuery) -> Result<Gathered<Vec<RequestTrace>>, ClientError> {
        self.query_cluster(Kind::Traces, encode_control(&query), Kind::TracesReply).await
    }

    /// Returns the busiest keys, and keeps the nodes sampling for a minute. Requires an admin certificate.
    pub async fn hot_keys(&self) -> Result<Gathered<HotKeys>, ClientError> {
        self.query_cluster(Kind::HotKeys, Bytes::new(), Kind::HotKeysReply).await
    }

    async fn query_cluster<T: DeserializeOwned>(&self, kind: Kind, body: Bytes, reply: Kind) -> Result<T, ClientError> {
        let body = &body;
        self.tables()
            .ask_any_member(|member| async move { member.call_decoded(kind, body.clone(), reply, "reply").await })
            .await
    }
}
