//! The mapping of primary keys to addresses.
//!
//! The partition key becomes the key of an [`Address`], and the sort key its sort key. Strings and binary values are
//! stored as they are, and numbers in an encoding that sorts like them. A partition key may be twice as long as the key
//! of an address, so a long one is stored as its start and its SHA-256. A stored key has the maximum length only if it
//! has such a digest.

use std::fmt;

use aws_lc_rs::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use bytes::Bytes;
use quorate_protocol::types::{Address, TableName};
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::value::{Item, Number, Value};

/// AWS's limits on the length of key values.
pub(crate) const PARTITION_BYTES_MAX: usize = 2048;
pub(crate) const SORT_BYTES_MAX: usize = 1024;
/// The length from which a partition key is stored with a digest. It is also the length of that stored form.
const DIGESTED_BYTES: usize = 1024;

/// The type of a key attribute. The order is that of AWS's error message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyType {
    /// Binary.
    B,
    /// Number.
    N,
    /// String.
    S,
}

impl fmt::Display for KeyType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// An attribute of a primary key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyAttribute {
    /// The name of the attribute.
    pub name: String,
    /// The type that the attribute has in every item.
    pub kind: KeyType,
}

/// The attributes of a table's primary key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeySchema {
    /// The partition key, which AWS also calls the hash key.
    pub partition: KeyAttribute,
    /// The sort key, which AWS also calls the range key.
    pub sort: Option<KeyAttribute>,
}

/// The stored form of a primary key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct EncodedKey {
    /// The key of the address.
    pub partition: Bytes,
    /// The sort key of the address, which is ordered like its value. It is empty if the table has no sort key.
    pub sort: Bytes,
}

impl EncodedKey {
    /// Returns the address of the item in the internal table `table`.
    ///
    /// # Panics
    /// Panics if a part does not fit an address. Those that a [`KeySchema`] has encoded always fit.
    #[must_use]
    pub fn address(self, table: &TableName) -> Address {
        Address::new(table.as_bytes().clone(), self.partition, self.sort).expect("an encoded key fits an address")
    }
}

/// The source of a key value, which decides AWS's message for a wrong type.
#[derive(Clone, Copy)]
enum KeySource {
    Key,
    Item,
    Condition,
}

impl KeySchema {
    /// Encodes a `Key` parameter, which must have exactly the key attributes.
    pub fn encode_key(&self, key: &Item) -> Result<EncodedKey, Error> {
        if key.len() != self.attributes().count() || !key.keys().all(|name| self.contains(name)) {
            return Err(schema_mismatch());
        }
        self.encode(key, KeySource::Key)
    }

    /// Encodes the key of a whole item, with the errors of `PutItem`.
    pub fn encode_item_key(&self, item: &Item) -> Result<EncodedKey, Error> {
        self.encode(item, KeySource::Item)
    }

    /// Encodes the partition key of a key condition, checking its type and length.
    pub fn encode_partition(&self, value: &Value) -> Result<Bytes, Error> {
        self.partition.encode(value, KeySource::Condition).and_then(fit_partition)
    }

    /// Encodes an operand for the sort key of a key condition, checking its type and length.
    pub fn encode_sort(&self, value: &Value) -> Result<Bytes, Error> {
        self.sort.as_ref().ok_or_else(schema_mismatch)?.encode(value, KeySource::Condition).and_then(fit_sort)
    }

    /// Returns the key attributes of an item.
    #[must_use]
    pub fn key_of(&self, item: &Item) -> Item {
        let entries = self.attributes().filter_map(|attribute| item.get_key_value(&attribute.name));
        entries.map(|(name, value)| (name.clone(), value.clone())).collect()
    }

    /// Recovers the key from an address. Returns `None` if the partition key was stored as a digest, or is invalid.
    #[must_use]
    pub fn decode(&self, address: &Address) -> Option<Item> {
        if address.key().len() == DIGESTED_BYTES || self.sort.is_some() == address.sort().is_empty() {
            return None;
        }
        let parts = self.attributes().zip([address.key(), address.sort()]);
        parts.map(|(attribute, bytes)| Some((attribute.name.clone(), attribute.decode(bytes)?))).collect()
    }

    /// Returns whether `attribute` is part of the key.
    #[must_use]
    pub fn contains(&self, attribute: &str) -> bool {
        self.attributes().any(|key| key.name == attribute)
    }

    /// Returns the partition key, and then the sort key if there is one.
    pub fn attributes(&self) -> impl Iterator<Item = &KeyAttribute> {
        std::iter::once(&self.partition).chain(&self.sort)
    }

    fn encode(&self, item: &Item, source: KeySource) -> Result<EncodedKey, Error> {
        let encode = |attribute: &KeyAttribute| match item.get(&attribute.name) {
            Some(value) => attribute.encode(value, source),
            None => Err(Error::invalid_parameter(format_args!("Missing the key {} in the item", attribute.name))
                .into_key_mismatch()),
        };
        let partition = fit_partition(encode(&self.partition)?)?;
        let sort = self.sort.as_ref().map_or(Ok(Vec::new()), encode).and_then(fit_sort)?;
        Ok(EncodedKey { partition, sort })
    }
}

impl KeyAttribute {
    /// Checks the type and the length of an operand for this attribute of an index's partition key.
    pub(crate) fn check_partition_operand(&self, value: &Value) -> Result<(), Error> {
        self.encode(value, KeySource::Condition).and_then(fit_partition).map(drop)
    }

    /// Checks the type and the length of an operand for this attribute of an index's sort key.
    pub(crate) fn check_sort_operand(&self, value: &Value) -> Result<(), Error> {
        self.encode(value, KeySource::Condition).and_then(fit_sort).map(drop)
    }

    fn encode(&self, value: &Value, source: KeySource) -> Result<Vec<u8>, Error> {
        let (bytes, noun) = match (self.kind, value) {
            (KeyType::S, Value::String(text)) => (text.as_bytes(), "string"),
            (KeyType::B, Value::Binary(bytes)) => (&bytes[..], "binary"),
            (KeyType::N, Value::Number(number)) => {
                let mut bytes = Vec::new();
                number.encode(&mut bytes);
                return Ok(bytes);
            }
            _ => return Err(self.type_mismatch(value, source)),
        };
        if bytes.is_empty() {
            return Err(Error::validation(format!(
                "One or more parameter values are not valid. The AttributeValue for a key attribute cannot contain an \
                 empty {noun} value. Key: {}",
                self.name
            )));
        }
        Ok(bytes.to_vec())
    }

    fn type_mismatch(&self, value: &Value, source: KeySource) -> Error {
        match source {
            KeySource::Key => schema_mismatch(),
            KeySource::Item => Error::invalid_parameter(format_args!(
                "Type mismatch for key {} expected: {} actual: {}",
                self.name,
                self.kind,
                value.type_name()
            ))
            .into_key_mismatch(),
            KeySource::Condition => Error::invalid_parameter("Condition parameter type does not match schema type"),
        }
    }

    /// Returns a stored key as a user would write it: a number in digits, and any other key as it is.
    #[must_use]
    pub fn readable(&self, stored: &[u8]) -> Vec<u8> {
        match self.decode(&Bytes::copy_from_slice(stored)) {
            Some(Value::Number(number)) => number.to_string().into_bytes(),
            _ => stored.to_vec(),
        }
    }

    /// Decodes a stored key. The result is meaningless for a partition key that was stored as a digest.
    pub(crate) fn decode(&self, bytes: &Bytes) -> Option<Value> {
        match self.kind {
            KeyType::S => str::from_utf8(bytes).ok().map(|text| Value::String(text.to_owned())),
            KeyType::B => Some(Value::Binary(bytes.clone())),
            KeyType::N => {
                let mut rest = &bytes[..];
                Number::decode(&mut rest).filter(|_| rest.is_empty()).map(Value::Number)
            }
        }
    }
}

fn schema_mismatch() -> Error {
    Error::validation("The provided key element does not match the schema").into_key_mismatch()
}

/// Checks the length of a partition key, and shortens it.
fn fit_partition(bytes: Vec<u8>) -> Result<Bytes, Error> {
    if bytes.len() > PARTITION_BYTES_MAX {
        // The missing space is AWS's.
        return Err(Error::invalid_parameter("Size of hashkey has exceeded the maximum size limit of2048 bytes"));
    }
    Ok(shorten_partition(bytes))
}

/// Replaces the end of a long partition key by its digest.
pub(crate) fn shorten_partition(mut bytes: Vec<u8>) -> Bytes {
    if bytes.len() >= DIGESTED_BYTES {
        let digest = digest(&SHA256, &bytes);
        bytes.truncate(DIGESTED_BYTES - SHA256_OUTPUT_LEN);
        bytes.extend_from_slice(digest.as_ref());
    }
    bytes.into()
}

fn fit_sort(bytes: Vec<u8>) -> Result<Bytes, Error> {
    if bytes.len() > SORT_BYTES_MAX {
        let detail = "Aggregated size of all range keys has exceeded the size limit of 1024 bytes";
        return Err(Error::invalid_parameter(detail));
    }
    Ok(bytes.into())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::value::tests::{item, numbers};

    fn schema(partition: KeyType, sort: KeyType) -> KeySchema {
        KeySchema {
            partition: KeyAttribute { name: "p".to_owned(), kind: partition },
            sort: Some(KeyAttribute { name: "s".to_owned(), kind: sort }),
        }
    }

    fn address(key: EncodedKey) -> Address {
        key.address(&TableName::new(Bytes::from_static(b"t")).unwrap())
    }

    #[test]
    fn invalid_keys_get_the_message_of_their_parameter() {
        let schema = schema(KeyType::S, KeyType::B);
        let mismatch = "does not match the schema";
        let cases = [
            (json!({"p": {"S": "a"}}), mismatch, "Missing the key s in the item"),
            (json!({"p": {"S": "a"}, "x": {"B": "AA=="}}), mismatch, "Missing the key s in the item"),
            (json!({"p": {"N": "1"}, "s": {"B": "AA=="}}), mismatch, "for key p expected: S actual: N"),
            (json!({"p": {"S": ""}, "s": {"B": "AA=="}}), "empty string value. Key: p", "empty string value. Key: p"),
            (json!({"p": {"S": "a"}, "s": {"B": ""}}), "empty binary value. Key: s", "empty binary value. Key: s"),
            (json!({"p": {"S": "a".repeat(2049)}, "s": {"B": "AA=="}}), "of2048 bytes", "of2048 bytes"),
            (json!({"p": {"S": "a"}, "s": {"B": "AAAA".repeat(341) + "AAA="}}), "of 1024 bytes", "of 1024 bytes"),
        ];
        for (key, as_key, as_item) in cases {
            assert!(schema.encode_key(&item(&key)).unwrap_err().message.ends_with(as_key), "{key}");
            assert!(schema.encode_item_key(&item(&key)).unwrap_err().message.ends_with(as_item), "{key}");
        }
        let whole = item(&json!({"p": {"S": "a"}, "s": {"B": "AA=="}, "x": {"NULL": true}}));
        assert_eq!(schema.encode_key(&whole), Err(schema_mismatch()));
        assert_eq!(schema.encode_key(&schema.key_of(&whole)).unwrap(), schema.encode_item_key(&whole).unwrap());
    }

    #[test]
    fn long_partition_keys_never_share_an_address() {
        let schema = schema(KeyType::B, KeyType::S);
        let key = |partition: &[u8]| {
            let sort = Value::String("s".repeat(SORT_BYTES_MAX));
            Item::from([("p".to_owned(), Value::Binary(partition.to_vec().into())), ("s".to_owned(), sort)])
        };
        let stored = |partition: &[u8]| address(schema.encode_key(&key(partition)).unwrap());
        let long = stored(&[7; 2048]);
        assert_eq!(long.key()[..], [&[7; 992][..], digest(&SHA256, &[7; 2048]).as_ref()].concat());
        assert_ne!(long, stored(&[7; 2047]));
        assert_ne!(long, stored(long.key()), "a key that equals a digested key is itself digested");
        assert_eq!(schema.decode(&long), None);
        assert_eq!(schema.decode(&stored(&[7; 1023])), Some(key(&[7; 1023])));
    }

    proptest! {
        #[test]
        fn number_keys_sort_like_their_values_and_decode(left in numbers(), right in numbers()) {
            let schema = schema(KeyType::N, KeyType::N);
            let key = Item::from([("p".to_owned(), Value::Number(left)), ("s".to_owned(), Value::Number(right))]);
            let encoded = schema.encode_key(&key).unwrap();
            prop_assert_eq!(encoded.partition.cmp(&encoded.sort), left.cmp(&right));
            prop_assert_eq!(schema.decode(&address(encoded)), Some(key));
        }
    }
}
