//! What tables do, and all the items of one: for those who look after a cluster.
//!
//! ```text
//!   settings   one record a table, which any member takes and tells the others
//!   items      listed by their keys, looked at or written one by one: nothing drops them all at once, for a node
//!              that is away would bring them back
//! ```

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::ring::{TableEntry, TableSettings, Tables};
use quorate_protocol::types::{Address, TableName};
use quorate_protocol::wire::TableChange;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::admin::AdminClient;
use crate::client::Client;
use crate::error::ClientError;
use crate::range::RangeItem;

/// Keys that are worked at at once.
const KEY_CONCURRENCY: usize = 16;
/// Items of one key that are written at once.
const ITEM_CONCURRENCY: usize = 16;
/// How long a change waits for members to hear of it. They do within a moment, or are away.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(3);
/// Between two questions to a member that has not heard yet.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What tables do, and their items. Changes need the certificate of an administrator.
#[derive(Clone)]
pub struct TableAdmin(Client);

/// A change that is made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableChangeResult {
    /// The settings of all tables now.
    pub tables: Tables,
    /// Members that have not heard of it: they hear of it when they can be reached.
    pub lagging: Vec<String>,
}

/// What a table has.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TableSize {
    /// Items that show a value.
    pub items: u64,
    /// Their values: more than the items where some have siblings.
    pub values: u64,
    /// Those that have.
    pub with_siblings: Vec<Address>,
}

impl TableSize {
    fn add(&mut self, other: Self) {
        self.items += other.items;
        self.values += other.values;
        self.with_siblings.extend(other.with_siblings);
    }
}

/// What is done to each item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ItemAction {
    Count,
    Delete,
}

impl Client {
    /// What tables do, and all the items of one.
    #[must_use]
    pub fn tables(&self) -> TableAdmin {
        TableAdmin(self.clone())
    }
}

impl TableAdmin {
    /// The entries of all tables that ever had settings, as the first member that answers knows them.
    ///
    /// # Errors
    /// No member answers.
    pub async fn all(&self) -> Result<Tables, ClientError> {
        self.any_member().await?.tables().await
    }

    /// What a table does. One that nobody gave settings keeps siblings, and everything for ever.
    ///
    /// # Errors
    /// No member answers.
    pub async fn settings(&self, name: &TableName) -> Result<TableSettings, ClientError> {
        Ok(self.all().await?.settings(name.as_str()))
    }

    /// Gives a table other settings, or none, in place of an entry that was looked at before. It is on the disk of one
    /// member then, and told to all; waits a moment for those to hear it.
    ///
    /// # Errors
    /// The table was changed since, or the settings cannot be: nothing was changed. No member answers.
    pub async fn change(
        &self,
        name: &TableName,
        current: Option<&TableEntry>,
        settings: Option<TableSettings>,
    ) -> Result<TableChangeResult, ClientError> {
        let member = self.any_member().await?;
        let expected = current.map(|entry| entry.stamp);
        let change = TableChange { name: name.as_str().to_owned(), expected, settings };
        let tables = member.change_table(&change).await?;
        let lagging = self.lagging_members(name, &tables).await;
        Ok(TableChangeResult { tables, lagging })
    }

    /// How much a table has.
    ///
    /// # Errors
    /// Too few owners of a partition answer.
    pub async fn measure(&self, name: &TableName) -> Result<TableSize, ClientError> {
        let mut size = TableSize::default();
        self.for_each_item(name, ItemAction::Count, &mut size).await.map(|()| size)
    }

    /// Writes the latest value of these items once more, in place of all that they have; it ends when it would have
    /// ended. For a table that has become
    /// one where the last write wins: it shows the latest value by itself, and would show the others again should it
    /// change back.
    ///
    /// # Errors
    /// Too few owners of an item answer. Some items may be done.
    pub async fn keep_latest(&self, items: Vec<Address>) -> Result<(), ClientError> {
        let mut remaining = items.into_iter().peekable();
        while remaining.peek().is_some() {
            let tasks = remaining.by_ref().take(ITEM_CONCURRENCY).map(|address| {
                let client = self.0.clone();
                tokio::spawn(async move { keep_latest(&client, address).await })
            });
            for task in tasks.collect::<Vec<_>>() {
                join_task(task).await?;
            }
        }
        Ok(())
    }

    /// Deletes all items of a table, each as a delete of it alone would: nobody who was away brings one back. `deleted`
    /// says how many, also when it fails on the way: it can be called again. What is written meanwhile may stay.
    ///
    /// # Errors
    /// Too few owners of a partition answer.
    pub async fn delete_all(&self, name: &TableName, deleted: &mut u64) -> Result<(), ClientError> {
        let mut done = TableSize::default();
        let result = self.for_each_item(name, ItemAction::Delete, &mut done).await;
        *deleted += done.items;
        result
    }

    /// A session with the first member that answers, of those with a connection first.
    async fn any_member(&self) -> Result<AdminClient, ClientError> {
        let map = self.0.0.map();
        let (up, down): (Vec<_>, Vec<_>) = map.nodes().iter().partition(|node| node.is_up());
        let mut last = None;
        for node in up.into_iter().chain(down) {
            match self.0.admin(node.address).await {
                Ok(admin) => return Ok(admin),
                Err(error) => last = Some(error),
            }
        }
        Err(last.unwrap_or(ClientError::NoNodes))
    }

    /// Who has not heard of the newest entry of a table after a moment.
    async fn lagging_members(&self, name: &TableName, tables: &Tables) -> Vec<String> {
        let Some(entry) = tables.entry(name.as_str()) else { return Vec::new() };
        let until = Instant::now() + PROPAGATION_TIMEOUT;
        let view = self.0.view();
        let tasks = view.roster.members().iter().map(|member| {
            let (client, address, label) = (self.0.clone(), member.address, member.name.clone());
            let (name, stamp) = (name.as_str().to_owned(), entry.stamp);
            tokio::spawn(async move {
                let propagated = async {
                    loop {
                        if let Ok(admin) = client.admin(address).await
                            && let Ok(theirs) = admin.tables().await
                            && theirs.entry(&name).is_some_and(|theirs| theirs.stamp >= stamp)
                        {
                            return;
                        }
                        tokio::time::sleep(POLL_INTERVAL).await;
                    }
                };
                tokio::time::timeout_at(until, propagated).await.err().map(|_| label)
            })
        });
        let mut lagging = Vec::new();
        for task in tasks.collect::<Vec<_>>() {
            lagging.extend(join_task(task).await);
        }
        lagging
    }

    async fn for_each_item(
        &self,
        name: &TableName,
        action: ItemAction,
        done: &mut TableSize,
    ) -> Result<(), ClientError> {
        let mut scan = self.0.scan(Some(name));
        let (mut tasks, mut failed, mut scan_done) = (VecDeque::new(), None, false);
        loop {
            while !scan_done && tasks.len() < KEY_CONCURRENCY {
                match scan.next().await {
                    Ok(Some(found)) => {
                        scan.skip_key(&found);
                        let (table, key) = (found.table().as_bytes().clone(), found.key().clone());
                        let Ok(first) = Address::new(table, key, Bytes::new()) else { continue };
                        tasks.push_back(tokio::spawn(for_each_item_of_key(self.0.clone(), first, action)));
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

/// Does something to each item of a key. What was done before a failure counts.
async fn for_each_item_of_key(
    client: Client,
    first: Address,
    action: ItemAction,
) -> (TableSize, Result<(), ClientError>) {
    let mut done = TableSize::default();
    let mut after = None;
    loop {
        let range = client.range(first.clone()).limit(1_000).without_values();
        let page = match if let Some(cursor) = &after { range.after(cursor) } else { range }.send().await {
            Ok(page) => page,
            Err(error) => return (done, Err(error)),
        };
        let address = |item: &RangeItem| {
            let (table, key) = (first.table().as_bytes().clone(), first.key().clone());
            Address::new(table, key, item.sort.clone()).expect("a range has items of its key, within the limits")
        };
        for chunk in page.items.chunks(ITEM_CONCURRENCY) {
            let work = chunk.iter().map(|item| {
                let (client, address) = (client.clone(), address(item));
                let delete = async move { client.delete(address).send().await.map(drop) };
                (item, (action == ItemAction::Delete).then(|| tokio::spawn(delete)))
            });
            for (item, task) in work.collect::<Vec<_>>() {
                if let Some(task) = task
                    && let Err(error) = join_task(task).await
                {
                    return (done, Err(error));
                }
                let values = item.versions.values.len();
                done.items += 1;
                done.values += u64::try_from(values).unwrap_or(u64::MAX);
                if action == ItemAction::Count && values > 1 {
                    done.with_siblings.push(address(item));
                }
            }
        }
        match page.next {
            Some(next) => after = Some(next),
            None => return (done, Ok(())),
        }
    }
}

/// Writes the latest value of an item once more, in place of all that a read shows. It lives as long as before,
/// whatever the table says of new ones.
async fn keep_latest(client: &Client, address: Address) -> Result<(), ClientError> {
    let read = client.get(address.clone()).send().await?;
    let Some(latest) = read.values.iter().max_by_key(|value| (value.written_at, value.dot)) else { return Ok(()) };
    let put = client.put(address, latest.bytes.clone()).context(&read.context);
    let put = if let Some(end) = latest.expires_at { put.expires_at(end) } else { put.no_expiry() };
    put.send().await.map(drop)
}

/// What a task returned. One that panicked has met a defect, which is not to be hidden.
async fn join_task<T>(task: JoinHandle<T>) -> T {
    task.await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
}
