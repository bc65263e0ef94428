//! The system under test, behind the API that a benchmark uses.
//!
//! Workers address items by table, key and sort key. A [`Store`] maps their operations to the Rust client or to one of
//! the APIs over HTTP, so that every workload, fault and check works with each API.
//!
//! | Operation | `native`, `http` | `dynamodb` | `s3` |
//! |---|---|---|---|
//! | get | a quorum read | `GetItem` with `ConsistentRead` | `GetObject` |
//! | put, delete | a write with a context | `PutItem`, `DeleteItem` | `PutObject`, `DeleteObject` |
//! | range | a range read | `Query` with `ConsistentRead` | `ListObjectsV2`, and `GetObject` for each entry |
//! | scan | a listing of keys | `Scan` of the keys | `ListObjectsV2` |
//! | add | an addition in a `.cas` table | `UpdateItem` with `ADD` | not supported |

use std::cell::Cell;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use quorate_client::{Client, ClientError, Context, Versions};
use quorate_protocol::types::{Address, TableName, WriteId};
use serde::{Deserialize, Serialize};
pub use signer::{AccessKey, Signer};
use web_client::WebClient;
pub use web_client::{Authentication, ClientCertificate, Endpoints};

use crate::error::{LoadError, StoreError};
use crate::item_state::is_benchmark_key;

mod dynamodb;
mod http;
mod s3;
mod signer;
mod web_client;

/// The key of the item or object that marks a DynamoDB table or a bucket as created by a benchmark.
const MARKER_KEY: &str = "quorate-bench";
/// The number of keys that are inspected to decide whether a native table has data of its own.
const INSPECTED_KEYS: u16 = 1000;
/// The time limit of each request that creates or inspects the table.
const SETUP_TIMEOUT: Duration = Duration::from_secs(30);

/// An API through which a benchmark sends its requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Api {
    /// The QUIC protocol of the Rust client.
    #[default]
    Native,
    /// Quorate's HTTP API.
    Http,
    /// The DynamoDB API.
    DynamoDb,
    /// The S3 API.
    S3,
}

impl Api {
    /// Returns whether reads return a context that a write can pass.
    #[must_use]
    pub const fn has_contexts(self) -> bool {
        matches!(self, Self::Native | Self::Http)
    }
}

impl fmt::Display for Api {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Native => "native",
            Self::Http => "http",
            Self::DynamoDb => "dynamodb",
            Self::S3 => "s3",
        })
    }
}

/// The values of an item, and the context that replaces them.
#[derive(Debug, Clone, Default)]
pub(crate) struct ItemRead {
    pub(crate) values: Vec<Bytes>,
    /// Empty unless the API [has contexts](Api::has_contexts).
    pub(crate) context: Context,
}

impl From<Versions> for ItemRead {
    fn from(Versions { context, values }: Versions) -> Self {
        Self { values: values.into_iter().map(|value| value.bytes).collect(), context }
    }
}

impl From<Option<Bytes>> for ItemRead {
    fn from(value: Option<Bytes>) -> Self {
        Self { values: Vec::from_iter(value), context: Context::none() }
    }
}

/// Consecutive items of one key, with their sort keys.
#[derive(Debug, Clone)]
pub(crate) struct ItemPage {
    pub(crate) items: Vec<(Bytes, ItemRead)>,
    /// Whether the key can have further items.
    pub(crate) has_more: bool,
}

/// The choice of which existing versions a write replaces. The AWS APIs always replace the item.
#[derive(Debug, Clone)]
pub(crate) enum WriteMode {
    /// Replaces the versions that an earlier read or write returned.
    WithContext(Context),
    /// Replaces the versions that the coordinator finds with a quorum read.
    Overwrite,
    /// Replaces nothing and adds a sibling.
    Blind,
    /// Creates an item in a `.cas` table unless it exists.
    IfAbsent,
}

/// A put or a delete. Sending it again is a retry with the same write ID.
#[derive(Debug)]
pub(crate) struct ItemWrite {
    address: Address,
    /// The value of a put, or `None` for a delete.
    value: Option<Bytes>,
    mode: WriteMode,
    id: WriteId,
    /// The number of times that the write was sent.
    attempts: Cell<u32>,
}

/// The state of an item after a write.
#[derive(Debug)]
pub(crate) struct WrittenItem {
    pub(crate) context: Context,
    /// The number of versions, including siblings.
    pub(crate) versions: usize,
}

/// A cheaply cloned handle to the system under test. It stays on the thread that created it.
#[derive(Clone)]
pub struct Store(Transport);

/// The client that sends the requests of a [`Store`].
#[derive(Clone)]
enum Transport {
    Native(Client),
    Http(Rc<WebClient>),
    DynamoDb(Rc<WebClient>),
    S3(Rc<WebClient>),
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").finish_non_exhaustive()
    }
}

impl Store {
    /// Returns a store that uses the native protocol.
    #[must_use]
    pub fn native(client: &Client) -> Self {
        Self(Transport::Native(client.clone()))
    }

    /// Returns a store that uses an API over HTTP. It connects on demand.
    pub fn web(endpoints: &Endpoints) -> Result<Self, LoadError> {
        let client = Rc::new(WebClient::new(endpoints)?);
        Ok(Self(match endpoints.authentication {
            Authentication::Http(_) => Transport::Http(client),
            Authentication::DynamoDb(_) => Transport::DynamoDb(client),
            Authentication::S3(_) => Transport::S3(client),
        }))
    }

    /// Returns the endpoints with which another process can reach the same store, unless it is native.
    pub(crate) fn endpoints(&self) -> Option<&Endpoints> {
        match &self.0 {
            Transport::Native(_) => None,
            Transport::Http(web) | Transport::DynamoDb(web) | Transport::S3(web) => Some(web.endpoints()),
        }
    }

    /// Creates the table or bucket unless it exists, and returns whether it belongs to benchmarks.
    ///
    /// A DynamoDB table or a bucket does if a benchmark created it. A native table is not created explicitly, so it
    /// does if its first keys are those of a benchmark, or if it has neither keys nor settings.
    pub async fn create_table(&self, table: &str) -> Result<bool, LoadError> {
        let table =
            TableName::new(Bytes::copy_from_slice(table.as_bytes())).map_err(crate::error::SettingsError::from)?;
        let failed = |source| LoadError::Table { table: table.as_str().to_owned(), source };
        let is_new = match &self.0 {
            Transport::Native(client) => {
                let tables = client.tables().all().await.map_err(|error| failed(error.into()))?;
                return self.has_only_benchmark_keys(&table, tables.is_configured(&table)).await.map_err(failed);
            }
            Transport::Http(web) => {
                let has_settings = http::has_settings(web, &table, SETUP_TIMEOUT).await.map_err(failed)?;
                return self.has_only_benchmark_keys(&table, has_settings).await.map_err(failed);
            }
            Transport::DynamoDb(web) => dynamodb::create_table(web, &table).await.map_err(failed)?,
            Transport::S3(web) => s3::create_bucket(web, &table).await.map_err(failed)?,
        };
        let marker = Address::new(table.as_bytes().clone(), MARKER_KEY.into(), Bytes::new());
        let marker = marker.expect("the key is short");
        if is_new {
            let write =
                self.new_write(marker, Some(Bytes::from_static(b"created by quorate bench")), WriteMode::Overwrite);
            return self.write(&write, SETUP_TIMEOUT).await.map(|_| true).map_err(failed);
        }
        match self.get(marker, SETUP_TIMEOUT).await {
            Ok(read) => Ok(!read.values.is_empty()),
            // The table has another key schema.
            Err(StoreError::Refused { code, .. }) if code == "ValidationException" => Ok(false),
            Err(error) => Err(failed(error)),
        }
    }

    async fn has_only_benchmark_keys(&self, table: &TableName, has_settings: bool) -> Result<bool, StoreError> {
        let keys = self.scan(table, 0, INSPECTED_KEYS, SETUP_TIMEOUT).await?;
        Ok(if keys.is_empty() { !has_settings } else { keys.iter().all(|key| is_benchmark_key(key)) })
    }

    pub(crate) async fn get(&self, address: Address, timeout: Duration) -> Result<ItemRead, StoreError> {
        match &self.0 {
            Transport::Native(client) => Ok(client.get(address).timeout(timeout).send().await?.into()),
            Transport::Http(web) => http::get(web, &address, timeout).await,
            Transport::DynamoDb(web) => dynamodb::get(web, &address, timeout).await,
            Transport::S3(web) => s3::get(web, &address, timeout).await,
        }
    }

    /// Returns a put of `value`, or a delete if it is `None`.
    pub(crate) fn new_write(&self, address: Address, value: Option<Bytes>, mode: WriteMode) -> ItemWrite {
        let id = match &self.0 {
            Transport::Native(client) => client.next_write_id(),
            Transport::Http(web) | Transport::DynamoDb(web) | Transport::S3(web) => web.next_write_id(),
        };
        ItemWrite { address, value, mode, id, attempts: Cell::new(0) }
    }

    pub(crate) async fn write(&self, write: &ItemWrite, timeout: Duration) -> Result<WrittenItem, StoreError> {
        let replaced = || WrittenItem { context: Context::none(), versions: usize::from(write.value.is_some()) };
        match &self.0 {
            Transport::Native(client) => Ok(write_natively(client, write, timeout).await?),
            Transport::Http(web) => http::write(web, write, timeout).await,
            Transport::DynamoDb(web) => dynamodb::write(web, write, timeout).await.map(|()| replaced()),
            Transport::S3(web) => s3::write(web, write, timeout).await.map(|()| replaced()),
        }
    }

    /// Increments a counter.
    pub(crate) async fn add(&self, address: Address, timeout: Duration) -> Result<(), StoreError> {
        match &self.0 {
            Transport::Native(client) => Ok(client.add(address, 1).timeout(timeout).send().await.map(drop)?),
            Transport::Http(web) => http::add(web, &address, timeout).await,
            Transport::DynamoDb(web) => dynamodb::add(web, &address, timeout).await,
            Transport::S3(_) => unreachable!("valid settings have no additions for S3"),
        }
    }

    /// Reads up to `limit` items of a key, starting at `first`.
    pub(crate) async fn range(&self, first: Address, limit: u16, timeout: Duration) -> Result<ItemPage, StoreError> {
        match &self.0 {
            Transport::Native(client) => {
                let page = client.range(first).limit(limit).timeout(timeout).send().await?;
                let items = page.items.into_iter().map(|item| (item.sort, item.versions.into())).collect();
                Ok(ItemPage { items, has_more: page.next.is_some() })
            }
            Transport::Http(web) => http::range(web, &first, limit, timeout).await,
            Transport::DynamoDb(web) => dynamodb::range(web, &first, limit, timeout).await,
            Transport::S3(web) => s3::range(web, &first, limit, timeout).await,
        }
    }

    /// Lists up to `limit` keys. `position` selects the part of the table at which the listing starts, if the API can.
    pub(crate) async fn scan(
        &self,
        table: &TableName,
        position: u64,
        limit: u16,
        timeout: Duration,
    ) -> Result<Vec<Bytes>, StoreError> {
        match &self.0 {
            Transport::Native(client) => {
                let skipped = position % u64::from(client.view().parameters.partitions);
                let mut scan = client.scan(Some(table)).skip_partitions(usize::try_from(skipped).unwrap_or(0));
                let mut keys = Vec::new();
                while keys.len() < limit.into()
                    && let Some(address) = scan.next().await?
                {
                    keys.push(address.key().clone());
                }
                Ok(keys)
            }
            Transport::Http(web) => http::scan(web, table, limit, timeout).await,
            Transport::DynamoDb(web) => dynamodb::scan(web, table, position, limit, timeout).await,
            Transport::S3(web) => s3::scan(web, table, position, limit, timeout).await,
        }
    }
}

async fn write_natively(client: &Client, write: &ItemWrite, timeout: Duration) -> Result<WrittenItem, ClientError> {
    let put = match &write.value {
        Some(value) => client.put(write.address.clone(), value.clone()),
        None => client.delete(write.address.clone()),
    };
    let put = match write.attempts.replace(1) {
        0 => put.unused_write_id(write.id),
        _ => put.write_id(write.id),
    };
    let put = match &write.mode {
        WriteMode::WithContext(context) => put.context(context),
        WriteMode::Overwrite => put,
        WriteMode::Blind => put.sibling(),
        WriteMode::IfAbsent => put.if_absent(),
    };
    let written = put.timeout(timeout).send().await?;
    Ok(WrittenItem { context: written.context, versions: written.versions.into() })
}

/// Returns a key or sort key as text. Those of a benchmark need no escaping in a URL, in JSON or in XML.
fn text(key: &[u8]) -> &str {
    str::from_utf8(key).expect("the keys of a benchmark are ASCII")
}

/// Parses a JSON response.
fn parse<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, StoreError> {
    serde_json::from_slice(body).map_err(StoreError::malformed)
}

/// Decodes a value in a JSON response.
fn decode_value(value: &str) -> Result<Bytes, StoreError> {
    use base64::Engine as _;
    base64::engine::general_purpose::STANDARD.decode(value).map(Bytes::from).map_err(StoreError::malformed)
}
