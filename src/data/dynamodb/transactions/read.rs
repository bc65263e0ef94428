//! `TransactGetItems`, which finds a snapshot without writing anything.
//!
//! Each *round* reads all items, together with the records of the intents that the previous round has found. The items
//! of the previous round are a snapshot of the instant between the two rounds if each meets one of these conditions:
//!
//! - Its intent is still pending, so it has had the old image ever since it was read.
//! - Its revision is unchanged, and the outcome of any intent with a change was known before this round.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::try_join;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_model::registers::Snapshot;
use quorate_protocol::access::AccessLevel;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::response::{CancellationReason, CapacityKind, CapacitySums, TransactionCapacity, canceled};
use super::{ActionItem, AttemptState, BYTES_MAX, TableSet, check_count, check_size, lease_tables, locate, read_state};
use crate::capacity::ReturnConsumedCapacity;
use crate::envelope::{Attempt, Intent, Pending};
use crate::error::Violations;
use crate::expression::Names;
use crate::items::{address_of, parse_projection};
use crate::operations::Request;
use crate::tables::{LeasedTable, TableName};
use crate::value::{Image, UniqueMap, Value};
use crate::{Error, InjectedBug, Session, Store, store};

/// The number of rounds that a request always gets. The intent of a committed transaction needs that many.
const ROUNDS_MIN: usize = 3;
/// Maximum number of rounds.
const ROUNDS_MAX: usize = 32;
/// The time and the bytes read after which no further round begins.
const ROUNDS_TIME_MAX: Duration = Duration::from_secs(1);
const ROUNDS_BYTES_MAX: usize = 4 * BYTES_MAX;
/// Maximum number of concurrent reads of items, and of records. The shorter a round, the likelier is a snapshot.
const READS_MAX: usize = 50;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct TransactGetItems {
    transact_items: Vec<TransactGetItem>,
    return_consumed_capacity: Option<ReturnConsumedCapacity>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct TransactGetItem {
    get: Get,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Get {
    table_name: TableName,
    key: UniqueMap<String, Value>,
    expression_attribute_names: Option<Names>,
    projection_expression: Option<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct TransactGetResponse {
    responses: Vec<ItemResponse>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    consumed_capacity: Vec<TransactionCapacity>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ItemResponse {
    /// The item is kept as JSON, because a decoded item can take a hundred times its size.
    #[serde(skip_serializing_if = "Option::is_none")]
    item: Option<Box<RawValue>>,
}

/// One read of an item, which is kept in its stored form.
#[derive(Clone)]
struct Observation {
    stored: Snapshot,
    /// The attempt of the item's intent.
    attempt: Option<Attempt>,
    has_change: bool,
    /// The version of the table's definition that the envelope names.
    definition_version: u64,
    /// The size of the item without its intent.
    bytes: usize,
}

/// The states of attempts, by their IDs.
type States = BTreeMap<u128, AttemptState>;

impl Observation {
    fn state_in(&self, states: &States) -> Option<AttemptState> {
        states.get(&self.attempt.as_ref()?.id).copied()
    }

    /// Returns whether the item was still as observed when the round began that has read `next` and `states`.
    fn is_confirmed(&self, next: &Self, states: &States, outcomes: &States) -> bool {
        self.state_in(states) == Some(AttemptState::Pending)
            || self.stored.revision == next.stored.revision && (!self.has_change || self.state_in(outcomes).is_some())
    }
}

struct SnapshotRead<S> {
    tables: TableSet<S>,
    items: Vec<ActionItem>,
    /// The items of the latest round.
    observed: Vec<Observation>,
    /// The attempts that were no longer pending in a round that has ended.
    outcomes: States,
}

async fn observe<S: Store>(
    table: &LeasedTable<S>,
    item: &ActionItem,
    previous: Option<&Observation>,
) -> Result<Observation, Error> {
    let stored = store::read(&table.store, &item.address).await?;
    if let Some(previous) = previous.filter(|previous| previous.stored.revision == stored.revision) {
        return Ok(previous.clone());
    }
    let envelope = table.decode(&item.address, &stored)?.envelope;
    let bytes = envelope.content.image.as_ref().map_or(0, Image::size);
    let definition_version = envelope.definition_version;
    let Some(Pending::Intent(intent)) = envelope.pending else {
        return Ok(Observation { stored, attempt: None, has_change: false, definition_version, bytes });
    };
    Ok(Observation {
        stored,
        attempt: Some(intent.attempt),
        has_change: intent.change.is_some(),
        definition_version,
        bytes,
    })
}

async fn identified_state<S: Store>(table: &LeasedTable<S>, attempt: &Attempt) -> Result<(u128, AttemptState), Error> {
    Ok((attempt.id, read_state(table, attempt).await?))
}

impl<S: Store> SnapshotRead<S> {
    async fn read_items(&self) -> Result<Vec<Observation>, Error> {
        let mut reads = Vec::new();
        for (position, item) in self.items.iter().enumerate() {
            reads.push(observe(&self.tables.leases[item.table], item, self.observed.get(position)));
        }
        let mut reads = stream::iter(reads).buffered(READS_MAX);
        let mut observed = Vec::new();
        let mut bytes = 0;
        while let Some(observation) = reads.try_next().await? {
            bytes += observation.bytes;
            check_size(bytes)?;
            observed.push(observation);
        }
        Ok(observed)
    }

    async fn read_states(&self) -> Result<States, Error> {
        let mut reads = BTreeMap::new();
        for (item, observation) in self.items.iter().zip(&self.observed) {
            if let Some(attempt) =
                observation.attempt.as_ref().filter(|attempt| !self.outcomes.contains_key(&attempt.id))
            {
                reads.insert(attempt.id, identified_state(&self.tables.leases[item.table], attempt));
            }
        }
        stream::iter(reads.into_values()).buffer_unordered(READS_MAX).try_collect().await
    }

    /// Reads rounds until `observed` is a snapshot.
    async fn find_snapshot(&mut self, session: &Session<'_, S>) -> Result<(), Error> {
        let end = session.store.instant().after(ROUNDS_TIME_MAX);
        self.observed = self.read_items().await?;
        let mut rounds = 1;
        let mut bytes = 0;
        while !session.database.has_bug(InjectedBug::SingleCollect) {
            let (next, mut states) = try_join(self.read_items(), self.read_states()).await?;
            let pairs = self.observed.iter().zip(&next);
            let confirmed: Vec<_> = pairs.map(|(old, new)| old.is_confirmed(new, &states, &self.outcomes)).collect();
            if !confirmed.contains(&false) {
                break;
            }
            rounds += 1;
            bytes += next.iter().flat_map(|item| &item.stored.value).map(bytes::Bytes::len).sum::<usize>();
            if rounds == ROUNDS_MAX
                || rounds >= ROUNDS_MIN && (bytes > ROUNDS_BYTES_MAX || session.store.instant() >= end)
            {
                session.database.stats.transactions_conflicted.add(1);
                let conflict = CancellationReason::of(&Error::transaction_conflict());
                return Err(canceled(
                    confirmed.iter().map(|is_confirmed| conflict.clone().filter(|_| !is_confirmed)).collect(),
                ));
            }
            states.retain(|_, state| *state != AttemptState::Pending);
            self.outcomes.append(&mut states);
            self.observed = next;
        }
        Ok(())
    }

    /// Renews the leases. After a slow read, an item may be absent only because its table was deleted and purged.
    async fn confirm_tables(&mut self) -> Result<(), Error> {
        let mut versions = vec![0_u64; self.tables.leases.len()];
        for (item, observation) in self.items.iter().zip(&self.observed) {
            versions[item.table] = observation.definition_version.max(versions[item.table]);
        }
        let renewals: Vec<_> =
            self.tables.leases.iter_mut().zip(versions).map(|(table, version)| table.renew(version)).collect();
        stream::iter(renewals).buffer_unordered(READS_MAX).try_collect::<()>().await
    }

    /// Returns the image that the snapshot has for an action.
    async fn image(&self, position: usize) -> Result<Option<Image>, Error> {
        let ActionItem { table, address } = &self.items[position];
        let table = &self.tables.leases[*table];
        let observation = &self.observed[position];
        let mut item = table.decode(address, &observation.stored)?;
        if let Some(Pending::Intent(Intent { change: Some(change), .. })) =
            item.envelope.pending.take_if(|pending| matches!(pending, Pending::Intent(_)))
            && observation.state_in(&self.outcomes) == Some(AttemptState::Committed)
        {
            item.envelope.content = change;
        }
        Ok(table.visible(address, item).await?.into_image())
    }
}

impl Request for TransactGetItems {
    type Response = TransactGetResponse;

    const LEVEL: AccessLevel = AccessLevel::Read;

    fn tables(&self) -> impl Iterator<Item = &TableName> {
        self.transact_items.iter().map(|item| &item.get.table_name)
    }

    async fn run<S: Store>(mut self, session: &Session<'_, S>) -> Result<TransactGetResponse, Error> {
        let mut violations = Violations::default();
        check_count(&mut violations, self.transact_items.len());
        violations.finish()?;
        let projections = self.transact_items.iter_mut().map(|TransactGetItem { get }| {
            parse_projection(None, get.projection_expression.take(), get.expression_attribute_names.take())
        });
        let projections = projections.collect::<Result<Vec<_>, _>>()?;
        let names = self.tables().cloned().collect();
        let (tables, positions) = lease_tables(session, names).await?;
        let actions = self.transact_items.iter().zip(&positions);
        let addresses =
            actions.map(|(item, table)| address_of(tables.leases[*table].definition(), &item.get.key.0)).collect();
        let items = locate(positions, addresses)?;
        let mut read = SnapshotRead { tables, items, observed: Vec::new(), outcomes: States::new() };
        read.find_snapshot(session).await?;
        read.confirm_tables().await?;

        let quota = session.requester.response_quota();
        let mut responses = Vec::new();
        let mut sums = CapacitySums::new(&read.tables.names);
        let mut json_bytes = 0;
        for (position, projection) in projections.iter().enumerate() {
            let image = read.image(position).await?;
            sums.add_read(read.items[position].table, image.as_ref().map_or(0, Image::size));
            let item = match projection {
                Some(projection) => image.map(|image| projection.apply_to(&image)).filter(|item| item.size() > 0),
                None => image,
            };
            let item = item.as_ref().map(Image::to_raw_value);
            json_bytes += item.as_ref().map_or(0, |json| json.get().len());
            quota.as_ref().map_or(Ok(()), |quota| quota.reserve(json_bytes))?;
            responses.push(ItemResponse { item });
        }
        let consumed_capacity = sums.report(&read.tables.names, CapacityKind::Read, self.return_consumed_capacity);
        Ok(TransactGetResponse { responses, consumed_capacity })
    }
}
