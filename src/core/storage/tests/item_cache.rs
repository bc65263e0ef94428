//! Compares the item cache with a plain map under random writes, failed commits, corruption and restarts.

use proptest::collection::vec;
use proptest::prelude::*;
use quorate_protocol::replica::RecordDigest;
use quorate_protocol::version::ItemHeader;

use super::*;
use crate::flusher;

/// A test operation on one item or on the entire store.
#[derive(Debug, Clone, Copy)]
enum Step {
    /// Writes a value of `bytes` bytes, or removes the item if `bytes` is `None`.
    Write {
        bytes: Option<usize>,
        coordinated: bool,
    },
    /// A write in a commit that fails.
    Fail,
    /// Changes one byte of the stored record, bypassing the cache.
    Corrupt,
    Read,
    Header,
    Flush,
    ClearCache,
    /// A write that bypasses the cache. This is the kind of bug that the test must detect.
    UncachedWrite,
}

/// The model's state of one item.
#[derive(Debug)]
struct ExpectedItem {
    /// The last committed record, or `None` once a read has found the corruption.
    written: Option<Bytes>,
    on_disk: Bytes,
}

/// An open store and its model, for the lifetime of one simulated process.
struct Session<'a> {
    store: &'a Store,
    storage: ShardStorage<'a>,
    events: Receiver<Event>,
    map: &'a mut BTreeMap<u64, ExpectedItem>,
}

fn step() -> impl Strategy<Value = (u64, Step)> {
    let bytes = prop::option::weighted(0.9, 1..1_500_usize);
    let step = prop_oneof![
        8 => (bytes, any::<bool>()).prop_map(|(bytes, coordinated)| Step::Write { bytes, coordinated }),
        1 => Just(Step::Fail),
        2 => Just(Step::Corrupt),
        6 => Just(Step::Read),
        6 => Just(Step::Header),
        1 => prop_oneof![Just(Step::Flush), Just(Step::ClearCache)],
    ];
    (0..6_u64, step)
}

/// Runs each session on a reopened store, and returns the first result that differs from the model.
fn first_mismatch(sessions: &[Vec<(u64, Step)>]) -> Option<String> {
    let temp_dir = tempfile::tempdir().unwrap();
    let (mut map, mut write) = (BTreeMap::<u64, ExpectedItem>::new(), 0);
    sessions.iter().find_map(|steps| {
        // The cache holds about three large items, so some are always evicted.
        let store = Store::open(StoreOptions { item_cache_bytes: 5_000, ..options(temp_dir.path(), Durability::Os) });
        let store = store.unwrap().create_partitions(&[ZERO]).unwrap();
        let (shard_handle, events) = shard_with_events(&store);
        map.values_mut().for_each(ExpectedItem::invalidate_cached);
        let mut session = Session { store: &store, storage: shard_handle.storage(), events, map: &mut map };
        steps.iter().find_map(|(item, step)| {
            write += 1;
            session.apply(*item, *step, write).err().map(|mismatch| format!("step {write}, item {item}: {mismatch}"))
        })
    })
}

impl ExpectedItem {
    fn of(record: Bytes) -> Self {
        Self { written: Some(record.clone()), on_disk: record }
    }

    /// Records that the cache may no longer hold a record that differs from the disk.
    fn invalidate_cached(&mut self) {
        self.written.take_if(|written| *written != self.on_disk);
    }
}

impl Session<'_> {
    fn apply(&mut self, item: u64, step: Step, write: u64) -> Result<(), String> {
        let key = item_key("t", item, b"");
        let mutation = |value| Mutation { partition: ZERO, key: key.as_bytes().clone(), value };
        match step {
            Step::Write { bytes, coordinated } => {
                let record = bytes.map(|bytes| record_of(&key, write, bytes));
                let coordinated = coordinated.then_some(0).into_iter().collect();
                self.storage
                    .commit(&Batch { mutations: vec![mutation(record.clone())], coordinated, ..Batch::default() })
                    .unwrap();
                self.map.remove(&item);
                self.map.extend(record.map(|record| (item, ExpectedItem::of(record))));
            }
            Step::Fail => {
                let mutations = vec![mutation(Some(record_of(&key, write, 500))), put(9, &key, b"has no place")];
                self.storage.commit(&Batch { mutations, coordinated: vec![0], ..Batch::default() }).unwrap_err();
            }
            Step::Corrupt => {
                let Some(expected) = self.map.get_mut(&item) else { return Ok(()) };
                let mut corrupt = expected.on_disk.to_vec();
                let last = corrupt.last_mut().unwrap();
                *last = last.wrapping_add(1);
                expected.on_disk = corrupt.clone().into();
                self.write_bypassing_cache(&key, &corrupt);
            }
            Step::UncachedWrite => {
                let record = record_of(&key, write, 500);
                self.write_bypassing_cache(&key, &record);
                self.map.insert(item, ExpectedItem::of(record));
            }
            Step::Read => return self.check_read(item, &key),
            Step::Header => return self.check_header(item, &key),
            Step::Flush => {
                for family in self.store.database.families() {
                    flusher::flush(&self.store.database, &family, true);
                }
            }
            Step::ClearCache => {
                self.storage.invalidate_cache();
                self.map.values_mut().for_each(ExpectedItem::invalidate_cached);
            }
        }
        Ok(())
    }

    fn write_bypassing_cache(&self, key: &ItemKey, record: &[u8]) {
        let handle = self.store.database.cf_handle(CfName::Partition(ZERO)).unwrap();
        self.store.database.db().put_cf(&handle, key.as_bytes(), record).unwrap();
    }

    fn check_read(&mut self, item: u64, key: &ItemKey) -> Result<(), String> {
        let found = match self.storage.read(ReadId::new(1), ZERO, key) {
            Lookup::Ready(result) => result.unwrap(),
            Lookup::Pending => match next_event(&self.events) {
                Event::Completed(ReadCompletion::Read { result, .. }) => result.unwrap(),
                other => unreachable!("expected a read completion, got {other:?}"),
            },
        };
        match (found, self.map.get_mut(&item)) {
            (None, None) => {}
            (Some(found), Some(expected)) if found == expected.on_disk => expected.invalidate_cached(),
            // A small record is cached as it was read, even if corrupt, because its reader verifies it.
            (Some(found), Some(expected))
                if found[..found.len() - 1] == expected.on_disk[..expected.on_disk.len() - 1] => {}
            (found, expected) => return Err(format!("read {found:?}, expected {expected:?}")),
        }
        Ok(())
    }

    fn check_header(&mut self, item: u64, key: &ItemKey) -> Result<(), String> {
        let Some(found) = self.storage.cached_header(ZERO, key) else { return Ok(()) };
        let written = self.map.get(&item).and_then(|expected| expected.written.as_ref());
        let header =
            written.map(|record| (ItemHeader::extract(record).unwrap(), RecordDigest::of(key.as_bytes(), record)));
        if header.as_ref() == Some(&found) { Ok(()) } else { Err(format!("header is {found:?}, not {header:?}")) }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn cache_agrees_with_a_plain_map_or_misses(sessions in vec(vec(step(), 1..300), 1..4)) {
        prop_assert_eq!(first_mismatch(&sessions), None);
    }
}

#[test]
fn model_detects_a_write_that_bypasses_the_cache() {
    let write = Step::Write { bytes: Some(1_000), coordinated: true };
    for read_step in [Step::Read, Step::Header] {
        assert_eq!(first_mismatch(&[vec![(1, write), (1, write), (1, read_step)]]), None);
        assert!(
            first_mismatch(&[vec![(1, write), (1, Step::UncachedWrite), (1, read_step)]]).is_some(),
            "{read_step:?}"
        );
    }
}
