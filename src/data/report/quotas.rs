//! The list of quotas with their usage.

use quorate_protocol::access::{QuotaStatus, QuotaSubject};

use crate::cell::{TableCell, TableColumn, TextStyle};
use crate::units;

/// The columns of [`quota_row`].
pub const COLUMNS: [TableColumn; 5] = [
    TableColumn::text("SUBJECT", 0),
    TableColumn::number("QUOTA", 0),
    TableColumn::number("USAGE", 0),
    TableColumn::number("USED", 0),
    TableColumn::number("AGE", 2),
];

/// Formats a limit or a usage in the unit of `subject`.
#[must_use]
pub fn amount(subject: &QuotaSubject, value: u64) -> String {
    if subject.is_rate() { format!("{value}/s") } else { units::bytes(value) }
}

/// Formats a quota and its usage. The color changes where the alert `QuorateStorageQuotaNearlyFull` fires.
#[must_use]
pub fn quota_row(status: &QuotaStatus) -> Vec<TableCell> {
    let QuotaStatus { subject, limit, usage, age, .. } = status;
    let mut row = vec![TableCell::new(subject.to_string()), TableCell::new(amount(subject, *limit))];
    if let Some(usage) = *usage {
        let percent = (u128::from(usage) * 100).checked_div(u128::from(*limit)).unwrap_or(100);
        let style = match percent {
            ..90 => TextStyle::Good,
            90..100 => TextStyle::Warn,
            _ => TextStyle::Bad,
        };
        row.extend([TableCell::new(amount(subject, usage)), TableCell::styled(format!("{percent}%"), style)]);
        row.extend((!subject.is_rate()).then(|| TableCell::new(units::age(*age))));
    }
    row.resize_with(COLUMNS.len(), TableCell::none);
    row
}
