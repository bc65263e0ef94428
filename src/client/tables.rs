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
use quorate_protocol::wire::{FailureCode, TableChange};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::admin::Control;
use crate::client::Client;
use crate::error::ClientError;
use crate::range::RangeItem;

/// Keys that are worked at at once.
const KEYS_AT_ONCE: usize = 16;
/// Items of one key that are written at once.
const ITEMS_AT_ONCE: usize = 16;
/// How long a change waits for members to hear of it. They do within a moment, or are away.
const HEARD_WITHIN: Duration = Duration::from_secs(3);
/// Between two questions to a member that has not heard yet.
const ASK_EVERY: Duration = Duration::from_millis(50);

/// What tables do, and their items. Changes need the certificate of an administrator.
#[derive(Clone)]
pub struct TableKeeper(Client);

/// A change that is made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Changed {
    /// The settings of all tables now.
    pub tables: Tables,
    /// Members that have not heard of it: they hear of it when they can be reached.
    pub unaware: Vec<String>,
}

/// What a table has.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Extent {
    /// Items that show a value.
    pub items: u64,
    /// Their values: more than the items where some have siblings.
    pub values: u64,
    /// Those that have.
    pub with_siblings: Vec<Address>,
}

impl Extent {
    fn add(&mut self, other: Self) {
        self.items += other.items;
        self.values += other.values;
        self.with_siblings.extend(other.with_siblings);
    }
}

/// What is done to each item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Deed {
    Count,
    Delete,
}

impl Client {
    /// What tables do, and all the items of one.
    #[must_use]
    pub fn tables(&self) -> TableKeeper {
        TableKeeper(self.clone())
    }
}

impl TableKeeper {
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
        match self.all().await {
            // A member of version 0.1, before whose eyes no table changes.
            Err(error) if error.code() == Some(FailureCode::Unsupported) => Ok(TableSettings::default()),
            all => Ok(all?.settings(name.as_str())),
        }
    }

    /// Gives a table other settings, or none, in place of an entry that was looked at before. It is on the disk of one
    /// member then, and told to all; waits a moment for those to hear it.
    ///
    /// # Errors
    /// The table was changed since, or the settings cannot be: nothing was changed. No member answers.
    pub async fn change(
        &self,
        name: &TableName,
        present: Option<&TableEntry>,
        settings: Option<TableSettings>,
    ) -> Result<Changed, ClientError> {
        let member = self.any_member().await?;
        let expected = present.map(|entry| entry.stamp);
        let change = TableChange { name: name.as_str().to_owned(), expected, settings };
        let tables = member.change_table(&change).await?;
        let unaware = self.unaware(name, &tables).await;
        Ok(Changed { tables, unaware })
    }

    /// How much a table has.
    ///
    /// # Errors
    /// Too few owners of a partition answer.
    pub async fn measure(&self, name: &TableName) -> Result<Extent, ClientError> {
        let mut extent = Extent::default();
        self.each_item(name, Deed::Count, &mut extent).await.map(|()| extent)
    }

    /// Writes the latest value of these items once more, in place of all that they have; it ends when it would have
    /// ended. For a table that has become
    /// one where the last write wins: it shows the latest value by itself, and would show the others again should it
    /// change back.
    ///
    /// # Errors
    /// Too few owners of an item answer. Some items may be done.
    pub async fn keep_latest(&self, items: Vec<Address>) -> Result<(), ClientError> {
        let mut left = items.into_iter().peekable();
        while left.peek().is_some() {
            let tasks = left.by_ref().take(ITEMS_AT_ONCE).map(|address| {
                let client = self.0.clone();
                tokio::spawn(async move { keep_latest(&client, address).await })
            });
            for task in tasks.collect::<Vec<_>>() {
                outcome(task).await?;
            }
        }
        Ok(())
    }

    /// Deletes all items of a table, each as a delete of it alone would: nobody who was away brings one back. `deleted`
    /// says how many, also when it fails on the way: it can be called again. What is written meanwhile may stay.
    ///
    /// # Errors
    /// Too few owners of a partition answer.
    pub async fn empty(&self, name: &TableName, deleted: &mut u64) -> Result<(), ClientError> {
        let mut done = Extent::default();
        let result = self.each_item(name, Deed::Delete, &mut done).await;
        *deleted += done.items;
        result
    }

    /// A session with the first member that answers, of those with a connection first.
    async fn any_member(&self) -> Result<Control, ClientError> {
        let map = self.0.0.map();
        let (up, down): (Vec<_>, Vec<_>) = map.nodes().iter().partition(|node| node.is_up());
        let mut last = None;
        for node in up.into_iter().chain(down) {
            match self.0.control(node.address).await {
                Ok(control) => return Ok(control),
                Err(error) => last = Some(error),
            }
        }
        Err(last.unwrap_or(ClientError::NoNodes))
    }

    /// Who has not heard of the newest entry of a table after a moment.
    async fn unaware(&self, name: &TableName, tables: &Tables) -> Vec<String> {
        let Some(entry) = tables.entry(name.as_str()) else { return Vec::new() };
        let until = Instant::now() + HEARD_WITHIN;
        let view = self.0.view();
        let asking = view.roster.members().iter().map(|member| {
            let (client, address, label) = (self.0.clone(), member.address, member.name.clone());
            let (name, stamp) = (name.as_str().to_owned(), entry.stamp);
            tokio::spawn(async move {
                let hears = async {
                    loop {
                        if let Ok(control) = client.control(address).await
                            && let Ok(theirs) = control.tables().await
                            && theirs.entry(&name).is_some_and(|theirs| theirs.stamp >= stamp)
                        {
                            return;
                        }
                        tokio::time::sleep(ASK_EVERY).await;
                    }
                };
                tokio::time::timeout_at(until, hears).await.err().map(|_| label)
            })
        });
        let mut unaware = Vec::new();
        for asked in asking.collect::<Vec<_>>() {
            unaware.extend(outcome(asked).await);
        }
        unaware
    }

    async fn each_item(&self, name: &TableName, deed: Deed, done: &mut Extent) -> Result<(), ClientError> {
        let mut scan = self.0.scan(Some(name));
        let (mut working, mut failed, mut is_listed) = (VecDeque::new(), None, false);
        loop {
            while !is_listed && working.len() < KEYS_AT_ONCE {
                match scan.next().await {
                    Ok(Some(found)) => {
                        scan.skip_key(&found);
                        let (table, key) = (found.table().as_bytes().clone(), found.key().clone());
                        let Ok(first) = Address::new(table, key, Bytes::new()) else { continue };
                        working.push_back(tokio::spawn(each_of_key(self.0.clone(), first, deed)));
                    }
                    Ok(None) => is_listed = true,
                    Err(error) => {
                        failed = failed.or(Some(error));
                        is_listed = true;
                    }
                }
            }
            let Some(work) = working.pop_front() else { break };
            let (extent, result) = outcome(work).await;
            done.add(extent);
            if let Err(error) = result {
                failed = failed.or(Some(error));
                is_listed = true;
            }
        }
        failed.map_or(Ok(()), Err)
    }
}

/// Does something to each item of a key. What was done before a failure counts.
async fn each_of_key(client: Client, first: Address, deed: Deed) -> (Extent, Result<(), ClientError>) {
    let mut done = Extent::default();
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
        for some in page.items.chunks(ITEMS_AT_ONCE) {
            let work = some.iter().map(|item| {
                let (client, address) = (client.clone(), address(item));
                let delete = async move { client.delete(address).send().await.map(drop) };
                (item, (deed == Deed::Delete).then(|| tokio::spawn(delete)))
            });
            for (item, task) in work.collect::<Vec<_>>() {
                if let Some(task) = task
                    && let Err(error) = outcome(task).await
                {
                    return (done, Err(error));
                }
                let values = item.versions.values.len();
                done.items += 1;
                done.values += u64::try_from(values).unwrap_or(u64::MAX);
                if deed == Deed::Count && values > 1 {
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
    let put = if let Some(end) = latest.expires_at { put.expires_at(end) } else { put.for_ever() };
    put.send().await.map(drop)
}

/// What a task returned. One that panicked has met a defect, which is not to be hidden.
async fn outcome<T>(task: JoinHandle<T>) -> T {
    task.await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
}
