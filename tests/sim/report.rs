//! The result of a simulation run, and the failure report used to debug it.

use std::fmt::Write as _;

use crate::checkers::excuses::Excuse;
use crate::checkers::versions::VersionStats;
use crate::checkers::violation::Violation;
use crate::counters::counters;
use crate::crash_points::WRITE_KINDS;
use crate::long_outages::OutageStage;
use crate::options::{Overrides, SimOptions};
use crate::sites::script::SiteStats;
use crate::workload::coverage::RequestCoverage;
use crate::workload::models::options::Model;

counters! {
    /// The counters collected during a simulation run.
    pub struct SimStats {
        /// The number of simulation events processed.
        pub events: u64,
        /// The number of process starts.
        pub starts: u64,
        /// The number of layouts that were committed.
        pub layouts: u64,
        /// The number of those that healing committed.
        pub automatic_layouts: u64,
        /// The number of those that changed the replication factor.
        pub replica_changes: u64,
        /// The number of nodes that died for good, and whose copies were rebuilt.
        pub healed_deaths: u64,
        /// The number of those without which the purge horizon then advanced.
        pub purges_without_dead: u64,
        /// The number of long outages that ended at each of [`OutageStage::ALL`].
        pub outage_ends: [u64; OutageStage::ALL.len()],
        /// The number of times that a running node stopped serving, because it was excused or its disk was too old.
        pub withdrawals: u64,
        /// The number of times that a written-off node discarded its data.
        pub discards: u64,
        /// The number of acknowledged writes whose last copy was among that data, within the documented limit.
        pub written_off_writes: u64,
        /// The number of times that a written-off node returned while two members had a majority loss.
        pub returns_during_majority_loss: u64,
        /// The number of automatic layouts in which a node is out because of its disk.
        pub layouts_without_failed_disk: u64,
        /// The number of nodes that left, and whose removal a member confirmed.
        pub departures: u64,
        /// The number of times that a node with an empty disk rejoined through its seeds.
        pub rejoins: u64,
        /// The number of those in which it adopted the metadata of a removed seed.
        pub misled_rejoins: u64,
        /// The number of times that a quarantined node got another source, or ended its quarantine.
        pub confirmations: u64,
        /// The number of times that a quarantined node stopped, because a member had removed one of its sources.
        pub rejected_seeds: u64,
        /// The number of crashes at each kind of write of a control thread.
        pub crashes_at_writes: [u64; WRITE_KINDS],
        /// The number of changes to table settings.
        pub tables: u64,
        /// The number of data frames sent between nodes.
        pub frames: u64,
        /// The total size of the data frames sent between nodes, in bytes.
        pub bytes: u64,
        /// The number of gossip datagrams sent.
        pub datagrams: u64,
        /// The total size of the gossip datagrams sent, in bytes.
        pub datagram_bytes: u64,
        /// The number of times that a node marked a member unreachable.
        pub unreachable_verdicts: u64,
        /// The number of successful reads.
        pub gets: u64,
        /// The number of acknowledged writes.
        pub puts: u64,
        /// The number of simulation runs whose client-visible history was checked to the end, because the injected
        /// faults never exceeded what the cluster must tolerate.
        pub black_box_runs: u64,
        /// The number of strict-quorum item reads that were checked against the client-visible history.
        pub black_box_reads: u64,
        /// The number of histories of linearizable items that were checked.
        pub register_histories: u64,
        /// The number of those histories that end early, because the run exceeded the fault tolerance.
        pub register_histories_cut_short: u64,
        /// The number of replies in those histories.
        pub register_replies: u64,
        /// The number of conditional writes that were answered from a receipt.
        pub register_replays: u64,
        /// The number of proposals that changed nothing, which reads and failed conditions cause.
        pub register_rewrites: u64,
        /// The number of reads of final proposals whose proposer was gone, which had to write nothing.
        pub final_reads: u64,
        /// The number of conditional writes that needed a new write ID.
        pub register_renumbers: u64,
        /// The number of conditional writes that a resolve canceled.
        pub register_cancellations: u64,
        /// The number of copies of linearizable items that were purged during the load.
        pub registers_purged_under_load: u64,
        /// The number of successful calls that were checked, for each of [`Model::ALL`].
        pub model_calls: [u64; Model::ALL.len()],
        /// The number of histories of the data models that were checked.
        pub model_histories: u64,
        /// The number of those histories that end early, because the run exceeded the fault tolerance.
        pub model_histories_cut_short: u64,
        /// The requests to the DynamoDB API that were checked.
        pub dynamodb: DynamoDbStats,
        /// The calls on versioned buckets that were checked.
        pub versions: VersionStats,
        /// The events of the watchers, and the audits of their mirrors.
        pub feed: FeedStats,
        /// The snapshots that were taken and checked.
        pub backups: BackupStats,
        /// The traffic between sites, and the results of a scripted scenario.
        pub sites: SiteStats,
        /// The number of results that a checker accepted only because of a documented limit, for each of
        /// [`Excuse::ALL`].
        pub excuses: [u64; Excuse::ALL.len()],
        /// The number of writes of items by HTTP clients that were acknowledged on a retry.
        pub http_retries: u64,
        /// The number of clients of the data models that crashed during a call.
        pub model_client_crashes: u64,
        /// The number of acknowledged writes in the mode of record updates.
        pub patches: u64,
        /// The number of acknowledged touches.
        pub touches: u64,
        /// The number of acknowledged restoring puts.
        pub restores: u64,
        /// The number of requests that were served next to an impaired minority.
        pub liveness_probes: u64,
        /// The number of successful scans.
        pub scans: u64,
        /// The number of successful range reads.
        pub ranges: u64,
        /// The number of pages of ordered scans that the black-box checker has seen.
        pub ordered_pages: u64,
        /// The number of client batches with more than one request.
        pub batches: u64,
        /// The number of client requests that received an error response.
        pub failures: u64,
        /// The number of client requests that timed out.
        pub timeouts: u64,
        /// The virtual duration of the run, in milliseconds.
        pub virtual_ms: u64,
        /// The number of distinct items written.
        pub items: u64,
        /// The number of acknowledged writes whose quorum included a hint on a fallback.
        pub hinted_writes: u64,
        /// The number of key hints that a disk lost between two processes.
        pub key_hints_lost: u64,
        /// The highest number of key hints that any shard delivered.
        pub key_hints_delivered_max: u64 => max,
        /// The highest number of key hints that any shard dropped.
        pub key_hints_dropped_max: u64 => max,
        /// The highest number of chunk files that any shard wrote.
        pub files_written_max: u64 => max,
        /// The highest number of orphaned chunk files that the scrubs of any shard found.
        pub files_orphaned_max: u64 => max,
        /// The highest number of items with a corrupt chunk file that any shard found.
        pub files_corrupt_max: u64 => max,
        /// The highest number of exchanges that any shard deferred.
        pub exchanges_deferred_max: u64 => max,
        /// The number of times that a node restarted on a newly chosen address.
        pub address_changes: u64,
        /// The number of times that a node restarted on the previous release.
        pub rollbacks: u64,
        /// The number of times that the command that enables new formats ran to its end.
        pub formats_enabled: u64,
        /// The number of node clones that ran concurrently with their original.
        pub clones: u64,
        /// The number of connections from node clones that a peer accepted.
        pub clones_admitted: u64,
        /// The number of connections from node clones that a peer rejected.
        pub clones_rejected: u64,
        /// The number of stored items that were purged entirely.
        pub purged: u64,
        /// The number of stored items that were purged while requests and faults were still in progress.
        pub purged_under_load: u64,
        /// The number of data directories that were rejected for being too many purge epochs behind.
        pub fenced_disks: u64,
        /// The number of nodes whose data loss was repaired during the load phase.
        pub repaired_nodes: u64,
        /// The number of times that an administrator accepted data loss.
        pub accepted_losses: u64,
        /// The number of times that a majority of a partition's owners lost data.
        pub majority_losses: u64,
        /// The number of times that records became unreadable.
        pub bad_blocks: u64,
        /// The number of times that a running node gave up hints.
        pub hint_discards: u64,
        /// The number of times that one gave up its feed logs.
        pub feed_discards: u64,
        /// The number of times that the stop check allowed a remedy.
        pub stops_allowed: u64,
        /// The number of times that it refused one.
        pub stops_refused: u64,
        /// The number of rollbacks of a disk that were too short for the disk epochs to reveal.
        pub short_rollbacks: u64,
        /// The number of expired values that became tombstones.
        pub expired: u64,
        /// The number of pruned version vectors.
        pub pruned: u64,
        /// The number of unreferenced chunks that object GC deleted.
        pub gc_chunks: u64,
        /// The highest number of versions that any item had.
        pub versions_max: u64 => max,
        /// The highest number of overwrites that replaced a concurrent one in any shard.
        pub concurrent_overwrites_max: u64 => max,
        /// The highest number of offers of any shard that a peer accepted.
        pub offers_accepted_max: u64 => max,
        /// The same for the offers that both peers refused.
        pub offers_refused_max: u64 => max,
        /// The same for the offers that ended undecided.
        pub offers_undecided_max: u64 => max,
        /// The number of acknowledged record updates that started from a guess.
        pub guessed_patches: u64,
    }
}

counters! {
    /// The counters of the DynamoDB workload.
    pub struct DynamoDbStats {
        /// The number of writes that were acknowledged.
        pub writes: u64,
        /// The number of writes that were refused, including those whose condition failed.
        pub refused_writes: u64,
        /// The number of writes whose client never learned the outcome.
        pub unknown_writes: u64,
        /// The number of times that a whole table was read with `Query` or `Scan`.
        pub listings: u64,
        /// The number of times that a table, an index or a stream was created or deleted.
        pub table_changes: u64,
        /// The number of items that were purged from deleted tables.
        pub purged_items: u64,
        /// The number of write transactions that were acknowledged.
        pub transactions: u64,
        /// The number of those whose token was sent more than once.
        pub repeated_transactions: u64,
        /// The number of write transactions that were canceled.
        pub canceled_transactions: u64,
        /// The number of write transactions whose client never learned the outcome.
        pub unknown_transactions: u64,
        /// The number of read transactions that succeeded.
        pub snapshots: u64,
        /// The number of times that the stored images of some items were copied.
        pub backups: u64,
        /// The number of queries and scans of an index that were read to their end.
        pub index_listings: u64,
        /// The number of dead entries that verify passes deleted.
        pub dead_entries: u64,
        /// The number of stream records that consumers read.
        pub stream_records: u64,
        /// The number of those that are deletions by TTL.
        pub expiry_records: u64,
        /// The number of times that a consumer fell behind the trimming of its stream.
        pub trimmed_reads: u64,
    }
}

counters! {
    /// The counters of the watchers of the change feed.
    pub struct FeedStats {
        /// The number of changes that were delivered.
        pub changes: u64,
        /// The number of times that a watch was resumed from a cursor.
        pub resumptions: u64,
        /// The number of cursors that expired.
        pub expiries: u64,
        /// The number of items that audits compared with mirrors.
        pub audited_items: u64,
        /// The number of times that a write was found in a mirror because the lag of a checkpoint promised it.
        pub lag_checks: u64,
        /// The number of audited watches that had continued although a log may have been lost.
        pub survived_losses: u64,
        /// The number of audits during which a node was down.
        pub outages: u64,
        /// The number of polls of lock waiters that returned entries.
        pub lock_wakeups: u64,
    }
}

counters! {
    /// The counters of the backup clients.
    pub struct BackupStats {
        /// The number of snapshots that were taken.
        pub snapshots: u64,
        /// The number of requests for a snapshot that failed.
        pub failed_attempts: u64,
        /// The number of snapshots that were read to their end and checked.
        pub checked: u64,
        /// The number of items in those.
        pub items: u64,
        /// The number of those items that were reused from the previous backup.
        pub reused_items: u64,
        /// The number of objects whose bytes were read.
        pub objects: u64,
        /// The number of times that the total of accounts was checked.
        pub totals: u64,
    }
}

impl SimStats {
    pub(crate) fn record_maximums(&mut self, counters: &quorate_shard::Counters) {
        self.concurrent_overwrites_max = self.concurrent_overwrites_max.max(counters.concurrent_overwrites);
        self.offers_accepted_max = self.offers_accepted_max.max(counters.offers_accepted);
        self.offers_refused_max = self.offers_refused_max.max(counters.offers_refused);
        self.offers_undecided_max = self.offers_undecided_max.max(counters.offers_undecided);
        self.key_hints_delivered_max = self.key_hints_delivered_max.max(counters.key_hints_delivered);
        self.key_hints_dropped_max = self.key_hints_dropped_max.max(counters.key_hints_dropped);
        self.files_written_max = self.files_written_max.max(counters.chunk_files_written);
        self.files_orphaned_max = self.files_orphaned_max.max(counters.chunk_files_orphaned);
        self.files_corrupt_max = self.files_corrupt_max.max(counters.chunk_files_corrupt);
        self.exchanges_deferred_max = self.exchanges_deferred_max.max(counters.exchanges_deferred);
    }
}

/// The result of a simulation run: its options, its stats and the first violation, if any.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunReport {
    /// The settings that the user overrode.
    pub overrides: Overrides,
    /// The options that the run used.
    pub options: SimOptions,
    /// The counters collected during the run.
    pub stats: SimStats,
    /// The kinds of requests that the clients sent.
    pub coverage: RequestCoverage,
    /// The hash of all simulation events in order, used to check that a seed replays identically.
    pub hash: u64,
    /// The first violation that a checker reported, or `None` if the run passed.
    pub violation: Option<Violation>,
    /// The last log lines of the run, each with its virtual time in nanoseconds.
    pub recent_events: Vec<(u64, String)>,
}

/// The line width of a report.
const COLUMNS_MAX: usize = 116;

impl RunReport {
    /// Returns the shell command that reproduces this run.
    #[must_use]
    pub fn replay_command(&self) -> String {
        let Overrides {
            nodes,
            operations,
            no_faults,
            faults,
            registers,
            models,
            dynamodb,
            dynamodb_scenario,
            versions,
            retries,
            watchers,
            sites,
            chunk_files,
            touches,
            snapshots,
            healing,
            one_impaired_node,
            no_excuses,
            bug,
            control,
            trace: _,
        } = self.overrides;
        let mut command = format!("--seed {}", self.options.seed);
        command.push_str(&nodes.map_or_default(|count| format!(" --nodes {count}")));
        command.push_str(&operations.map_or_default(|count| format!(" --operations {count}")));
        command.push_str(&watchers.map_or_default(|count| format!(" --watchers {count}")));
        command.push_str(&faults.map_or_default(|faults| format!(" --faults {faults}")));
        command.push_str(&bug.map_or_default(|bug| format!(" --inject-bug {bug}")));
        command.push_str(&dynamodb_scenario.map_or_default(|scenario| format!(" --scenario {}", scenario.name())));
        command.push_str(&sites.map_or_default(|scenario| format!(" --sites {}", scenario.name())));
        let flags = [
            (registers, " --registers"),
            (models, " --models"),
            (dynamodb, " --dynamodb"),
            (versions, " --versions"),
            (retries, " --retries"),
            (chunk_files, " --chunk-files"),
            (touches, " --touches"),
            (snapshots, " --snapshots"),
            (healing, " --healing"),
            (one_impaired_node, " --one-impaired-node"),
            (no_excuses, " --no-excuses"),
            (control, " --control"),
            (no_faults, " --no-faults"),
        ];
        command.extend(flags.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)));
        format!("make sim ARGS='{command}'")
    }

    /// Formats the run's options, grouped by topic. All are included, because any of them may explain a failure.
    #[must_use]
    pub fn format_options(&self) -> String {
        // Destructure without `..`, so that the compiler flags a new option that is not printed.
        let SimOptions {
            seed,
            nodes,
            initial_nodes,
            shards,
            partitions,
            n,
            r,
            w,
            durability,
            hint_bytes_max,
            log_bytes_max,
            purge_tick_ms,
            absent_ms,
            load,
            feed,
            network,
            sites,
            gossip,
            disk,
            files,
            nemesis,
            impaired_node,
            bug,
            no_excuses: _,
        } = &self.options;
        let mut text = format!("options of seed {seed} (probabilities in parts per million)\n");
        let cluster = format!(
            "nodes: {nodes}, initial_nodes: {initial_nodes}, n: {n}, r: {r}, w: {w}, durability: {durability:?}, \
             partitions: {partitions}, hint_bytes_max: {hint_bytes_max}, log_bytes_max: {log_bytes_max}, \
             purge_tick_ms: {purge_tick_ms}, absent_ms: {absent_ms}, shards per node: {shards:?}"
        );
        append_wrapped(&mut text, "cluster", &cluster);
        append_wrapped(&mut text, "load", &debug_fields(&format!("{load:?}")));
        append_wrapped(&mut text, "feed", &debug_fields(&format!("{feed:?}")));
        append_wrapped(&mut text, "network", &debug_fields(&format!("{network:?}")));
        append_wrapped(&mut text, "sites", &debug_fields(&format!("{sites:?}")));
        append_wrapped(&mut text, "gossip", &debug_fields(&format!("{gossip:?}")));
        append_wrapped(&mut text, "disks", &debug_fields(&format!("{disk:?}")));
        if let Some(files) = files {
            append_wrapped(&mut text, "files", &debug_fields(&format!("{files:?}")));
        }
        append_wrapped(&mut text, "nemesis", &debug_fields(&format!("{nemesis:?}")));
        if let Some(node) = impaired_node {
            append_wrapped(&mut text, "impaired", &format!("only n{}; default requests count as strict", node + 1));
        }
        if let Some(bug) = bug {
            append_wrapped(&mut text, "bug", &format!("{bug} (injected, so a violation is expected)"));
        }
        text
    }

    /// Formats a failure report with the options, the recent events, the violation and the replay command. Returns an
    /// empty string if the run passed.
    #[must_use]
    pub fn format_failure(&self, commit: &str) -> String {
        let Some(violation) = &self.violation else { return String::new() };
        let (seed, checker) = (self.options.seed, violation.checker);
        let mut text =
            format!("seed {seed} FAILED: checker {} ({checker:?})\n\n{}", checker.number(), self.format_options());
        let mut line = |line: String| writeln!(text, "{line}").expect("writing to a String cannot fail");
        line("\nrecent events (virtual milliseconds; nodes are n1, n2, ...)".to_owned());
        for (at, description) in &self.recent_events {
            line(format!("  {:>8}.{:03}  {description}", at / 1_000_000, at / 1_000 % 1_000));
        }
        line(format!("\nguarantee  {}: {}", checker.number(), checker.guarantee()));
        line(format!("violation  {}", violation.message));
        line(format!("seed       {seed}, at event {}, hash {:016x}", self.stats.events, self.hash));
        line(format!("commit     {commit}"));
        line(format!("replay     {}\n", self.replay_command()));
        text
    }
}

/// Strips the type name and braces from the `Debug` output of a struct.
fn debug_fields(debug: &str) -> String {
    let inside = debug.split_once(" { ").map_or(debug, |(_, inside)| inside);
    inside.strip_suffix(" }").unwrap_or(inside).to_owned()
}

/// Appends a word-wrapped paragraph with the label `name` to `text`.
fn append_wrapped(text: &mut String, name: &str, words: &str) {
    let mut line = format!("  {name:<9}");
    let mut has_words = false;
    for word in words.split(' ') {
        if has_words && line.len() + word.len() >= COLUMNS_MAX {
            text.push_str(line.trim_end());
            text.push('\n');
            line = " ".repeat(11);
        }
        line.push_str(word);
        line.push(' ');
        has_words = true;
    }
    text.push_str(line.trim_end());
    text.push('\n');
}
