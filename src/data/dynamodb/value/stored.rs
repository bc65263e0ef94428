//! The stored form of an image, which is part of an [`Envelope`](crate::envelope::Envelope).
//!
//! ```text
//! image   = count entry*
//! entry   = length name value
//! value   = header payload        the header is the integer `n << 4 | type`
//!
//! type               n            payload
//! null, false, true  0            nothing
//! number             0            the number, as in a key
//! string, binary     length       the bytes
//! list               count        value*
//! map                count        entry*
//! sets               count        (length bytes)* or number*
//! ```
//!
//! Integers are LEB128. Entries and the elements of sets are in ascending order. The decoder accepts nothing but what
//! the encoder writes, so equal items have equal bytes. An image takes at most about twice its size by AWS's formula.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::json::write_json_text;
use super::{CONTAINER_BYTES, DEPTH_MAX, ELEMENT_BYTES, ITEM_BYTES_MAX, Item, NAME_BYTES_MAX, Number, Value};

const TYPE_BITS: u32 = 4;

const NULL: u64 = 0;
const FALSE: u64 = 1;
const TRUE: u64 = 2;
const NUMBER: u64 = 3;
const STRING: u64 = 4;
const BINARY: u64 = 5;
const LIST: u64 = 6;
const MAP: u64 = 7;
const STRING_SET: u64 = 8;
const NUMBER_SET: u64 = 9;
const BINARY_SET: u64 = 10;

/// Appends an integer.
pub(crate) fn write_integer(mut integer: u64, output: &mut impl Extend<u8>) {
    while integer >= 0x80 {
        output.extend([integer.to_le_bytes()[0] | 0x80]);
        integer >>= 7;
    }
    output.extend([integer.to_le_bytes()[0]]);
}

/// Appends an image.
pub(crate) fn write_image(item: &Item, output: &mut Vec<u8>) {
    write_integer(item.len() as u64, output);
    write_entries(item, output);
}

pub(super) fn write_entries<'a>(map: impl IntoIterator<Item = (&'a String, &'a Value)>, output: &mut Vec<u8>) {
    for (name, value) in map {
        write_with_length(name.as_bytes(), output);
        write_value(value, output);
    }
}

/// Appends a length and that many bytes.
pub(crate) fn write_with_length(bytes: &[u8], output: &mut Vec<u8>) {
    write_integer(bytes.len() as u64, output);
    output.extend_from_slice(bytes);
}

fn write_value(value: &Value, output: &mut Vec<u8>) {
    let (kind, count) = match value {
        Value::Null => (NULL, 0),
        Value::Bool(false) => (FALSE, 0),
        Value::Bool(true) => (TRUE, 0),
        Value::Number(_) => (NUMBER, 0),
        Value::String(text) => (STRING, text.len()),
        Value::Binary(bytes) => (BINARY, bytes.len()),
        Value::List(list) => (LIST, list.len()),
        Value::Map(map) => (MAP, map.len()),
        Value::StringSet(set) => (STRING_SET, set.len()),
        Value::NumberSet(set) => (NUMBER_SET, set.len()),
        Value::BinarySet(set) => (BINARY_SET, set.len()),
    };
    write_integer((count as u64) << TYPE_BITS | kind, output);
    match value {
        Value::Null | Value::Bool(_) => {}
        Value::Number(number) => number.encode(output),
        Value::String(text) => output.extend_from_slice(text.as_bytes()),
        Value::Binary(bytes) => output.extend_from_slice(bytes),
        Value::List(list) => list.iter().for_each(|element| write_value(element, output)),
        Value::Map(map) => write_entries(map, output),
        Value::StringSet(set) => set.iter().for_each(|text| write_with_length(text.as_bytes(), output)),
        Value::NumberSet(set) => set.iter().for_each(|number| number.encode(output)),
        Value::BinarySet(set) => set.iter().for_each(|bytes| write_with_length(bytes, output)),
    }
}

/// An image in the form in which a page returns it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct JsonImage {
    pub(crate) json: Vec<u8>,
    /// The stored form of the image that has only the attributes of the key.
    pub(crate) key: Vec<u8>,
    /// The size by AWS's formula.
    pub(crate) bytes: usize,
}

/// A decoder of untrusted bytes. Its methods return `None` if the bytes are invalid or exceed a limit of an item.
pub(crate) struct Reader<'a> {
    /// The whole input, which binary values share.
    source: &'a Bytes,
    rest: &'a [u8],
    /// The size that the current image may still add, by AWS's formula.
    size_left: usize,
    /// The name of the latest top-level attribute of the current image.
    previous_name: Option<&'a str>,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(source: &'a Bytes) -> Self {
        Self { source, rest: source, size_left: 0, previous_name: None }
    }

    pub(crate) fn is_at_end(&self) -> bool {
        self.rest.is_empty()
    }

    pub(crate) fn into_rest(self) -> Bytes {
        self.source.slice_ref(self.rest)
    }

    pub(crate) fn byte(&mut self) -> Option<u8> {
        self.rest.split_off_first().copied()
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.rest.split_off(..N)?.try_into().ok()
    }

    /// Reads a length and that many bytes.
    pub(crate) fn sized_bytes(&mut self) -> Option<Bytes> {
        let length = usize::try_from(self.integer()?).ok()?;
        self.rest.split_off(..length).map(|bytes| self.source.slice_ref(bytes))
    }

    pub(crate) fn integer(&mut self) -> Option<u64> {
        let mut integer = 0;
        for shift in (0..u64::BITS).step_by(7) {
            let byte = self.byte()?;
            integer |= u64::from(byte & 0x7f).checked_mul(1 << shift)?;
            if byte < 0x80 {
                return (byte != 0 || shift == 0).then_some(integer);
            }
        }
        None
    }

    /// Returns the number of attributes of the next image.
    pub(super) fn start_image(&mut self) -> Option<usize> {
        self.size_left = ITEM_BYTES_MAX;
        self.previous_name = None;
        self.length()
    }

    pub(crate) fn image(&mut self) -> Option<Item> {
        let count = self.start_image()?;
        self.entries(count, DEPTH_MAX)
    }

    /// Validates an image as [`Self::image`] does. Returns its bytes, and its size by AWS's formula.
    pub(super) fn skip_image(&mut self) -> Option<(Bytes, usize)> {
        let start = self.rest;
        for _ in 0..self.start_image()? {
            self.skip_entry()?;
        }
        Some((self.source.slice_ref(self.read_since(start)), ITEM_BYTES_MAX - self.size_left))
    }

    /// Validates the next attribute of an image. Returns its name, and the bytes of its name and value.
    pub(super) fn skip_entry(&mut self) -> Option<(&'a str, &'a [u8])> {
        let start = self.rest;
        let name = self.attribute_name()?;
        self.skip_value(DEPTH_MAX)?;
        Some((name, self.read_since(start)))
    }

    /// Like [`Self::image`], but builds only the wanted attributes.
    pub(super) fn attributes(&mut self, is_wanted: impl Fn(&str) -> bool) -> Option<Item> {
        let mut item = Item::new();
        for _ in 0..self.start_image()? {
            let name = self.attribute_name()?;
            if is_wanted(name) {
                item.insert(name.to_owned(), self.value(DEPTH_MAX)?);
            } else {
                self.skip_value(DEPTH_MAX)?;
            }
        }
        Some(item)
    }

    /// Like [`Self::image`], but appends the image to `json`. Calls `visit` with what [`Self::skip_entry`] returns.
    pub(super) fn write_json(&mut self, json: &mut Vec<u8>, mut visit: impl FnMut(&str, &[u8])) -> Option<()> {
        json.reserve(self.rest.len() + self.rest.len() / 4);
        json.push(b'{');
        for index in 0..self.start_image()? {
            let start = self.rest;
            let name = self.attribute_name()?;
            json.extend((index > 0).then_some(b','));
            write_json_text(name, json);
            json.push(b':');
            self.json_value(json)?;
            visit(name, self.read_since(start));
        }
        json.push(b'}');
        Some(())
    }

    /// Converts an image for a page, in one pass. Fails if it lacks a key attribute.
    pub(crate) fn json_image(&mut self, key_names: &BTreeSet<String>) -> Option<JsonImage> {
        let mut json = Vec::new();
        let mut key = Vec::with_capacity(64);
        write_integer(key_names.len() as u64, &mut key);
        let mut key_names = key_names.iter().peekable();
        self.write_json(&mut json, |name, entry| {
            if key_names.next_if(|key_name| *key_name == name).is_some() {
                key.extend_from_slice(entry);
            }
        })?;
        key_names.peek().is_none().then(|| JsonImage { json, key, bytes: ITEM_BYTES_MAX - self.size_left })
    }

    /// Returns the bytes that were read since `start` was the rest of the input.
    fn read_since(&self, start: &'a [u8]) -> &'a [u8] {
        &start[..start.len() - self.rest.len()]
    }

    fn attribute_name(&mut self) -> Option<&'a str> {
        let mut previous = self.previous_name;
        self.previous_name = Some(self.name(&mut previous)?);
        self.previous_name
    }

    /// Validates a value as [`Self::value`] does. Only a set allocates.
    fn skip_value(&mut self, levels_left: usize) -> Option<()> {
        let start = self.rest;
        let inner_levels = levels_left.checked_sub(1)?;
        let header = self.integer()?;
        let count = usize::try_from(header >> TYPE_BITS).ok()?;
        match header % (1 << TYPE_BITS) {
            STRING => self.text(count).and_then(|_| self.charge(count)),
            kind @ (LIST | MAP) => {
                self.charge(count.checked_mul(ELEMENT_BYTES)?.checked_add(CONTAINER_BYTES)?)?;
                let mut previous = None;
                for _ in 0..count {
                    if kind == MAP {
                        self.name(&mut previous)?;
                    }
                    self.skip_value(inner_levels)?;
                }
                Some(())
            }
            _ => {
                self.rest = start;
                self.value(levels_left).map(drop)
            }
        }
    }

    fn json_value(&mut self, json: &mut Vec<u8>) -> Option<()> {
        if u64::from(*self.rest.first()?) % (1 << TYPE_BITS) != STRING {
            return serde_json::to_writer(json, &self.value(DEPTH_MAX)?).ok();
        }
        let length = usize::try_from(self.integer()? >> TYPE_BITS).ok()?;
        json.extend_from_slice(br#"{"S":"#);
        write_json_text(self.text(length)?, json);
        json.push(b'}');
        self.charge(length)
    }

    fn length(&mut self) -> Option<usize> {
        self.integer()?.try_into().ok()
    }

    fn charge(&mut self, size: usize) -> Option<()> {
        self.size_left = self.size_left.checked_sub(size)?;
        Some(())
    }

    fn binary(&mut self, length: usize) -> Option<Bytes> {
        self.rest.split_off(..length).map(|bytes| self.source.slice_ref(bytes))
    }

    fn text(&mut self, length: usize) -> Option<&'a str> {
        str::from_utf8(self.rest.split_off(..length)?).ok()
    }

    /// Reads the name of an entry, which must follow `previous` and replaces it.
    fn name(&mut self, previous: &mut Option<&'a str>) -> Option<&'a str> {
        let name = self.length().and_then(|length| self.text(length))?;
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) || previous.replace(name) >= Some(name) {
            return None;
        }
        self.charge(name.len())?;
        Some(name)
    }

    fn entries(&mut self, count: usize, levels_left: usize) -> Option<Item> {
        let mut map = Item::new();
        let mut previous = None;
        for _ in 0..count {
            let name = self.name(&mut previous)?;
            map.insert(name.to_owned(), self.value(levels_left)?);
        }
        Some(map)
    }

    fn set<T: Ord>(&mut self, count: usize, element: fn(&mut Self) -> Option<T>) -> Option<BTreeSet<T>> {
        // At most one element is empty.
        if count == 0 || count > self.size_left + 1 {
            return None;
        }
        let elements = (0..count).map(|_| element(self)).collect::<Option<Vec<T>>>()?;
        elements.is_sorted_by(|left, right| left < right).then(|| elements.into_iter().collect())
    }

    fn value(&mut self, levels_left: usize) -> Option<Value> {
        let levels_left = levels_left.checked_sub(1)?;
        let header = self.integer()?;
        let count = usize::try_from(header >> TYPE_BITS).ok()?;
        let value = match (header % (1 << TYPE_BITS), count) {
            (NULL, 0) => Value::Null,
            (FALSE, 0) => Value::Bool(false),
            (TRUE, 0) => Value::Bool(true),
            (NUMBER, 0) => Value::Number(Number::decode(&mut self.rest)?),
            (STRING, _) => Value::String(self.text(count)?.to_owned()),
            (BINARY, _) => Value::Binary(self.binary(count)?),
            (LIST, _) => {
                // The charge bounds the allocation.
                self.charge(count.checked_mul(ELEMENT_BYTES)?)?;
                let mut list = Vec::with_capacity(count);
                for _ in 0..count {
                    list.push(self.value(levels_left)?);
                }
                Value::List(list)
            }
            (MAP, _) => {
                self.charge(count.checked_mul(ELEMENT_BYTES)?)?;
                Value::Map(self.entries(count, levels_left)?)
            }
            (STRING_SET, _) => Value::StringSet(
                self.set(count, |reader| reader.length().and_then(|length| reader.text(length)).map(str::to_owned))?,
            ),
            (NUMBER_SET, _) => Value::NumberSet(self.set(count, |reader| Number::decode(&mut reader.rest))?),
            (BINARY_SET, _) => {
                Value::BinarySet(self.set(count, |reader| reader.length().and_then(|length| reader.binary(length)))?)
            }
            _ => return None,
        };
        self.charge(value.own_size())?;
        Some(value)
    }
}
