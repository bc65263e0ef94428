//! Item addresses: table, key and sort key.

use std::fmt;

use bytes::Bytes;

use super::TableOwner;
use super::limits::{KEY_BYTES_MAX, SORT_KEY_BYTES_MAX, STRIPES_MAX, TABLE_BYTES_MAX};
use super::table_class::{dynamodb_digits, dynamodb_table};

/// The end of the name of a linearizable table.
const CAS_SUFFIX: &str = ".cas";
/// The only spellings of the stripe counts. The count at index `i` is `1 << i`.
const STRIPE_COUNTS: [&str; STRIPES_MAX.ilog2() as usize + 1] = ["1", "2", "4", "8", "16", "32", "64", "128", "256"];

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
    /// The table name contains a `~` that does not introduce a valid number of stripes.
    #[error(
        "invalid name of an ordered table; use NAME~STRIPES or NAME~STRIPES.cas, where STRIPES is a power of two \
         from 1 to {STRIPES_MAX}, such as pages~16"
    )]
    TableStripes,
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
         the S3 API or another table"
    )]
    ObjectTable(TableName),
    /// The table belongs to the DynamoDB API, and the write does not.
    #[error("table {0:?} is reserved for the DynamoDB API; use that API or another table")]
    DynamoDbTable(TableName),
}

/// A validated table name: 1 to 64 characters from `a-z 0-9 . _ -`. The name of an ordered table also has a `~` and
/// its number of stripes, at the end or before `.cas`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TableName(Bytes);

impl TableName {
    /// Validates a table name.
    ///
    /// # Errors
    /// Fails if the name is empty, is too long, or has an invalid character or number of stripes.
    pub fn new(name: Bytes) -> Result<Self, AddressError> {
        if name.is_empty() {
            return Err(AddressError::TableEmpty);
        }
        if name.len() > TABLE_BYTES_MAX {
            return Err(AddressError::TableTooLong(name.len()));
        }
        let allowed = |b: &u8| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-');
        match name.iter().find(|b| !allowed(b)) {
            Some(b'~') if stripes_in(&name).is_none() => Err(AddressError::TableStripes),
            Some(b'~') | None => Ok(Self(name)),
            Some(b) => Err(AddressError::TableCharacter(char::from(*b))),
        }
    }

    /// Returns the number of stripes if the table is ordered. The name decides, as it does for `.cas`.
    #[must_use]
    pub fn stripes(&self) -> Option<u16> {
        stripes_in(&self.0)
    }

    /// Returns the name of the ordered table that has this name otherwise: `pages~16.cas` for `pages.cas` and 16.
    ///
    /// # Errors
    /// Fails if the table is already ordered, the number is invalid, or the name becomes too long.
    pub fn with_stripes(&self, stripes: u16) -> Result<Self, AddressError> {
        let name = self.as_str();
        let (base, suffix) = name.strip_suffix(CAS_SUFFIX).map_or((name, ""), |base| (base, CAS_SUFFIX));
        Self::new(format!("{base}~{stripes}{suffix}").into())
    }

    /// Returns the name without its suffixes: `pages` for `pages~16.cas`.
    #[must_use]
    pub fn stem(&self) -> &str {
        let name = self.as_str();
        name.split_once('~').map_or_else(|| name.strip_suffix(CAS_SUFFIX).unwrap_or(name), |(stem, _)| stem)
    }

    /// Returns the other valid names with the same [stem](Self::stem).
    pub fn similar_names(&self) -> impl Iterator<Item = Self> {
        let stem = self.stem();
        let bases = STRIPE_COUNTS.iter().map(move |count| format!("{stem}~{count}")).chain([stem.to_owned()]);
        let names = bases.flat_map(|base| [format!("{base}{CAS_SUFFIX}"), base]);
        names.filter_map(|name| Self::new(name.into()).ok()).filter(move |name| name != self && name.stem() == stem)
    }

    /// Returns a bit that tells this name from all similar ones. It is part of the format of the table settings.
    pub(crate) fn suffix_bit(&self) -> u32 {
        1 << (2 * self.stripes().map_or(0, |stripes| stripes.ilog2() + 1) + u32::from(self.is_linearizable()))
    }

    /// Returns a valid name of an ordered table for messages, if possible one like this name.
    #[must_use]
    pub fn ordered_example(&self) -> String {
        self.with_stripes(16).map_or_else(|_| "pages~16".to_owned(), |name| name.as_str().to_owned())
    }

    /// Returns an address in each stripe, or nothing if the table is not ordered. See [`crate::ring::KeyHash::of`].
    pub fn stripe_addresses(&self) -> impl Iterator<Item = Address> {
        let address = |stripe| Address { table: self.clone(), key: vec![stripe].into(), sort: Bytes::new() };
        (0..=u8::MAX).take(self.stripes().unwrap_or(0).into()).map(address)
    }

    /// Returns whether `start` has a `~` and can be continued to a valid name.
    pub(crate) fn is_start_of_ordered_name(start: &str) -> bool {
        let Some((base, _)) = start.split_once('~') else { return false };
        let names = STRIPE_COUNTS.iter().flat_map(|count| ["", CAS_SUFFIX].map(|end| format!("{base}~{count}{end}")));
        names.filter(|name| name.starts_with(start)).any(|name| Self::new(name.into()).is_ok())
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
        name.ends_with(CAS_SUFFIX.as_bytes())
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

/// Parses the number of stripes that follows the first `~`. A `.cas` before it is invalid, because the table would not
/// be linearizable.
fn stripes_in(name: &[u8]) -> Option<u16> {
    let (base, rest) = name.split_at(name.iter().position(|byte| *byte == b'~')?);
    let count = rest.strip_suffix(CAS_SUFFIX.as_bytes()).unwrap_or(rest).strip_prefix(b"~")?;
    let exponent = STRIPE_COUNTS.iter().position(|valid| valid.as_bytes() == count)?;
    (!base.is_empty() && !TableName::is_linearizable_name(base)).then_some(1 << exponent)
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

#[cfg(test)]
mod tests {
    use super::*;

    fn table(name: &str) -> Result<TableName, AddressError> {
        TableName::new(name.to_owned().into())
    }

    #[test]
    fn each_stripe_count_has_exactly_one_spelling() {
        for count in 0..=1_024_u16 {
            let expected = (count.is_power_of_two() && count <= STRIPES_MAX).then_some(count);
            for base in ["pages", "pages.cas"] {
                let ordered = table(base).unwrap().with_stripes(count).ok();
                assert_eq!(ordered.as_ref().map(TableName::stripes), expected.map(Some));
                assert!(ordered.is_none_or(|table| table.is_linearizable() == (base == "pages.cas")));
            }
        }
        for name in ["~16", "a~", "a~016", "a~+16", "a~16~16", "a~16x", "a.cas~16", "a~16.cas.cas", "a~.cas", "a~16 "] {
            assert_eq!(table(name), Err(AddressError::TableStripes), "{name}");
        }
        assert_eq!(table("A~16"), Err(AddressError::TableCharacter('A')));
        assert_eq!(table("pages16").unwrap().stripes(), None);
    }
}
