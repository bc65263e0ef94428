//! The parameters that select the contents of a write's response.
//!
//! They are decoded as strings, because AWS reports all invalid ones in one error.

use crate::Error;
use crate::capacity::ReturnConsumedCapacity;
use crate::error::Violations;

/// The attributes that a write returns.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum ReturnValues {
    #[default]
    None,
    AllOld,
    AllNew,
    UpdatedOld,
    UpdatedNew,
}

/// The parameters as a request has them.
#[derive(Default)]
pub(crate) struct ReturnParameters {
    pub(crate) consumed_capacity: Option<String>,
    pub(crate) item_collection_metrics: Option<String>,
    pub(crate) values: Option<String>,
    pub(crate) values_on_condition_check_failure: Option<String>,
}

/// The validated [`ReturnParameters`].
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ReturnOptions {
    pub(crate) capacity: Option<ReturnConsumedCapacity>,
    /// Whether the response has `ItemCollectionMetrics`, if the table has a local secondary index.
    pub(crate) reports_collection: bool,
    pub(crate) values: ReturnValues,
    /// The attributes that a `ConditionalCheckFailedException` carries.
    pub(crate) values_on_failure: ReturnValues,
}

impl ReturnParameters {
    pub(crate) fn parse(self) -> Result<ReturnOptions, Error> {
        use ReturnConsumedCapacity::{Indexes, Total};
        use ReturnValues::{AllNew, AllOld, UpdatedNew, UpdatedOld};
        let none = ("NONE", ReturnValues::None);
        let mut violations = Violations::default();

        let choices = [("INDEXES", Indexes), ("TOTAL", Total), ("NONE", ReturnConsumedCapacity::None)];
        let capacity = choose(&mut violations, "returnConsumedCapacity", self.consumed_capacity, &choices);
        let choices = [("SIZE", true), ("NONE", false)];
        let metrics = choose(&mut violations, "returnItemCollectionMetrics", self.item_collection_metrics, &choices);
        let choices =
            [("ALL_NEW", AllNew), ("UPDATED_OLD", UpdatedOld), ("ALL_OLD", AllOld), none, ("UPDATED_NEW", UpdatedNew)];
        let values = choose(&mut violations, "returnValues", self.values, &choices).unwrap_or_default();
        let path = "returnValuesOnConditionCheckFailure";
        let choices = [("ALL_OLD", AllOld), none];
        let on_failure = choose(&mut violations, path, self.values_on_condition_check_failure, &choices);

        violations.finish()?;
        Ok(ReturnOptions {
            capacity,
            reports_collection: metrics.unwrap_or_default(),
            values,
            values_on_failure: on_failure.unwrap_or_default(),
        })
    }
}

fn choose<T: Copy>(violations: &mut Violations, path: &str, given: Option<String>, choices: &[(&str, T)]) -> Option<T> {
    let given = given?;
    let chosen = choices.iter().find(|(name, _)| *name == given);
    if chosen.is_none() {
        let names: Vec<_> = choices.iter().map(|(name, _)| *name).collect();
        violations.add(given, path, format_args!("satisfy enum value set: [{}]", names.join(", ")));
    }
    chosen.map(|(_, choice)| *choice)
}
