//! `ItemCollectionMetrics`, which writes to a table with a local secondary index can ask for.
//!
//! An item collection is the items with one partition key. Applications use its size to stay below AWS's limit of
//! 10 GB. Quorate neither has that limit nor tracks the size, and always reports the lowest range.

use serde::Serialize;
use serde_json::value::RawValue;

use super::draft::{Action, ItemWrite};
use crate::indexes::IndexKind;
use crate::tables::TableDefinition;
use crate::value::Item;

/// The report on the item collection of one write.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ItemCollectionMetrics {
    item_collection_key: Item,
    #[serde(rename = "SizeEstimateRangeGB")]
    size_estimate: Box<RawValue>,
}

impl ItemWrite {
    /// Adds the write's item collection to `reports`, if the request asks for it and it is not there yet.
    pub(crate) fn report_collection(&self, table: &TableDefinition, reports: &mut Vec<ItemCollectionMetrics>) {
        if !self.options.reports_collection || table.indexes.iter().all(|index| index.kind != IndexKind::Local) {
            return;
        }
        let item = match &self.action {
            Action::Put(item) | Action::PutIfAbsent(item) => &**item,
            Action::Update { key, .. } | Action::Delete { key } => key,
            Action::Check { .. } | Action::Expire { .. } => return,
        };
        let partition = item.get_key_value(&table.key_schema.partition.name);
        let key: Item = partition.map(|(name, value)| (name.clone(), value.clone())).into_iter().collect();
        if reports.iter().all(|report| report.item_collection_key != key) {
            let size_estimate = RawValue::from_string("[0.0,1.0]".to_owned()).expect("the range is JSON");
            reports.push(ItemCollectionMetrics { item_collection_key: key, size_estimate });
        }
    }
}
