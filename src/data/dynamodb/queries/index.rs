//! `Query` and `Scan` on a secondary index.
//!
//! A page reads entries, and then gets their items. It shows an item if its current index key is that of the entry, so
//! a result is never stale. An item whose key changes meanwhile can be missed, or be shown again on a later page.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use futures_util::future::try_join_all;
use quorate_model::item_store::read_page;
use quorate_model::registers::Snapshot;
use quorate_protocol::types::Address;
use quorate_protocol::wire::GetReply;

use super::page::{PAGE_BYTES, Page, PageBuilder, Select};
use super::range::{KeyRange, Position, check_start, invalid_sort_key};
use super::scan::Segment;
use crate::capacity::{Capacity, IndexCapacity};
use crate::error::excerpt;
use crate::expression::{Comparison, KeyCondition, Projection};
use crate::indexes::{
    self, Entry, IndexDefinition, IndexKey, IndexKind, IndexProjection, IndexStatus, ItemDigest, SORT_KEY_BYTES_KEPT,
    append_prefix, append_value,
};
use crate::key::{EncodedKey, KeySchema, shorten_partition};
use crate::tables::{LeasedTable, TableDefinition, TableName};
use crate::value::{Item, Value, item_size};
use crate::{Error, Requester, Store};

/// Maximum number of concurrent gets.
const GETS_MAX: usize = 32;
/// Maximum number of gets before the size of the items is known. Their replies take at most about 6 MiB.
const FIRST_GETS_MAX: usize = 16;
/// The size of the stored items after which a page ends, although it shows less of them. A request is charged for all
/// that it reads.
const READ_BYTES_MAX: usize = 8 * PAGE_BYTES;

/// A page of an index that is being filled.
pub(super) struct IndexRead<'a, S> {
    table: LeasedTable<S>,
    requester: &'a dyn Requester,
    page: IndexPage,
}

/// The state of an [`IndexRead`].
struct IndexPage {
    builder: PageBuilder,
    index: IndexDefinition,
    /// Whether the request asks a local index for attributes that it does not project.
    fetches: bool,
    /// The whole sort keys that the key condition selects. Entries have only the start of a long key.
    bounds: Range<Position>,
    /// The items that were evaluated. An item whose key changes can be found again further on.
    evaluated: BTreeSet<ItemDigest>,
    last_item: Option<Item>,
    /// The number of entries whose items were read.
    entries: usize,
    /// The size of those entries' pointers and stored items.
    read_bytes: usize,
    /// The size of the evaluated items in the index.
    shown_bytes: usize,
    /// The capacity for which AWS would fetch items from the table.
    fetched: Capacity,
}

impl<'a, S: Store> IndexRead<'a, S> {
    /// Finds the index `name`, and checks the parameters of `builder` against it.
    pub(super) async fn open(
        mut table: LeasedTable<S>,
        requester: &'a dyn Requester,
        name: &str,
        builder: PageBuilder,
    ) -> Result<Self, Error> {
        let find = |table: &LeasedTable<S>| table.definition().indexes.iter().find(|index| index.name == name).cloned();
        let mut index = find(&table);
        if index.as_ref().is_none_or(|index| index.status != IndexStatus::Active) {
            // `DescribeTable` shows the end of a backfill before the leases have ended.
            let version = table.definition().version;
            table.renew(version.saturating_add(1)).await?;
            index = find(&table);
        }
        let page = IndexPage::new(builder, index.ok_or_else(|| no_such_index(name))?, &table.definition().key_schema)?;
        Ok(Self { table, requester, page })
    }

    /// Runs a `Query`. `name` is the table's name as the request has it.
    pub(super) async fn query(
        mut self,
        name: &TableName,
        condition: KeyCondition,
        scan_index_forward: Option<bool>,
        start: Option<Item>,
    ) -> Result<Page, Error> {
        let mut range = self.page.select_range(condition, scan_index_forward)?;
        let definition = self.table.definition().clone();
        if let Some(key) = start {
            // A cursor resumes after all nonces.
            let nonce = if range.is_reverse() { 0 } else { u64::MAX };
            let address = self.page.start_address(&definition, &key, nonce)?;
            range.resume(EncodedKey { partition: address.key().clone(), sort: address.sort().clone() })?;
        }
        self.page.check_query_filter(&definition.key_schema)?;
        let storage = self.page.index.id.storage().clone();
        let mut cursor = None;
        while cursor.is_none()
            && let Some(request) = range.request(&storage, self.page.builder.items_left(), PAGE_BYTES)
        {
            let first = request.first.clone();
            let at = |sort| {
                let mut address = first.clone();
                address.set_sort(sort).map(|()| address).map_err(|_| invalid_sort_key())
            };
            let found = read_page(&self.table.store, request).await.map_err(|error| Error::from_store::<S>(&error))?;
            let entries = found.items.into_iter().map(|(sort, reply)| Ok((at(sort)?, reply)));
            let entries = entries.collect::<Result<_, Error>>()?;
            cursor = self.add(entries).await?;
            let Some(last) = found.last_key else { break };
            cursor = cursor.or_else(|| self.early_end());
            range.advance(last);
        }
        self.finish(name, cursor).await
    }

    /// Runs a `Scan`.
    pub(super) async fn scan(mut self, name: &TableName, segment: Segment, start: Option<Item>) -> Result<Page, Error> {
        let start = start.map(|key| self.page.start_address(self.table.definition(), &key, u64::MAX)).transpose()?;
        let walk = segment.walk(&self.table.store, self.page.index.id.storage(), start.as_ref())?;
        let mut walk = walk.expecting(self.page.builder.items_left());
        let mut cursor = None;
        while cursor.is_none()
            && let Some(entries) = walk.next_batch().await?
        {
            let skipped = self.page.skipped();
            cursor = self.add(entries).await?;
            walk.discount(self.page.skipped() - skipped);
            cursor = cursor.or_else(|| self.early_end().filter(|_| !walk.is_finished()));
        }
        self.finish(name, cursor).await
    }

    /// Evaluates the items of `entries`. Returns the `LastEvaluatedKey` if the page ends among them.
    async fn add(&mut self, entries: Vec<(Address, GetReply)>) -> Result<Option<Item>, Error> {
        let definition = self.table.definition().clone();
        let mut entries = entries.into_iter();
        loop {
            let mut batch = Vec::new();
            for (address, reply) in entries.by_ref().take(self.page.batch_size()) {
                let index = &self.page.index;
                let entry = Entry::decode(&definition, index, address.clone(), &reply);
                batch.push(entry.inspect_err(|_| indexes::repair_later(&self.table, index, &address))?);
            }
            if batch.is_empty() {
                return Ok(None);
            }
            if self.add_batch(&batch).await? {
                return Ok(self.page.last_key(&definition.key_schema));
            }
            if let Some(cursor) = self.early_end().filter(|_| entries.len() > 0) {
                return Ok(Some(cursor));
            }
        }
    }

    /// Gets the items of `batch`, each of them once, and evaluates them. Returns whether the page is full.
    async fn add_batch(&mut self, batch: &[Entry]) -> Result<bool, Error> {
        let Self { table, page, requester, .. } = self;
        let mut distinct: Vec<_> = batch.iter().collect();
        distinct.sort_unstable_by_key(|entry| entry.digest);
        distinct.dedup_by_key(|entry| entry.digest);
        let gets: Vec<_> = distinct.iter().map(|entry| Snapshot::read(&table.store, &entry.item)).collect();
        let items = try_join_all(gets).await.map_err(|error| Error::from_store::<S>(&error))?;
        for entry in batch {
            let stored = &items[distinct.partition_point(|other| other.digest < entry.digest)];
            page.entries += 1;
            page.read_bytes +=
                entry.item.key().len() + entry.item.sort().len() + stored.value.as_ref().map_or(0, Bytes::len);
            let item = table.decode(&entry.item, stored)?;
            indexes::remove_if_dead(table, &page.index, entry, &item);
            if let Some(image) = page.builder.resolve(table, &entry.item, item).await?
                && page.add(&table.definition().key_schema, entry, image, *requester)?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns a `LastEvaluatedKey` if the page must end, although it is not full.
    fn early_end(&self) -> Option<Item> {
        if self.page.read_bytes >= READ_BYTES_MAX {
            self.page.last_key(&self.table.definition().key_schema)
        } else {
            None
        }
    }

    /// Completes the page. Fails if the index has been deleted, because writes have then stopped maintaining it.
    async fn finish(mut self, name: &TableName, cursor: Option<Item>) -> Result<Page, Error> {
        let IndexPage { builder, index, shown_bytes, fetched, .. } = self.page;
        builder.confirm(&mut self.table).await?;
        if self.table.definition().indexes.iter().all(|current| current.id != index.id) {
            return Err(no_such_index(&index.name));
        }
        let consumed = fetched.report(name, builder.return_consumed_capacity).map(|consumed| {
            let mut shares = IndexCapacity::default();
            shares.add(&index, Capacity::read(shown_bytes, builder.consistent_read.into()));
            consumed.with_indexes(&shares)
        });
        Ok(builder.into_page(cursor, consumed))
    }
}

fn no_such_index(name: &str) -> Error {
    Error::validation(format!("The table does not have the specified index: {name}"))
}

/// Returns the distinct attributes among `names` that `index` does not show, as AWS lists them, unless there are none.
fn not_shown<'a>(index: &IndexDefinition, schema: &KeySchema, names: impl Iterator<Item = &'a str>) -> Option<String> {
    let names: BTreeSet<_> = names.filter(|name| !index.shows(schema, name)).collect();
    let names: Vec<_> = names.into_iter().map(|name| format!("{name:.255}")).collect();
    (!names.is_empty()).then(|| format!("[{}]", excerpt(&names.join(", "))))
}

impl IndexPage {
    fn new(builder: PageBuilder, index: IndexDefinition, schema: &KeySchema) -> Result<Self, Error> {
        let name = &index.name;
        let wants_all = builder.select == Some(Select::AllAttributes) && index.projection != IndexProjection::All;
        let missing = not_shown(&index, schema, builder.projection.iter().flat_map(Projection::attributes));
        if index.kind == IndexKind::Global {
            if builder.consistent_read == Some(true) {
                return Err(Error::validation("Consistent reads are not supported on global secondary indexes"));
            }
            if wants_all {
                return Err(Error::invalid_parameter(format_args!(
                    "Select type ALL_ATTRIBUTES is not supported for global secondary index {name} because its \
                     projection type is not ALL"
                )));
            }
            if let Some(missing) = missing {
                let detail = format!("Global secondary index {name} does not project {missing}");
                return Err(Error::invalid_parameter(detail));
            }
        }
        if index.status != IndexStatus::Active {
            // A local index is backfilled only after a restore.
            let kind = if index.kind == IndexKind::Global { "global" } else { "local" };
            return Err(Error::validation(format!("Cannot read from backfilling {kind} secondary index: {name}")));
        }
        Ok(Self {
            builder,
            index,
            fetches: wants_all || missing.is_some(),
            bounds: Position::START..Position::End,
            evaluated: BTreeSet::new(),
            last_item: None,
            entries: 0,
            read_bytes: 0,
            shown_bytes: 0,
            fetched: Capacity::default(),
        })
    }

    /// Refuses the filter of a query if it names a key attribute of the index, or one that the index does not show.
    fn check_query_filter(&self, schema: &KeySchema) -> Result<(), Error> {
        let Some(filter) = &self.builder.filter else { return Ok(()) };
        filter.check_query_filter(&|name| self.index.is_key_attribute(name))?;
        not_shown(&self.index, schema, filter.attributes().into_iter()).map_or(Ok(()), |missing| {
            Err(Error::invalid_parameter(format_args!(
                "Secondary index {} does not project one or more filter attributes: {missing}",
                self.index.name
            )))
        })
    }

    /// Restricts the page to a key condition, and returns the range of the entries that can match it.
    fn select_range(&mut self, condition: KeyCondition, scan_index_forward: Option<bool>) -> Result<KeyRange, Error> {
        let IndexDefinition { partition, sort, .. } = &self.index;
        let (equal, last) = condition.resolve_attributes(partition, sort)?;
        let mut values = equal.iter();
        let mut partition_key = Vec::new();
        for (attribute, value) in partition.iter().zip(values.by_ref()) {
            attribute.check_partition_operand(value)?;
            append_value(value, &mut partition_key);
        }
        let mut attributes = sort.iter();
        let mut prefix = Vec::new();
        for (value, attribute) in values.zip(attributes.by_ref()) {
            attribute.check_sort_operand(value)?;
            append_value(value, &mut prefix);
        }
        let attribute = attributes.next();
        let encode = |value: &Value, append: fn(&Value, &mut Vec<u8>)| {
            attribute.map(|attribute| attribute.check_sort_operand(value)).transpose()?;
            let mut key = prefix.clone();
            append(value, &mut key);
            Ok::<_, Error>(Position::At(key.clone().into())..Position::after_prefix(&key))
        };
        let equal_to = |value| encode(value, append_value);
        let all = Position::At(prefix.clone().into())..Position::after_prefix(&prefix);
        self.bounds = match &last {
            None => all,
            Some(Comparison::Equal(value)) => equal_to(value)?,
            Some(Comparison::Less(value)) => all.start..equal_to(value)?.start,
            Some(Comparison::LessOrEqual(value)) => all.start..equal_to(value)?.end,
            Some(Comparison::Greater(value)) => equal_to(value)?.end..all.end,
            Some(Comparison::GreaterOrEqual(value)) => equal_to(value)?.start..all.end,
            Some(Comparison::Between(low, high)) => equal_to(low)?.start..equal_to(high)?.end,
            Some(Comparison::BeginsWith(value)) => encode(value, append_prefix)?,
        };
        // The entries that agree with a long bound as far as they go may be on either side of it.
        let cut = |bound: &Position| match bound {
            Position::At(key) if key.len() > SORT_KEY_BYTES_KEPT => Some(key.slice(..SORT_KEY_BYTES_KEPT)),
            _ => None,
        };
        let Range { start, end } = self.bounds.clone();
        let stored = cut(&start).map_or(start, Position::At)..cut(&end).map_or(end, |key| Position::after_prefix(&key));
        Ok(KeyRange::new(shorten_partition(partition_key), stored, scan_index_forward))
    }

    /// Returns the place of an `ExclusiveStartKey`, which has exactly the key attributes of the table and the index.
    fn start_address(&self, table: &TableDefinition, key: &Item, nonce: u64) -> Result<Address, Error> {
        let Self { index, bounds, .. } = self;
        let schema = &table.key_schema;
        let has_only_keys = key.keys().all(|name| schema.contains(name) || index.is_key_attribute(name));
        let (true, Ok(item), Some(index_key)) = (has_only_keys, schema.encode_item_key(key), index.key_of(key)) else {
            return Err(Error::validation("The provided starting key is invalid"));
        };
        check_start(bounds, &index_key.sort)?;
        Ok(index_key.entry_address(index, &item.address(table.storage()), nonce))
    }

    /// Returns the number of entries that have not led to a result.
    fn skipped(&self) -> usize {
        self.entries - self.evaluated.len()
    }

    /// Returns the number of items worth reading next. It doubles while the entries turn out to be dead.
    fn batch_size(&self) -> usize {
        let by_size = match self.read_bytes {
            0 => FIRST_GETS_MAX,
            bytes => (PAGE_BYTES.saturating_mul(self.entries) / bytes).clamp(1, GETS_MAX),
        };
        self.builder.items_left().saturating_add(self.skipped()).min(by_size)
    }

    /// Evaluates the item of `entry`, if it belongs at that place. Returns whether the page is then full.
    fn add(
        &mut self,
        schema: &KeySchema,
        entry: &Entry,
        mut item: Item,
        requester: &dyn Requester,
    ) -> Result<bool, Error> {
        let belongs = |key: IndexKey| entry.has_key(&key) && self.bounds.contains(&Position::At(key.sort));
        if !self.index.key_of(&item).is_some_and(belongs) || !self.evaluated.insert(entry.digest) {
            return Ok(false);
        }
        self.shown_bytes += self.index.shown_size(schema, &item);
        if self.fetches {
            self.fetched += Capacity::read(item_size(&item), self.builder.consistent_read.into());
        } else if self.index.projection != IndexProjection::All {
            item.retain(|name, _| self.index.shows(schema, name));
        }
        self.builder.add(self.last_item.insert(item), requester)
    }

    /// Returns the keys of the last item that was evaluated.
    fn last_key(&self, schema: &KeySchema) -> Option<Item> {
        let attributes = self.last_item.as_ref()?.iter();
        let keys = attributes.filter(|(name, _)| schema.contains(name) || self.index.is_key_attribute(name));
        Some(keys.map(|(name, value)| (name.clone(), value.clone())).collect())
    }
}
