//! Microbenchmarks of reads and commits. They assert nothing, so run them manually on an idle machine:
//!
//! `cargo test --release -p quorate-storage -- --ignored --nocapture --test-threads 1 timing::`
//!
//! Results on two virtual cores shared with other builds, with 64 partitions and many overwrites per memtable:
//!
//! ```text
//!   commit of 64 puts    128 B 48 us    1 KiB 171 us (0.75 and 2.7 us per put: cold memtables, page faults, log)
//!   commit of 1 put      128 B 1.2 us   1 KiB 2.4 us     174 us including the fsync
//!   read from memtable   128 B 0.9 us   1 KiB 1.3 us     absent key 0.14 us, from the block cache 0.65 us
//!   cf_handle by name    31 ns, or 2 us for a turn with 64 puts
//! ```

use std::hint::black_box;

use super::*;

/// Prints the mean time per call in nanoseconds, for the best of five rounds of `count` calls.
fn measure(name: &str, count: u64, mut call: impl FnMut(u64)) {
    let round = |_| {
        let start = Instant::now();
        (0..count).for_each(&mut call);
        start.elapsed().as_nanos() / u128::from(count)
    };
    let best = (0..5).map(round).min();
    println!("{name}: {} ns", best.unwrap_or_default());
}

#[test]
#[ignore = "manual: a benchmark"]
fn cost_of_reads_and_commits() {
    let temp_dir = tempfile::tempdir().unwrap();
    let partitions: Vec<_> = (0..64).map(PartitionId::new).collect();
    let large = StoreOptions { write_buffer_bytes: 256 << 20, ..options(temp_dir.path(), Durability::Sync) };
    let store = Store::open(large).unwrap().create_partitions(&partitions).unwrap();
    println!("with 64 empty partitions open: {}", resident_memory());
    let (shard_handle, events) = shard_with_events(&store);
    let mut storage = shard_handle.storage();
    let keys: Vec<_> = (0..4096).map(|n| item_key("table", n << 40, b"")).collect();
    let spread = |n: u64| (u16::try_from(n % 64).unwrap(), &keys[usize::try_from(n % 4096).unwrap()]);
    for length in [128, 1024] {
        let turn = |n: u64, puts: u64| {
            let put = |i| {
                let (partition, key) = spread(n * puts + i);
                put(partition, key, &random_bytes(n, length))
            };
            batch((0..puts).map(put).collect())
        };
        let turns: Vec<_> = (0..64).map(|n| turn(n, 64)).collect();
        let at = |n: u64| usize::try_from(n % 64).unwrap();
        measure(&format!("commit of 64 puts of {length} B"), 512, |n| {
            storage.commit(&turns[at(n)]).unwrap();
        });
        let singles: Vec<_> = (0..64).map(|n| turn(n, 1)).collect();
        measure(&format!("commit of 1 put of {length} B"), 4096, |n| {
            storage.commit(&singles[at(n)]).unwrap();
        });
        measure(&format!("read of {length} B from a memtable"), 65_536, |n| {
            let (partition, key) = spread(n);
            black_box(storage.read(ReadId::new(n), PartitionId::new(partition), key));
        });
    }
    let absent = item_key("table", 5, b"absent");
    measure("read of an absent key", 65_536, |n| {
        black_box(storage.read(ReadId::new(n), PartitionId::new(u16::try_from(n % 64).unwrap()), &absent));
    });
    let names: Vec<_> = partitions.iter().map(ToString::to_string).collect();
    measure("cf_handle by name (shards cache the result)", 65_536, |n| {
        black_box(store.database.db().cf_handle(&names[usize::try_from(n % 64).unwrap()]));
    });
    measure("commit of 1 put of 1024 B, until it is durable", 64, |n| {
        let sequence = storage.commit(&batch(vec![put(0, spread(n).1, &random_bytes(n, 1024))])).unwrap();
        storage.request_sync(sequence);
        while !matches!(next_event(&events), Event::Durable(covered) if covered >= sequence) {}
    });
    for family in store.database.families() {
        crate::flusher::flush(&store.database, &family, true);
    }
    for key in &keys {
        for partition in &partitions {
            black_box(storage.read(ReadId::new(0), *partition, key));
        }
    }
    std::thread::sleep(Duration::from_secs(2));
    measure("read of 1024 B from the block cache, or handed to the pool", 4096, |n| {
        let (partition, key) = spread(n);
        black_box(storage.read(ReadId::new(n), PartitionId::new(partition), key));
    });
}

/// Measures commits of several shards that contend for RocksDB's write queue or the lock in `Database::commit`.
#[test]
#[ignore = "manual: a benchmark"]
fn cost_of_contended_commits() {
    for shards in [1, 2, 4] {
        for puts in [1, 64] {
            let temp_dir = tempfile::tempdir().unwrap();
            let large = StoreOptions { write_buffer_bytes: 256 << 20, ..options(temp_dir.path(), Durability::Os) };
            let store = Store::open(large).unwrap().create_partitions(&[0, 1, 2, 3].map(PartitionId::new)).unwrap();
            std::thread::scope(|scope| {
                for partition in 0..shards {
                    let shard_handle = store.shard_handle(callbacks().0);
                    let put = |n| put(partition, &item_key("table", n << 40, b""), &random_bytes(n, 128));
                    let turn = batch((0..puts).map(put).collect());
                    scope.spawn(move || {
                        let mut storage = shard_handle.storage();
                        measure(&format!("{shards} shards, commit of {puts} puts of 128 B"), 16_384, |_| {
                            storage.commit(&turn).unwrap();
                        });
                    });
                }
            });
        }
    }
}

/// Returns this process's resident set size as text.
fn resident_memory() -> String {
    let status = procfs::process::Process::myself().and_then(|process| process.status()).unwrap();
    format!("{} KiB resident", status.vmrss.unwrap_or_default())
}
