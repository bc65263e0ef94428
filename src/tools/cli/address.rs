//! Command-line arguments that identify an item.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD, URL_SAFE, URL_SAFE_NO_PAD};
use bytes::Bytes;
use clap::Args;
use quorate_protocol::types::{Address, TableName};

use super::exit_code::UsageError;

/// The table that is used when `--table` is not given.
pub(super) const DEFAULT_TABLE: &str = "default";

/// The arguments that identify an item: key, table and sort key.
#[derive(Debug, Args)]
pub(super) struct AddressArgs {
    /// Key of the item, 1 to 1024 bytes.
    #[arg(value_name = "KEY", allow_hyphen_values = true)]
    key: String,
    /// Table of the item.
    #[arg(long, default_value = DEFAULT_TABLE, value_name = "TABLE")]
    table: String,
    /// Sort key, which orders the items of one key; at most 1024 bytes.
    #[arg(long, default_value = "", value_name = "KEY", allow_hyphen_values = true)]
    sort: String,
    /// Decode KEY and --sort from base64 (standard or URL-safe), for binary keys.
    #[arg(long)]
    base64: bool,
}

impl AddressArgs {
    /// Decodes the arguments into an item address and checks the length limits.
    pub(super) fn validate(&self) -> Result<Address, UsageError> {
        let bytes = |argument: &str, text: &str| {
            if self.base64 {
                from_base64(text).ok_or_else(|| invalid_base64(argument, text))
            } else {
                Ok(text.to_owned().into())
            }
        };
        let key = bytes("KEY", &self.key)?;
        let sort = bytes("--sort", &self.sort)?;
        let table = Bytes::copy_from_slice(self.table.as_bytes());
        Address::new(table, key, sort).map_err(|error| UsageError(error.to_string()))
    }
}

pub(super) fn invalid_base64(argument: &str, text: &str) -> UsageError {
    UsageError(format!("{argument}: {text:?} is not valid base64; encode it or omit --base64"))
}

/// Decodes standard or URL-safe base64, with or without padding.
pub(super) fn from_base64(text: &str) -> Option<Bytes> {
    let engines = [&STANDARD, &STANDARD_NO_PAD, &URL_SAFE, &URL_SAFE_NO_PAD];
    engines.iter().find_map(|engine| engine.decode(text).ok()).map(Bytes::from)
}

/// Parses a table name for clap.
pub(super) fn parse_table_name(text: &str) -> Result<TableName, String> {
    // `quorate table list` shows such names.
    match text.split_once(':') {
        Some(("dynamodb", _)) => {
            return Err("reach a DynamoDB table through its API, as with `aws dynamodb`".to_owned());
        }
        Some(("bucket", _)) => return Err("reach a bucket through the S3 API, as with `aws s3`".to_owned()),
        _ => {}
    }
    TableName::new(Bytes::copy_from_slice(text.as_bytes())).map_err(|error| error.to_string())
}
