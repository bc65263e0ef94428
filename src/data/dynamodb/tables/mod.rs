//! Table definitions, the catalog that stores them, and the operations on tables.
//!
//! | Module | Contents |
//! |---|---|
//! | `name` | [`TableName`], which a request gives as a name or an ARN |
//! | `definition` | [`TableDefinition`] and its stored form |
//! | `catalog` | The linearizable item of each table name, and the functions that change it |
//! | `lease` | The cache through which reads and writes of items get a definition |
//! | `restore` | The access to the catalog that backups need |
//! | `lifecycle` | The operations that create, describe, list, update and delete tables |
//! | `key_schema` | The parameters `KeySchema` and `AttributeDefinitions` |
//! | `indexes` | The parameters that create, change and delete secondary indexes, and their descriptions |
//! | `settings` | Billing mode, throughput and table class, which are stored but throttle nothing |
//! | `tags` | The operations on tags |
//! | `stubs` | The operations that report a feature as disabled |

pub(crate) mod catalog;
pub(crate) mod definition;
mod indexes;
pub(crate) mod key_schema;
mod lease;
mod lifecycle;
mod name;
mod restore;
mod settings;
mod stubs;
mod tags;

pub use definition::{TableDefinition, TableId, TableStatus};
#[cfg(test)]
pub(crate) use lease::CACHE_MAX;
pub(crate) use lease::{LEASE, LEASE_WAIT, LeaseCache, LeasedTable};
pub(crate) use lifecycle::{CreateTable, DeleteTable, DescribeTable, ListTables, UpdateTable};
pub use name::TableName;
pub use restore::{
    abort_restore, begin_restore, finish_restore, list_definitions, list_table_names, read_definition,
    restore_ttl_and_stream,
};
pub(crate) use settings::Throughput;
pub(crate) use stubs::{
    DescribeContinuousBackups, DescribeEndpoints, DescribeKinesisStreamingDestination, DescribeLimits,
    UpdateContinuousBackups,
};
pub(crate) use tags::{ListTagsOfResource, TagResource, UntagResource};
