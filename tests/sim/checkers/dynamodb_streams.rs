//! Checks of a DynamoDB stream that use only the responses to its consumers and to the writers of its table.
//!
//! Trimming can hide records from every consumer. The checks therefore rest on [`Reading`]s, each of which claims to
//! have no gap. They treat sequence numbers as opaque, apart from their order.

use std::collections::{BTreeMap, BTreeSet};

use super::dynamodb::NEVER;
use super::dynamodb_writes::{Contents, Image, Outcome, Write, WriteHistory};

/// A record of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) sequence: u128,
    pub(crate) item: usize,
    pub(crate) old: Option<Image>,
    pub(crate) new: Option<Image>,
    /// Whether the record is marked as a deletion by TTL.
    pub(crate) is_expiry: bool,
}

/// A change that happens at most once, because no two puts have the same value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Change {
    Put(u64),
    Delete(u64),
    Expire(u64),
}

impl Record {
    fn change(&self) -> Option<Change> {
        let removal = if self.is_expiry { Change::Expire } else { Change::Delete };
        self.new.map(|new| Change::Put(new.value)).or(self.old.map(|old| removal(old.value)))
    }
}

/// The pages that a consumer has read from one shard, each continuing the one before.
#[derive(Debug, Clone)]
pub(crate) struct Reading {
    pub(crate) shard: usize,
    /// The time after which no write can get a place before the start of the reading.
    pub(crate) complete_from: u64,
    /// The records, each with the time at which it arrived.
    pub(crate) records: Vec<(u64, Record)>,
    /// For each page that has found the end of the shard: the time of its request, and the number of records so far.
    pub(crate) ends: Vec<(u64, usize)>,
}

impl Reading {
    /// Returns whether the reading has passed the end of the shard after `write`, and has not found its change.
    fn lacks(&self, write: &Write, change: Change) -> bool {
        let end = self.ends.iter().find(|(time, _)| write.period.ended < *time);
        let is_found = |count: usize| self.records[..count].iter().any(|(_, record)| record.change() == Some(change));
        self.complete_from < write.period.began && end.is_some_and(|(_, count)| !is_found(*count))
    }

    /// Applies the records, and returns the last state of each item that has any.
    fn replay(&self) -> Result<BTreeMap<usize, Option<Image>>, String> {
        let mut states = BTreeMap::new();
        for (_, record) in &self.records {
            if let Some(previous) = states.insert(record.item, record.new).filter(|previous| *previous != record.old) {
                return Err(format!("{record:?} follows the new image {previous:?}"));
            }
        }
        Ok(states)
    }
}

/// All that the consumers have read from one stream.
#[derive(Debug)]
pub(crate) struct StreamHistory {
    pub(crate) shards: usize,
    /// The time from which the stream was certainly enabled. It is zero if the table was created with it.
    pub(crate) enabled_at: u64,
    /// The time of the first request to disable the stream, or [`NEVER`].
    pub(crate) disabled_at: u64,
    pub(crate) readings: Vec<Reading>,
}

/// The records that any consumer has seen, by shard and sequence number, each with its earliest arrival.
type KnownRecords = BTreeMap<(usize, u128), (u64, Record)>;

impl StreamHistory {
    /// Checks all readings against each other and against the writes. The error describes the first violation.
    pub(crate) fn check(&self, writes: &WriteHistory) -> Result<(), String> {
        let known = self.merge_readings()?;
        let mut changes = BTreeSet::new();
        // The shard of each item, and the start of the latest put that has a record so far.
        let mut items = BTreeMap::new();
        for ((shard, _), (arrival, record)) in &known {
            let put = check_origin(writes, *arrival, record)?;
            if !changes.insert(record.change()) {
                return Err(format!("{record:?} repeats a change"));
            }
            let (first_shard, latest) = items.entry(record.item).or_insert((*shard, 0));
            if first_shard != shard || put.is_some_and(|put| put.period.ended < *latest) {
                return Err(format!("{record:?} in shard {shard} is out of order"));
            }
            *latest = put.map_or(*latest, |put| put.period.began.max(*latest));
        }
        for (item, writes) in writes.items.iter().enumerate() {
            let shards = items.get(&item).map_or(0..self.shards, |(shard, _)| *shard..*shard + 1);
            if let Some(write) = writes.iter().find(|write| shards.clone().all(|shard| self.lacks(shard, write))) {
                return Err(format!("item {item} has no record when {write:?} is answered"));
            }
        }
        self.readings.iter().try_for_each(|reading| reading.replay().map(drop))
    }

    /// Checks that the readings agree, and that none has skipped a record that another has seen.
    fn merge_readings(&self) -> Result<KnownRecords, String> {
        let mut known = KnownRecords::new();
        for reading in &self.readings {
            for (arrival, record) in &reading.records {
                let first = known.entry((reading.shard, record.sequence)).or_insert((*arrival, *record));
                first.0 = first.0.min(*arrival);
            }
        }
        for Reading { shard, records, ends, .. } in &self.readings {
            let Some((_, first)) = records.first() else { continue };
            let mut expected =
                known.range((*shard, first.sequence)..=(*shard, u128::MAX)).map(|(_, (_, record))| record);
            for (_, record) in records {
                let expected = expected.next();
                if expected != Some(record) {
                    return Err(format!("shard {shard} shows {record:?} in the place of {expected:?}"));
                }
            }
            if let Some((record, (NEVER, _))) = expected.next().zip(ends.last()) {
                return Err(format!("shard {shard} has {record:?} after it was reported as closed"));
            }
        }
        Ok(known)
    }

    /// Returns whether `write` must have a record, and a reading of `shard` shows that it is not there.
    fn lacks(&self, shard: usize, write: &Write) -> bool {
        let Some(change) = write.image.map(|image| Change::Put(image.value)).or(write.removed.map(Change::Delete))
        else {
            return false;
        };
        write.outcome == Outcome::Acknowledged
            && self.enabled_at < write.period.began
            && write.period.ended < self.disabled_at
            && self.readings.iter().any(|reading| reading.shard == shard && reading.lacks(write, change))
    }

    /// Checks that the readings with the indexes `last`, one to the end of each shard, reproduce the table.
    pub(crate) fn check_replay(&self, last: &[usize], table: &Contents) -> Result<(), String> {
        let readings = || last.iter().map(|index| &self.readings[*index]);
        let is_complete = self.enabled_at == 0 && readings().all(|reading| reading.complete_from == 0);
        let mut states: BTreeMap<_, _> = table.keys().filter(|_| is_complete).map(|item| (*item, None)).collect();
        for reading in readings() {
            states.extend(reading.replay()?);
        }
        match states.iter().find(|(item, state)| state.as_ref() != table.get(*item)) {
            Some((item, state)) => Err(format!("item {item} is replayed as {state:?}, but is {:?}", table.get(item))),
            None => Ok(()),
        }
    }
}

/// Checks that a client or the TTL has caused a record. Returns the put, if it was one.
fn check_origin<'a>(writes: &'a WriteHistory, arrival: u64, record: &Record) -> Result<Option<&'a Write>, String> {
    let put_of = |image: Option<Image>| {
        let find =
            |image| writes.put_of(record.item, &image).ok_or_else(|| format!("{record:?} has an invented image"));
        image.map(find).transpose()
    };
    let new = put_of(record.new)?;
    let is_explained = match (record.old.zip(put_of(record.old)?), new) {
        (_, Some(_)) => !record.is_expiry && record.old != record.new,
        (Some((old, _)), None) if record.is_expiry => writes.may_expire(&old, arrival),
        (Some((_, put)), None) => writes.items[record.item].iter().any(|delete| {
            delete.image.is_none() && delete.outcome != Outcome::Refused && !delete.period.precedes(put.period)
        }),
        (None, None) => false,
    };
    if is_explained { Ok(new) } else { Err(format!("no write and no expiry explains {record:?}")) }
}

#[cfg(test)]
mod tests {
    use super::super::dynamodb_writes::Outcome::{Acknowledged, Refused, Unknown};
    use super::super::dynamodb_writes::tests::{history, image};
    use super::*;

    /// Returns a reading of the records `(sequence, old value, new value)`, in which zero is an absent item.
    fn reading(records: &[(u128, u64, u64)], complete_from: u64, end: Option<u64>) -> Reading {
        let state = |value| (value > 0).then(|| image(value));
        let record = |&(sequence, old, new): &(u128, u64, u64)| {
            (100, Record { sequence, item: 0, old: state(old), new: state(new), is_expiry: false })
        };
        let ends = end.map(|time| (time, records.len())).into_iter().collect();
        Reading { shard: 0, complete_from, records: records.iter().map(record).collect(), ends }
    }

    fn stream(readings: Vec<Reading>) -> StreamHistory {
        StreamHistory { shards: 1, enabled_at: 0, disabled_at: NEVER, readings }
    }

    #[test]
    fn each_kind_of_bad_stream_is_detected() {
        let writes = history(&[(1, Acknowledged), (2, Unknown), (3, Acknowledged), (4, Refused), (0, Unknown)]);
        let all = [(1, 0, 1), (2, 1, 2), (3, 2, 3), (4, 3, 0)];
        let part = |records: &[_]| reading(records, NEVER, None);
        let mut expiry = part(&all);
        expiry.records[3].1.is_expiry = true;
        let cases = [
            (vec![reading(&all, 0, Some(NEVER)), part(&all[2..])], ""),
            (vec![reading(&[(1, 0, 1), (2, 1, 3)], 0, Some(50))], ""),
            (vec![reading(&all[..1], 0, Some(22)), reading(&[], 21, Some(50))], ""),
            (vec![reading(&all[..2], 0, Some(23)), part(&all)], "no record"),
            (vec![reading(&[], 0, Some(5))], "no record"),
            (vec![part(&[(1, 0, 1), (2, 2, 3)])], "follows"),
            (vec![part(&[(1, 0, 1)]), part(&[(7, 0, 1)])], "repeats"),
            (vec![part(&[(1, 0, 3), (2, 3, 1)])], "out of order"),
            (vec![part(&[(1, 3, 4)])], "invented"),
            (vec![part(&[(1, 1, 1)])], "explains"),
            (vec![expiry], "explains"),
            (vec![part(&all), part(&[all[0], all[2]])], "in the place of"),
            (vec![part(&all), part(&[(2, 1, 3)])], "in the place of"),
            (vec![part(&all), reading(&all[..3], NEVER, Some(NEVER))], "closed"),
        ];
        for (readings, expected) in cases {
            let stream = stream(readings);
            let problem = stream.check(&writes).err().unwrap_or_default();
            assert!(problem.contains(expected) && problem.is_empty() == expected.is_empty(), "{problem}: {stream:?}");
        }
        let unmarked = stream(vec![part(&[(1, 1, 0)])]).check(&history(&[(0, Acknowledged), (1, Acknowledged)]));
        assert!(unmarked.is_err_and(|problem| problem.contains("explains")));
    }

    #[test]
    fn replay_must_end_with_the_table_and_cover_it_unless_it_was_trimmed() {
        let cases: [(&[_], _, _); 4] =
            [(&[(1, 0, 2)], 0, true), (&[(1, 0, 1)], 5, false), (&[], 0, false), (&[], 5, true)];
        for (records, complete_from, is_valid) in cases {
            let result =
                stream(vec![reading(records, complete_from, None)]).check_replay(&[0], &[(0, image(2))].into());
            assert_eq!(result.is_ok(), is_valid, "{records:?} from {complete_from}: {result:?}");
        }
    }
}
