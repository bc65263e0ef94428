//! Item addresses: table, key and sort key.

use std::fmt;

use bytes::Bytes;

use super::TableOwner;
use super::limits::{KEY_BYTES_MAX, SORT_KEY_BYTES_MAX, TABLE_BYTES_MAX};
use super::table_class::{dynamodb_digits, dynamodb_table};

/// An invalid table name, key or sort key. Nothing was changed, and a retry cannot succeed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// The table name is empty.
    #[error("the table name is empty; use 1 to {TABLE_BYTES_MAX} characters from a-z 0-9 . _ -")]
    TableEmpty,
    /// The table name is too long. Holds its length in bytes.
    #[error("the table name has {0} bytes; the limit is {TABLE_BYTES_MAX}")]
    TableTooLong(usize),
    /// The table name contains an invalid character.
    #[error("the table name contains the invalid character {0:?}; use a-z 0-9 . _ -")]
    TableCharacter(char),
    /// The key is empty.
    #[error("the key is empty; it must have 1 to {KEY_BYTES_MAX} bytes")]
    KeyEmpty,
    /// The key is too long. Holds its length in bytes.
    #[error("the key has {0} bytes; the limit is {KEY_BYTES_MAX}; store long names in the value")]
    KeyTooLong(usize),
    /// The sort key is too long. Holds its length in bytes.
    #[error("the sort key has {0} bytes; the limit is {SORT_KEY_BYTES_MAX}")]
    SortKeyTooLong(usize),
}

/// An operation that needs the other kind of table. Nothing was changed, and a retry cannot succeed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TableKindError {
    /// The operation needs a linearizable table.
    #[error("table {0:?} does not support conditions, counters or locks; use a table whose name ends in .cas")]
    NotLinearizable(TableName),
    /// The named features need an ordinary table.
    #[error("table {0:?} is linearizable and does not support {1}; use a table whose name does not end in .cas")]
    NotOrdinary(TableName, &'static str),
    /// The table belongs to the object store, and the write does not.
    #[error(
        "table {0:?} is reserved for object storage, and writing to it directly could lose objects; use \
         `quorate object` or another table"
    )]
    ObjectTable(TableName),
    /// The table belongs to the DynamoDB API, and the write does not.
    #[error("table {0:?} is reserved for the DynamoDB API; use that API or another table")]
    DynamoDbTable(TableName),
}

/// A validated table name: 1 to 64 characters from `a-z 0-9 . _ -`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TableName(Bytes);

impl TableName {
    /// Validates a table name.
    ///
    /// # Errors
    /// Fails if the name is empty, is too long or contains an invalid character.
    pub fn new(name: Bytes) -> Result<Self, AddressError> {
        if name.is_empty() {
            return Err(AddressError::TableEmpty);
        }
        if name.len() > TABLE_BYTES_MAX {
            return Err(AddressError::TableTooLong(name.len()));
        }
        let allowed = |b: &u8| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-');
        match name.iter().find(|b| !allowed(b)) {
            Some(b) => Err(AddressError::TableCharacter(char::from(*b))),
            None => Ok(Self(name)),
        }
    }

    /// Returns the internal table that holds the items of the DynamoDB table with this ID.
    #[must_use]
    pub fn of_dynamodb(id: u128) -> Self {
        Self(dynamodb_table(id).into())
    }

    /// Returns the ID of the DynamoDB table whose items this table holds, if it is such a table.
    #[must_use]
    pub fn dynamodb_id(&self) -> Option<u128> {
        u128::from_str_radix(str::from_utf8(dynamodb_digits(&self.0)?).ok()?, 16).ok()
    }

    /// Returns whether the table is internal to a data model, such as the object store. Plain writes to such tables are
    /// rejected.
    #[must_use]
    pub fn is_model_table(&self) -> bool {
        TableOwner::of(&self.0) != TableOwner::Application
    }

    /// Checks that a single item of the table can be written without corrupting a data model. This prevents
    /// accidents; only grants restrict what a client can do.
    ///
    /// # Errors
    /// Fails for the tables of the object store and of the DynamoDB API.
    pub fn require_directly_writable(&self) -> Result<(), TableKindError> {
        match TableOwner::of(&self.0) {
            TableOwner::ObjectStore => Err(TableKindError::ObjectTable(self.clone())),
            TableOwner::DynamoDb => Err(TableKindError::DynamoDbTable(self.clone())),
            TableOwner::Application | TableOwner::Node | TableOwner::Unknown => Ok(()),
        }
    }

    /// Returns whether the table's items are linearizable, which is the case if its name ends in `.cas`.
    ///
    /// The name decides because it needs no agreement. A setting would spread by gossip, and a node that had not yet
    /// received it would acknowledge ordinary writes.
    pub fn is_linearizable(&self) -> bool {
        Self::is_linearizable_name(&self.0)
    }

    /// Like [`Self::is_linearizable`], for a name that has not been validated.
    #[must_use]
    pub fn is_linearizable_name(name: &[u8]) -> bool {
        name.ends_with(b".cas")
    }

    /// Checks that the table supports conditions, counters and locks.
    ///
    /// # Errors
    /// Fails unless the name ends in `.cas`.
    pub fn require_linearizable(&self) -> Result<(), TableKindError> {
        if self.is_linearizable() { Ok(()) } else { Err(TableKindError::NotLinearizable(self.clone())) }
    }

    /// Checks that the table supports `features`, a plural noun for something that only ordinary tables have.
    ///
    /// # Errors
    /// Fails if the name ends in `.cas`.
    pub fn require_ordinary(&self, features: &'static str) -> Result<(), TableKindError> {
        if self.is_linearizable() { Err(TableKindError::NotOrdinary(self.clone(), features)) } else { Ok(()) }
    }

    /// Returns the table name as ASCII bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    /// Returns the table name as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).unwrap_or_default()
    }
}

/// A `TableName` compares and hashes like its bytes.
impl std::borrow::Borrow<[u8]> for TableName {
    fn borrow(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The part of an address that orders the items under one key, like a clustering key in Cassandra. It may be empty.
pub type SortKey = Bytes;

/// The table, key and sort key that identify an item. Items with the same table and key share a partition and are
/// stored in sort key order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address {
    table: TableName,
    key: Bytes,
    sort: SortKey,
}

impl Address {
    /// Creates an address from a table name, key and sort key.
    ///
    /// # Errors
    /// Fails if the table name is invalid, the key is empty, or a part exceeds its length limit.
    pub fn new(table: Bytes, key: Bytes, sort: SortKey) -> Result<Self, AddressError> {
        let table = TableName::new(table)?;
        if key.is_empty() {
            return Err(AddressError::KeyEmpty);
        }
        if key.len() > KEY_BYTES_MAX {
            return Err(AddressError::KeyTooLong(key.len()));
        }
        if sort.len() > SORT_KEY_BYTES_MAX {
            return Err(AddressError::SortKeyTooLong(sort.len()));
        }
        Ok(Self { table, key, sort })
    }

    /// Replaces the sort key.
    ///
    /// # Errors
    /// Fails, leaving the address unchanged, if the sort key is too long.
    pub fn set_sort(&mut self, sort: SortKey) -> Result<(), AddressError> {
        if sort.len() > SORT_KEY_BYTES_MAX {
            return Err(AddressError::SortKeyTooLong(sort.len()));
        }
        self.sort = sort;
        Ok(())
    }

    /// Returns the table name.
    #[must_use]
    pub fn table(&self) -> &TableName {
        &self.table
    }

    /// Returns the key, which has 1 to 1,024 bytes.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// Returns the sort key, which has 0 to 1,024 bytes.
    #[must_use]
    pub fn sort(&self) -> &SortKey {
        &self.sort
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.table.as_str(), self.key.escape_ascii())?;
        if !self.sort.is_empty() {
            write!(f, "/{}", self.sort.escape_ascii())?;
        }
        Ok(())
    }
}
