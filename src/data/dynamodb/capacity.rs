//! Consumed capacity, by AWS's formulas. It is only reported, and throttles nothing.

use std::collections::BTreeMap;
use std::ops::{Add, AddAssign};

use serde::{Deserialize, Serialize, Serializer, ser};
use serde_json::value::RawValue;

use crate::error::Violations;
use crate::indexes::{IndexDefinition, IndexKind};
use crate::tables::{TableDefinition, TableName};
use crate::value::Item;

/// The bytes that one read unit and one write unit cover.
const READ_UNIT_BYTES: usize = 4096;
const WRITE_UNIT_BYTES: usize = 1024;

/// The parameter that asks for a [`ConsumedCapacity`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum ReturnConsumedCapacity {
    Indexes,
    Total,
    #[default]
    None,
}

impl ReturnConsumedCapacity {
    /// Parses the parameter of a request that reports all of its invalid parameters in one error.
    pub(crate) fn parse(given: Option<&str>, violations: &mut Violations) -> Option<Self> {
        let choices = [("INDEXES", Self::Indexes), ("TOTAL", Self::Total), ("NONE", Self::None)];
        violations.choose(given, "returnConsumedCapacity", &choices)
    }
}

/// The consistency that a read asks for. It changes only the reported capacity, because every read is linearizable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadConsistency {
    Eventual,
    Strong,
}

impl From<Option<bool>> for ReadConsistency {
    /// Converts the parameter `ConsistentRead`.
    fn from(consistent_read: Option<bool>) -> Self {
        if consistent_read == Some(true) { Self::Strong } else { Self::Eventual }
    }
}

/// A number of capacity units, which is a multiple of one half.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Capacity {
    halves: usize,
}

impl Capacity {
    /// Returns the capacity for reading `bytes`. Reading nothing costs as much as reading one byte.
    pub(crate) fn read(bytes: usize, consistency: ReadConsistency) -> Self {
        let units = bytes.div_ceil(READ_UNIT_BYTES).max(1);
        Self { halves: if consistency == ReadConsistency::Strong { 2 * units } else { units } }
    }

    /// Returns the capacity for a write. `bytes` is the larger of the item's sizes before and after it.
    pub(crate) fn write(bytes: usize) -> Self {
        Self { halves: 2 * bytes.div_ceil(WRITE_UNIT_BYTES).max(1) }
    }

    /// Returns the part of the response that `mode` asks for.
    pub(crate) fn report(self, table: &TableName, mode: Option<ReturnConsumedCapacity>) -> Option<ConsumedCapacity> {
        let share = match mode? {
            ReturnConsumedCapacity::None => return None,
            ReturnConsumedCapacity::Total => None,
            ReturnConsumedCapacity::Indexes => Some(CapacityShare { capacity_units: self }),
        };
        Some(ConsumedCapacity {
            table_name: table.clone(),
            capacity_units: self,
            table: share,
            indexes: IndexCapacity::default(),
        })
    }
}

impl Add for Capacity {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { halves: self.halves + other.halves }
    }
}

impl AddAssign for Capacity {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl Serialize for Capacity {
    /// Writes a JSON number with one decimal, as AWS does.
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let number = RawValue::from_string(format!("{}.{}", self.halves / 2, self.halves % 2 * 5));
        number.map_err(<S::Error as ser::Error>::custom)?.serialize(serializer)
    }
}

/// The capacity that a request has consumed in one table.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ConsumedCapacity {
    table_name: TableName,
    capacity_units: Capacity,
    #[serde(skip_serializing_if = "Option::is_none")]
    table: Option<CapacityShare>,
    #[serde(flatten)]
    indexes: IndexCapacity,
}

impl ConsumedCapacity {
    pub(crate) const fn total(&self) -> Capacity {
        self.capacity_units
    }

    /// Adds the capacity of the table's indexes.
    pub(crate) fn with_indexes(mut self, indexes: &IndexCapacity) -> Self {
        self.capacity_units += indexes.total();
        if self.table.is_some() {
            self.indexes += indexes;
        }
        self
    }
}

/// The capacity that a request has consumed in the indexes of one table.
#[derive(Debug, Default, Serialize)]
pub(crate) struct IndexCapacity {
    #[serde(rename = "GlobalSecondaryIndexes", skip_serializing_if = "BTreeMap::is_empty")]
    global: BTreeMap<String, CapacityShare>,
    #[serde(rename = "LocalSecondaryIndexes", skip_serializing_if = "BTreeMap::is_empty")]
    local: BTreeMap<String, CapacityShare>,
}

impl IndexCapacity {
    /// Returns the capacity with which AWS would update its copies of an item in the indexes of `table`.
    pub(crate) fn write(table: &TableDefinition, old: Option<&Item>, new: Option<&Item>) -> Self {
        let schema = &table.key_schema;
        let mut shares = Self::default();
        for index in &table.indexes {
            let write = |item| Capacity::write(index.shown_size(schema, item));
            let capacity = match (old.filter(|old| index.lists(old)), new.filter(|new| index.lists(new))) {
                (None, None) => continue,
                (Some(item), None) | (None, Some(item)) => write(item),
                (Some(old), Some(new)) if !index.has_same_key(old, new) => write(old) + write(new),
                (Some(old), Some(new)) if index.shown(schema, old).eq(index.shown(schema, new)) => continue,
                (Some(old), Some(new)) => write(old).max(write(new)),
            };
            shares.add(index, capacity);
        }
        shares
    }

    pub(crate) fn add(&mut self, index: &IndexDefinition, capacity: Capacity) {
        let shares = if index.kind == IndexKind::Global { &mut self.global } else { &mut self.local };
        shares.entry(index.name.clone()).or_default().capacity_units += capacity;
    }

    fn total(&self) -> Capacity {
        self.global
            .values()
            .chain(self.local.values())
            .fold(Capacity::default(), |sum, share| sum + share.capacity_units)
    }
}

impl AddAssign<&Self> for IndexCapacity {
    fn add_assign(&mut self, other: &Self) {
        for (shares, others) in [(&mut self.global, &other.global), (&mut self.local, &other.local)] {
            for (name, share) in others {
                shares.entry(name.clone()).or_default().capacity_units += share.capacity_units;
            }
        }
    }
}

/// The part of a [`ConsumedCapacity`] that the table itself or one index accounts for.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct CapacityShare {
    capacity_units: Capacity,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_round_up_and_eventual_reads_cost_half() {
        let cases = [
            (Capacity::read(0, ReadConsistency::Eventual), "0.5"),
            (Capacity::read(4096, ReadConsistency::Strong), "1.0"),
            (Capacity::read(8193, ReadConsistency::Eventual), "1.5"),
            (Capacity::write(0), "1.0"),
            (Capacity::write(1024) + Capacity::write(1025), "3.0"),
        ];
        for (capacity, expected) in cases {
            assert_eq!(serde_json::to_string(&capacity).unwrap(), expected);
        }
    }
}
