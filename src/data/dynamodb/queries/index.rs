//! `Query` and `Scan` on a secondary index.
//!
//! A page reads entries, and then gets their items. It shows each item at the place of its current index key, so a
//! result is never stale and always in order. An entry that an item names during a page outlasts that page, because it
//! is retired before it is deleted. A page thus has every item whose key is within it throughout, however it moves.
//!
//! A query passes over retired entries at first, because a queue has thousands of them at its head. It then
//! [rereads](super::rows) the entries, and gets only the items of those that were retired in between.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use futures_util::future::try_join_all;
use quorate_model::registers::Snapshot;
use quorate_protocol::types::{Address, Instant, excerpt};
use quorate_protocol::wire::GetReply;

use super::page::{PAGE_BYTES, Page, PageBuilder, Select, VisibleItem, release_reads};
use super::range::{KeyRange, Position, check_start, read_range};
use super::rows::Scope;
use super::scan::Segment;
use crate::capacity::{Capacity, IndexCapacity};
use crate::expression::{Comparison, KeyCondition, Projection};
use crate::indexes::{
    self, Entry, IndexDefinition, IndexKind, IndexProjection, IndexStatus, ItemDigest, SORT_KEY_BYTES_KEPT,
    append_prefix, append_value,
};
use crate::items::HeldItem;
use crate::key::{EncodedKey, KeySchema, shorten_partition};
use crate::tables::{LeasedTable, TableDefinition, TableName};
use crate::value::{Item, Value};
use crate::{Error, ErrorKind, InjectedBug, REQUEST_TIMEOUT, Requester, Store};

/// Maximum number of concurrent gets.
const GETS_MAX: usize = 32;
/// Maximum number of gets before the size of the items is known. Their replies take at most about 6 MiB.
const FIRST_GETS_MAX: usize = 16;

/// A page of an index that is being filled.
pub(super) struct IndexRead<'a, S> {
    table: LeasedTable<S>,
    requester: &'a dyn Requester,
    page: IndexPage,
    /// The time until which retired entries are certain to stay.
    deadline: Instant,
}

/// The treatment of a retired entry that a page sees for the first time.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RetiredEntries {
    /// Its item is read.
    Read,
    /// The page relies on a reread to find the item's newer entry.
    Defer,
}

/// The state of an [`IndexRead`].
struct IndexPage {
    builder: PageBuilder,
    index: IndexDefinition,
    /// Whether the request asks a local index for attributes that it does not project.
    fetches: bool,
    /// The whole sort keys that the key condition selects. Entries have only the start of a long key.
    bounds: Range<Position>,
    /// The places of the items that were added, including those that the page has dropped again.
    places: BTreeMap<ItemDigest, Address>,
    /// The addresses of the retired entries that the page has seen.
    retired: BTreeSet<Address>,
    /// The number of entries whose items were read.
    entries: usize,
    /// The size of those entries' pointers and stored items.
    read_bytes: usize,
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
            table.reread().await?;
            index = find(&table);
        }
        let page = IndexPage::new(builder, index.ok_or_else(|| no_such_index(name))?, &table.definition().key_schema)?;
        Ok(Self { deadline: table.store.instant().after(REQUEST_TIMEOUT), table, requester, page })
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
        self.begin(range.scope());
        let storage = self.page.index.id.storage().clone();
        while let Some(request) = range.request(&storage, self.page.builder.items_left().max(1), PAGE_BYTES) {
            let found = read_range(&self.table.store, request).await?;
            let is_complete = self.add(found.items, RetiredEntries::Defer).await?;
            match found.last_key {
                Some(last) if !is_complete => range.advance(last),
                _ => break,
            }
        }
        self.finish(name).await
    }

    /// Runs a `Scan`.
    pub(super) async fn scan(mut self, name: &TableName, segment: Segment, start: Option<Item>) -> Result<Page, Error> {
        let start = start.map(|key| self.page.start_address(self.table.definition(), &key, u64::MAX)).transpose()?;
        let walk = segment.walk(&self.table.store, self.page.index.id.storage(), start.as_ref())?;
        let mut walk = walk.expecting(self.page.builder.items_left());
        self.begin(segment.scope(&self.table.store, start)?);
        while let Some(entries) = walk.next_batch().await? {
            let expected = self.page.places.len() + entries.len();
            if self.add(entries, RetiredEntries::Read).await? {
                break;
            }
            walk.discount(expected - self.page.places.len());
        }
        self.finish(name).await
    }

    fn begin(&mut self, scope: Scope) {
        let keys = self.table.definition().key_schema.attributes().chain(self.page.index.key_attributes());
        self.page.builder.begin(scope, keys, self.table.store.earliest_time());
    }

    /// Adds the items of `entries` that the page may lack. Returns whether the page ends before the last entry.
    async fn add(&mut self, entries: Vec<(Address, GetReply)>, retired: RetiredEntries) -> Result<bool, Error> {
        let last = entries.last().map(|(address, _)| address.clone());
        let mut batch = Vec::new();
        for (address, reply) in entries {
            let IndexPage { builder, index, places, .. } = &mut self.page;
            if !builder.rows.covers(&address) {
                continue;
            }
            let entry = Entry::decode(self.table.definition(), index, address.clone(), &reply);
            let entry = entry.inspect_err(|_| indexes::repair_later(&self.table, index, &address))?;
            if entry.is_retired && retired == RetiredEntries::Defer {
                builder.rows.note_change(&address);
            }
            // The first pass also reads an item for its dead entries, and a restart for what a transaction has changed.
            let is_redundant = entry.is_retired || builder.rows.is_rereading() && !builder.rows.may_restart();
            let is_shown = is_redundant && places.get(&entry.digest).is_some_and(|place| builder.rows.covers(place));
            let is_skipped =
                entry.is_retired && (!self.page.retired.insert(address) || retired == RetiredEntries::Defer);
            if !is_shown && !is_skipped {
                batch.push(entry);
            }
            if batch.len() >= self.page.batch_size() {
                self.add_batch(std::mem::take(&mut batch)).await?;
            }
        }
        self.add_batch(batch).await?;
        Ok(last.is_some_and(|last| !self.page.builder.rows.covers(&last)))
    }

    /// Gets the items of `batch`, each of them once, and evaluates them.
    async fn add_batch(&mut self, mut batch: Vec<Entry>) -> Result<(), Error> {
        let Self { table, page, requester, .. } = self;
        batch.sort_by_key(|entry| entry.digest);
        let groups: Vec<_> = batch.chunk_by(|left, right| left.digest == right.digest).collect();
        let gets: Vec<_> = groups.iter().map(|entries| read_item(&table.store, &entries[0], page.fetches)).collect();
        let items = try_join_all(gets).await.map_err(|error| Error::from_store::<S>(&error))?;
        let held = groups
            .iter()
            .zip(&items)
            .filter_map(|(entries, stored)| HeldItem::of(&entries[0].item, stored.revision, stored.value.as_ref()?))
            .collect();
        table.read_intents(held, &mut page.builder.rows.intents).await?;
        for (entries, stored) in groups.into_iter().zip(items) {
            let entry = &entries[0];
            let bytes = stored.value.as_ref().map_or(0, Bytes::len);
            page.entries += entries.len();
            page.read_bytes += entries.len() * (entry.item.key().len() + entry.item.sort().len() + bytes);
            let item = table.decode(&entry.item, &stored)?;
            for entry in entries {
                indexes::remove_if_dead(table, &page.index, entry, &item);
                indexes::refresh_summary(table, &page.index, entry, item.revision, &item.envelope);
            }
            let has_moved = || !entries.iter().any(|entry| item.envelope.content.entries.contains(&entry.name));
            if table.has_bug(InjectedBug::SkipMovedItem) && has_moved() {
                continue;
            }
            if let Some(item) = page.builder.resolve(table, &entry.item, item).await? {
                page.add(&table.definition().key_schema, entry, item, *requester)?;
            }
            release_reads(*requester, bytes);
        }
        self.check_deadline()
    }

    fn check_deadline(&self) -> Result<(), Error> {
        if self.table.store.instant() < self.deadline {
            return Ok(());
        }
        let message = "failed to read the page of the index in time; retry, or set a lower Limit";
        Err(Error::new(ErrorKind::ServiceUnavailable, message))
    }

    /// Completes the page. Fails if the index has been deleted, because writes have then stopped maintaining it.
    async fn finish(mut self, name: &TableName) -> Result<Page, Error> {
        while let Some(rereads) = self.page.builder.rows.reread(&self.table, self.page.index.id.storage()).await? {
            self.add(rereads.into_iter().flat_map(|reread| reread.items).collect(), RetiredEntries::Read).await?;
        }
        self.check_deadline()?;
        let IndexPage { builder, index, fetches, .. } = self.page;
        builder.confirm(&mut self.table).await?;
        if self.table.definition().indexes.iter().all(|current| current.id != index.id) {
            return Err(no_such_index(&index.name));
        }
        let mut fetched = Capacity::default();
        let mut shown_bytes = 0;
        for row in builder.rows.as_slice() {
            shown_bytes += row.index_bytes;
            if fetches {
                fetched += Capacity::read(row.bytes, builder.consistent_read.into());
            }
        }
        let consumed = fetched.report(name, builder.return_consumed_capacity).map(|consumed| {
            let mut shares = IndexCapacity::default();
            shares.add(&index, Capacity::read(shown_bytes, builder.consistent_read.into()));
            consumed.with_indexes(&shares)
        });
        Ok(builder.into_page(consumed))
    }
}

async fn read_item<S: Store>(store: &S, entry: &Entry, fetches: bool) -> Result<Snapshot, S::Error> {
    if fetches { Snapshot::read(store, &entry.item).await } else { indexes::read_projected(store, entry).await }
}

fn no_such_index(name: &str) -> Error {
    Error::validation(format!("The table does not have the specified index: {name}"))
}

/// Returns the distinct attributes among `names` that `index` does not show, as AWS lists them, unless there are none.
fn not_shown<'a>(index: &IndexDefinition, schema: &KeySchema, names: impl Iterator<Item = &'a str>) -> Option<String> {
    let names: BTreeSet<_> = names.filter(|name| !index.shows(schema, name)).collect();
    let names: Vec<_> = names.into_iter().map(excerpt).collect();
    (!names.is_empty()).then(|| format!("[{}]", excerpt(names.join(", "))))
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
            places: BTreeMap::new(),
            retired: BTreeSet::new(),
            entries: 0,
            read_bytes: 0,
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

    /// Returns the number of items worth reading next. It doubles while the entries turn out to be dead.
    fn batch_size(&self) -> usize {
        let by_size = match self.read_bytes {
            0 => FIRST_GETS_MAX,
            bytes => (PAGE_BYTES.saturating_mul(self.entries) / bytes).clamp(1, GETS_MAX),
        };
        self.builder.items_left().saturating_add(self.entries - self.places.len()).clamp(1, by_size)
    }

    /// Evaluates the item of `entry` at the place of its current key, if that is in the page.
    fn add(
        &mut self,
        schema: &KeySchema,
        entry: &Entry,
        mut item: VisibleItem,
        requester: &dyn Requester,
    ) -> Result<(), Error> {
        let Self { builder, index, .. } = self;
        let Some(key) = index.key_of(&item.image) else { return Ok(()) };
        // The place precedes all entries with that key in the order of the page.
        let place = key.entry_address(index, &entry.item, if builder.rows.scope.is_reverse() { u64::MAX } else { 0 });
        let is_in_scope = self.bounds.contains(&Position::At(key.sort)) && builder.rows.scope.contains(&place);
        let is_elsewhere = self.places.get(&entry.digest).is_some_and(|old| *old != place && builder.rows.covers(old));
        if !is_in_scope || is_elsewhere || !builder.rows.covers(&place) {
            return Ok(());
        }
        let index_bytes = index.shown_size(schema, &item.image);
        if !self.fetches && index.projection != IndexProjection::All {
            item.image = item.image.select(|name| index.shows(schema, name)).into();
        }
        self.places.insert(entry.digest, place.clone());
        builder.add(place, &item, index_bytes, requester)
    }
}
