//! The parts of responses that only transactions have.

use serde::{Serialize, Serializer, ser};
use serde_json::value::RawValue;

use crate::capacity::{Capacity, ConsumedCapacity, IndexCapacity, ReadConsistency, ReturnConsumedCapacity};
use crate::items::Written;
use crate::tables::TableName;
use crate::{Error, ErrorKind, bounded_message};

/// The part that one action had in the cancellation of its transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct CancellationReason {
    /// AWS's code, such as `ConditionalCheckFailed`. It is `None` if the action did not fail.
    pub code: &'static str,
    /// The message of an action that failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// The JSON of the item on which the condition failed, if the action asked for it.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "serialize_json")]
    pub item: Option<String>,
}

#[expect(clippy::ref_option, reason = "serde passes a reference to the field")]
fn serialize_json<S: Serializer>(json: &Option<String>, serializer: S) -> Result<S::Ok, S::Error> {
    let raw = json.as_deref().map(serde_json::from_str::<&RawValue>).transpose();
    raw.map_err(<S::Error as ser::Error>::custom)?.serialize(serializer)
}

impl CancellationReason {
    pub(super) const CONFLICT: &str = "TransactionConflict";
    pub(super) const THROTTLING: &str = "ThrottlingError";

    /// Converts the error of an action. Returns `None` for an error that only a whole request can have.
    pub(super) fn of(error: &Error) -> Option<Self> {
        let code = match error.kind {
            ErrorKind::ConditionalCheckFailed => "ConditionalCheckFailed",
            ErrorKind::TransactionConflict => Self::CONFLICT,
            ErrorKind::Throttling => Self::THROTTLING,
            ErrorKind::Validation => "ValidationError",
            _ => return None,
        };
        let item = error.item.as_ref().map(|item| serde_json::to_string(item).expect("an item has strings as keys"));
        Some(Self { code, message: Some(bounded_message(&error.message)), item })
    }
}

/// Returns the `TransactionCanceledException` for these failures of the actions.
pub(super) fn canceled(failures: Vec<Option<CancellationReason>>) -> Error {
    let none = CancellationReason { code: "None", message: None, item: None };
    let reasons: Box<[_]> = failures.into_iter().map(|reason| reason.unwrap_or_else(|| none.clone())).collect();
    let codes: Vec<_> = reasons.iter().map(|reason| reason.code).collect();
    let message =
        format!("Transaction cancelled, please refer cancellation reasons for specific reasons [{}]", codes.join(", "));
    Error { reasons, ..Error::new(ErrorKind::TransactionCanceled, message) }
}

/// The kind of the capacity that a transaction has consumed.
#[derive(Clone, Copy)]
pub(super) enum CapacityKind {
    Read,
    Write,
}

/// The capacity that a transaction has consumed in one table. Unlike other responses, it also names the kind.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct TransactionCapacity {
    #[serde(flatten)]
    consumed: ConsumedCapacity,
    #[serde(skip_serializing_if = "Option::is_none")]
    read_capacity_units: Option<Capacity>,
    #[serde(skip_serializing_if = "Option::is_none")]
    write_capacity_units: Option<Capacity>,
}

/// The capacity that the actions of a transaction would consume as single operations, for each of its tables.
pub(super) struct CapacitySums(Vec<(Capacity, IndexCapacity)>);

impl CapacitySums {
    pub(super) fn new(tables: &[TableName]) -> Self {
        Self(tables.iter().map(|_| Default::default()).collect())
    }

    pub(super) fn add_read(&mut self, table: usize, bytes: usize) {
        self.0[table].0 += Capacity::read(bytes, ReadConsistency::Strong);
    }

    pub(super) fn add_write(&mut self, table: usize, written: &Written) {
        self.0[table].0 += written.capacity;
        self.0[table].1 += &written.index_capacity;
    }

    /// Returns the part of the response that `mode` asks for. As at AWS, items count twice, but their indexes once.
    pub(super) fn report(
        self,
        tables: &[TableName],
        kind: CapacityKind,
        mode: Option<ReturnConsumedCapacity>,
    ) -> Vec<TransactionCapacity> {
        let reports = self.0.into_iter().zip(tables).map_while(|((items, indexes), name)| {
            let consumed = (items + items).report(name, mode)?.with_indexes(&indexes);
            Some(TransactionCapacity {
                read_capacity_units: matches!(kind, CapacityKind::Read).then_some(consumed.total()),
                write_capacity_units: matches!(kind, CapacityKind::Write).then_some(consumed.total()),
                consumed,
            })
        });
        reports.collect()
    }
}
