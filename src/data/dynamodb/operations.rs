//! The list of operations, and the steps that they share: decoding, authorization and encoding.

use std::pin::Pin;

use quorate_protocol::access::AccessLevel;
use quorate_protocol::types::excerpt;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::tables::{self, TableName};
use crate::transactions;
use crate::value::decode_request;
use crate::{Error, ErrorKind, Session, Store, items, queries, streams, sweeper};

/// The part of `X-Amz-Target` that precedes the name of an operation on tables or items.
const TABLES_TARGET: &str = "DynamoDB_20120810";
/// The part of `X-Amz-Target` that precedes the name of an operation on streams.
const STREAMS_TARGET: &str = "DynamoDBStreams_20120810";

/// The parameters of one operation. Implementations refuse unknown fields.
pub(crate) trait Request: DeserializeOwned + Send {
    /// The body of a successful response, or `()` for an operation without output.
    type Response: Serialize;

    /// The level that the caller needs on each of [`Self::tables`].
    const LEVEL: AccessLevel;

    /// Decodes the body of a request.
    fn decode(body: &[u8]) -> Result<Self, Error> {
        decode_request(body)
    }

    /// Encodes the body of a response. It is empty for an operation without output, as at AWS. The SDK for Go does not
    /// read such a body, and would find the checksum of any other one wrong.
    fn encode(response: Self::Response) -> Vec<u8> {
        let json = serde_json::to_vec(&response).expect("a response has only strings as keys");
        if json == b"null" { Vec::new() } else { json }
    }

    /// Returns every table that the request names. All are authorized before it runs.
    fn tables(&self) -> impl Iterator<Item = &TableName>;

    /// Validates and runs the request.
    fn run<S: Store>(self, session: &Session<'_, S>) -> impl Future<Output = Result<Self::Response, Error>> + Send;
}

/// A running request. It is boxed, so that a `GetItem` does not carry the state of the largest operation.
pub type Call<'a> = Pin<Box<dyn Future<Output = Result<Vec<u8>, Error>> + Send + 'a>>;

/// A request that is decoded, but not yet authorized. [`Session::start`] runs it.
pub struct DecodedRequest(AnyRequest);

macro_rules! operations {
    (supported { $($module:ident::$name:ident,)* } refused { $($refused:ident,)* }) => {
        /// An operation of the API, which may be one that is refused by name.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Operation {
            $(#[doc = "Supported."] $name,)*
            $(#[doc = "Refused by name."] $refused,)*
        }

        /// The parameters of any supported operation.
        #[allow(clippy::large_enum_variant, reason = "a box would cost every request an allocation")]
        enum AnyRequest {
            $($name($module::$name),)*
        }

        impl Operation {
            /// All operations. The position of each is `operation as usize`.
            pub const ALL: &[Self] = &[$(Self::$name,)* $(Self::$refused,)*];

            /// Returns AWS's name, such as `PutItem`.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)*
                    $(Self::$refused => stringify!($refused),)*
                }
            }

            /// Returns the level that the operation needs on its tables. Those that need `Admin` are audited.
            #[must_use]
            pub const fn level(self) -> AccessLevel {
                match self {
                    $(Self::$name => <$module::$name as Request>::LEVEL,)*
                    _ => AccessLevel::Read,
                }
            }

            /// Returns whether the operation is implemented rather than refused by name.
            #[must_use]
            #[cfg(test)]
            pub(crate) const fn is_supported(self) -> bool {
                matches!(self, $(Self::$name)|*)
            }

            /// Decodes a request without running it. The largest bodies take about a second.
            pub fn decode(self, body: &[u8]) -> Result<DecodedRequest, Error> {
                Ok(DecodedRequest(match self {
                    $(Self::$name => AnyRequest::$name(<$module::$name as Request>::decode(body)?),)*
                    _ => return Err(Error::not_supported(self.name())),
                }))
            }

            fn from_name(name: &str) -> Option<Self> {
                match name {
                    $(stringify!($name) => Some(Self::$name),)*
                    $(stringify!($refused) => Some(Self::$refused),)*
                    _ => None,
                }
            }
        }

        impl<S: Store> Session<'_, S> {
            /// Runs a request, and returns the JSON document of the response.
            pub fn start(&self, request: DecodedRequest) -> Call<'_> {
                match request.0 {
                    $(AnyRequest::$name(request) => Box::pin(self.run(request)),)*
                }
            }
        }
    };
}

operations! {
    supported {
        items::BatchGetItem,
        items::BatchWriteItem,
        items::DeleteItem,
        items::GetItem,
        items::PutItem,
        items::UpdateItem,
        queries::Query,
        queries::Scan,
        sweeper::DescribeTimeToLive,
        sweeper::UpdateTimeToLive,
        streams::DescribeStream,
        streams::GetRecords,
        streams::GetShardIterator,
        streams::ListStreams,
        tables::CreateTable,
        tables::DeleteTable,
        tables::DescribeContinuousBackups,
        tables::DescribeEndpoints,
        tables::DescribeKinesisStreamingDestination,
        tables::DescribeLimits,
        tables::DescribeTable,
        tables::ListTables,
        tables::ListTagsOfResource,
        tables::TagResource,
        tables::UntagResource,
        tables::UpdateContinuousBackups,
        tables::UpdateTable,
        transactions::TransactGetItems,
        transactions::TransactWriteItems,
    }
    refused {
        // PartiQL and vector indexes
        BatchExecuteStatement, ExecuteStatement, ExecuteTransaction, SearchVectors,
        // AWS's backups
        CreateBackup, DeleteBackup, DescribeBackup, ListBackups, RestoreTableFromBackup, RestoreTableToPointInTime,
        // Export, import and bulk operations
        DescribeExport, ExportTableToPointInTime, ListExports, DescribeImport, ImportTable, ListImports,
        CancelBulkOperation, DescribeBulkOperation, ListBulkOperations, StartBulkPutItems,
        // Global tables
        CreateGlobalTable, DescribeGlobalTable, DescribeGlobalTableSettings, DescribeTableReplicaAutoScaling,
        ListGlobalTables, UpdateGlobalTable, UpdateGlobalTableSettings, UpdateTableReplicaAutoScaling,
        // Kinesis
        DisableKinesisStreamingDestination, EnableKinesisStreamingDestination, UpdateKinesisStreamingDestination,
        // Contributor Insights
        DescribeContributorInsights, ListContributorInsights, UpdateContributorInsights,
        // Resource policies
        DeleteResourcePolicy, GetResourcePolicy, PutResourcePolicy,
    }
}

impl Operation {
    /// Parses the `X-Amz-Target` header, such as `DynamoDB_20120810.PutItem`.
    pub fn from_target(target: &str) -> Result<Self, Error> {
        let (service, name) = target.split_once('.').unwrap_or_default();
        Self::from_name(name).filter(|operation| operation.service() == service).ok_or_else(|| {
            Error::new(ErrorKind::UnknownOperation, format!("The operation {} does not exist", excerpt(target)))
        })
    }

    const fn service(self) -> &'static str {
        match self {
            Self::DescribeStream | Self::GetRecords | Self::GetShardIterator | Self::ListStreams => STREAMS_TARGET,
            _ => TABLES_TARGET,
        }
    }
}

impl<S: Store> Session<'_, S> {
    /// Runs the request with the JSON document `body`, and returns that of the response.
    pub async fn call(&self, operation: Operation, body: &[u8]) -> Result<Vec<u8>, Error> {
        let call = self.start(operation.decode(body)?);
        call.await
    }

    async fn run<R: Request>(&self, request: R) -> Result<Vec<u8>, Error> {
        for table in request.tables() {
            // This comes first, because it also starts the audit entry.
            self.requester.authorize(table, R::LEVEL)?;
            self.database.check_arn(table)?;
        }
        Ok(R::encode(request.run(self).await?))
    }
}
