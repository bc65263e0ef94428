//! The index key of an item, its validation, and the attributes that an index shows.
//!
//! Each half of an index key is the concatenation of its values. A number is encoded as in a primary key. In a string
//! or a binary value, `00` becomes `00 ff`, and `00 01` marks the end. No encoding is the prefix of another, so keys
//! sort like the lists of their values, whatever follows them.

use bytes::Bytes;

use super::{IndexDefinition, IndexProjection};
use crate::Error;
use crate::key::{KeyAttribute, KeySchema, KeyType, PARTITION_BYTES_MAX, SORT_BYTES_MAX, shorten_partition};
use crate::tables::TableDefinition;
use crate::value::{Item, Value};

/// The encoded key of an item in one index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct IndexKey {
    /// The key of the entry's address. It has a digest if it is long.
    pub(crate) partition: Bytes,
    /// The whole sort key, of which an address may hold only the start.
    pub(crate) sort: Bytes,
}

impl IndexDefinition {
    /// Returns the attributes of the partition key, and then those of the sort key.
    pub(crate) fn key_attributes(&self) -> impl Iterator<Item = &KeyAttribute> {
        self.partition.iter().chain(&self.sort)
    }

    pub(crate) fn is_key_attribute(&self, name: &str) -> bool {
        self.key_attributes().any(|attribute| attribute.name == name)
    }

    /// Returns the size of the attributes under which the index lists `item`, or `None` if it does not.
    #[must_use]
    pub fn key_bytes(&self, item: &Item) -> Option<usize> {
        self.lists(item).then(|| self.key_attributes().filter_map(|key| item.get(&key.name)).map(Value::size).sum())
    }

    /// Returns whether the index lists `item`, which it does if all key attributes are present and valid.
    pub(crate) fn lists(&self, item: &Item) -> bool {
        is_valid(&self.partition, item, PARTITION_BYTES_MAX) && is_valid(&self.sort, item, SORT_BYTES_MAX)
    }

    /// Returns the key of an item that the index lists.
    pub(crate) fn key_of(&self, item: &Item) -> Option<IndexKey> {
        let encode = |attributes: &[KeyAttribute]| {
            let mut output = Vec::new();
            values(attributes, item).for_each(|value| append_value(value, &mut output));
            output
        };
        self.lists(item).then(|| IndexKey {
            partition: shorten_partition(encode(&self.partition)),
            sort: encode(&self.sort).into(),
        })
    }

    pub(crate) fn has_same_key(&self, old: &Item, new: &Item) -> bool {
        self.key_attributes().all(|attribute| old.get(&attribute.name) == new.get(&attribute.name))
    }

    /// Returns whether reads of the index show an attribute. `schema` is that of the table.
    pub(crate) fn shows(&self, schema: &KeySchema, name: &str) -> bool {
        let is_included = match &self.projection {
            IndexProjection::All => true,
            IndexProjection::KeysOnly => false,
            IndexProjection::Include(names) => names.iter().any(|included| included == name),
        };
        is_included || schema.contains(name) || self.is_key_attribute(name)
    }

    /// Returns the attributes of `item` that the index shows.
    pub(crate) fn shown<'a>(
        &'a self,
        schema: &'a KeySchema,
        item: &'a Item,
    ) -> impl Iterator<Item = (&'a String, &'a Value)> {
        item.iter().filter(|(name, _)| self.shows(schema, name))
    }

    /// Returns the size of those attributes by AWS's formula.
    pub(crate) fn shown_size(&self, schema: &KeySchema, item: &Item) -> usize {
        self.shown(schema, item).map(|(name, value)| name.len() + value.size()).sum()
    }
}

fn values<'a>(attributes: &'a [KeyAttribute], item: &'a Item) -> impl Iterator<Item = &'a Value> {
    attributes.iter().filter_map(|attribute| item.get(&attribute.name))
}

const fn has_type(value: &Value, kind: KeyType) -> bool {
    matches!(
        (kind, value),
        (KeyType::S, Value::String(_)) | (KeyType::N, Value::Number(_)) | (KeyType::B, Value::Binary(_))
    )
}

/// Returns whether `item` has valid values for one half of an index key.
fn is_valid(attributes: &[KeyAttribute], item: &Item, bytes_max: usize) -> bool {
    let size = |attribute: &KeyAttribute| {
        let value = item.get(&attribute.name).filter(|value| has_type(value, attribute.kind))?;
        Some(value.size()).filter(|size| *size > 0)
    };
    attributes.iter().map(size).sum::<Option<usize>>().is_some_and(|bytes| bytes <= bytes_max)
}

/// Appends the encoding of a value that has the type of a key.
pub(crate) fn append_value(value: &Value, output: &mut Vec<u8>) {
    if let Value::Number(number) = value {
        number.encode(output);
    } else {
        append_prefix(value, output);
        output.extend([0, 1]);
    }
}

/// Appends the bytes with which exactly those encodings start whose values start with this string or binary value.
pub(crate) fn append_prefix(value: &Value, output: &mut Vec<u8>) {
    let bytes: &[u8] = match value {
        Value::String(text) => text.as_bytes(),
        Value::Binary(bytes) => bytes,
        _ => &[],
    };
    output.reserve(bytes.len() + 2);
    for &byte in bytes {
        output.push(byte);
        if byte == 0 {
            output.push(u8::MAX);
        }
    }
}

/// Refuses an item in which an index key has the wrong type, is empty or is too long.
///
/// `old` is the item to which an update was applied. The values that the update has not changed are not checked,
/// because they may be older than the index.
pub(crate) fn check_item(table: &TableDefinition, old: Option<&Item>, new: &Item) -> Result<(), Error> {
    let errors = table.indexes.iter().filter_map(|index| {
        let partition = check_half(index, &index.partition, PARTITION_BYTES_MAX, old, new);
        let error = partition.and_then(|()| check_half(index, &index.sort, SORT_BYTES_MAX, old, new)).err()?;
        Some((&index.name, error))
    });
    // AWS reports the index with the first name.
    errors.min_by_key(|(name, _)| *name).map_or(Ok(()), |(_, error)| Err(error))
}

fn check_half(
    index: &IndexDefinition,
    attributes: &[KeyAttribute],
    bytes_max: usize,
    old: Option<&Item>,
    new: &Item,
) -> Result<(), Error> {
    let index = &index.name;
    let mut last_changed = None;
    for KeyAttribute { name, kind } in attributes {
        let Some(value) = new.get(name).filter(|value| old.and_then(|old| old.get(name)) != Some(value)) else {
            continue;
        };
        if !has_type(value, *kind) {
            return Err(Error::invalid_parameter(format_args!(
                "Type mismatch for Index Key {name} Expected: {kind} Actual: {} IndexName: {index}",
                value.type_name()
            ))
            .into_key_mismatch());
        }
        if value.size() == 0 {
            let noun = if *kind == KeyType::S { "string" } else { "binary" };
            let rule = format!("The AttributeValue for a key attribute cannot contain an empty {noun} value.");
            let detail = match old {
                Some(_) => format!(
                    "The update expression attempted to update a secondary index key to a value that is not \
                     supported. {rule}"
                ),
                None => format!(
                    "A value specified for a secondary index key is not supported. {rule} IndexName: {index}, \
                     IndexKey: {name}"
                ),
            };
            return Err(Error::validation(format!("One or more parameter values are not valid. {detail}")));
        }
        last_changed = Some(name);
    }
    match last_changed.map(|name| (name, values(attributes, new).map(Value::size).sum::<usize>())) {
        Some((name, bytes)) if bytes > bytes_max => Err(Error::invalid_parameter(format_args!(
            "Size limit exceeded for Index Key {name} Actual Size: {bytes} bytes Max Size: {bytes_max} bytes \
             IndexName: {index}"
        ))),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::value::Number;
    use crate::value::tests::numbers;

    fn encode(bytes: &[u8], last: Number) -> Vec<u8> {
        let mut output = Vec::new();
        append_value(&Value::Binary(Bytes::copy_from_slice(bytes)), &mut output);
        append_value(&Value::Number(last), &mut output);
        output
    }

    fn binaries() -> impl Strategy<Value = Vec<u8>> {
        proptest::collection::vec(proptest::sample::select(vec![0, 1, 2, u8::MAX]), 1..4)
    }

    proptest! {
        #[test]
        fn keys_sort_like_their_values_and_none_starts_another(
            left in (binaries(), numbers()),
            right in (binaries(), numbers()),
        ) {
            let left_key = encode(&left.0, left.1);
            let right_key = encode(&right.0, right.1);
            prop_assert_eq!(left_key.cmp(&right_key), left.cmp(&right));
            prop_assert_eq!(left_key.starts_with(&right_key), left == right);
            let mut prefix = Vec::new();
            append_prefix(&Value::Binary(right.0.clone().into()), &mut prefix);
            prop_assert_eq!(left_key.starts_with(&prefix), left.0.starts_with(&right.0));
        }
    }
}
