//! The operations that create, describe, list, update and delete tables.
//!
//! A reply shows the transitional state that AWS would show, such as `CREATING`, but the change is complete by then.

use std::time::Duration;
use std::{iter, slice};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_protocol::access::AccessLevel;
use quorate_protocol::types::WallTime;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value as Json, json};

use super::catalog::{self, CatalogEntry, READS_MAX};
use super::indexes::{self, IndexUpdate, IndexUpdates, NewGlobalIndex, NewLocalIndex};
use super::key_schema::{self, AttributeDefinition, KeySchemaElement};
use super::settings::{
    BillingMode, OnDemandThroughput, ProvisionedThroughput, SettingsChange, TableClass, WarmThroughput, epoch_seconds,
};
use super::tags::{Tag, parse_tags};
use super::{TableDefinition, TableId, TableName, TableStatus};
use crate::error::Violations;
use crate::indexes::{IndexDefinition, IndexKind, IndexStatus};
use crate::operations::Request;
use crate::streams::{self, StreamSpecification};
use crate::sweeper::{Counts, SweepStatus, read_status};
use crate::{Database, Error, Session, Store};

/// Maximum and default number of names in a reply to `ListTables`, as at AWS.
const PAGE_NAMES_MAX: i64 = 100;
/// The time limit for reading the counts of a table.
const COUNTS_TIMEOUT: Duration = Duration::from_secs(1);
/// The members of a `TableDescription` that AWS leaves out of the reply to `DeleteTable`.
const OMITTED_WHEN_DELETED: [&str; 5] =
    ["AttributeDefinitions", "CreationDateTime", "GlobalSecondaryIndexes", "KeySchema", "LocalSecondaryIndexes"];

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct SseSpecification {
    #[serde(rename = "Enabled")]
    enabled: Option<bool>,
    #[serde(rename = "SSEType")]
    kind: Option<IgnoredAny>,
    #[serde(rename = "KMSMasterKeyId")]
    key: Option<IgnoredAny>,
}

impl SseSpecification {
    fn is_enabled(&self) -> bool {
        self.enabled == Some(true) || self.kind.is_some() || self.key.is_some()
    }
}

/// Refuses the first of the named parameters that a request uses.
fn refuse_used(parameters: &[(&str, bool)]) -> Result<(), Error> {
    parameters.iter().find(|(_, is_used)| *is_used).map_or(Ok(()), |(name, _)| Err(Error::not_supported(name)))
}

/// Returns the `TableDescription` of a table.
fn describe(database: &Database, table: &TableDefinition, status: &str) -> Json {
    let attributes: Vec<_> =
        table.key_attributes().map(|key| json!({"AttributeName": key.name, "AttributeType": key.kind})).collect();
    let schema = key_schema::describe(slice::from_ref(&table.key_schema.partition), table.key_schema.sort.as_slice());
    let mut description = json!({
        "TableName": table.name,
        "TableArn": database.arn(&table.name),
        "TableId": table.id.to_string(),
        "TableStatus": status,
        "CreationDateTime": epoch_seconds(table.created_at),
        "AttributeDefinitions": attributes,
        "KeySchema": schema,
        // Only `DescribeTable` reads the counts, but some SDKs fail without them.
        "ItemCount": 0,
        "TableSizeBytes": 0,
    });
    table.settings.describe(&mut description);
    streams::describe(database, table, &mut description);
    for index in &table.indexes {
        indexes::describe(index, (status == "CREATING").then_some(status), &mut description);
    }
    description
}

/// Sets the numbers of items and bytes in the result of [`describe`].
fn add_counts(table: &TableDefinition, swept: &SweepStatus, description: &mut Json) {
    let add = |id, size_name: &str, description: &mut Json| {
        let Counts { items, bytes } = swept.counts(id);
        description["ItemCount"] = items.into();
        description[size_name] = bytes.into();
    };
    add(&table.id, "TableSizeBytes", description);
    for kind in [IndexKind::Global, IndexKind::Local] {
        let described =
            description.get_mut(indexes::list_name(kind)).and_then(Json::as_array_mut).into_iter().flatten();
        for (index, description) in table.indexes.iter().filter(|index| index.kind == kind).zip(described) {
            add(&index.id, "IndexSizeBytes", description);
        }
    }
}

impl<S: Store> Session<'_, S> {
    /// Reads the definition of a table in any state from the catalog.
    pub(crate) async fn read_table(&self, name: &TableName) -> Result<TableDefinition, Error> {
        catalog::read(&self.store, name).await?.table.ok_or_else(|| catalog::not_found(name))
    }
}

/// Returns the parameter `TableName`, or the special error that AWS gives in these operations if it is missing.
fn required(name: Option<&TableName>) -> Result<&TableName, Error> {
    name.ok_or_else(|| Error::validation("The parameter 'TableName' is required but was not present in the request"))
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct CreateTable {
    table_name: Option<TableName>,
    attribute_definitions: Option<Vec<AttributeDefinition>>,
    key_schema: Option<Vec<KeySchemaElement>>,
    billing_mode: Option<BillingMode>,
    provisioned_throughput: Option<ProvisionedThroughput>,
    on_demand_throughput: Option<OnDemandThroughput>,
    warm_throughput: Option<WarmThroughput>,
    table_class: Option<TableClass>,
    deletion_protection_enabled: Option<bool>,
    tags: Option<Vec<Tag>>,
    stream_specification: Option<StreamSpecification>,
    #[serde(rename = "SSESpecification")]
    sse_specification: Option<SseSpecification>,
    global_secondary_indexes: Option<Vec<NewGlobalIndex>>,
    local_secondary_indexes: Option<Vec<NewLocalIndex>>,
    vector_indexes: Option<IgnoredAny>,
    resource_policy: Option<IgnoredAny>,
    global_table_source_arn: Option<IgnoredAny>,
    global_table_settings_replication_mode: Option<IgnoredAny>,
}

impl CreateTable {
    fn into_definition(self, new_id: &dyn Fn() -> TableId, now: WallTime) -> Result<TableDefinition, Error> {
        let name = required(self.table_name.as_ref())?.without_arn();
        refuse_used(&[
            ("VectorIndexes", self.vector_indexes.is_some()),
            ("An enabled SSESpecification", self.sse_specification.as_ref().is_some_and(SseSpecification::is_enabled)),
            ("ResourcePolicy", self.resource_policy.is_some()),
            ("GlobalTableSourceArn", self.global_table_source_arn.is_some()),
            ("GlobalTableSettingsReplicationMode", self.global_table_settings_replication_mode.is_some()),
        ])?;
        let change = SettingsChange {
            billing_mode: self.billing_mode,
            provisioned: self.provisioned_throughput,
            on_demand: self.on_demand_throughput.unwrap_or_default(),
            warm: self.warm_throughput.unwrap_or_default(),
            class: self.table_class,
            deletion_protection: self.deletion_protection_enabled,
        };
        let keys = self.key_schema.ok_or_else(|| Error::missing("keySchema"))?;
        let attributes = self.attribute_definitions.ok_or_else(|| Error::missing("attributeDefinitions"))?;
        key_schema::check_constraints(Some(&keys), &attributes)?;
        let settings = change.create(now)?;
        let key_schema = key_schema::parse(&keys, &attributes)?;
        let tags = parse_tags(self.tags.unwrap_or_default())?;
        let mut table = TableDefinition {
            name,
            id: new_id(),
            version: 1,
            status: TableStatus::Active,
            created_at: now,
            key_schema,
            indexes: Vec::new(),
            streams: Vec::new(),
            ttl_attribute: None,
            settings,
            tags,
            restored_from: None,
        };
        indexes::create(&mut table, self.local_secondary_indexes, self.global_secondary_indexes, &attributes, new_id)?;
        key_schema::check_all_used(&table, &attributes)?;
        Ok(table)
    }
}

impl Request for CreateTable {
    type Response = Json;
    const LEVEL: AccessLevel = AccessLevel::Admin;

    fn tables(&self) -> impl Iterator<Item = &TableName> {
        self.table_name.iter()
    }

    async fn run<S: Store>(self, session: &Session<'_, S>) -> Result<Json, Error> {
        let Session { database, store, .. } = session;
        let stream = self.stream_specification;
        let mut table = self.into_definition(&|| TableId::new(store.random_id()), store.now())?;
        stream.map_or(Ok(()), |stream| stream.create(&mut table, database, store))?;
        let tenant = (!session.requester.may_read_all()).then_some(session.requester);
        let table = catalog::create(store, table, tenant, &|bug| database.has_bug(bug)).await?;
        Ok(json!({"TableDescription": describe(database, &table, "CREATING")}))
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct DescribeTable {
    table_name: Option<TableName>,
}

impl Request for DescribeTable {
    type Response = Json;
    const LEVEL: AccessLevel = AccessLevel::Read;

    fn tables(&self) -> impl Iterator<Item = &TableName> {
        self.table_name.iter()
    }

    async fn run<S: Store>(self, session: &Session<'_, S>) -> Result<Json, Error> {
        let table = session.read_table(required(self.table_name.as_ref())?).await?;
        // A local index has no status of its own. It is backfilled only after a restore.
        let is_backfilling =
            |index: &IndexDefinition| index.kind == IndexKind::Local && index.status == IndexStatus::Creating;
        let status = match table.status {
            TableStatus::Active if table.indexes.iter().any(is_backfilling) => "UPDATING",
            TableStatus::Active => "ACTIVE",
            TableStatus::Restoring => "CREATING",
        };
        let mut description = describe(session.database, &table, status);
        // Tools wait for tables with this operation, so it must not fail for numbers that are only estimates.
        if let Ok(swept) = read_status(&session.store.with_timeout(COUNTS_TIMEOUT), &table).await {
            add_counts(&table, &swept, &mut description);
        }
        Ok(json!({"Table": description}))
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct ListTables {
    exclusive_start_table_name: Option<String>,
    limit: Option<i64>,
}

impl Request for ListTables {
    type Response = Json;
    const LEVEL: AccessLevel = AccessLevel::Read;

    fn tables(&self) -> impl Iterator<Item = &TableName> {
        iter::empty()
    }

    async fn run<S: Store>(self, session: &Session<'_, S>) -> Result<Json, Error> {
        let start = self.exclusive_start_table_name.map(|name| TableName::from_name(name, "exclusiveStartTableName"));
        let start = start.transpose()?;
        let mut violations = Violations::default();
        let limit = self.limit.unwrap_or(PAGE_NAMES_MAX);
        violations.check_range(limit, "limit", 1..=PAGE_NAMES_MAX);
        violations.finish()?;
        let limit = usize::try_from(limit).expect("the limit is small");

        // Names that the caller may not read are removed first, so that they cannot show in the length of a page or in
        // its cursor.
        let mut names = catalog::list_names(&session.store, session.requester.response_quota().as_deref()).await?;
        names.retain(|name| Some(name) > start.as_ref() && session.requester.may_read(name));
        let reads = stream::iter(names).map(|name| async move { catalog::read_listed(&session.store, &name).await });
        let mut entries = reads.buffered(READS_MAX);
        let mut page = Vec::new();
        while let Some(entry) = entries.try_next().await? {
            let Some(table) = entry.table else { continue };
            if page.len() == limit {
                return Ok(json!({"TableNames": page, "LastEvaluatedTableName": page.last()}));
            }
            page.push(table.name);
        }
        Ok(json!({"TableNames": page}))
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct UpdateTable {
    table_name: Option<TableName>,
    /// The attributes of a new index. Without one, AWS only validates them.
    attribute_definitions: Option<Vec<AttributeDefinition>>,
    billing_mode: Option<BillingMode>,
    provisioned_throughput: Option<ProvisionedThroughput>,
    on_demand_throughput: Option<OnDemandThroughput>,
    warm_throughput: Option<WarmThroughput>,
    table_class: Option<TableClass>,
    deletion_protection_enabled: Option<bool>,
    stream_specification: Option<StreamSpecification>,
    #[serde(rename = "SSESpecification")]
    sse_specification: Option<SseSpecification>,
    global_secondary_index_updates: Option<Vec<IndexUpdate>>,
    vector_index_updates: Option<IgnoredAny>,
    replica_updates: Option<IgnoredAny>,
    multi_region_consistency: Option<IgnoredAny>,
    global_table_witness_updates: Option<IgnoredAny>,
    global_table_settings_replication_mode: Option<IgnoredAny>,
    disassociation_protection_enabled: Option<IgnoredAny>,
}

impl UpdateTable {
    fn into_change(self, index_id: &TableId) -> Result<(SettingsChange, IndexUpdates), Error> {
        refuse_used(&[
            ("VectorIndexUpdates", self.vector_index_updates.is_some()),
            ("An enabled SSESpecification", self.sse_specification.as_ref().is_some_and(SseSpecification::is_enabled)),
            ("ReplicaUpdates", self.replica_updates.is_some()),
            ("MultiRegionConsistency", self.multi_region_consistency.is_some()),
            ("GlobalTableWitnessUpdates", self.global_table_witness_updates.is_some()),
            ("GlobalTableSettingsReplicationMode", self.global_table_settings_replication_mode.is_some()),
            ("DisassociationProtectionEnabled", self.disassociation_protection_enabled.is_some()),
        ])?;
        let change = SettingsChange {
            billing_mode: self.billing_mode,
            provisioned: self.provisioned_throughput,
            on_demand: self.on_demand_throughput.unwrap_or_default(),
            warm: self.warm_throughput.unwrap_or_default(),
            class: self.table_class,
            deletion_protection: self.deletion_protection_enabled,
        };
        let attributes = self.attribute_definitions.unwrap_or_default();
        key_schema::check_constraints(None, &attributes)?;
        change.validate()?;
        let index_updates =
            IndexUpdates::parse(self.global_secondary_index_updates.unwrap_or_default(), &attributes, index_id)?;
        if change == SettingsChange::default()
            && index_updates.is_empty()
            && self.sse_specification.is_none()
            && self.stream_specification.is_none()
        {
            return Err(Error::validation(
                "At least one of ProvisionedThroughput, BillingMode, UpdateStreamEnabled, GlobalSecondaryIndexUpdates \
                 or SSESpecification or ReplicaUpdates is required",
            ));
        }
        Ok((change, index_updates))
    }
}

impl Request for UpdateTable {
    type Response = Json;
    const LEVEL: AccessLevel = AccessLevel::Admin;

    fn tables(&self) -> impl Iterator<Item = &TableName> {
        self.table_name.iter()
    }

    async fn run<S: Store>(self, session: &Session<'_, S>) -> Result<Json, Error> {
        let name = required(self.table_name.as_ref())?.clone();
        let stream = self.stream_specification;
        let (change, index_updates) = self.into_change(&TableId::new(session.store.random_id()))?;
        let now = session.store.now();
        let mut deleted = None;
        let mut quota = if index_updates.creates_index() { session.requester.storage_quota(&name) } else { None };
        let mut update = |table: &mut TableDefinition| {
            deleted = index_updates.deleted_from(table);
            stream.map_or(Ok(()), |stream| stream.update(table, session.database, &session.store))?;
            change.update(&mut table.settings, now)?;
            index_updates.apply(table)?;
            quota.take().map_or(Ok(()), |quota| quota.admit_index())
        };
        let table = catalog::alter_table(session, &name, &mut update).await?;
        let status =
            if change.is_gradual() || !index_updates.is_empty() || stream.is_some() { "UPDATING" } else { "ACTIVE" };
        let mut description = describe(session.database, &table, status);
        if let Some(index) = &deleted {
            indexes::describe(index, Some("DELETING"), &mut description);
        }
        Ok(json!({"TableDescription": description}))
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct DeleteTable {
    table_name: Option<TableName>,
}

impl Request for DeleteTable {
    type Response = Json;
    const LEVEL: AccessLevel = AccessLevel::Admin;

    fn tables(&self) -> impl Iterator<Item = &TableName> {
        self.table_name.iter()
    }

    async fn run<S: Store>(self, session: &Session<'_, S>) -> Result<Json, Error> {
        let name = required(self.table_name.as_ref())?;
        let mut deleted = None;
        let mut quota = session.requester.storage_quota(name);
        catalog::alter(session, name, &mut |entry: &mut CatalogEntry| {
            let table = entry.drop_table().ok_or_else(|| catalog::not_found(name))?;
            // The table of a failed restore cannot be updated, so its protection could not be switched off.
            if table.settings.deletion_protection && table.status == TableStatus::Active {
                return Err(Error::validation(
                    "Resource cannot be deleted as it is currently protected against deletion. Disable deletion \
                     protection first.",
                ));
            }
            // A client that disconnects must not evade this, so it precedes the write.
            if let Some(quota) = quota.take() {
                quota.add_deleted_table();
            }
            deleted = Some(table);
            Ok(())
        })
        .await?;
        let table = deleted.expect("a successful change has run its function");
        let mut description = describe(session.database, &table, "DELETING");
        if let Json::Object(members) = &mut description {
            members.retain(|name, _| !OMITTED_WHEN_DELETED.contains(&name.as_str()));
        }
        Ok(json!({"TableDescription": description}))
    }
}
