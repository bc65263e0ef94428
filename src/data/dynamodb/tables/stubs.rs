//! The operations with fixed replies, which tools call even if they do not use the feature. Continuous backups and
//! Kinesis destinations are reported as disabled.

use std::iter;

use quorate_protocol::access::AccessLevel;
use serde::Deserialize;
use serde_json::{Value as Json, json};

use super::TableName;
use super::settings::CAPACITY_MAX;
use crate::error::Violations;
use crate::operations::Request;
use crate::{Error, ErrorKind, Session, Store};

/// The time for which an SDK may cache the reply to `DescribeEndpoints`, as at AWS.
const ENDPOINT_CACHE_MINUTES: u32 = 1_440;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct DescribeEndpoints {}

impl Request for DescribeEndpoints {
    type Response = Json;
    const LEVEL: AccessLevel = AccessLevel::Read;

    fn tables(&self) -> impl Iterator<Item = &TableName> {
        iter::empty()
    }

    async fn run<S: Store>(self, session: &Session<'_, S>) -> Result<Json, Error> {
        let endpoint = json!({"Address": session.requester.endpoint(), "CachePeriodInMinutes": ENDPOINT_CACHE_MINUTES});
        Ok(json!({"Endpoints": [endpoint]}))
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct DescribeLimits {}

impl Request for DescribeLimits {
    type Response = Json;
    const LEVEL: AccessLevel = AccessLevel::Read;

    fn tables(&self) -> impl Iterator<Item = &TableName> {
        iter::empty()
    }

    async fn run<S: Store>(self, _: &Session<'_, S>) -> Result<Json, Error> {
        Ok(json!({
            "AccountMaxReadCapacityUnits": CAPACITY_MAX,
            "AccountMaxWriteCapacityUnits": CAPACITY_MAX,
            "TableMaxReadCapacityUnits": CAPACITY_MAX,
            "TableMaxWriteCapacityUnits": CAPACITY_MAX,
        }))
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct DescribeKinesisStreamingDestination {
    table_name: TableName,
}

impl Request for DescribeKinesisStreamingDestination {
    type Response = Json;
    const LEVEL: AccessLevel = AccessLevel::Read;

    fn tables(&self) -> impl Iterator<Item = &TableName> {
        iter::once(&self.table_name)
    }

    async fn run<S: Store>(self, session: &Session<'_, S>) -> Result<Json, Error> {
        let table = session.read_table(&self.table_name).await?;
        Ok(json!({"TableName": table.name, "KinesisDataStreamDestinations": []}))
    }
}

/// Returns the reply of the operations on continuous backups, which have their own error for a missing table.
async fn describe_backups<S: Store>(session: &Session<'_, S>, name: &TableName) -> Result<Json, Error> {
    session.read_table(name).await.map_err(|error| match error.kind {
        ErrorKind::ResourceNotFound => Error::new(ErrorKind::TableNotFound, format!("Table not found: {name}")),
        _ => error,
    })?;
    Ok(json!({"ContinuousBackupsDescription": {
        "ContinuousBackupsStatus": "DISABLED",
        "PointInTimeRecoveryDescription": {"PointInTimeRecoveryStatus": "DISABLED"},
    }}))
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct DescribeContinuousBackups {
    table_name: TableName,
}

impl Request for DescribeContinuousBackups {
    type Response = Json;
    const LEVEL: AccessLevel = AccessLevel::Read;

    fn tables(&self) -> impl Iterator<Item = &TableName> {
        iter::once(&self.table_name)
    }

    async fn run<S: Store>(self, session: &Session<'_, S>) -> Result<Json, Error> {
        describe_backups(session, &self.table_name).await
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct UpdateContinuousBackups {
    table_name: TableName,
    point_in_time_recovery_specification: PointInTimeRecoverySpecification,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct PointInTimeRecoverySpecification {
    point_in_time_recovery_enabled: bool,
    recovery_period_in_days: Option<i64>,
}

impl Request for UpdateContinuousBackups {
    type Response = Json;
    const LEVEL: AccessLevel = AccessLevel::Admin;

    fn tables(&self) -> impl Iterator<Item = &TableName> {
        iter::once(&self.table_name)
    }

    async fn run<S: Store>(self, session: &Session<'_, S>) -> Result<Json, Error> {
        let specification = self.point_in_time_recovery_specification;
        if let Some(days) = specification.recovery_period_in_days {
            let mut violations = Violations::default();
            violations.check_range(days, "pointInTimeRecoverySpecification.recoveryPeriodInDays", 1..=35);
            violations.finish()?;
        }
        let description = describe_backups(session, &self.table_name).await?;
        match specification.point_in_time_recovery_enabled {
            true => Err(Error::not_supported("PointInTimeRecoveryEnabled")),
            false => Ok(description),
        }
    }
}
