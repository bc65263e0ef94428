//! Parses item addresses from paths such as `/v1/kv/{table}/{key}` and `/v1/kv/{table}/{key}/{sort}`.
//!
//! Each segment is percent-encoded bytes and need not be UTF-8: `%2F` is a slash within a key, and `%00` is a zero
//! byte. A `+` is a literal plus. Every address has a path, and two paths name the same item exactly if their segments
//! decode to the same bytes. An empty sort key is omitted together with its slash.
//!
//! The `percent-encoding` crate leaves invalid escapes such as `%zz` unchanged. This module rejects them, because a
//! client with a broken encoder would otherwise store values under keys that no correct client can find.

use std::borrow::Cow;

use bytes::Bytes;
use percent_encoding::percent_decode_str;
use quorate_protocol::types::{Address, AddressError, TableName};
use quorate_protocol::wire::FailureCode;

use crate::error::{ApiError, bad_input};
use crate::routes::Route;

/// The URL path prefix for reading and writing single items.
pub(crate) const ITEMS: &str = "/v1/kv";
/// The URL path prefix for single cells of wide-column rows.
const CELLS: &str = "/v1/cell";
/// The URL path prefix for items that hold a map of named attributes.
pub(crate) const RECORDS: &str = "/v1/record";

/// Parses the table name, which follows the prefix of `route` in every path that addresses data.
pub(crate) fn table_of(route: Route, path: &str) -> Result<TableName, ApiError> {
    match path.strip_prefix(route.name()).and_then(|rest| rest.split('/').nth(1)) {
        None | Some("") => Err(bad_input(format!("the table name is empty; use {}", route.paths().join(" or ")))),
        Some(table) => TableName::new(decode(table, "table")?).map_err(address_error),
    }
}

/// Parses an item address from a path under `/v1/kv`.
pub(crate) fn parse_address(path: &str) -> Result<Address, ApiError> {
    parse_address_under(ITEMS, path)
}

/// Parses an item address from a path under the prefix `root`.
pub(crate) fn parse_address_under(root: &str, path: &str) -> Result<Address, ApiError> {
    let usage = || {
        format!(
            "use {root}/{{table}}/{{key}} or {root}/{{table}}/{{key}}/{{sort}}, with %2F for a slash within a segment"
        )
    };
    let rest = path.strip_prefix(root).and_then(|rest| rest.strip_prefix('/')).unwrap_or_default();
    let copy = Bytes::copy_from_slice(rest.as_bytes());
    // The segments without escapes share one copy of the path.
    let decode = |part: &str, what| match part.contains('%') {
        true => decode(part, what),
        false => Ok(copy.slice_ref(part.as_bytes())),
    };
    let mut parts = str::from_utf8(&copy).expect("the bytes are those of a string").split('/');
    let table = decode(parts.next().unwrap_or_default(), "table")?;
    let Some(key) = parts.next() else {
        return Err(bad_input(format!("the path has no key; {}", usage())));
    };
    let key = decode(key, "key")?;
    let sort = parts.next();
    let extra = parts.count();
    if extra > 0 {
        return Err(bad_input(format!("the path has too many segments ({extra} extra); {}", usage())));
    }
    // An unset variable would otherwise select another item of the key.
    if sort == Some("") {
        return Err(bad_input("the path ends with a slash; add the sort key, or omit the slash if the item has none"));
    }
    address(table, key, decode(sort.unwrap_or_default(), "sort key")?)
}

/// Parses `{root}/{table}/{key}` into an address with an empty sort key.
pub(crate) fn parse_key(root: &str, path: &str) -> Result<Address, ApiError> {
    let rest = path.strip_prefix(root).and_then(|rest| rest.strip_prefix('/')).unwrap_or_default();
    match rest.split('/').count() {
        2 => parse_address_under(root, path),
        _ => Err(bad_input(format!("invalid path {path:?}; use exactly {root}/{{table}}/{{key}}"))),
    }
}

/// Parses the table name from a path that ends with it, such as `/v1/keys/{table}`.
pub(crate) fn parse_table(route: Route, path: &str) -> Result<TableName, ApiError> {
    let root = route.name();
    let rest = path.strip_prefix(root).and_then(|rest| rest.strip_prefix('/')).unwrap_or_default();
    if rest.contains('/') {
        return Err(bad_input(format!("the path {path:?} has too many segments; use {root}/{{table}}")));
    }
    TableName::new(decode(rest, "table")?).map_err(address_error)
}

/// Parses a row or cell path into the row's address (with an empty sort key) and the optional family and column.
pub(crate) fn parse_row(path: &str) -> Result<(Address, Option<String>, Option<Bytes>), ApiError> {
    let is_cell = path.starts_with(CELLS);
    let parts: Vec<&str> = path.split('/').skip(3).collect();
    let (table, key, family, column) = match (is_cell, parts.as_slice()) {
        (false, [table, key]) => (table, key, None, None),
        (false, [table, key, family]) => (table, key, Some(family), None),
        (true, [table, key, family, column]) => (table, key, Some(family), Some(column)),
        _ => {
            return Err(bad_input(format!(
                "invalid row or cell path {path:?}; use /v1/row/{{table}}/{{key}}, \
                 /v1/row/{{table}}/{{key}}/{{family}} or {CELLS}/{{table}}/{{key}}/{{family}}/{{column}}"
            )));
        }
    };
    let row = address(decode(table, "table")?, decode(key, "key")?, Bytes::new())?;
    let family = family.map(|family| decode(family, "family")).transpose()?;
    let family = family.map(|family| String::from_utf8_lossy(&family).into_owned());
    Ok((row, family, column.map(|column| decode(column, "column")).transpose()?))
}

/// Builds and validates an item address from the decoded table name, key and sort key.
pub(crate) fn address(table: Bytes, key: Bytes, sort: Bytes) -> Result<Address, ApiError> {
    Address::new(table, key, sort).map_err(address_error)
}

#[expect(clippy::needless_pass_by_value, reason = "`map_err` passes the error by value")]
fn address_error(error: AddressError) -> ApiError {
    match error {
        AddressError::TableTooLong(_) | AddressError::KeyTooLong(_) | AddressError::SortKeyTooLong(_) => {
            ApiError::failed(FailureCode::TooLarge, error.to_string())
        }
        AddressError::TableEmpty
        | AddressError::TableCharacter(_)
        | AddressError::TableStripes
        | AddressError::KeyEmpty => bad_input(error.to_string()),
    }
}

/// Percent-decodes a path segment, rejecting invalid escapes.
pub(crate) fn decode(part: &str, what: &str) -> Result<Bytes, ApiError> {
    match find_invalid_escape(part) {
        None => Ok(Cow::from(percent_decode_str(part)).into_owned().into()),
        Some(found) => Err(bad_input(format!(
            "the {what} has invalid percent-encoding at {found:?}; % must be followed by two hexadecimal digits, \
             and a literal percent sign is %25"
        ))),
    }
}

/// Returns the first `%` that is not followed by two hexadecimal digits, with up to two following characters.
pub(crate) fn find_invalid_escape(part: &str) -> Option<String> {
    part.match_indices('%')
        .map(|(at, _)| part.get(at..).unwrap_or_default())
        .find(|rest| !matches!(rest.as_bytes(), [b'%', a, b, ..] if a.is_ascii_hexdigit() && b.is_ascii_hexdigit()))
        .map(|rest| rest.chars().take(3).collect())
}
