//! Samples of the nodes' memory, file descriptors and disk use, and the check that they level off.
//!
//! Flushes, compactions, hints and garbage collection make most of them rise and fall. The check therefore compares
//! peaks: that of the last third of the run with that of the middle third. It cannot detect a leak that stays
//! within the tolerance, which for each directory is at least 8 MiB in a third of the run.

use std::fs::{self, DirEntry};
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use crate::support::TestCluster;
use crate::support::cluster::ALL_NAMES as NAMES;

/// A quantity that is sampled, and the growth of its peak that is tolerated.
struct Resource {
    name: &'static str,
    growth_percent: u64,
    /// The growth that is tolerated in addition, in the unit of the samples.
    growth: u64,
}

/// The index of the memory in [`RESOURCES`]. It is checked only for n1, because the other nodes refill their caches
/// after each restart.
const MEMORY: usize = 0;
/// The indexes of the memory and the file descriptors.
pub(super) const PROCESS: Range<usize> = 0..3;
/// The indexes of the directories.
pub(super) const DISK: Range<usize> = 3..5;
const RESOURCES: [Resource; 5] = [
    Resource { name: "resident KiB", growth_percent: 10, growth: 16 << 10 },
    // Each column family has between one and nine table files, and all of them can peak together.
    Resource { name: "RocksDB fds", growth_percent: 25, growth: 48 },
    Resource { name: "other fds", growth_percent: 0, growth: 12 },
    // The hints for one unreachable node hold several megabytes of chunks.
    Resource { name: "database KiB", growth_percent: 25, growth: 8 << 10 },
    Resource { name: "chunks KiB", growth_percent: 25, growth: 8 << 10 },
];

struct Sample {
    time: Duration,
    node: usize,
    /// The values in the order of [`RESOURCES`].
    values: [u64; RESOURCES.len()],
}

#[derive(Default)]
pub(super) struct Samples(Vec<Sample>);

impl Samples {
    /// Takes and prints a sample of each member.
    pub(super) fn record(&mut self, cluster: &TestCluster, members: &[usize], time: Duration) {
        eprintln!("    {}", RESOURCES.map(|resource| format!("{:>14}", resource.name)).concat());
        for &node in members {
            let process = &cluster.nodes[node];
            let directory = cluster.path(NAMES[node]);
            let files = process.open_files();
            let rocksdb_files = files.iter().filter(|file| is_rocksdb_data(file)).count();
            let values = [
                process.resident_bytes() >> 10,
                rocksdb_files as u64,
                (files.len() - rocksdb_files) as u64,
                bytes_below(&directory.join("rocksdb")) >> 10,
                bytes_below(&directory.join("chunks")) >> 10,
            ];
            eprintln!("  {}{}", NAMES[node], values.map(|value| format!("{value:>14}")).concat());
            self.0.push(Sample { time, node, values });
        }
    }

    /// Prints the peaks of each node that was sampled last, and asserts that none has grown by more than its tolerance.
    pub(super) fn assert_level(&self, resources: Range<usize>, duration: Duration) {
        let end = self.0.last().expect("no sample was taken").time;
        let mut growing = Vec::new();
        eprintln!("node  resource      middle third  last third       limit");
        for &Sample { node, .. } in self.0.iter().filter(|sample| sample.time == end) {
            for index in resources.clone() {
                let Resource { name, growth_percent, growth } = RESOURCES[index];
                if index == MEMORY && node != 0 {
                    continue;
                }
                let peak = |from: Duration, until: Duration| {
                    let samples =
                        self.0.iter().filter(|sample| sample.node == node && (from..until).contains(&sample.time));
                    let peak = samples.map(|sample| sample.values[index]).max().filter(|peak| *peak > 0);
                    peak.unwrap_or_else(|| panic!("{} has no sample of {name} after {from:?}", NAMES[node]))
                };
                let middle = peak(duration / 3, duration * 2 / 3);
                let last = peak(duration * 2 / 3, Duration::MAX);
                let limit = middle + middle * growth_percent / 100 + growth;
                eprintln!("{:<5} {name:<13} {middle:>12} {last:>11} {limit:>11}", NAMES[node]);
                if last > limit {
                    growing.push((NAMES[node], name));
                }
            }
        }
        assert!(growing.is_empty(), "these have not leveled off: {growing:?}");
    }
}

/// Returns whether a path names a table file, a blob file or a write-ahead log file.
fn is_rocksdb_data(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "sst" || extension == "blob" || extension == "log")
}

/// Returns the size of the files below a directory, apart from those that disappear meanwhile. It omits RocksDB's info
/// logs, which grow slowly up to their limit of 16 MiB.
fn bytes_below(directory: &Path) -> u64 {
    let size = |entry: DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => bytes_below(&entry.path()),
        Ok(metadata) if !entry.file_name().to_string_lossy().starts_with("LOG") => metadata.len(),
        _ => 0,
    };
    fs::read_dir(directory).map_or(0, |entries| entries.flatten().map(size).sum())
}
