//! The TTL of a table: its two operations, and the rule by which an item has expired.

use std::iter;

use quorate_protocol::access::AccessLevel;
use quorate_protocol::types::WallTime;
use serde::Deserialize;
use serde_json::{Value as Json, json};

use crate::error::Violations;
use crate::operations::Request;
use crate::tables::{TableDefinition, TableName, catalog};
use crate::value::{Item, Number, Value};
use crate::{Error, Session, Store};

/// The age from which an expiry time is ignored, as at AWS: five years. Such a number is probably not a time.
const AGE_MAX_SECONDS: u64 = (5 * 365 + 1) * 24 * 3_600;

/// Returns whether the table has a TTL, and that of `item` has passed at `now`.
pub(crate) fn is_expired(table: &TableDefinition, item: &Item, now: WallTime) -> bool {
    table.ttl_attribute.as_ref().is_some_and(|attribute| is_expired_by(attribute, item, now))
}

/// Returns whether `item` has expired at `now` in a table whose TTL is in `attribute`.
#[must_use]
pub fn is_expired_by(attribute: &str, item: &Item, now: WallTime) -> bool {
    let Some(Value::Number(expiry)) = item.get(attribute) else { return false };
    let seconds = now.as_millis() / 1_000;
    (Number::from(seconds.saturating_sub(AGE_MAX_SECONDS))..=Number::from(seconds)).contains(expiry)
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct DescribeTimeToLive {
    table_name: TableName,
}

impl Request for DescribeTimeToLive {
    type Response = Json;
    const LEVEL: AccessLevel = AccessLevel::Read;

    fn tables(&self) -> impl Iterator<Item = &TableName> {
        iter::once(&self.table_name)
    }

    async fn run<S: Store>(self, session: &Session<'_, S>) -> Result<Json, Error> {
        let description = match session.read_table(&self.table_name).await?.ttl_attribute {
            Some(name) => json!({"TimeToLiveStatus": "ENABLED", "AttributeName": name}),
            None => json!({"TimeToLiveStatus": "DISABLED"}),
        };
        Ok(json!({"TimeToLiveDescription": description}))
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct UpdateTimeToLive {
    table_name: TableName,
    time_to_live_specification: TimeToLiveSpecification,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct TimeToLiveSpecification {
    enabled: bool,
    attribute_name: String,
}

impl Request for UpdateTimeToLive {
    type Response = Json;
    const LEVEL: AccessLevel = AccessLevel::Admin;

    fn tables(&self) -> impl Iterator<Item = &TableName> {
        iter::once(&self.table_name)
    }

    async fn run<S: Store>(self, session: &Session<'_, S>) -> Result<Json, Error> {
        let TimeToLiveSpecification { enabled, attribute_name } = self.time_to_live_specification;
        let mut violations = Violations::default();
        violations.check_text(&attribute_name, "timeToLiveSpecification.attributeName", 1..=255);
        violations.finish()?;
        let mut edit = |table: &mut TableDefinition| match &table.ttl_attribute {
            Some(current) if *current != attribute_name => Err(Error::validation(format!(
                "TimeToLive is active on a different AttributeName: current AttributeName is {current}"
            ))),
            Some(_) if enabled => Err(Error::validation("TimeToLive is already enabled")),
            None if !enabled => Err(Error::validation("TimeToLive is already disabled")),
            _ => {
                table.ttl_attribute = enabled.then(|| attribute_name.clone());
                Ok(())
            }
        };
        catalog::alter_table(session, &self.table_name, &mut edit).await?;
        Ok(json!({"TimeToLiveSpecification": {"Enabled": enabled, "AttributeName": attribute_name}}))
    }
}
