//! Recognizes the items of internal tables that this version did not write.

use core::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_protocol::types::{Address, BackupRule, TableClass, TableOwner};

use super::buckets::bucket_at;
use super::names::BucketName;
use super::read::object_at;
use super::upload::is_upload_key;

/// An item of an internal table whose address has no meaning in this version.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct UnknownItem(Box<Address>);

impl fmt::Display for UnknownItem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(address) = self;
        let table = address.table().as_str();
        write!(
            f,
            "this version of Quorate does not know the item {address:?} of the internal table {table}; use the same \
             version on nodes and clients"
        )?;
        if TableOwner::of(table.as_bytes()) == TableOwner::ObjectStore {
            let key = STANDARD.encode(address.key());
            let sort = STANDARD.encode(address.sort());
            write!(
                f,
                "; if no newer version wrote it, run `quorate delete --table {table} --base64 --sort={sort} {key}`"
            )?;
        }
        Ok(())
    }
}

/// Checks that a backup knows whether and how to save the item at `address`.
///
/// # Errors
/// Fails for an unknown internal table, and for an unknown kind of key among buckets or objects.
pub fn require_known(address: &Address) -> Result<(), UnknownItem> {
    let is_bucket = |name: &[u8]| str::from_utf8(name).is_ok_and(|name| BucketName::new(name).is_ok());
    let is_known = match TableClass::of(address.table().as_bytes()).backup {
        BackupRule::Items
        | BackupRule::ObjectContent
        | BackupRule::Omit
        | BackupRule::DynamoDbCatalog
        | BackupRule::DynamoDbItems => true,
        BackupRule::Buckets => bucket_at(address).is_some(),
        BackupRule::Objects if is_upload_key(address.sort()) => is_bucket(address.key()),
        BackupRule::Objects => object_at(address).is_some(),
        BackupRule::Fail => false,
    };
    if is_known { Ok(()) } else { Err(UnknownItem(Box::new(address.clone()))) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::upload::upload_address;
    use crate::objects::{ObjectName, ObjectPath};

    #[test]
    fn upload_is_known_even_if_its_name_is_cut_within_a_character() {
        for name in ["a".to_owned(), "\u{20ac}".repeat(341)] {
            let name = ObjectName::new(&name).unwrap();
            let address = upload_address(ObjectPath::new(&BucketName::new("photos").unwrap(), &name), 0);
            assert_eq!(require_known(&address), Ok(()));
        }
    }

    #[test]
    fn only_the_keys_that_this_version_writes_are_known() {
        for (table, key, sort, is_known) in [
            ("quorate", "k", "\0", true),
            ("quorate.audit", "k", "", true),
            ("quorate.future", "k", "", false),
            ("quorate.buckets~16.cas", "photos", "", true),
            ("quorate.buckets~16.cas", "all", "photos", false),
            ("quorate.bucket-config.cas", "all", "photos\0versioning", false),
            ("quorate.objects.cas", "photos", "cat", true),
            ("quorate.objects.cas", "photos", "", false),
            ("quorate.objects.cas", "photos/", "cat", false),
            ("quorate.objects.cas", "photos", "cat\0sixteen byte ID.", false),
            ("quorate.objects.cas", "photos", "\0cat\0sixteen byte ID.", true),
            ("quorate.objects.cas", "photos", "\0\0sixteen byte ID.", true),
            ("quorate.objects.cas", "photos", "\0\0cat\0sixteen byte ID.", false),
            ("quorate.objects.cas", "photos", "\0cat\0short ID", false),
        ] {
            let address = Address::new(table.into(), key.into(), sort.into()).unwrap();
            assert_eq!(require_known(&address).is_ok(), is_known, "{address:?}");
        }
    }
}
