//! The parameters of `CreateTable` and `UpdateTable` that define secondary indexes, and the description of an index.
//!
//! An index of a new table is active at once. One that is added later starts as [`IndexStatus::Creating`], and the
//! sweeper backfills it. A deleted index leaves the definition at once, and its entries are purged like a table.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde_json::{Value as Json, json};

use super::key_schema::{self, ATTRIBUTE_NAME_LENGTH_MAX, AttributeDefinition, KEY_PARTS_MAX, KeySchemaElement};
use super::name::check_name;
use super::settings::{OnDemandThroughput, ProvisionedThroughput, Throughput, WarmThroughput};
use super::{TableDefinition, TableId};
use crate::error::Violations;
use crate::indexes::{IndexDefinition, IndexKind, IndexProjection, IndexStatus};
use crate::{Error, ErrorKind};

/// Maximum number of global indexes of a table, as at AWS.
const GLOBAL_INDEXES_MAX: usize = 20;
/// Maximum number of local indexes of a table, as at AWS.
const LOCAL_INDEXES_MAX: usize = 5;
/// Maximum number of `NonKeyAttributes` of one index, as at AWS.
const INDEX_PROJECTED_MAX: usize = 20;
/// Maximum sum of the `NonKeyAttributes` of all indexes of a table, as at AWS.
const TABLE_PROJECTED_MAX: usize = 100;

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum ProjectionType {
    All,
    Include,
    KeysOnly,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Projection {
    projection_type: Option<ProjectionType>,
    non_key_attributes: Option<Vec<String>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(super) struct NewLocalIndex {
    index_name: String,
    key_schema: Vec<KeySchemaElement>,
    projection: Projection,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(super) struct NewGlobalIndex {
    index_name: String,
    key_schema: Vec<KeySchemaElement>,
    projection: Projection,
    provisioned_throughput: Option<ProvisionedThroughput>,
    on_demand_throughput: Option<OnDemandThroughput>,
    warm_throughput: Option<WarmThroughput>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct ChangedIndex {
    index_name: String,
    provisioned_throughput: Option<ProvisionedThroughput>,
    on_demand_throughput: Option<OnDemandThroughput>,
    warm_throughput: Option<WarmThroughput>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct DeletedIndex {
    index_name: String,
}

/// An element of `GlobalSecondaryIndexUpdates`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(super) struct IndexUpdate {
    create: Option<NewGlobalIndex>,
    update: Option<ChangedIndex>,
    delete: Option<DeletedIndex>,
}

impl Projection {
    fn parse(self, path: &str) -> Result<IndexProjection, Error> {
        if let Some(names) = &self.non_key_attributes {
            let path = format!("{path}.projection.nonKeyAttributes");
            let mut violations = Violations::default();
            violations.check_length(format_args!("{names:?}"), &path, names.len(), 1..=INDEX_PROJECTED_MAX);
            for name in names.iter().take(INDEX_PROJECTED_MAX) {
                violations.check_length(name, &path, name.len(), 1..=ATTRIBUTE_NAME_LENGTH_MAX);
            }
            violations.finish()?;
            let mut seen = BTreeSet::new();
            if let Some(name) = names.iter().find(|name| !seen.insert(*name)) {
                return Err(Error::invalid_parameter(format!("Duplicate element in NonKeyAttributes: {name}")));
            }
        }
        let detail = match (self.projection_type, self.non_key_attributes) {
            (Some(ProjectionType::All), None) => return Ok(IndexProjection::All),
            (Some(ProjectionType::KeysOnly), None) => return Ok(IndexProjection::KeysOnly),
            (Some(ProjectionType::Include), Some(names)) => return Ok(IndexProjection::Include(names)),
            (Some(ProjectionType::All), Some(_)) => "ProjectionType is ALL, but NonKeyAttributes is specified",
            (Some(ProjectionType::KeysOnly), _) => "ProjectionType is KEYS_ONLY, but NonKeyAttributes is specified",
            (Some(ProjectionType::Include), None) => "ProjectionType is INCLUDE, but NonKeyAttributes is not specified",
            (None, _) => "Unknown ProjectionType: null",
        };
        Err(Error::invalid_parameter(detail))
    }
}

/// The validated parameters for the throughput of a global index.
#[derive(Debug, Default)]
struct ThroughputChange {
    provisioned: Option<[u64; 2]>,
    on_demand: OnDemandThroughput,
    warm: WarmThroughput,
}

impl ThroughputChange {
    fn parse(
        provisioned: Option<ProvisionedThroughput>,
        on_demand: Option<OnDemandThroughput>,
        warm: Option<WarmThroughput>,
        path: &str,
    ) -> Result<Self, Error> {
        let provisioned =
            provisioned.map(|throughput| throughput.parse(&format!("{path}.provisionedThroughput"))).transpose()?;
        Ok(Self { provisioned, on_demand: on_demand.unwrap_or_default(), warm: warm.unwrap_or_default() })
    }

    /// Changes the throughput of `index`, and makes it agree with the billing mode of its table.
    fn apply(&self, index: &mut IndexDefinition, is_provisioned: bool, is_update: bool) -> Result<(), Error> {
        let IndexDefinition { name, throughput, .. } = index;
        let subject = format!("index {name}");
        match (is_provisioned, self.provisioned) {
            (true, Some(capacity)) => throughput.provision(capacity, &subject)?,
            (true, None) if throughput.provisioned.is_some() => {}
            (true, None) => {
                let detail = format!("ProvisionedThroughput must be specified for index: {name}");
                return Err(Error::invalid_parameter(detail));
            }
            (false, Some(_)) => {
                return Err(Error::invalid_parameter(format!(
                    "ProvisionedThroughput should not be specified for index: {name} when BillingMode is \
                     PAY_PER_REQUEST"
                )));
            }
            (false, None) => throughput.provisioned = None,
        }
        throughput.apply(&self.on_demand, &self.warm, &subject, is_update)
    }
}

/// A new index that has passed the checks that need no table.
#[derive(Debug)]
struct NewIndex {
    definition: IndexDefinition,
    throughput: ThroughputChange,
}

impl NewLocalIndex {
    /// Parses the parameters that both kinds of indexes have.
    fn parse_as(
        self,
        kind: IndexKind,
        attributes: &[AttributeDefinition],
        id: TableId,
        path: &str,
    ) -> Result<NewIndex, Error> {
        let Self { index_name: name, key_schema: keys, projection } = self;
        let parts_max = if kind == IndexKind::Global { KEY_PARTS_MAX } else { 1 };
        let mut violations = Violations::default();
        check_name(&mut violations, &name, &format!("{path}.indexName"));
        key_schema::check_keys(&mut violations, &keys, &format!("{path}.keySchema"), 2 * parts_max);
        violations.finish()?;
        let (partition, sort) = key_schema::parse_parts(&keys, attributes, parts_max)?;
        if partition.iter().chain(&sort).any(|key| key.name.len() > ATTRIBUTE_NAME_LENGTH_MAX) {
            return Err(Error::invalid_parameter(format!(
                "The name of a key attribute of index {name} has more than {ATTRIBUTE_NAME_LENGTH_MAX} bytes"
            )));
        }
        let definition = IndexDefinition {
            name,
            id,
            kind,
            status: IndexStatus::Active,
            partition,
            sort,
            projection: projection.parse(path)?,
            throughput: Throughput::default(),
        };
        Ok(NewIndex { definition, throughput: ThroughputChange::default() })
    }
}

impl NewGlobalIndex {
    fn parse(self, attributes: &[AttributeDefinition], id: TableId, path: &str) -> Result<NewIndex, Error> {
        let throughput = ThroughputChange::parse(
            self.provisioned_throughput,
            self.on_demand_throughput,
            self.warm_throughput,
            path,
        )?;
        let shared =
            NewLocalIndex { index_name: self.index_name, key_schema: self.key_schema, projection: self.projection };
        Ok(NewIndex { throughput, ..shared.parse_as(IndexKind::Global, attributes, id, path)? })
    }
}

impl NewIndex {
    /// Adds the index to `table`, which is invalid after an error.
    fn add_to(&self, table: &mut TableDefinition, status: IndexStatus) -> Result<(), Error> {
        let mut index = IndexDefinition { status, ..self.definition.clone() };
        if table.indexes.iter().any(|existing| existing.name == index.name) {
            return Err(match status {
                IndexStatus::Active => Error::invalid_parameter(format!("Duplicate index name: {}", index.name)),
                IndexStatus::Creating => Error::validation("Attempting to create an index which already exists"),
            });
        }
        for key in index.key_attributes() {
            if let Some(old) = table.key_attributes().find(|old| old.name == key.name && old.kind != key.kind) {
                return Err(Error::invalid_parameter(format!(
                    "Attribute {} is already defined with type {}, and cannot be defined with type {}",
                    key.name, old.kind, key.kind
                )));
            }
        }
        match index.kind {
            IndexKind::Global => self.throughput.apply(&mut index, is_provisioned(table), false)?,
            IndexKind::Local => check_local(table, &index)?,
        }
        table.indexes.push(index);
        if table.indexes.iter().map(|index| index.projection.included().len()).sum::<usize>() > TABLE_PROJECTED_MAX {
            return Err(Error::invalid_parameter(format!(
                "Number of projected attributes in all indexes exceeds limit of {TABLE_PROJECTED_MAX}"
            )));
        }
        Ok(())
    }
}

const fn is_provisioned(table: &TableDefinition) -> bool {
    table.settings.throughput.provisioned.is_some()
}

fn check_local(table: &TableDefinition, index: &IndexDefinition) -> Result<(), Error> {
    let name = &index.name;
    let table_key = &table.key_schema.partition.name;
    let detail = match index.partition.first() {
        _ if index.sort.is_empty() => format!("Index KeySchema does not have a range key for index: {name}"),
        Some(key) if key.name != *table_key => format!(
            "Index KeySchema does not have the same leading hash key as table KeySchema for index: {name}. index hash \
             key: {}, table hash key: {table_key}",
            key.name
        ),
        _ => return Ok(()),
    };
    Err(Error::invalid_parameter(detail))
}

/// Returns whether stored indexes are within the limits on which envelopes and entries rely.
pub(super) fn are_valid(indexes: &[IndexDefinition]) -> bool {
    let has_key = |index: &IndexDefinition| {
        (1..=KEY_PARTS_MAX).contains(&index.partition.len()) && index.sort.len() <= KEY_PARTS_MAX
    };
    indexes.len() <= GLOBAL_INDEXES_MAX + LOCAL_INDEXES_MAX && indexes.iter().all(has_key)
}

/// Adds the indexes of a `CreateTable` request to its table.
pub(super) fn create(
    table: &mut TableDefinition,
    local: Option<Vec<NewLocalIndex>>,
    global: Option<Vec<NewGlobalIndex>>,
    attributes: &[AttributeDefinition],
    new_id: &dyn Fn() -> TableId,
) -> Result<(), Error> {
    let refusal = match (local.as_ref().map(Vec::len), global.as_ref().map(Vec::len)) {
        (Some(0), _) => Some("List of LocalSecondaryIndexes is empty".to_owned()),
        (_, Some(0)) => Some("List of GlobalSecondaryIndexes is empty".to_owned()),
        (Some(_), _) if table.key_schema.sort.is_none() => Some(
            "Table KeySchema does not have a range key, which is required when specifying a LocalSecondaryIndex"
                .to_owned(),
        ),
        (Some(count), _) if count > LOCAL_INDEXES_MAX => {
            Some(format!("Number of LocalSecondaryIndexes exceeds per-table limit of {LOCAL_INDEXES_MAX}"))
        }
        (_, Some(count)) if count > GLOBAL_INDEXES_MAX => {
            Some(format!("GlobalSecondaryIndex count exceeds the per-table limit of {GLOBAL_INDEXES_MAX}"))
        }
        _ => None,
    };
    if let Some(detail) = refusal {
        return Err(Error::invalid_parameter(detail));
    }
    for (position, index) in (1..).zip(local.unwrap_or_default()) {
        let path = format!("localSecondaryIndexes.{position}.member");
        index.parse_as(IndexKind::Local, attributes, new_id(), &path)?.add_to(table, IndexStatus::Active)?;
    }
    for (position, index) in (1..).zip(global.unwrap_or_default()) {
        let path = format!("globalSecondaryIndexes.{position}.member");
        index.parse(attributes, new_id(), &path)?.add_to(table, IndexStatus::Active)?;
    }
    Ok(())
}

/// The validated parameter `GlobalSecondaryIndexUpdates`.
#[derive(Debug, Default)]
pub(super) struct IndexUpdates {
    created: Option<NewIndex>,
    deleted: Option<String>,
    changed: Vec<(String, ThroughputChange)>,
}

impl IndexUpdates {
    /// Makes the checks that need no table. A new index gets the ID `id`.
    pub(super) fn parse(
        updates: Vec<IndexUpdate>,
        attributes: &[AttributeDefinition],
        id: &TableId,
    ) -> Result<Self, Error> {
        if updates.iter().filter(|update| update.create.is_some() || update.delete.is_some()).count() > 1 {
            let message = "Subscriber limit exceeded: Only 1 online index can be created or deleted simultaneously \
                           per table";
            return Err(Error::new(ErrorKind::LimitExceeded, message));
        }
        if updates.len() > GLOBAL_INDEXES_MAX + 1 {
            return Err(Error::invalid_parameter("GlobalSecondaryIndexUpdates names more indexes than a table has"));
        }
        let mut parsed = Self::default();
        let mut names = BTreeSet::new();
        for (position, IndexUpdate { create, update, delete }) in (1..).zip(updates) {
            let path = |action| format!("globalSecondaryIndexUpdates.{position}.member.{action}");
            let (name, action) = match (create, update, delete) {
                (Some(index), None, None) => {
                    let index = parsed.created.insert(index.parse(attributes, id.clone(), &path("create"))?);
                    (index.definition.name.clone(), "create")
                }
                (None, Some(index), None) => {
                    let name = index.index_name;
                    let provisioned = index.provisioned_throughput;
                    let on_demand = index.on_demand_throughput;
                    let warm = index.warm_throughput;
                    if provisioned.is_none() && on_demand.is_none() && warm.is_none() {
                        return Err(Error::missing(&path("update.provisionedThroughput")));
                    }
                    let change = ThroughputChange::parse(provisioned, on_demand, warm, &path("update"))?;
                    parsed.changed.push((name.clone(), change));
                    (name, "update")
                }
                (None, None, Some(index)) => (parsed.deleted.insert(index.index_name).clone(), "delete"),
                _ => {
                    return Err(Error::invalid_parameter(
                        "One of GlobalSecondaryIndexUpdate.Update, GlobalSecondaryIndexUpdate.Create, \
                         GlobalSecondaryIndexUpdate.Delete must not be null, and the others must be",
                    ));
                }
            };
            let mut violations = Violations::default();
            check_name(&mut violations, &name, &format!("{}.indexName", path(action)));
            violations.finish()?;
            if let Some(name) = names.replace(name) {
                return Err(Error::invalid_parameter(format!(
                    "Only one global secondary index update per index is allowed simultaneously. Index: {name}"
                )));
            }
        }
        Ok(parsed)
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.created.is_none() && self.deleted.is_none() && self.changed.is_empty()
    }

    pub(super) const fn creates_index(&self) -> bool {
        self.created.is_some()
    }

    /// Returns the index of `table` that is to be deleted.
    pub(super) fn deleted_from(&self, table: &TableDefinition) -> Option<IndexDefinition> {
        table.indexes.iter().find(|index| Some(&index.name) == self.deleted.as_ref()).cloned()
    }

    /// Changes the indexes of a table whose billing mode is already the new one. The table is invalid after an error.
    pub(super) fn apply(&self, table: &mut TableDefinition) -> Result<(), Error> {
        let is_global = |index: &IndexDefinition| index.kind == IndexKind::Global;
        for name in self.changed.iter().map(|(name, _)| name).chain(&self.deleted) {
            if !table.indexes.iter().any(|index| is_global(index) && index.name == *name) {
                let message = format!("Requested resource not found: Index {name} for table {}", table.name);
                return Err(Error::new(ErrorKind::ResourceNotFound, message));
            }
        }
        table.indexes.retain(|index| Some(&index.name) != self.deleted.as_ref());
        let is_provisioned = is_provisioned(table);
        let unchanged = ThroughputChange::default();
        for index in table.indexes.iter_mut().filter(|index| is_global(index)) {
            let change = self.changed.iter().find(|(name, _)| *name == index.name);
            change.map_or(&unchanged, |(_, change)| change).apply(index, is_provisioned, true)?;
        }
        let Some(index) = &self.created else { return Ok(()) };
        index.add_to(table, IndexStatus::Creating)?;
        if table.indexes.iter().filter(|index| is_global(index)).count() > GLOBAL_INDEXES_MAX {
            let message = format!(
                "Subscriber limit exceeded: Number of global secondary indexes exceeds per-table limit of \
                 {GLOBAL_INDEXES_MAX}"
            );
            return Err(Error::new(ErrorKind::LimitExceeded, message));
        }
        Ok(())
    }
}

/// Returns the name of the list in a `TableDescription` that has the indexes of this kind.
pub(super) const fn list_name(kind: IndexKind) -> &'static str {
    match kind {
        IndexKind::Global => "GlobalSecondaryIndexes",
        IndexKind::Local => "LocalSecondaryIndexes",
    }
}

/// Adds an index to the `TableDescription` of its table. `status` replaces the status of the index.
pub(super) fn describe(index: &IndexDefinition, status: Option<&str>, table: &mut Json) {
    let projection = match &index.projection {
        IndexProjection::All => json!({"ProjectionType": "ALL"}),
        IndexProjection::KeysOnly => json!({"ProjectionType": "KEYS_ONLY"}),
        IndexProjection::Include(names) => json!({"ProjectionType": "INCLUDE", "NonKeyAttributes": names}),
    };
    let mut description = json!({
        "IndexName": index.name,
        "IndexArn": format!("{}/index/{}", table["TableArn"].as_str().unwrap_or_default(), index.name),
        "KeySchema": key_schema::describe(&index.partition, &index.sort),
        "Projection": projection,
        "ItemCount": 0,
        "IndexSizeBytes": 0,
    });
    if index.kind == IndexKind::Global {
        let is_backfilling = index.status == IndexStatus::Creating;
        description["IndexStatus"] = status.unwrap_or(if is_backfilling { "CREATING" } else { "ACTIVE" }).into();
        if is_backfilling {
            description["Backfilling"] = true.into();
        }
        index.throughput.describe(&mut description);
    }
    match &mut table[list_name(index.kind)] {
        Json::Array(indexes) => indexes.push(description),
        absent => *absent = json!([description]),
    }
}
