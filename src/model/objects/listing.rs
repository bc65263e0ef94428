//! Listing the objects of a bucket, in the order of their names.
//!
//! Names with a delimiter behind the prefix are shown as one: `photos/` for `photos/1.jpg` and `photos/2.jpg`. The
//! listing goes on behind all names of such a group, so a group costs one item, however many objects it has.

use bytes::Bytes;
use quorate_protocol::types::Address;
use quorate_protocol::wire::{RANGE_ITEMS_MAX, RangeRequest};

use super::error::ObjectError;
use super::manifest::Manifest;
use super::names::BucketName;
use super::read::Info;
use super::store::{Failed, Objects, behind, misplaced, newest};
use super::upload::{FIRST_NAME, OBJECTS};
use crate::item_store::Items;

/// What is asked of a bucket.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ObjectSelection {
    /// Only names that begin with this.
    pub prefix: String,
    /// Names that have this behind the prefix are shown as one; empty for none.
    pub delimiter: String,
    /// Where to begin: [`Listing::next`] of the page before, or [`ObjectSelection::behind`] a name.
    pub from: Bytes,
    /// At most so many names and groups.
    pub limit: usize,
}

/// A page of a bucket.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Listing {
    /// Objects, by name.
    pub objects: Vec<Info>,
    /// Groups of objects: what their names have in common, the delimiter included.
    pub groups: Vec<String>,
    /// Where the next page begins; none when there is nothing behind this one.
    pub next: Option<Bytes>,
}

impl ObjectSelection {
    /// Where the names behind this one begin; behind all of its group when it is what a group is shown as.
    #[must_use]
    pub fn behind(&self, name: &str) -> Bytes {
        match self.group_of(name) {
            Some(group) if group == name => end_of(group),
            _ => behind(name.as_bytes()),
        }
    }

    /// The group that a name is shown in.
    fn group_of<'a>(&self, name: &'a str) -> Option<&'a str> {
        let rest = name.strip_prefix(&self.prefix).filter(|_| !self.delimiter.is_empty())?;
        let end = rest.find(&self.delimiter)? + self.delimiter.len();
        name.get(..self.prefix.len() + end)
    }
}

/// Behind all names that begin with this. No text ends with the highest byte.
fn end_of(prefix: &str) -> Bytes {
    let mut end = prefix.as_bytes().to_vec();
    if let Some(last) = end.last_mut() {
        *last = last.saturating_add(1);
    }
    end.into()
}

impl<I: Items> Objects<I> {
    /// A page of a bucket's objects.
    pub async fn list(&self, bucket: &BucketName, selection: &ObjectSelection) -> Result<Listing, Failed<I>> {
        self.find_bucket(bucket).await?;
        let begin = selection.from.as_ref().max(selection.prefix.as_bytes()).max(FIRST_NAME);
        let until = if selection.prefix.is_empty() { Bytes::new() } else { end_of(&selection.prefix) };
        let (mut page, mut next) = (Listing::default(), Some(Bytes::copy_from_slice(begin)));
        let full = |page: &Listing| page.objects.len() + page.groups.len() >= selection.limit;
        while let Some(from) = next.take() {
            if !until.is_empty() && from >= until {
                break;
            }
            if full(&page) {
                page.next = Some(from);
                break;
            }
            let wanted = selection.limit - page.objects.len() - page.groups.len();
            // With groups most of what is read may be passed over.
            let limit = if selection.delimiter.is_empty() { wanted } else { wanted.min(GROUPED) };
            // A name at its longest has nothing directly behind it but by its last byte.
            let Some(first) = address(bucket, &from) else { return Err(misplaced(OBJECT)) };
            let range = RangeRequest {
                until: until.clone(),
                limit: u16::try_from(limit).unwrap_or(RANGE_ITEMS_MAX).clamp(1, RANGE_ITEMS_MAX),
                ..RangeRequest::from(first)
            };
            let (items, rest) = self.page(range).await?;
            next = rest;
            for (sort, found) in items {
                if full(&page) {
                    next = Some(sort);
                    break;
                }
                let (Ok(name), Some(version)) = (std::str::from_utf8(&sort), newest(&found.versions)) else {
                    return Err(ObjectError::Record(super::record::FormatError::Senseless { what: OBJECT }));
                };
                if let Some(group) = selection.group_of(name) {
                    page.groups.push(group.to_owned());
                    next = Some(end_of(group));
                    break;
                }
                page.objects.push(Info::of(&name, Manifest::decode(&version.value)?, version.hlc.wall()));
            }
        }
        Ok(page)
    }
}

/// Items that are read at once where groups are passed over.
const GROUPED: usize = 100;
const OBJECT: &str = "name of an object";

/// The first item from a sort key on; one that is too long for an item is cut, and then raised.
fn address(bucket: &BucketName, from: &Bytes) -> Option<Address> {
    use quorate_protocol::types::limits::SORT_KEY_BYTES_MAX;
    let from = match from.get(..SORT_KEY_BYTES_MAX) {
        Some(cut) if from.len() > SORT_KEY_BYTES_MAX => {
            let mut cut = cut.to_vec();
            let last = cut.last_mut()?;
            *last = last.saturating_add(1);
            cut.into()
        }
        _ => from.clone(),
    };
    Address::new(OBJECTS.into(), bucket.to_key(), from).ok()
}
