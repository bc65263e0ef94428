//! The resource and the access level that a request frame needs.
//!
//! The check runs for every request, so it reads borrowed bytes instead of calling the decoders in [`crate::wire`],
//! which update reference counts. A test verifies that it agrees with them on every body that they accept.

use bytes::Buf as _;

use super::grant::{AccessLevel, Resource};
use crate::types::{TableClass, TableGrant};

/// An operation on the table that the body of a frame names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TableOperation {
    /// A read whose body starts with the table, as an address does.
    Read,
    /// A [`PutRequest`](crate::wire::PutRequest).
    Put,
    /// An [`UpdateRequest`](crate::wire::UpdateRequest).
    Update,
    /// A [`ScanRequest`](crate::wire::ScanRequest).
    Scan,
    /// A control message whose first field is the name of the table to administer.
    Administer,
}

impl TableOperation {
    /// Returns the access that a request with this body needs, or `None` if the body ends within the table name.
    #[must_use]
    pub fn required_access(self, mut body: &[u8]) -> Option<(Resource<'_>, AccessLevel)> {
        let rest = &mut body;
        let table = match self {
            Self::Read | Self::Put | Self::Update => field::<1>(rest)?,
            Self::Scan => {
                // Partition and limit.
                rest.split_off(..2 + 2)?;
                field::<2>(rest)?
            }
            Self::Administer => postcard::take_from_bytes::<&[u8]>(rest).ok()?.0,
        };
        let level = match self {
            Self::Scan if table.is_empty() => return Some((Resource::Everything, AccessLevel::Read)),
            Self::Read | Self::Scan => AccessLevel::Read,
            // A direct write bypasses the checks of the API that owns the table, so it is only for restores.
            _ if matches!(TableClass::of(table).grant, TableGrant::AllBuckets | TableGrant::AllDynamoDb) => {
                AccessLevel::Admin
            }
            Self::Put if put_has_preserved_time(rest) == Some(true) => AccessLevel::Admin,
            Self::Update if update_has_restore_field(rest) == Some(true) => AccessLevel::Admin,
            Self::Put | Self::Update => AccessLevel::Write,
            Self::Administer => AccessLevel::Admin,
        };
        Some((Resource::Table(table), level))
    }
}

/// Takes a field whose length is in its first `N` bytes.
fn field<'a, const N: usize>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(rest.try_get_uint(N).ok()?).ok()?;
    rest.split_off(..length)
}

/// Skips the key, the sort key and the write ID, which follow the table name in every write.
fn skip_write_prefix(rest: &mut &[u8]) -> Option<()> {
    field::<2>(rest)?;
    field::<2>(rest)?;
    rest.try_get_u128().ok().map(drop)
}

fn put_has_preserved_time(mut rest: &[u8]) -> Option<bool> {
    skip_write_prefix(&mut rest)?;
    let _mode_and_quorum = rest.split_off(..3)?;
    let _context = field::<4>(&mut rest)?;
    let _checksum = rest.try_get_u64().ok()?;
    let _value = field::<4>(&mut rest)?;
    // The optional expiry comes first.
    Some(rest.len() > size_of::<u64>())
}

/// Returns whether an update has a preserved write time or a revision floor, which only a restore may set.
fn update_has_restore_field(mut rest: &[u8]) -> Option<bool> {
    const CONDITION_REVISION: u8 = 3;
    const CONDITION_GUESSED_REVISION: u8 = 4;
    const CONDITION_BIT_DEADLINE: u8 = 0x80;
    const CHANGE_PUT: u8 = 0;
    const CHANGE_ADD: u8 = 2;
    const CHANGE_FREEING_PUT: u8 = 4;
    skip_write_prefix(&mut rest)?;
    let _checksum = rest.try_get_u64().ok()?;
    let condition = rest.try_get_u8().ok()?;
    if condition & CONDITION_BIT_DEADLINE != 0 {
        let _deadline = rest.try_get_u64().ok()?;
    }
    let operands = match condition & !CONDITION_BIT_DEADLINE {
        CONDITION_REVISION => 1,
        CONDITION_GUESSED_REVISION => 2,
        _ => 0,
    };
    rest.split_off(..operands * size_of::<u64>())?;
    let has_preserved_time = match rest.try_get_u8().ok()? {
        CHANGE_PUT | CHANGE_FREEING_PUT => {
            let _expiry = rest.try_get_u64().ok()?;
            let time = rest.try_get_u64().ok()?;
            let _value = field::<4>(&mut rest)?;
            time != 0
        }
        CHANGE_ADD => {
            let _expiry_delta_and_bounds = rest.split_off(..4 * size_of::<u64>())?;
            false
        }
        _ => false,
    };
    let has_revision_floor = !rest.is_empty();
    Some(has_preserved_time || has_revision_floor)
}
