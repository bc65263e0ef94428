//! The model of chunk files, and checker 34: I35 (rows keep their files).
//!
//! A third of the runs store the values of all ordinary tables in files, from a size of a few bytes. Writes are slow
//! and sometimes stall, so that deletes, purges, moves and crashes come between the steps. The faults of the disk apply
//! to files too: I/O errors and a full disk fail jobs, and corruption removes or changes a file.
//!
//! The other checkers never see a file row, because [`SimDisk::stored`] returns its full record.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::replica::{FileJob, FileName, FileOutcome, FileRow, FileTask, MemoryChunkDir};
use quorate_protocol::types::PartitionId;
use quorate_shard::{ChunkFileConfig, FileTables};

use crate::bugs::SimBug;
use crate::checkers::violation::Checker;
use crate::cluster::{RunPhase, SimCluster};
use crate::disk::SimDisk;
use crate::event::MS;
use crate::options::{Overrides, SimOptions};
use crate::rng::SimRng;

/// The settings of a run with chunk files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileOptions {
    /// The size in bytes from which a value gets a file.
    pub value_bytes_min: usize,
    /// The bytes that a shard writes at once.
    pub staged_bytes_max: usize,
    /// The probability that a job stalls during the load, in parts per million.
    pub stalls: u32,
    /// The maximum duration of a stall, in milliseconds.
    pub stall_ms_max: u64,
}

impl FileOptions {
    /// Returns settings with which every value gets a file, and none waits for another.
    pub(crate) const fn with_stalls(stalls: u32, stall_ms_max: u64) -> Self {
        Self { value_bytes_min: 1, staged_bytes_max: usize::MAX, stalls, stall_ms_max }
    }
}

/// Gives some runs chunk files. Those that measure latency get none, and an injected bug only through its scenario.
pub(crate) fn adjust_options(options: &mut SimOptions, overrides: &Overrides) {
    let mut rng = SimRng::new(options.seed, "chunk file options");
    let is_timed = options.load.checks_latency || options.sites.is_scripted() || options.feed.script.is_some();
    let is_chosen = rng.chance(333_000) && options.bug.is_none() && !overrides.no_faults;
    options.files = (!is_timed && (is_chosen || overrides.chunk_files)).then(|| FileOptions {
        value_bytes_min: rng.pick(&[1, 1, 20, 300]),
        staged_bytes_max: rng.pick(&[2_000, 1 << 20, 1 << 20]),
        stalls: rng.pick(&[0, 2_000, 20_000]),
        stall_ms_max: rng.pick(&[100, 3_000]),
    });
}

pub(crate) fn shard_config(options: &SimOptions) -> ChunkFileConfig {
    let Some(FileOptions { value_bytes_min, staged_bytes_max, .. }) = options.files else {
        return ChunkFileConfig { tables: FileTables::None, ..ChunkFileConfig::default() };
    };
    ChunkFileConfig { tables: FileTables::Ordinary, value_bytes_min, staged_bytes_max }
}

/// Returns the duration of a job in nanoseconds, on a disk that is slowed down by the given factor.
pub(crate) fn job_time(sim: &mut SimCluster, slowdown: u64) -> u64 {
    let files = sim.options.files.expect("only runs with chunk files have jobs");
    match sim.phase == RunPhase::Load && sim.file_rng.chance(files.stalls) {
        true => sim.file_rng.between(1, files.stall_ms_max) * MS,
        false => sim.file_rng.between(50, sim.options.disk.sync_us_max) * 1_000 * slowdown,
    }
}

/// The chunk directory of a simulated node, with what the checkers know about it.
#[derive(Debug, Clone, Default)]
pub(crate) struct SimFiles {
    dir: MemoryChunkDir,
    /// The files that a fault has removed or changed, with their original contents.
    corrupt: BTreeMap<(PartitionId, FileName), Bytes>,
    /// The files that a power loss removes, because of [`SimBug::CommitBeforeFileFsync`].
    unsynced: Vec<(PartitionId, FileName)>,
    /// The full record of each file row that was ever committed.
    records: BTreeMap<Bytes, Bytes>,
    /// The key hashes whose items a scrub has split between two pages, so that it has spared their files.
    pub(crate) split_hashes: BTreeSet<u64>,
    /// The first row that was found without its file, although no fault explains that.
    violation: Option<(Checker, String)>,
}

impl SimFiles {
    /// Runs a job, which fails if `is_failing` is set.
    pub(crate) fn run(&mut self, job: FileJob, is_failing: bool, bug: Option<SimBug>) -> FileOutcome {
        let partition = job.partition;
        match &job.task {
            FileTask::Write(values, _) if bug == Some(SimBug::CommitBeforeFileFsync) => {
                self.unsynced.extend(values.iter().map(|(name, _)| (partition, *name)));
            }
            // A changed file that cannot be removed stays corrupt, and a fault may bring back its row.
            FileTask::Remove(names) => {
                self.corrupt.retain(|at, _| !names.contains(&at.1) || is_failing && self.dir.files.contains_key(at));
            }
            _ => {}
        }
        self.dir.is_failing = is_failing;
        job.run(&mut self.dir)
    }

    /// Remembers the full record of a value that is being committed, if it is a file row.
    pub(crate) fn record_commit(&mut self, partition: PartitionId, key: &[u8], stored: &Bytes) {
        let Some(row) = FileRow::decode(key, stored) else { return };
        let original = |at| Some((at, self.corrupt.get(&at).or_else(|| self.dir.files.get(&at))?.clone()));
        let files = row.files().filter_map(|file| original((partition, file.name))).collect();
        match row.read(&mut MemoryChunkDir { files, is_failing: false }, partition) {
            Ok(record) => drop(self.records.insert(stored.clone(), record)),
            Err(error) => _ = self.violation.get_or_insert((Checker::Files, format!("committed a row whose {error}"))),
        }
    }

    /// Checks that a row which a shard reads from a pin has its files: I44 (pins keep their data).
    pub(crate) fn check_pinned(&mut self, partition: PartitionId, key: &[u8], stored: &Bytes) {
        if let Some(name) = names(key, stored).find(|name| self.is_missing(&(partition, *name))) {
            self.violation
                .get_or_insert((Checker::Pins, format!("has unlinked the pinned file {name} in {partition}")));
        }
    }

    /// Returns whether a file is neither present nor known to be corrupt.
    fn is_missing(&self, at: &(PartitionId, FileName)) -> bool {
        !self.dir.files.contains_key(at) && !self.corrupt.contains_key(at)
    }

    /// Returns the record that was committed as `stored`.
    pub(crate) fn original<'a>(&'a self, stored: &'a Bytes) -> &'a Bytes {
        Some(stored).filter(|record| FileRow::is_row(record)).and_then(|row| self.records.get(row)).unwrap_or(stored)
    }

    /// Returns the record that a read of `stored` finds. If a file is corrupt, that is the row, which does not decode.
    pub(crate) fn record<'a>(&'a self, partition: PartitionId, key: &[u8], stored: &'a Bytes) -> &'a Bytes {
        let is_corrupt = || names(key, stored).any(|name| self.corrupt.contains_key(&(partition, name)));
        if self.has_damage() && is_corrupt() { stored } else { self.original(stored) }
    }

    pub(crate) fn has_damage(&self) -> bool {
        !self.corrupt.is_empty()
    }

    /// Removes, truncates or changes a file of the value `stored`. Returns `false` if it has none.
    pub(crate) fn damage(&mut self, rng: &mut SimRng, partition: PartitionId, key: &[u8], stored: &Bytes) -> bool {
        let names: Vec<FileName> = names(key, stored).collect();
        if names.is_empty() {
            return false;
        }
        let at = (partition, rng.pick(&names));
        if self.corrupt.contains_key(&at) {
            return true;
        }
        let Some(original) = self.dir.files.remove(&at) else { return true };
        let mut contents = original.to_vec();
        match rng.below(3) {
            0 => contents[rng.index(original.len())] ^= 1 << rng.below(8),
            _ => contents.truncate(rng.index(original.len())),
        }
        if rng.chance(600_000) {
            self.dir.files.insert(at, contents.into());
        }
        self.corrupt.insert(at, original);
        true
    }

    pub(crate) fn lose_power(&mut self) {
        for at in self.unsynced.drain(..) {
            self.dir.files.remove(&at);
        }
    }

    pub(crate) fn drop_partition(&mut self, partition: PartitionId) {
        self.dir.files.retain(|(at, _), _| *at != partition);
        self.corrupt.retain(|(at, _), _| *at != partition);
    }
}

impl SimDisk {
    /// Returns the files that a durable or committed row names, but that are neither present nor known to be corrupt.
    fn missing_files(&self, partition: PartitionId) -> Vec<(PartitionId, FileName)> {
        let named = self.recoverable_items(partition).flat_map(|(key, stored)| names(key, stored));
        named.map(|name| (partition, name)).filter(|at| self.files.is_missing(at)).collect()
    }

    /// Checks that no row of `partition` that a crash could leave lacks a file.
    pub(crate) fn check_files(&mut self, partition: PartitionId) {
        if let Some((_, name)) = self.missing_files(partition).first() {
            let message = format!("has a row in {partition} without its file {name}");
            self.files.violation.get_or_insert((Checker::Files, message));
        }
    }

    /// Counts the missing files of `partition` as corrupt, after a fault has brought back rows that were replaced.
    pub(crate) fn excuse_missing_files(&mut self, partition: PartitionId) {
        let missing = self.missing_files(partition);
        self.files.corrupt.extend(missing.into_iter().map(|at| (at, Bytes::new())));
    }
}

fn names(key: &[u8], stored: &[u8]) -> impl Iterator<Item = FileName> + use<> {
    FileRow::decode(key, stored).into_iter().flat_map(|row| row.files().map(|file| file.name).collect::<Vec<_>>())
}

/// Reports a row that a node's disk has found without its file.
pub(crate) fn report_missing_file(sim: &mut SimCluster, node_idx: u16) {
    if let Some((checker, violation)) = sim.nodes[usize::from(node_idx)].disk.files.violation.take() {
        sim.report_violation(checker, format!("n{} {violation}", node_idx + 1));
    }
}

/// Describes a file that no row names, if there is one. The scrub that ends the faults must remove all of them, except
/// where it has found corrupt rows.
pub(crate) fn orphaned_file(sim: &SimCluster) -> Option<String> {
    sim.nodes.iter().zip(1..).filter(|(node, _)| !node.removed).find_map(|(node, number)| {
        let files = &node.disk.files;
        let bits = node.view.layout.partition_bits();
        let partitions: BTreeSet<PartitionId> = files.dir.files.keys().map(|(partition, _)| *partition).collect();
        let rows = partitions.into_iter().flat_map(|partition| node.disk.recoverable_items(partition));
        let named: BTreeSet<FileName> = rows.flat_map(|(key, stored)| names(key, stored)).collect();
        let (partition, name) = files.dir.files.keys().find(|(partition, name)| {
            !named.contains(name)
                && !node.disk.altered_partitions.contains(partition)
                && !files.split_hashes.iter().any(|hash| hash << bits == name.position)
        })?;
        Some(format!("n{number} has the file {name} in {partition}, which no row names"))
    })
}
