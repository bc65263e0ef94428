//! An item's address in a path: `/v1/kv/{table}/{key}` or `/v1/kv/{table}/{key}/{sort}`.
//!
//! Each part is bytes, percent-encoded: `%2F` is a slash within a key, `%00` a zero byte, and what they spell need not
//! be UTF-8. A `+` is a plus. Every address has a path, and two paths name one item exactly when their parts decode to
//! the same bytes; an empty sort key may be written as nothing or as a trailing slash.
//!
//! The crate decodes leniently: `%zz` stays as it is. Here it is refused, or a client with a broken encoder would store
//! its values under names that no correct client can find.

use bytes::Bytes;
use percent_encoding::percent_decode_str;
use quorate_protocol::types::{Address, AddressError, TableName};
use quorate_protocol::wire::FailureCode;

use crate::error::ApiError;

/// Before every item's path.
pub(crate) const ITEMS: &str = "/v1/kv";
/// Before the tables whose keys are listed.
const TABLES: &str = "/v1/keys";
/// Before every cell's.
const CELLS: &str = "/v1/cell";
/// Before every record's.
pub(crate) const RECORDS: &str = "/v1/record";

/// The address that a path names.
pub(crate) fn parse_address(path: &str) -> Result<Address, ApiError> {
    parse_address_under(ITEMS, path)
}

/// The same behind another beginning.
pub(crate) fn parse_address_under(root: &str, path: &str) -> Result<Address, ApiError> {
    // What a wrong path is answered with.
    let usage =
        || format!("write {root}/{{table}}/{{key}} or {root}/{{table}}/{{key}}/{{sort}}, a slash within a part as %2F");
    let rest = path.strip_prefix(root).and_then(|rest| rest.strip_prefix('/')).unwrap_or_default();
    let mut parts = rest.split('/');
    let table = decode(parts.next().unwrap_or_default(), "table")?;
    let Some(key) = parts.next() else {
        return Err(bad_input(format!("the path has no key; {}", usage())));
    };
    let key = decode(key, "key")?;
    let sort = decode(parts.next().unwrap_or_default(), "sort key")?;
    let extra = parts.count();
    if extra > 0 {
        return Err(bad_input(format!("the path has {extra} parts too many; {}", usage())));
    }
    address(table, key, sort)
}

/// The key that a path names behind this beginning, as the address of its first possible item.
pub(crate) fn parse_key(root: &str, path: &str) -> Result<Address, ApiError> {
    let rest = path.strip_prefix(root).and_then(|rest| rest.strip_prefix('/')).unwrap_or_default();
    match rest.split('/').collect::<Vec<_>>().as_slice() {
        [table, key] => address(decode(table, "table")?, decode(key, "key")?, Bytes::new()),
        _ => Err(bad_input(format!("the path {path:?} names no key; write {root}/{{table}}/{{key}}, and no more"))),
    }
}

/// The table whose keys a path names.
pub(crate) fn parse_table(path: &str) -> Result<TableName, ApiError> {
    let rest = path.strip_prefix(TABLES).and_then(|rest| rest.strip_prefix('/')).unwrap_or_default();
    if rest.contains('/') {
        return Err(bad_input(format!("the path {path:?} names more than a table; write /v1/keys/{{table}}")));
    }
    TableName::new(decode(rest, "table")?).map_err(address_error)
}

/// The row that a path names, as the address of its first possible item, and a family or a column of it.
pub(crate) fn parse_row(path: &str) -> Result<(Address, Option<String>, Option<Bytes>), ApiError> {
    let is_cell = path.starts_with(CELLS);
    let parts: Vec<&str> = path.split('/').skip(3).collect();
    let (table, key, family, column) = match (is_cell, parts.as_slice()) {
        (false, [table, key]) => (table, key, None, None),
        (false, [table, key, family]) => (table, key, Some(family), None),
        (true, [table, key, family, column]) => (table, key, Some(family), Some(column)),
        _ => {
            return Err(bad_input(format!(
                "the path {path:?} names neither a row nor a cell; write /v1/row/{{table}}/{{key}}, \
                 /v1/row/{{table}}/{{key}}/{{family}} or {CELLS}/{{table}}/{{key}}/{{family}}/{{column}}"
            )));
        }
    };
    let row = address(decode(table, "table")?, decode(key, "key")?, Bytes::new())?;
    let family = family.map(|family| decode(family, "family")).transpose()?;
    let family = family.map(|family| String::from_utf8_lossy(&family).into_owned());
    Ok((row, family, column.map(|column| decode(column, "column")).transpose()?))
}

/// An address of these parts, or what is wrong with them.
pub(crate) fn address(table: Bytes, key: Bytes, sort: Bytes) -> Result<Address, ApiError> {
    Address::new(table, key, sort).map_err(address_error)
}

#[expect(clippy::needless_pass_by_value, reason = "it is what map_err hands over")]
fn address_error(error: AddressError) -> ApiError {
    match error {
        AddressError::TableTooLong(_) | AddressError::KeyTooLong(_) | AddressError::SortKeyTooLong(_) => {
            ApiError::failed(FailureCode::TooLarge, error.to_string())
        }
        AddressError::TableEmpty | AddressError::TableCharacter(_) | AddressError::KeyEmpty => {
            bad_input(error.to_string())
        }
    }
}

/// The bytes that a part spells.
pub(crate) fn decode(part: &str, what: &str) -> Result<Bytes, ApiError> {
    match find_invalid_escape(part) {
        None => Ok(Bytes::from(percent_decode_str(part).collect::<Vec<u8>>())),
        Some(found) => Err(bad_input(format!(
            "the {what} has invalid percent-encoding at {found:?}; write % and two hexadecimal digits, and a percent \
             sign itself as %25"
        ))),
    }
}

/// The first percent sign without two hexadecimal digits behind it, with what stands there instead.
pub(crate) fn find_invalid_escape(part: &str) -> Option<String> {
    part.match_indices('%')
        .map(|(at, _)| part.get(at..).unwrap_or_default())
        .find(|rest| !matches!(rest.as_bytes(), [b'%', a, b, ..] if a.is_ascii_hexdigit() && b.is_ascii_hexdigit()))
        .map(|rest| rest.chars().take(3).collect())
}

fn bad_input(message: String) -> ApiError {
    ApiError::failed(FailureCode::BadInput, message)
}
