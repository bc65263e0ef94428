//! What a shard has in memory, beside a plain map: random writes, commits that fail, rot and restarts.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;
use quorate_protocol::replica::{Digest, Lookup, ReadId, Storage};
use quorate_protocol::version::Head;

use super::*;
use crate::column_family::FamilyName;
use crate::{ShardStorage, flusher};

const ZERO: PartitionId = PartitionId::new(0);

/// What happens to an item, or to all.
#[derive(Debug, Clone, Copy)]
enum Step {
    /// A value of so many bytes; `None` removes the item.
    Write {
        bytes: Option<usize>,
        coordinated: bool,
    },
    /// A write in a commit that fails.
    Fail,
    /// The disk holds another byte.
    Rot,
    Read,
    Head,
    Flush,
    Distrust,
    /// A write of which the memory is not told: what the test is there to find.
    Forgotten,
}

/// What there is of an item.
#[derive(Debug)]
struct Truth {
    /// What was committed last; none once a read has met the rot.
    written: Option<Bytes>,
    on_disk: Bytes,
}

/// One process.
struct Session<'a> {
    store: &'a Store,
    storage: ShardStorage<'a>,
    events: Receiver<Event>,
    map: &'a mut BTreeMap<u64, Truth>,
}

fn step() -> impl Strategy<Value = (u64, Step)> {
    let bytes = prop::option::weighted(0.9, 1..1_500_usize);
    let step = prop_oneof![
        8 => (bytes, any::<bool>()).prop_map(|(bytes, coordinated)| Step::Write { bytes, coordinated }),
        1 => Just(Step::Fail),
        2 => Just(Step::Rot),
        6 => Just(Step::Read),
        6 => Just(Step::Head),
        1 => prop_oneof![Just(Step::Flush), Just(Step::Distrust)],
    ];
    (0..6_u64, step)
}

/// The first thing that the storage says and is not so, in processes that follow each other.
fn lie(sessions: &[Vec<(u64, Step)>]) -> Option<String> {
    let home = tempfile::tempdir().unwrap();
    let (mut map, mut write) = (BTreeMap::<u64, Truth>::new(), 0);
    sessions.iter().find_map(|steps| {
        // Room for about three large items, so that some are always gone.
        let store = Store::open(StoreOptions { item_cache_bytes: 5_000, ..options(home.path(), Durability::Os) });
        let store = store.unwrap().create_partitions(&[ZERO]).unwrap();
        let (callbacks, events) = callbacks();
        let seat = store.shard_seat(callbacks);
        map.values_mut().for_each(Truth::meet);
        let mut session = Session { store: &store, storage: seat.storage(), events, map: &mut map };
        steps.iter().find_map(|(item, step)| {
            write += 1;
            session.take(*item, *step, write).err().map(|lie| format!("step {write}, item {item}: {lie}"))
        })
    })
}

impl Truth {
    fn of(record: Bytes) -> Self {
        Self { written: Some(record.clone()), on_disk: record }
    }

    /// Nothing but what the disk holds is known from here on.
    fn meet(&mut self) {
        self.written.take_if(|written| *written != self.on_disk);
    }
}

impl Session<'_> {
    fn take(&mut self, item: u64, step: Step, write: u64) -> Result<(), String> {
        let key = item_key("t", item, b"");
        let mutation = |value| Mutation { partition: ZERO, key: key.as_bytes().clone(), value };
        match step {
            Step::Write { bytes, coordinated } => {
                let record = bytes.map(|bytes| record_of(&key, write, bytes));
                let coordinated = coordinated.then_some(0).into_iter().collect();
                self.storage.commit(&Batch { mutations: vec![mutation(record.clone())], coordinated }).unwrap();
                self.map.remove(&item);
                self.map.extend(record.map(|record| (item, Truth::of(record))));
            }
            Step::Fail => {
                let mutations = vec![mutation(Some(record_of(&key, write, 500))), put(9, &key, b"has no place")];
                self.storage.commit(&Batch { mutations, coordinated: vec![0] }).unwrap_err();
            }
            Step::Rot => {
                let Some(truth) = self.map.get_mut(&item) else { return Ok(()) };
                let mut rotten = truth.on_disk.to_vec();
                let last = rotten.last_mut().unwrap();
                *last = last.wrapping_add(1);
                truth.on_disk = rotten.clone().into();
                self.write_behind_its_back(&key, &rotten);
            }
            Step::Forgotten => {
                let record = record_of(&key, write, 500);
                self.write_behind_its_back(&key, &record);
                self.map.insert(item, Truth::of(record));
            }
            Step::Read => return self.read(item, &key),
            Step::Head => return self.head(item, &key),
            Step::Flush => {
                for family in self.store.database.families() {
                    flusher::flush(&self.store.database, &family, true);
                }
            }
            Step::Distrust => {
                self.storage.distrust_memory();
                self.map.values_mut().for_each(Truth::meet);
            }
        }
        Ok(())
    }

    fn write_behind_its_back(&self, key: &ItemKey, record: &[u8]) {
        let handle = self.store.database.handle(FamilyName::Partition(ZERO)).unwrap();
        self.store.database.db().put_cf(&handle, key.as_bytes(), record).unwrap();
    }

    fn read(&mut self, item: u64, key: &ItemKey) -> Result<(), String> {
        let found = match self.storage.read(ReadId::new(1), ZERO, key) {
            Lookup::Ready(result) => result.unwrap(),
            Lookup::Pending => match next(&self.events) {
                Event::Completed(ReadCompletion::Read { result, .. }) => result.unwrap(),
                other => unreachable!("{other:?} for a read"),
            },
        };
        match (found, self.map.get_mut(&item)) {
            (None, None) => {}
            (Some(found), Some(truth)) if found == truth.on_disk => truth.meet(),
            // A small record that was read is kept as it is, rotten too: whoever gets it verifies it.
            (Some(found), Some(truth)) if found[..found.len() - 1] == truth.on_disk[..truth.on_disk.len() - 1] => {}
            (found, truth) => return Err(format!("it is read as {found:?}, and is {truth:?}")),
        }
        Ok(())
    }

    fn head(&mut self, item: u64, key: &ItemKey) -> Result<(), String> {
        let Some(found) = self.storage.head(ZERO, key) else { return Ok(()) };
        let written = self.map.get(&item).and_then(|truth| truth.written.as_ref());
        let head = written.map(|record| (Head::of(record).unwrap(), Digest::of(key.as_bytes(), record)));
        if head.as_ref() == Some(&found) { Ok(()) } else { Err(format!("its head is {found:?}, not {head:?}")) }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn memory_says_what_a_plain_map_says_or_nothing(sessions in vec(vec(step(), 1..300), 1..4)) {
        prop_assert_eq!(lie(&sessions), None);
    }
}

#[test]
fn one_forgotten_write_is_a_lie() {
    let write = Step::Write { bytes: Some(1_000), coordinated: true };
    for look in [Step::Read, Step::Head] {
        assert_eq!(lie(&[vec![(1, write), (1, write), (1, look)]]), None);
        assert!(lie(&[vec![(1, write), (1, Step::Forgotten), (1, look)]]).is_some(), "{look:?}");
    }
}
