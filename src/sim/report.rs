//! How a run went, and all that is needed to find out why it went wrong.

use std::fmt::Write as _;

use crate::checkers::violation::Violation;
use crate::options::{Overrides, SimOptions};

/// Counts of a run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SimStats {
    /// Events.
    pub events: u64,
    /// Processes that started.
    pub starts: u64,
    /// Layouts that administrators made.
    pub layouts: u64,
    /// Tables that they changed.
    pub tables: u64,
    /// Frames between nodes.
    pub frames: u64,
    /// Bytes of the frames between nodes.
    pub bytes: u64,
    /// Datagrams of gossip.
    pub datagrams: u64,
    /// Bytes of the datagrams of gossip.
    pub datagram_bytes: u64,
    /// Times that a node gave a member up as unreachable.
    pub unreachable_verdicts: u64,
    /// Reads answered.
    pub gets: u64,
    /// Writes acknowledged.
    pub puts: u64,
    /// Runs that stayed within the fault tolerance, so that the black-box checker ran to their end.
    pub black_box_runs: u64,
    /// Strict reads of an item that the black-box checker checked.
    pub black_box_reads: u64,
    /// Scans answered.
    pub scans: u64,
    /// Ranges answered.
    pub ranges: u64,
    /// Batches of more than one request.
    pub batches: u64,
    /// Requests that a node said it could not serve.
    pub failures: u64,
    /// Requests that nobody answered in time.
    pub timeouts: u64,
    /// Virtual milliseconds.
    pub virtual_ms: u64,
    /// Items written.
    pub items: u64,
    /// Writes acknowledged with a stand-in's copy among those that counted.
    pub hinted_writes: u64,
    /// Second processes of a node that ran beside the first.
    pub clones: u64,
    /// Connections of theirs that a peer let in.
    pub clones_admitted: u64,
    /// Connections of theirs that a peer refused.
    pub clones_rejected: u64,
    /// Records that were purged entirely.
    pub purged: u64,
    /// Those of them that were purged while requests and faults went on.
    pub purged_under_load: u64,
    /// Data directories that were refused as too old.
    pub fenced_disks: u64,
    /// Nodes whose losses were repaired during the load.
    pub repaired_nodes: u64,
    /// Losses that an administrator accepted.
    pub accepted_losses: u64,
    /// Values whose time was over, by their tombstones.
    pub expired: u64,
    /// Vectors stripped.
    pub pruned: u64,
    /// Chunks collected that no object named any more.
    pub gc_chunks: u64,
    /// Most versions that one item had.
    pub versions_max: u64,
}

impl SimStats {
    /// Adds the counts of another run.
    pub fn add(&mut self, run: &Self) {
        self.events += run.events;
        self.starts += run.starts;
        self.layouts += run.layouts;
        self.tables += run.tables;
        self.frames += run.frames;
        self.bytes += run.bytes;
        self.datagrams += run.datagrams;
        self.datagram_bytes += run.datagram_bytes;
        self.unreachable_verdicts += run.unreachable_verdicts;
        self.gets += run.gets;
        self.puts += run.puts;
        self.black_box_runs += run.black_box_runs;
        self.black_box_reads += run.black_box_reads;
        self.scans += run.scans;
        self.ranges += run.ranges;
        self.failures += run.failures;
        self.timeouts += run.timeouts;
        self.virtual_ms += run.virtual_ms;
        self.items += run.items;
        self.hinted_writes += run.hinted_writes;
        self.clones += run.clones;
        self.clones_admitted += run.clones_admitted;
        self.clones_rejected += run.clones_rejected;
        self.purged += run.purged;
        self.purged_under_load += run.purged_under_load;
        self.fenced_disks += run.fenced_disks;
        self.repaired_nodes += run.repaired_nodes;
        self.accepted_losses += run.accepted_losses;
        self.expired += run.expired;
        self.batches += run.batches;
        self.pruned += run.pruned;
        self.gc_chunks += run.gc_chunks;
        self.versions_max = self.versions_max.max(run.versions_max);
    }
}

/// How a run went.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunReport {
    /// What a person fixed.
    pub overrides: Overrides,
    /// What was drawn.
    pub options: SimOptions,
    /// Counts.
    pub stats: SimStats,
    /// The hash of all events, in order.
    pub hash: u64,
    /// The first promise that was not kept.
    pub violation: Option<Violation>,
    /// What happened last: virtual nanoseconds, and what.
    pub recent_events: Vec<(u64, String)>,
}

/// Columns of a report.
const COLUMNS_MAX: usize = 116;

impl RunReport {
    /// The command that runs the same again.
    #[must_use]
    pub fn replay_command(&self) -> String {
        let Overrides { nodes, operations, calm, faults, bug, control, trace: _ } = self.overrides;
        let mut command = format!("cargo run --profile sim -p quorate-sim -- --seed {}", self.options.seed);
        command.push_str(&nodes.map(|count| format!(" --nodes {count}")).unwrap_or_default());
        command.push_str(&operations.map(|count| format!(" --operations {count}")).unwrap_or_default());
        command.push_str(&faults.map(|faults| format!(" --faults {faults}")).unwrap_or_default());
        command.push_str(&bug.map(|bug| format!(" --break {bug}")).unwrap_or_default());
        if control {
            command.push_str(" --control");
        }
        if calm {
            command.push_str(" --calm");
        }
        command
    }

    /// Everything that was drawn, by what it is about: nothing is left out, for nobody knows yet what matters.
    #[must_use]
    pub fn format_options(&self) -> String {
        // Without `..`, so that whoever adds an option is told to print it.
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
            network,
            gossip,
            disk,
            nemesis,
            bug,
        } = &self.options;
        let mut text = format!("what seed {seed} drew (chances are in a million)\n");
        let cluster = format!(
            "nodes: {nodes} of which {initial_nodes} begin, n: {n}, r: {r}, w: {w}, durability: {durability:?}, \
             partitions: {partitions}, hint_bytes_max: {hint_bytes_max}, log_bytes_max: {log_bytes_max}, \
             purge_tick_ms: {purge_tick_ms}, absent_ms: {absent_ms}, \
             shards of each node: {shards:?}"
        );
        append_wrapped(&mut text, "cluster", &cluster);
        append_wrapped(&mut text, "load", &debug_fields(&format!("{load:?}")));
        append_wrapped(&mut text, "network", &debug_fields(&format!("{network:?}")));
        append_wrapped(&mut text, "gossip", &debug_fields(&format!("{gossip:?}")));
        append_wrapped(&mut text, "disks", &debug_fields(&format!("{disk:?}")));
        append_wrapped(&mut text, "nemesis", &debug_fields(&format!("{nemesis:?}")));
        if let Some(bug) = bug {
            append_wrapped(&mut text, "broken", &format!("{bug}, on purpose: a finding is what is wanted"));
        }
        text
    }

    /// A failure as a person is told of it: what was drawn, what happened last, and at the end what was found, where,
    /// and how to see it again. Empty for a run that found nothing.
    #[must_use]
    pub fn format_failure(&self, commit: &str) -> String {
        let Some(violation) = &self.violation else { return String::new() };
        let (seed, checker) = (self.options.seed, violation.checker);
        let mut text =
            format!("seed {seed} FAILED: checker {} ({checker:?})\n\n{}", checker.number(), self.format_options());
        let mut line = |line: String| writeln!(text, "{line}").expect("text is written to memory");
        line("\nwhat happened last (virtual milliseconds; nodes are n1, n2, ..)".to_owned());
        for (at, description) in &self.recent_events {
            line(format!("  {:>8}.{:03}  {description}", at / 1_000_000, at / 1_000 % 1_000));
        }
        line(format!("\npromise  {}: {}", checker.number(), checker.guarantee()));
        line(format!("broken   {}", violation.message));
        line(format!("seed     {seed}, after {} events, hash {:016x}", self.stats.events, self.hash));
        line(format!("commit   {commit}"));
        line(format!("again    {}\n", self.replay_command()));
        text
    }
}

/// The fields of a structure's debug output, without its name.
fn debug_fields(debug: &str) -> String {
    let inside = debug.split_once(" { ").map_or(debug, |(_, inside)| inside);
    inside.trim_end_matches(" }").to_owned()
}

/// Adds a paragraph under a name, broken between words.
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
