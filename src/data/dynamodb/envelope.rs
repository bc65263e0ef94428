//! The stored form of an item.
//!
//! ```text
//! envelope = format definition_version sections image? entries? (intent | event steps?)? receipts?
//! entries  = count (index_id nonce)+
//! intent   = record_key attempt_id has_change (sections image? entries?)?
//! event    = id stream_id slot time cause sections old_image?
//! steps    = count (cause sections old_image?)+
//! receipts = time count digest* length answers has_link (revision time)?
//! ```
//!
//! `format` is the byte 1. Versions, counts, lengths, slots and times are LEB128, and IDs and nonces are big-endian.
//! The byte `sections` has one bit for each section that follows, in the order of the bits. A decoder refuses a format
//! or a section that it does not know, so a node never rewrites an envelope without a part that a newer node stored.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_protocol::types::WallTime;

use crate::value::Image;
use crate::value::stored::{JsonImage, Reader, write_integer, write_with_length};
use crate::{Error, ErrorKind, Receipts};

const FORMAT: u8 = 1;
const SECTION_IMAGE: u8 = 1;
const SECTION_ENTRIES: u8 = 2;
const SECTION_INTENT: u8 = 4;
const SECTION_EVENT: u8 = 8;
const SECTION_STEPS: u8 = 16;
const SECTION_EVENT_WITH_STEPS: u8 = SECTION_EVENT | SECTION_STEPS;
const SECTION_RECEIPTS: u8 = 32;
/// Maximum number of changes in an event. Their records share one slot of the log.
pub(crate) const EVENT_CHANGES_MAX: usize = 256;
/// Maximum number of entries that an envelope names: one for each index that a table can have.
const ENTRIES_MAX: u64 = 25;

/// The value of the register that holds an item. The default stands for an item that has no value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Envelope {
    /// The version of the table's definition under which the envelope was written.
    pub definition_version: u64,
    /// The item, unless the transaction of an [`Intent`] has committed.
    pub content: Content,
    /// The work that must be finished before the item can change again.
    pub pending: Option<Pending>,
    /// The answers to the latest writes, for their retries.
    pub receipts: Receipts,
}

/// An item with its index entries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Content {
    /// The whole item, or `None` if the item is absent.
    pub image: Option<Image>,
    /// The entry of `image` in each index. Each was written before this content.
    pub entries: Vec<EntryName>,
}

/// The name of an index entry. The rest of its address follows from the image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryName {
    /// The ID of the index.
    pub index: u128,
    /// A random number. Once an envelope has stopped naming it, none names it again.
    pub nonce: u64,
}

/// Unfinished work in an envelope, which any node can finish.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Pending {
    /// A transaction holds the item.
    Intent(Intent),
    /// The latest change may not be in the table's stream yet.
    Event(Event),
}

/// One attempt of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attempt {
    /// The key of the transaction's record.
    pub record: Bytes,
    /// A random number. A record with another one belongs to another attempt with the same token.
    pub id: u128,
}

/// The part of a transaction that concerns one item.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Intent {
    /// The attempt whose record decides whether `change` takes effect.
    pub attempt: Attempt,
    /// The new content, or `None` if the transaction only depends on the item.
    pub change: Option<Content>,
}

/// The changes of one compare-and-set, for the table's stream. The last new image is that of the envelope.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// A random number, by which a publisher finds the event in the log.
    pub id: u128,
    /// The ID of the stream.
    pub stream: u128,
    /// A slot that the log had reached before the change. The event is in no earlier one.
    pub slot: u64,
    /// The time of the change, by the clock of its writer.
    pub time: WallTime,
    /// The origin of the first change.
    pub cause: Cause,
    /// The item before the first change.
    pub old_image: Option<Image>,
    /// The changes after the first.
    pub steps: Vec<Step>,
}

/// One of the changes of an [`Event`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// The origin of the change.
    pub cause: Cause,
    /// The item before the change, which is the result of the previous one.
    pub old_image: Option<Image>,
}

/// The origin of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// A request.
    User = 0,
    /// The sweeper, because the item's TTL had passed.
    Ttl = 1,
}

impl Envelope {
    /// Creates an envelope that has only an image.
    #[must_use]
    pub fn of_image(definition_version: u64, image: impl Into<Image>) -> Self {
        let content = Content { image: Some(image.into()), entries: Vec::new() };
        Self { definition_version, content, ..Self::default() }
    }

    /// Returns the image, whatever the outcome of an intent.
    #[must_use]
    pub fn into_image(self) -> Option<Image> {
        self.content.image
    }

    /// Returns whether the envelope holds nothing, so that its register can be deleted.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.is_vacant() && self.receipts.is_empty()
    }

    /// Returns whether the envelope holds nothing but possibly receipts.
    pub(crate) const fn is_vacant(&self) -> bool {
        self.content.image.is_none() && self.pending.is_none()
    }

    /// Returns whether the envelope has pending work, or is a tombstone but for receipts that must be archived.
    pub(crate) fn is_transient(&self) -> bool {
        self.pending.is_some() || self.is_vacant() && !self.receipts.is_empty()
    }

    /// Returns the stored form.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let pending_bytes = match &self.pending {
            None => 0,
            Some(Pending::Intent(intent)) => 64 + intent.change.as_ref().map_or(0, Content::bytes),
            Some(Pending::Event(event)) => 64 + event.old_image.as_ref().map_or(0, |image| image.stored().len()),
        };
        let mut output = Vec::with_capacity(48 + self.content.bytes() + pending_bytes + self.receipts.bytes());
        output.push(FORMAT);
        write_integer(self.definition_version, &mut output);
        let receipts_section = if self.receipts == Receipts::default() { 0 } else { SECTION_RECEIPTS };
        match &self.pending {
            None => self.content.write(receipts_section, &mut output),
            Some(Pending::Intent(intent)) => {
                self.content.write(SECTION_INTENT | receipts_section, &mut output);
                intent.write(&mut output);
            }
            Some(Pending::Event(event)) => {
                let sections = if event.steps.is_empty() { SECTION_EVENT } else { SECTION_EVENT_WITH_STEPS };
                self.content.write(sections | receipts_section, &mut output);
                event.write(&mut output);
            }
        }
        if receipts_section != 0 {
            self.receipts.write(&mut output);
        }
        output.into()
    }

    /// Decodes and validates untrusted bytes. Fails with `InternalServerError`.
    pub fn decode(bytes: &Bytes) -> Result<Self, Error> {
        Self::read(&mut Reader::new(bytes)).ok_or_else(|| {
            let message = "cannot decode a stored item: it is corrupt, or was written by a newer release";
            Error::new(ErrorKind::InternalServerError, message)
        })
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        if reader.byte()? != FORMAT {
            return None;
        }
        let definition_version = reader.integer()?;
        let (content, other_sections) = Content::read(reader)?;
        let pending = match other_sections & !SECTION_RECEIPTS {
            0 => None,
            SECTION_INTENT => Some(Pending::Intent(Intent::read(reader)?)),
            SECTION_EVENT => Some(Pending::Event(Event::read(reader)?)),
            SECTION_EVENT_WITH_STEPS => Some(Pending::Event(Event::read_with_steps(reader)?)),
            _ => return None,
        };
        let receipts = read_receipts(reader, other_sections)?;
        reader.is_at_end().then_some(Self { definition_version, content, pending, receipts })
    }

    /// Returns the attempt of a valid envelope whose intent has a change. An envelope without an intent is not decoded.
    pub(crate) fn decode_attempt(bytes: &Bytes) -> Option<Attempt> {
        let mut header = Reader::new(bytes);
        header.byte()?;
        header.integer()?;
        if header.byte()? & SECTION_INTENT == 0 {
            return None;
        }
        match Self::read(&mut Reader::new(bytes))?.pending {
            Some(Pending::Intent(Intent { attempt, change: Some(_) })) => Some(attempt),
            _ => None,
        }
    }

    /// Returns the definition version and the image of a valid envelope that has an image and no pending work.
    pub(crate) fn decode_to_json(bytes: &Bytes, key_names: &BTreeSet<String>) -> Option<(u64, JsonImage)> {
        let reader = &mut Reader::new(bytes);
        let format = reader.byte()?;
        let definition_version = reader.integer()?;
        let sections = reader.byte()?;
        if format != FORMAT || sections & !(SECTION_ENTRIES | SECTION_RECEIPTS) != SECTION_IMAGE {
            return None;
        }
        let image = reader.json_image(key_names)?;
        read_entries(reader, sections)?;
        read_receipts(reader, sections)?;
        reader.is_at_end().then_some((definition_version, image))
    }
}

fn read_receipts(reader: &mut Reader<'_>, sections: u8) -> Option<Receipts> {
    match sections & SECTION_RECEIPTS {
        0 => Some(Receipts::default()),
        _ => Receipts::read(reader).filter(|receipts| *receipts != Receipts::default()),
    }
}

fn read_entries(reader: &mut Reader<'_>, sections: u8) -> Option<Vec<EntryName>> {
    let mut entries = Vec::new();
    if sections & SECTION_ENTRIES != 0 {
        let has_image = sections & SECTION_IMAGE != 0;
        for _ in 0..reader.integer().filter(|count| has_image && (1..=ENTRIES_MAX).contains(count))? {
            let index = u128::from_be_bytes(reader.array()?);
            entries.push(EntryName { index, nonce: u64::from_be_bytes(reader.array()?) });
        }
    }
    Some(entries)
}

impl Content {
    /// Returns the approximate stored size.
    fn bytes(&self) -> usize {
        self.image.as_ref().map_or(0, |image| image.stored().len()) + size_of_val(self.entries.as_slice())
    }

    fn write(&self, other_sections: u8, output: &mut Vec<u8>) {
        let image_section = if self.image.is_some() { SECTION_IMAGE } else { 0 };
        let entries_section = if self.entries.is_empty() { 0 } else { SECTION_ENTRIES };
        output.push(image_section | entries_section | other_sections);
        if let Some(image) = &self.image {
            output.extend_from_slice(image.stored());
        }
        if !self.entries.is_empty() {
            write_integer(self.entries.len() as u64, output);
        }
        for entry in &self.entries {
            output.extend(entry.index.to_be_bytes());
            output.extend(entry.nonce.to_be_bytes());
        }
    }

    /// Returns the content, and the bits of the sections that follow it.
    fn read(reader: &mut Reader<'_>) -> Option<(Self, u8)> {
        let sections = reader.byte()?;
        let image = if sections & SECTION_IMAGE == 0 { None } else { Some(Image::read(reader)?) };
        let entries = read_entries(reader, sections)?;
        Some((Self { image, entries }, sections & !(SECTION_IMAGE | SECTION_ENTRIES)))
    }

    /// Reads a content that no other section follows.
    fn read_alone(reader: &mut Reader<'_>) -> Option<Self> {
        Self::read(reader).and_then(|(content, other_sections)| (other_sections == 0).then_some(content))
    }
}

impl Intent {
    fn write(&self, output: &mut Vec<u8>) {
        write_with_length(&self.attempt.record, output);
        output.extend(self.attempt.id.to_be_bytes());
        output.push(self.change.is_some().into());
        if let Some(change) = &self.change {
            change.write(0, output);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let record = reader.sized_bytes()?;
        let attempt = Attempt { record, id: u128::from_be_bytes(reader.array()?) };
        let change = match reader.byte()? {
            0 => None,
            1 => Some(Content::read_alone(reader)?),
            _ => return None,
        };
        Some(Self { attempt, change })
    }
}

impl Event {
    /// Returns an event of its own for each change. Their IDs are consecutive.
    pub(crate) fn split(&self) -> Vec<Self> {
        let first = Step { cause: self.cause, old_image: self.old_image.clone() };
        let event = |(Step { cause, old_image }, offset): (Step, u128)| Self {
            id: self.id.wrapping_add(offset),
            cause,
            old_image,
            steps: Vec::new(),
            ..*self
        };
        std::iter::once(first).chain(self.steps.iter().cloned()).zip(0..).map(event).collect()
    }

    fn write(&self, output: &mut Vec<u8>) {
        output.extend(self.id.to_be_bytes());
        output.extend(self.stream.to_be_bytes());
        write_integer(self.slot, output);
        write_integer(self.time.as_millis(), output);
        Step { cause: self.cause, old_image: self.old_image.clone() }.write(output);
        if !self.steps.is_empty() {
            write_integer(self.steps.len() as u64, output);
        }
        for step in &self.steps {
            step.write(output);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let id = u128::from_be_bytes(reader.array()?);
        let stream = u128::from_be_bytes(reader.array()?);
        let slot = reader.integer()?;
        let time = WallTime::from_millis(reader.integer()?);
        let Step { cause, old_image } = Step::read(reader)?;
        Some(Self { id, stream, slot, time, cause, old_image, steps: Vec::new() })
    }

    fn read_with_steps(reader: &mut Reader<'_>) -> Option<Self> {
        let event = Self::read(reader)?;
        let count = reader.integer().filter(|count| (1..EVENT_CHANGES_MAX as u64).contains(count))?;
        Some(Self { steps: (0..count).map(|_| Step::read(reader)).collect::<Option<_>>()?, ..event })
    }
}

impl Step {
    fn write(&self, output: &mut Vec<u8>) {
        output.push(self.cause as u8);
        Content { image: self.old_image.clone(), entries: Vec::new() }.write(0, output);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let cause = *[Cause::User, Cause::Ttl].get(usize::from(reader.byte()?))?;
        let old_image = Content::read_alone(reader).filter(|old| old.entries.is_empty())?.image;
        Some(Self { cause, old_image })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::{Item, Value};

    /// The stored form of the image in [`examples`].
    const IMAGE: &[u8] = b"\x01\x01v\x00";
    /// The stored form of [`Receipts::example`].
    const RECEIPTS: &[u8] = b"\x07\x01\0\0\0\0\0\0\0\x05\x02\x01\x02\x01\0\0\0\0\0\0\0\x09\x06";

    /// Returns an envelope with each kind of section, and its stored form.
    fn examples() -> [(Envelope, Vec<u8>); 6] {
        let image = Some(Image::from(Item::from([("v".to_owned(), Value::Null)])));
        let content = Content { image: image.clone(), entries: vec![EntryName { index: 7, nonce: 8 }] };
        let listed = [IMAGE, &[1], &7_u128.to_be_bytes(), &8_u64.to_be_bytes()].concat();
        let intent = |change| Pending::Intent(Intent { attempt: Attempt { record: "key".into(), id: 5 }, change });
        let attempt = [&b"\x03key"[..], &5_u128.to_be_bytes()].concat();
        let time = WallTime::from_millis(300);
        let event = |steps| {
            Pending::Event(Event {
                id: 5,
                stream: 6,
                slot: 9,
                time,
                cause: Cause::Ttl,
                old_image: image.clone(),
                steps,
            })
        };
        let steps = vec![Step { cause: Cause::User, old_image: None }];
        let ids = [5_u128.to_be_bytes(), 6_u128.to_be_bytes()].concat();
        let first = [&ids[..], b"\x09\xac\x02\x01\x01", IMAGE].concat();
        [
            (content.clone(), None, [&[3][..], &listed].concat()),
            (content.clone(), Some(intent(None)), [&[7][..], &listed, &attempt, &[0]].concat()),
            (Content::default(), Some(intent(Some(content))), [&[4][..], &attempt, &[1, 3], &listed].concat()),
            (Content::default(), Some(event(Vec::new())), [&[8][..], &first].concat()),
            (Content::default(), Some(event(steps)), [&[24][..], &first, &[1, 0, 0]].concat()),
            (Content::default(), None, [&[32][..], RECEIPTS].concat()),
        ]
        .map(|(content, pending, rest)| {
            let receipts = if rest.ends_with(RECEIPTS) { Receipts::example() } else { Receipts::default() };
            (Envelope { definition_version: 2, content, pending, receipts }, [vec![1, 2], rest].concat())
        })
    }

    #[test]
    fn entries_intents_and_events_keep_their_format() {
        for (envelope, stored) in examples() {
            assert_eq!(envelope.encode(), stored);
            assert_eq!(Envelope::decode(&stored.into()), Ok(envelope));
        }
    }

    #[test]
    fn every_truncation_is_refused_and_every_changed_byte_is_refused_or_canonical() {
        for (_, stored) in examples() {
            for place in 0..stored.len() {
                assert!(Envelope::decode(&Bytes::copy_from_slice(&stored[..place])).is_err());
                for byte in 0..=u8::MAX {
                    let changed = Bytes::from([&stored[..place], &[byte], &stored[place + 1..]].concat());
                    assert!(Envelope::decode(&changed).ok().is_none_or(|decoded| decoded.encode() == changed));
                }
            }
        }
    }

    #[test]
    fn entries_need_an_image_and_are_limited_to_one_for_each_index() {
        for (image, count, is_valid) in [(IMAGE, 25, true), (IMAGE, 26, false), (IMAGE, 0, false), (&[][..], 1, false)]
        {
            let sections = SECTION_ENTRIES | u8::from(!image.is_empty());
            let stored = [&[1, 2, sections][..], image, &[count], &vec![0; 24 * usize::from(count)]].concat();
            assert_eq!(Envelope::decode(&stored.into()).is_ok(), is_valid, "{count}");
        }
    }
}
