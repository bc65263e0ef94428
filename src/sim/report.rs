//! How a run went, and all that is needed to find out why it went wrong.

use std::fmt::Write as _;

use crate::checkers::violation::Finding;
use crate::options::{Options, Overrides};

/// Counts of a run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tally {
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
    pub verdicts: u64,
    /// Reads answered.
    pub gets: u64,
    /// Writes acknowledged.
    pub puts: u64,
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
    pub hinted: u64,
    /// Second processes of a node that ran beside the first.
    pub twins: u64,
    /// Connections of theirs that a peer let in.
    pub twins_let_in: u64,
    /// Connections of theirs that a peer refused.
    pub twins_refused: u64,
    /// Items reaped.
    pub reaped: u64,
    /// Values whose time was over, by their tombstones.
    pub swept: u64,
    /// Vectors stripped.
    pub stripped: u64,
    /// Chunks collected that no object named any more.
    pub collected: u64,
    /// Most versions that one item had.
    pub versions_max: u64,
}

impl Tally {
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
        self.verdicts += run.verdicts;
        self.gets += run.gets;
        self.puts += run.puts;
        self.scans += run.scans;
        self.ranges += run.ranges;
        self.failures += run.failures;
        self.timeouts += run.timeouts;
        self.virtual_ms += run.virtual_ms;
        self.items += run.items;
        self.hinted += run.hinted;
        self.twins += run.twins;
        self.twins_let_in += run.twins_let_in;
        self.twins_refused += run.twins_refused;
        self.reaped += run.reaped;
        self.swept += run.swept;
        self.batches += run.batches;
        self.stripped += run.stripped;
        self.collected += run.collected;
        self.versions_max = self.versions_max.max(run.versions_max);
    }
}

/// How a run went.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// What a person fixed.
    pub overrides: Overrides,
    /// What was drawn.
    pub options: Options,
    /// Counts.
    pub tally: Tally,
    /// The hash of all events, in order.
    pub hash: u64,
    /// The first promise that was not kept.
    pub finding: Option<Finding>,
    /// What happened last: virtual nanoseconds, and what.
    pub last: Vec<(u64, String)>,
}

/// Columns of a report.
const COLUMNS_MAX: usize = 116;

impl Report {
    /// The command that runs the same again.
    #[must_use]
    pub fn again(&self) -> String {
        let Overrides { nodes, operations, calm, faults, mutation, control, trace: _ } = self.overrides;
        let mut command = format!("quorate sim --seed {}", self.options.seed);
        command.push_str(&nodes.map(|count| format!(" --nodes {count}")).unwrap_or_default());
        command.push_str(&operations.map(|count| format!(" --operations {count}")).unwrap_or_default());
        command.push_str(&faults.map(|faults| format!(" --faults {faults}")).unwrap_or_default());
        command.push_str(&mutation.map(|mutation| format!(" --break {mutation}")).unwrap_or_default());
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
    pub fn drawn(&self) -> String {
        // Without `..`, so that whoever adds an option is told to print it.
        let Options {
            seed,
            nodes,
            founders,
            shards,
            partitions,
            n,
            r,
            w,
            durability,
            hint_bytes_max,
            log_bytes_max,
            settling_ms,
            absent_ms,
            load,
            network,
            gossip,
            disk,
            nemesis,
            mutation,
        } = &self.options;
        let mut text = format!("what seed {seed} drew (chances are in a million)\n");
        let cluster = format!(
            "nodes: {nodes} of which {founders} begin, n: {n}, r: {r}, w: {w}, durability: {durability:?}, \
             partitions: {partitions}, hint_bytes_max: {hint_bytes_max}, log_bytes_max: {log_bytes_max}, \
             settling_ms: {settling_ms}, absent_ms: {absent_ms}, \
             shards of each node: {shards:?}"
        );
        wrap(&mut text, "cluster", &cluster);
        wrap(&mut text, "load", &fields(&format!("{load:?}")));
        wrap(&mut text, "network", &fields(&format!("{network:?}")));
        wrap(&mut text, "gossip", &fields(&format!("{gossip:?}")));
        wrap(&mut text, "disks", &fields(&format!("{disk:?}")));
        wrap(&mut text, "nemesis", &fields(&format!("{nemesis:?}")));
        if let Some(mutation) = mutation {
            wrap(&mut text, "broken", &format!("{mutation}, on purpose: a finding is what is wanted"));
        }
        text
    }

    /// A failure as a person is told of it: what was drawn, what happened last, and at the end what was found, where,
    /// and how to see it again. Empty for a run that found nothing.
    #[must_use]
    pub fn failure(&self, commit: &str) -> String {
        let Some(finding) = &self.finding else { return String::new() };
        let (seed, checker) = (self.options.seed, finding.checker);
        let mut text = format!("seed {seed} FAILED: checker {} ({checker:?})\n\n{}", checker.number(), self.drawn());
        let mut line = |line: String| writeln!(text, "{line}").expect("text is written to memory");
        line("\nwhat happened last (virtual milliseconds; nodes are n1, n2, ..)".to_owned());
        for (at, what) in &self.last {
            line(format!("  {:>8}.{:03}  {what}", at / 1_000_000, at / 1_000 % 1_000));
        }
        line(format!("\npromise  {}: {}", checker.number(), checker.promise()));
        line(format!("broken   {}", finding.text));
        line(format!("seed     {seed}, after {} events, hash {:016x}", self.tally.events, self.hash));
        line(format!("commit   {commit}"));
        line(format!("again    {}\n", self.again()));
        text
    }
}

/// The fields of a structure's debug output, without its name.
fn fields(debug: &str) -> String {
    let inside = debug.split_once(" { ").map_or(debug, |(_, inside)| inside);
    inside.trim_end_matches(" }").to_owned()
}

/// Adds a paragraph under a name, broken between words.
fn wrap(text: &mut String, name: &str, words: &str) {
    let mut line = format!("  {name:<9}");
    let mut begun = false;
    for word in words.split(' ') {
        if begun && line.len() + word.len() >= COLUMNS_MAX {
            text.push_str(line.trim_end());
            text.push('\n');
            line = " ".repeat(11);
        }
        line.push_str(word);
        line.push(' ');
        begun = true;
    }
    text.push_str(line.trim_end());
    text.push('\n');
}
