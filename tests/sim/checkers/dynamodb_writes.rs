//! The writes to a table with indexes, a stream or a TTL, and the checks of what reads of it show.
//!
//! Every put stores a value that no other put has, so an image identifies its write. A read is compared with the states
//! that the item can have had during the read. That needs no search, so these histories can be long.

use std::collections::BTreeMap;

use super::dynamodb::Period;
use crate::event::MS;
use crate::node::WALL_START_MS;

/// The attributes of an item, apart from its primary key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Image {
    pub(crate) value: u64,
    /// The partition key and the sort key in every index.
    pub(crate) index_key: Option<(u64, u64)>,
    /// The TTL attribute, in seconds since the Unix epoch.
    pub(crate) expires_at: Option<u64>,
}

/// The items of a table or an index, by number.
pub(crate) type Contents = BTreeMap<usize, Image>;

/// The result of a write, as the clients know it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Unknown,
    /// The write has succeeded, or a repetition of it has found its value.
    Acknowledged,
    Refused,
}

/// One put or delete of one item.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Write {
    pub(crate) period: Period,
    /// The new image, or `None` for a delete.
    pub(crate) image: Option<Image>,
    /// The value that a delete has removed, if its response shows one.
    pub(crate) removed: Option<u64>,
    pub(crate) outcome: Outcome,
}

impl Write {
    /// Returns whether the item cannot have the image of `earlier` once this write has ended.
    fn supersedes(&self, earlier: &Self) -> bool {
        // A delete that finds no item does not keep a put with an unknown outcome from taking effect later.
        let is_final = earlier.outcome == Outcome::Acknowledged || self.image.is_some() || self.removed.is_some();
        self.outcome == Outcome::Acknowledged && earlier.period.precedes(self.period) && is_final
    }
}

/// The writes to one table, whose items are absent at first.
#[derive(Debug, Default)]
pub(crate) struct WriteHistory {
    /// The writes to each item, in the order in which they began.
    pub(crate) items: Vec<Vec<Write>>,
    /// The pairs of writes that share a transaction, each as its item and its index among the writes of that item.
    pub(crate) transactions: Vec<[(usize, usize); 2]>,
    /// The most by which a clock that the cluster trusts can be wrong.
    pub(crate) clock_error: u64,
}

impl WriteHistory {
    /// Returns whether the TTL of `image` can have passed at `time`.
    pub(crate) fn may_expire(&self, image: &Image, time: u64) -> bool {
        let latest_ms = WALL_START_MS.cast_unsigned() + (time + self.clock_error) / MS;
        image.expires_at.is_some_and(|seconds| seconds * 1_000 <= latest_ms)
    }

    /// Returns the put of `image`, unless there is none or it was refused.
    pub(crate) fn put_of(&self, item: usize, image: &Image) -> Option<&Write> {
        self.items.get(item)?.iter().find(|write| write.image == Some(*image) && write.outcome != Outcome::Refused)
    }

    /// Returns the states that an item can have had during `read`.
    fn states(&self, item: usize, read: Period) -> Vec<Option<Image>> {
        let writes = self.items.get(item).map_or(&[][..], Vec::as_slice);
        let ended = || writes.iter().rev().filter(|write| write.period.precedes(read));
        let is_live = |write: &&Write| {
            write.outcome != Outcome::Refused
                && !read.precedes(write.period)
                && !ended().any(|later| later.supersedes(write))
        };
        let mut states: Vec<_> = writes.iter().filter(is_live).map(|write| write.image).collect();
        let is_written = ended().any(|write| write.outcome == Outcome::Acknowledged);
        if !is_written || states.iter().flatten().any(|image| self.may_expire(image, read.ended)) {
            states.push(None);
        }
        states
    }

    /// Checks that an item can have had the state `shown` during `read`.
    pub(crate) fn check_read(&self, read: Period, item: usize, shown: Option<Image>) -> Result<(), String> {
        let states = self.states(item, read);
        match states.contains(&shown) {
            true => Ok(()),
            false => Err(format!("item {item} is shown as {shown:?} in {read:?}, but is one of {states:?}")),
        }
    }

    /// Checks that a page has each item that is within it throughout, and no later item of a transaction without an
    /// earlier one. `place` returns the partition and the sort key of an image that is certain to be within the page.
    pub(crate) fn check_page(
        &self,
        page: Period,
        place: impl Fn(usize, &Image) -> Option<(u64, u64)>,
        shown: &[(usize, Image)],
    ) -> Result<(), String> {
        let count = |item| shown.iter().filter(|(shown, _)| *shown == item).count();
        for item in 0..self.items.len() {
            let states = self.states(item, page);
            let must_show = states.iter().all(|state| state.is_some_and(|image| place(item, &image).is_some()));
            if count(item) > 1 || must_show && count(item) == 0 {
                return Err(format!("item {item} is one of {states:?} during {page:?}, but the page is {shown:?}"));
            }
        }
        let put = |(item, index): (usize, usize)| self.items[item][index].image.map(|image| (item, image));
        for [first, second] in self.transactions.iter().flat_map(|[left, right]| [[*left, *right], [*right, *left]]) {
            let (Some(earlier), Some(later)) = (put(first), put(second)) else { continue };
            let places = place(earlier.0, &earlier.1).zip(place(later.0, &later.1));
            let is_ordered = places.is_some_and(|(left, right)| left.0 == right.0 && left.1 < right.1);
            if !is_ordered || !shown.contains(&later) || count(earlier.0) > 0 {
                continue;
            }
            let writes = &self.items[earlier.0];
            let may_follow = |other: &&Write| {
                let is_before = other.outcome != Outcome::Unknown && other.period.precedes(writes[first.1].period);
                other.image != Some(earlier.1) && !is_before && !page.precedes(other.period)
            };
            if writes.iter().filter(may_follow).all(|other| other.outcome == Outcome::Refused)
                && !self.may_expire(&earlier.1, page.ended)
            {
                return Err(format!("a page shows {later:?} of a transaction, but not {earlier:?}"));
            }
        }
        Ok(())
    }

    /// Checks all pages of a query for `partition` of an index, or of a scan of the index.
    ///
    /// An item whose index key changes during the listing may be missing, or be shown twice.
    pub(crate) fn check_index_listing(
        &self,
        listing: Period,
        partition: Option<u64>,
        shown: &[(usize, Image)],
    ) -> Result<(), String> {
        let matches = |key: Option<(u64, u64)>| key.is_some_and(|key| partition.is_none_or(|wanted| key.0 == wanted));
        if let Some((item, image)) = shown.iter().find(|(_, image)| !matches(image.index_key)) {
            return Err(format!("partition {partition:?} shows item {item} as {image:?}"));
        }
        if partition.is_some() && !shown.is_sorted_by_key(|(_, image)| image.index_key) {
            return Err(format!("a query is out of order: {shown:?}"));
        }
        for item in 0..self.items.len() {
            let mut keys: Vec<_> = self.states(item, listing).iter().map(|state| state.as_ref()?.index_key).collect();
            keys.dedup();
            let count = shown.iter().filter(|(shown, _)| *shown == item).count();
            if matches!(keys[..], [key] if matches(key)) && count != 1 {
                return Err(format!("item {item} has the key {keys:?} during {listing:?}, but is shown {count} times"));
            }
        }
        Ok(())
    }

    /// Checks that an index equals its table while no write runs.
    ///
    /// The index may lack an item whose put began before `complete_from` and was never acknowledged.
    pub(crate) fn check_index_equals(
        &self,
        index: &Contents,
        table: &Contents,
        complete_from: u64,
    ) -> Result<(), String> {
        for item in table.keys().chain(index.keys()) {
            let expected = table.get(item).filter(|image| image.index_key.is_some());
            let put = expected.and_then(|image| self.put_of(*item, image));
            let may_lack = put.is_some_and(|put| put.outcome == Outcome::Unknown && put.period.began < complete_from);
            let found = index.get(item);
            if found != expected && !(found.is_none() && may_lack) {
                return Err(format!("item {item} is {found:?} in the index, but {:?} in the table", table.get(item)));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::Outcome::{Acknowledged, Refused, Unknown};
    use super::*;

    /// Returns an image whose index key is the tens and the ones of its value. Values below ten have no key.
    pub(in crate::checkers) fn image(value: u64) -> Image {
        Image { value, index_key: (value >= 10).then_some((value / 10 % 10, value % 10)), expires_at: None }
    }

    /// Returns the history of one item, in which write `n` runs from time `10 n + 1` to `10 n + 2`. Zero is a delete.
    pub(in crate::checkers) fn history(writes: &[(u64, Outcome)]) -> WriteHistory {
        let writes = (0..).zip(writes).map(|(index, (value, outcome))| Write {
            period: Period { began: 10 * index + 1, ended: 10 * index + 2 },
            image: (*value > 0).then(|| image(*value)),
            removed: None,
            outcome: *outcome,
        });
        WriteHistory { items: vec![writes.collect()], ..WriteHistory::default() }
    }

    #[test]
    fn stale_invented_and_refused_images_are_detected() {
        let cases: [(&[_], _, _); 8] = [
            (&[(1, Acknowledged), (2, Acknowledged)], Some(2), true),
            (&[(1, Acknowledged), (2, Acknowledged)], Some(1), false),
            (&[(1, Acknowledged)], Some(3), false),
            (&[(1, Acknowledged)], None, false),
            (&[(1, Refused)], Some(1), false),
            (&[(1, Acknowledged), (2, Unknown)], Some(1), true),
            (&[(1, Unknown), (0, Acknowledged)], Some(1), true),
            (&[(1, Unknown), (2, Acknowledged)], Some(1), false),
        ];
        for (writes, shown, is_valid) in cases {
            let result = history(writes).check_read(Period { began: 50, ended: 60 }, 0, shown.map(image));
            assert_eq!(result.is_ok(), is_valid, "{writes:?} and {shown:?}: {result:?}");
        }
    }

    #[test]
    fn item_may_vanish_only_once_a_trusted_clock_can_show_its_expiry() {
        let mut history = history(&[(1, Acknowledged)]);
        history.clock_error = 1_000 * MS;
        history.items[0][0].image =
            Some(Image { expires_at: Some(WALL_START_MS.cast_unsigned() / 1_000 + 5), ..image(1) });
        let is_valid = |ms| history.check_read(Period { began: 50, ended: ms * MS }, 0, None).is_ok();
        assert_eq!([3_000, 4_000].map(is_valid), [false, true]);
    }

    /// The listing of partition 1 overlaps the second write.
    #[test]
    fn index_listing_must_show_an_item_with_a_stable_key_once() {
        let cases: [(_, &[_], _); 8] = [
            ((111, Acknowledged), &[11], true),
            ((111, Acknowledged), &[], false),
            ((111, Unknown), &[11, 111], false),
            ((12, Refused), &[], false),
            ((12, Unknown), &[], true),
            ((12, Acknowledged), &[11, 12], true),
            ((12, Acknowledged), &[12, 11], false),
            ((21, Acknowledged), &[21], false),
        ];
        for (second, shown, is_valid) in cases {
            let shown: Vec<_> = shown.iter().map(|value| (0, image(*value))).collect();
            let listing = Period { began: 5, ended: 15 };
            let result = history(&[(11, Acknowledged), second]).check_index_listing(listing, Some(1), &shown);
            assert_eq!(result.is_ok(), is_valid, "{second:?} and {shown:?}: {result:?}");
        }
    }

    #[test]
    fn index_may_lack_only_an_unacknowledged_write_that_began_before_it_was_complete() {
        let cases = [
            (Acknowledged, Some(11), 0, true),
            (Acknowledged, None, 5, false),
            (Unknown, None, 5, true),
            (Unknown, None, 0, false),
            (Unknown, Some(12), 5, false),
        ];
        for (outcome, listed, complete_from, is_valid) in cases {
            let index = listed.map(|value| (0, image(value))).into_iter().collect();
            let result = history(&[(11, outcome)]).check_index_equals(&index, &[(0, image(11))].into(), complete_from);
            assert_eq!(result.is_ok(), is_valid, "{outcome:?}, {listed:?} and {complete_from}: {result:?}");
        }
        assert!(history(&[]).check_index_equals(&[(0, image(11))].into(), &Contents::new(), 5).is_err());
    }
}
