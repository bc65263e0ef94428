//! The operations that create, describe, list, update and delete tables.
//!
//! A reply shows the transitional state that AWS would show, such as `CREATING`, but the change is complete by then.

use std::iter;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_protocol::access::AccessLevel;
use quorate_protocol::types::WallTime;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};

use super::catalog::{self, CatalogEntry, READS_MAX};
use super::settings::{
    BillingMode, OnDemandThroughput, ProvisionedThroughput, SettingsChange, TableClass, WarmThroughput, epoch_seconds,
};
use super::tags::{Tag, parse_tags};
use super::{TableDefinition, TableId, TableName, TableStatus};
use crate::error::Violations;
use crate::key::{KeyAttribute, KeySchema, KeyType};
use crate::operations::Request;
use crate::{Database, Error, Session, Store};

/// Maximum and default number of names in a reply to `ListTables`, as at AWS.
const PAGE_NAMES_MAX: i64 = 100;
/// Maximum number of characters in the name of a key attribute, as at AWS.
const KEY_NAME_LENGTH_MAX: usize = 255;
/// Maximum number of elements of `AttributeDefinitions` or `KeySchema`. No table at AWS can use more attributes.
const ATTRIBUTES_MAX: usize = 200;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
enum KeyRole {
    Hash,
    Range,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct AttributeDefinition {
    attribute_name: String,
    attribute_type: KeyType,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct KeySchemaElement {
    attribute_name: String,
    key_type: KeyRole,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct StreamSpecification {
    stream_enabled: bool,
    stream_view_type: Option<IgnoredAny>,
}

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

/// Checks the constraints of AWS's model on `KeySchema` and `AttributeDefinitions`.
fn check_constraints(keys: Option<&[KeySchemaElement]>, attributes: &[AttributeDefinition]) -> Result<(), Error> {
    if keys.unwrap_or_default().len().max(attributes.len()) > ATTRIBUTES_MAX {
        return Err(Error::invalid_parameter(format!("A table cannot define more than {ATTRIBUTES_MAX} attributes")));
    }
    let mut violations = Violations::default();
    if let Some(keys) = keys {
        let format = |key: &KeySchemaElement| {
            let role = if key.key_type == KeyRole::Hash { "HASH" } else { "RANGE" };
            format!("KeySchemaElement(attributeName={:.255}, keyType={role})", key.attribute_name)
        };
        let list = keys.iter().map(format).collect::<Vec<_>>().join(", ");
        violations.check_length(format_args!("[{list}]"), "keySchema", keys.len(), 1..=2);
        for (position, key) in (1..=2).zip(keys) {
            let path = format!("keySchema.{position}.member.attributeName");
            violations.check_text(&key.attribute_name, &path, 1..=KEY_NAME_LENGTH_MAX);
        }
    }
    for (position, attribute) in (1..).zip(attributes) {
        let path = format!("attributeDefinitions.{position}.member.attributeName");
        violations.check_text(&attribute.attribute_name, &path, 1..=KEY_NAME_LENGTH_MAX);
    }
    violations.finish()
}

/// Joins one or two elements of `KeySchema` with their definitions.
fn key_schema(keys: &[KeySchemaElement], attributes: &[AttributeDefinition]) -> Result<KeySchema, Error> {
    let invalid = |detail| Err(Error::validation(format!("Invalid KeySchema: {detail}")));
    if attributes.len() < keys.len() {
        return invalid("Some index key attribute have no definition");
    }
    let define = |key: &KeySchemaElement| {
        let found = attributes.iter().find(|it| it.attribute_name == key.attribute_name);
        found.map(|it| KeyAttribute { name: it.attribute_name.clone(), kind: it.attribute_type }).ok_or_else(|| {
            let used: Vec<_> = keys.iter().map(|it| it.attribute_name.as_str()).collect();
            let defined: Vec<_> = attributes.iter().map(|it| it.attribute_name.as_str()).collect();
            Error::invalid_parameter(format!(
                "Some index key attributes are not defined in AttributeDefinitions. Keys: [{}], \
                 AttributeDefinitions: [{}]",
                used.join(", "),
                defined.join(", ")
            ))
        })
    };
    let Some(partition) = keys.first().filter(|key| key.key_type == KeyRole::Hash) else {
        return invalid("The first KeySchemaElement is not a HASH key type");
    };
    let sort = keys.get(1);
    if sort.is_some_and(|sort| sort.attribute_name == partition.attribute_name) {
        return Err(Error::validation(
            "Both the Hash Key and the Range Key element in the KeySchema have the same name",
        ));
    }
    if sort.is_some_and(|sort| sort.key_type != KeyRole::Range) {
        return invalid("The second KeySchemaElement is not a RANGE key type");
    }
    let schema = KeySchema { partition: define(partition)?, sort: sort.map(define).transpose()? };
    if attributes.len() > keys.len() {
        return Err(Error::invalid_parameter(
            "Number of attributes in KeySchema does not exactly match number of attributes defined in \
             AttributeDefinitions",
        ));
    }
    Ok(schema)
}

/// Returns the `TableDescription` of a table.
fn describe(database: &Database, table: &TableDefinition, status: &str) -> Json {
    let keys = || iter::once(&table.key_schema.partition).chain(&table.key_schema.sort);
    let attributes: Vec<_> = keys().map(|key| json!({"AttributeName": key.name, "AttributeType": key.kind})).collect();
    let schema: Vec<_> = keys()
        .zip([KeyRole::Hash, KeyRole::Range])
        .map(|(key, role)| json!({"AttributeName": key.name, "KeyType": role}))
        .collect();
    let mut description = json!({
        "TableName": table.name,
        "TableArn": database.arn(&table.name),
        "TableId": table.id.to_string(),
        "TableStatus": status,
        "CreationDateTime": epoch_seconds(table.created_at),
        "AttributeDefinitions": attributes,
        "KeySchema": schema,
        // These are the values at the creation, which AWS also shows for hours. Some SDKs fail without them.
        "ItemCount": 0,
        "TableSizeBytes": 0,
    });
    table.settings.describe(&mut description);
    description
}

impl<S: Store> Session<'_, S> {
    /// Reads the definition of a table in any state from the catalog.
    pub(super) async fn read_table(&self, name: &TableName) -> Result<TableDefinition, Error> {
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
    global_secondary_indexes: Option<IgnoredAny>,
    local_secondary_indexes: Option<IgnoredAny>,
    vector_indexes: Option<IgnoredAny>,
    resource_policy: Option<IgnoredAny>,
    global_table_source_arn: Option<IgnoredAny>,
    global_table_settings_replication_mode: Option<IgnoredAny>,
}

impl CreateTable {
    fn into_definition(self, id: TableId, now: WallTime) -> Result<TableDefinition, Error> {
        let name = required(self.table_name.as_ref())?.without_arn();
        refuse_used(&[
            ("GlobalSecondaryIndexes", self.global_secondary_indexes.is_some()),
            ("LocalSecondaryIndexes", self.local_secondary_indexes.is_some()),
            ("VectorIndexes", self.vector_indexes.is_some()),
            ("An enabled StreamSpecification", self.stream_specification.as_ref().is_some_and(|it| it.stream_enabled)),
            ("An enabled SSESpecification", self.sse_specification.is_some_and(|it| it.is_enabled())),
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
        check_constraints(Some(&keys), &attributes)?;
        let settings = change.create(now)?;
        let key_schema = key_schema(&keys, &attributes)?;
        if self.stream_specification.is_some_and(|stream| stream.stream_view_type.is_some()) {
            return Err(Error::invalid_parameter(
                "Table is being created with a stream disabled, UpdateViewType should not be specified",
            ));
        }
        let tags = parse_tags(self.tags.unwrap_or_default())?;
        Ok(TableDefinition {
            name,
            id,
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
        })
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
        let table = self.into_definition(TableId::new(store.random_id()), store.now())?;
        let table = catalog::create(store, table, &|bug| database.has_bug(bug)).await?;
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
        let status = match table.status {
            TableStatus::Active => "ACTIVE",
            TableStatus::Restoring => "CREATING",
        };
        Ok(json!({"Table": describe(session.database, &table, status)}))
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
    global_secondary_index_updates: Option<Vec<IgnoredAny>>,
    vector_index_updates: Option<IgnoredAny>,
    replica_updates: Option<IgnoredAny>,
    multi_region_consistency: Option<IgnoredAny>,
    global_table_witness_updates: Option<IgnoredAny>,
    global_table_settings_replication_mode: Option<IgnoredAny>,
    disassociation_protection_enabled: Option<IgnoredAny>,
}

impl UpdateTable {
    fn into_change(self) -> Result<SettingsChange, Error> {
        refuse_used(&[
            ("GlobalSecondaryIndexUpdates", self.global_secondary_index_updates.is_some_and(|it| !it.is_empty())),
            ("VectorIndexUpdates", self.vector_index_updates.is_some()),
            ("An enabled StreamSpecification", self.stream_specification.as_ref().is_some_and(|it| it.stream_enabled)),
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
        check_constraints(None, &self.attribute_definitions.unwrap_or_default())?;
        change.validate()?;
        if change == SettingsChange::default()
            && self.sse_specification.is_none()
            && self.stream_specification.is_none()
        {
            return Err(Error::validation(
                "At least one of ProvisionedThroughput, BillingMode, UpdateStreamEnabled, GlobalSecondaryIndexUpdates \
                 or SSESpecification or ReplicaUpdates is required",
            ));
        }
        Ok(change)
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
        let disables_stream = self.stream_specification.is_some();
        let change = self.into_change()?;
        let now = session.store.now();
        let update = |table: &mut TableDefinition| match disables_stream {
            true => Err(Error::validation(format!("Table already has no stream: TableName: {name}"))),
            false => change.update(&mut table.settings, now),
        };
        let table = catalog::alter_table(session, &name, &update).await?;
        let status = if change.is_gradual() { "UPDATING" } else { "ACTIVE" };
        Ok(json!({"TableDescription": describe(session.database, &table, status)}))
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
        catalog::alter(session, name, &mut |entry: &mut CatalogEntry| {
            let table = entry.drop_table().ok_or_else(|| catalog::not_found(name))?;
            // The table of a failed restore cannot be updated, so its protection could not be switched off.
            if table.settings.deletion_protection && table.status == TableStatus::Active {
                return Err(Error::validation(
                    "Resource cannot be deleted as it is currently protected against deletion. Disable deletion \
                     protection first.",
                ));
            }
            deleted = Some(table);
            Ok(())
        })
        .await?;
        let table = deleted.expect("a successful change has run its function");
        Ok(json!({"TableDescription": describe(session.database, &table, "DELETING")}))
    }
}
