//! The settings of a table: billing mode, throughput, table class and deletion protection.
//!
//! All but the last only exist so that tools find what they have set. They throttle nothing.

use quorate_protocol::types::WallTime;
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};

use crate::Error;
use crate::error::Violations;

/// Maximum capacity that AWS accepts as a parameter, in units.
pub(super) const CAPACITY_MAX: u64 = 1_000_000_000_000;
/// The warm throughput of a new on-demand table at AWS.
const ON_DEMAND_WARM: [u64; 2] = [12_000, 4_000];
/// The words for reads and writes in parameter names, in the order of every two-element array in this module.
const DIRECTIONS: [&str; 2] = ["Read", "Write"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) enum BillingMode {
    Provisioned,
    PayPerRequest,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) enum TableClass {
    Standard,
    StandardInfrequentAccess,
}

/// The stored throughput of a table or a global index. Each array has the value for reads, and then that for writes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Throughput {
    /// The provisioned capacity, or `None` if the billing mode is `PAY_PER_REQUEST`.
    pub(super) provisioned: Option<[u64; 2]>,
    on_demand_max: [Option<u64>; 2],
    warm: [u64; 2],
}

/// The stored settings of a table.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Settings {
    pub(super) throughput: Throughput,
    /// The time at which the billing mode last became `PAY_PER_REQUEST`.
    on_demand_since: Option<WallTime>,
    class: Option<TableClass>,
    pub(super) deletion_protection: bool,
}

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(super) struct ProvisionedThroughput {
    read_capacity_units: i64,
    write_capacity_units: i64,
}

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(super) struct OnDemandThroughput {
    max_read_request_units: Option<i64>,
    max_write_request_units: Option<i64>,
}

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(super) struct WarmThroughput {
    read_units_per_second: Option<i64>,
    write_units_per_second: Option<i64>,
}

/// The parameters for settings that `CreateTable` and `UpdateTable` share.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct SettingsChange {
    pub(super) billing_mode: Option<BillingMode>,
    pub(super) provisioned: Option<ProvisionedThroughput>,
    pub(super) on_demand: OnDemandThroughput,
    pub(super) warm: WarmThroughput,
    pub(super) class: Option<TableClass>,
    pub(super) deletion_protection: Option<bool>,
}

fn capacity_on_demand() -> Error {
    Error::invalid_parameter(
        "Neither ReadCapacityUnits nor WriteCapacityUnits can be specified when BillingMode is PAY_PER_REQUEST",
    )
}

impl ProvisionedThroughput {
    /// Returns the capacity for reads and writes. Errors call the parameter `path`.
    pub(super) fn parse(&self, path: &str) -> Result<[u64; 2], Error> {
        let Self { read_capacity_units: read, write_capacity_units: write } = *self;
        let mut violations = Violations::default();
        violations.check_range(write, &format!("{path}.writeCapacityUnits"), 1..=i64::MAX);
        violations.check_range(read, &format!("{path}.readCapacityUnits"), 1..=i64::MAX);
        violations.finish()?;
        let capacity = [read, write].map(i64::unsigned_abs);
        match capacity.into_iter().zip(DIRECTIONS).find(|(units, _)| *units > CAPACITY_MAX) {
            Some((units, direction)) => {
                Err(Error::validation(format!("Given value {units} for {direction}CapacityUnits is out of bounds")))
            }
            None => Ok(capacity),
        }
    }
}

impl SettingsChange {
    /// Makes the checks that need no table, and returns the capacity to provision.
    pub(super) fn validate(&self) -> Result<Option<[u64; 2]>, Error> {
        let capacity =
            self.provisioned.as_ref().map(|throughput| throughput.parse("provisionedThroughput")).transpose()?;
        if capacity.is_some() && self.billing_mode == Some(BillingMode::PayPerRequest) {
            return Err(capacity_on_demand());
        }
        Ok(capacity)
    }

    /// Returns whether AWS shows a table as `UPDATING` after this change.
    pub(super) const fn is_gradual(&self) -> bool {
        self.billing_mode.is_some() || self.provisioned.is_some() || self.class.is_some()
    }

    /// Returns the settings of a new table.
    pub(super) fn create(&self, now: WallTime) -> Result<Settings, Error> {
        let provisioned = self.validate()?;
        let is_on_demand = self.billing_mode == Some(BillingMode::PayPerRequest);
        if !is_on_demand && provisioned.is_none() {
            return Err(Error::invalid_parameter(
                "ReadCapacityUnits and WriteCapacityUnits must both be specified when BillingMode is PROVISIONED",
            ));
        }
        let mut settings = Settings { on_demand_since: is_on_demand.then_some(now), ..Settings::default() };
        settings.throughput.provisioned = provisioned;
        self.apply_rest(&mut settings, false)?;
        Ok(settings)
    }

    /// Changes the settings of a table. They are invalid after an error.
    pub(super) fn update(&self, settings: &mut Settings, now: WallTime) -> Result<(), Error> {
        match (self.billing_mode, self.validate()?, settings.throughput.provisioned) {
            (Some(BillingMode::Provisioned), None, _) => {
                return Err(Error::invalid_parameter(
                    "ProvisionedThroughput must be specified when BillingMode is PROVISIONED",
                ));
            }
            (None, Some(_), None) => return Err(capacity_on_demand()),
            (_, Some(new), _) => settings.throughput.provision(new, "table")?,
            (Some(BillingMode::PayPerRequest), None, Some(_)) => {
                settings.throughput.provisioned = None;
                settings.on_demand_since = Some(now);
            }
            (Some(BillingMode::PayPerRequest) | None, None, _) => {}
        }
        self.apply_rest(settings, true)
    }

    /// Applies everything but the billing mode and the provisioned capacity.
    fn apply_rest(&self, settings: &mut Settings, is_update: bool) -> Result<(), Error> {
        settings.throughput.apply(&self.on_demand, &self.warm, "table", is_update)?;
        settings.class = self.class.or(settings.class);
        settings.deletion_protection = self.deletion_protection.unwrap_or(settings.deletion_protection);
        Ok(())
    }
}

/// In these functions, `subject` is "table", or "index" and a name.
impl Throughput {
    /// Changes the provisioned capacity.
    pub(super) fn provision(&mut self, capacity @ [read, write]: [u64; 2], subject: &str) -> Result<(), Error> {
        if self.provisioned == Some(capacity) {
            return Err(Error::validation(format!(
                "The provisioned throughput for the {subject} will not change. The requested value equals the current \
                 value. Current ReadCapacityUnits provisioned for the {subject}: {read}. Requested ReadCapacityUnits: \
                 {read}. Current WriteCapacityUnits provisioned for the {subject}: {write}. Requested \
                 WriteCapacityUnits: {write}."
            )));
        }
        self.provisioned = Some(capacity);
        self.on_demand_max = [None; 2];
        Ok(())
    }

    /// Applies the on-demand and warm throughput, after the provisioned capacity has been set.
    pub(super) fn apply(
        &mut self,
        on_demand: &OnDemandThroughput,
        warm: &WarmThroughput,
        subject: &str,
        is_update: bool,
    ) -> Result<(), Error> {
        let on_demand_max = [on_demand.max_read_request_units, on_demand.max_write_request_units];
        let warm = [warm.read_units_per_second, warm.write_units_per_second];
        for (index, direction) in DIRECTIONS.into_iter().enumerate() {
            if let Some(requested) = on_demand_max[index] {
                let name = format!("Max{direction}RequestUnits for OnDemandThroughput");
                if self.provisioned.is_some() {
                    let detail = format!("{name} cannot be specified when the table BillingMode is PROVISIONED");
                    return Err(Error::invalid_parameter(detail));
                }
                let units = u64::try_from(requested).ok().filter(|units| (1..=CAPACITY_MAX).contains(units));
                // Only an update can remove a maximum, which it does with -1.
                if units.is_none() && !(is_update && requested == -1) {
                    return Err(Error::invalid_parameter(format!(
                        "Requested {name} for {subject} is outside of valid range"
                    )));
                }
                self.on_demand_max[index] = units;
            }
            let least = self.provisioned.unwrap_or(ON_DEMAND_WARM)[index];
            let current = self.warm[index];
            let requested = warm[index].map(|units| u64::try_from(units).unwrap_or(0));
            let bound = match requested {
                Some(units) if units < current => "current WarmThroughput, which cannot be decreased".to_owned(),
                Some(units) if units < least && self.provisioned.is_some() => {
                    format!("{direction}CapacityUnits of ProvisionedThroughput")
                }
                Some(units) if units < least => "initial throughput for OnDemand".to_owned(),
                _ => {
                    self.warm[index] = requested.unwrap_or(current.max(least));
                    continue;
                }
            };
            let detail =
                format!("Requested {direction}UnitsPerSecond for WarmThroughput for {subject} is lower than {bound}");
            return Err(Error::invalid_parameter(detail));
        }
        Ok(())
    }

    /// Adds the throughput to the description of its table or index.
    pub(super) fn describe(&self, description: &mut Json) {
        let [read, write] = self.provisioned.unwrap_or_default();
        description["ProvisionedThroughput"] =
            json!({"ReadCapacityUnits": read, "WriteCapacityUnits": write, "NumberOfDecreasesToday": 0});
        for (units, direction) in self.on_demand_max.into_iter().zip(DIRECTIONS) {
            if let Some(units) = units {
                description["OnDemandThroughput"][format!("Max{direction}RequestUnits")] = units.into();
            }
        }
        let [read, write] = self.warm;
        description["WarmThroughput"] =
            json!({"ReadUnitsPerSecond": read, "WriteUnitsPerSecond": write, "Status": "ACTIVE"});
    }
}

/// Returns a time in the API's form, which is seconds since 1970.
pub(super) const fn epoch_seconds(time: WallTime) -> u64 {
    time.as_millis() / 1_000
}

impl Settings {
    /// Adds the settings to the `TableDescription` of their table.
    pub(super) fn describe(&self, table: &mut Json) {
        self.throughput.describe(table);
        // AWS has no summary for a table that has always been provisioned.
        if let Some(since) = self.on_demand_since {
            let mode = if self.throughput.provisioned.is_some() { "PROVISIONED" } else { "PAY_PER_REQUEST" };
            table["BillingModeSummary"] =
                json!({"BillingMode": mode, "LastUpdateToPayPerRequestDateTime": epoch_seconds(since)});
        }
        if let Some(class) = self.class {
            table["TableClassSummary"] = json!({"TableClass": class});
        }
        table["DeletionProtectionEnabled"] = self.deletion_protection.into();
    }
}
