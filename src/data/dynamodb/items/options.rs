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
        use ReturnValues::{AllNew, AllOld, UpdatedNew, UpdatedOld};
        let none = ("NONE", ReturnValues::None);
        let mut violations = Violations::default();

        let capacity = ReturnConsumedCapacity::parse(self.consumed_capacity.as_deref(), &mut violations);
        let choices = [("SIZE", true), ("NONE", false)];
        let metrics =
            violations.choose(self.item_collection_metrics.as_deref(), "returnItemCollectionMetrics", &choices);
        let choices =
            [("ALL_NEW", AllNew), ("UPDATED_OLD", UpdatedOld), ("ALL_OLD", AllOld), none, ("UPDATED_NEW", UpdatedNew)];
        let values = violations.choose(self.values.as_deref(), "returnValues", &choices).unwrap_or_default();
        let path = "returnValuesOnConditionCheckFailure";
        let choices = [("ALL_OLD", AllOld), none];
        let on_failure = violations.choose(self.values_on_condition_check_failure.as_deref(), path, &choices);

        violations.finish()?;
        Ok(ReturnOptions {
            capacity,
            reports_collection: metrics.unwrap_or_default(),
            values,
            values_on_failure: on_failure.unwrap_or_default(),
        })
    }
}
