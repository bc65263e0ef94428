//! Consumed capacity, by AWS's formulas.

use serde::{Deserialize, Serialize};

use crate::tables::TableName;

#[derive(Debug, Clone, Copy, Default, Deserialize)]
pub(crate) enum ReturnConsumedCapacity {
    Indexes,
    Total,
    #[default]
    None,
}

/// Capacity units. Also: `Default`, `Add`, `AddAssign`, `Sum`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Capacity;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadConsistency {
    Eventual,
    Strong,
} // also From<Option<bool>>, for `ConsistentRead`

impl Capacity {
    pub(crate) fn read(_bytes: usize, _consistency: ReadConsistency) -> Self {
        todo!()
    }
    pub(crate) fn write(_bytes: usize) -> Self {
        todo!()
    }
    pub(crate) fn report(self, _table: &TableName, _mode: Option<ReturnConsumedCapacity>) -> Option<ConsumedCapacity> {
        todo!()
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct ConsumedCapacity;
