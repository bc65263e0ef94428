//! What a change costs in a large cluster: so many nodes without data become more, and everything that they say and
//! keep is counted.
//!
//! ```text
//! nodes       copies  charter  holdings  frames/s  gossip/s   time
//!  10 -> 11     1117     24 K     103 K   39,074 B     260 B   31 s
//! 100 -> 101     121     28 K     103 K    3,209 B      72 B    5 s
//! 100 -> 200    6100     36 K     104 K   38,128 B      74 B    6 s
//! ```
//!
//! (4,096 partitions, 3 copies, 2026-12-25; `cargo test --release --test sim -- --ignored --nocapture large_clusters`.)
//! What a node sends and keeps does not grow with the cluster: partitions are agreed among their own owners, and the
//! rest is one charter. With a tenth of the nodes each has ten times the partitions, and says ten times as much; so
//! does each one when half of all copies move.

use quorate_protocol::ring::{Register, Seat};

use crate::checkers::convergence;
use crate::options::{Fault, Options, Overrides};
use crate::process;
use crate::run::Run;

const SECOND: u64 = 1_000_000_000;
/// By then everybody is linked to everybody, and has compared what it has once.
const CALM_AFTER: u64 = 60 * SECOND;
/// A change that takes longer than this hangs.
const GROWN_WITHIN: u64 = 7_200 * SECOND;

/// What a change has cost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Growth {
    /// Nodes before and after.
    pub nodes: (u16, u16),
    /// Copies that moved.
    pub copies: usize,
    /// Bytes of what every node knows of the cluster.
    pub charter_bytes: usize,
    /// Bytes of who owns the partitions, on each node.
    pub holdings_bytes: usize,
    /// Bytes of frames that a node sent in a second while partitions moved, on average.
    pub frame_bytes: u64,
    /// The same of gossip.
    pub gossip_bytes: u64,
    /// Virtual seconds until every copy was where it should be.
    pub seconds: u64,
}

/// Lets a calm cluster of `from` nodes become one of `to`.
///
/// # Panics
/// It does not end within two virtual hours, or breaks a promise.
#[must_use]
pub fn grow(from: u16, to: u16, partitions: u32) -> Growth {
    let overrides = Overrides { nodes: Some(to), operations: Some(0), calm: true, ..Overrides::default() };
    let mut options = Options::draw(1, &overrides);
    (options.founders, options.partitions, options.shards) = (from, partitions, vec![1; usize::from(to)]);
    (options.n, options.r, options.w) = (3, 2, 2);
    // Layouts are other ones now and then; nobody strikes here.
    options.nemesis.kinds = vec![Fault::Change];
    let mut run = Run::new(options);
    (0..to).for_each(|number| process::start(&mut run.world, number));
    while run.world.now < CALM_AFTER && run.step() {}

    let before = run.world.nodes[0].charter.clone();
    let seats = before.register().members().map(|member| Seat {
        node: member.id,
        zone: member.zone.clone(),
        weight: member.weight,
    });
    let layout = before.layout().next(seats.collect(), Vec::new(), "ann").expect("they are members");
    let is_new =
        |partition| layout.owners(partition).filter(|owner| !before.layout().is_owner(partition, *owner)).count();
    let copies = layout.partitions().map(is_new).sum();
    let charter = before.next(Register::default(), layout).expect("it names members only");
    let (began, said) = (run.world.now, run.world.tally);
    let charter_bytes = charter.to_record().len();
    run.administrators.spread(&mut run.world, 0, &std::sync::Arc::new(charter));
    let mut look_at = run.world.now;
    loop {
        assert!(run.world.finding.is_none(), "{:?}", run.world.finding);
        assert!(run.world.now < began + GROWN_WITHIN, "it hangs: {:?}", convergence::moving(&run.world));
        if run.world.now >= look_at {
            if convergence::moving(&run.world).is_none() {
                break;
            }
            look_at = run.world.now + SECOND;
        }
        assert!(run.step(), "a cluster always has something to do");
    }
    let seconds = (run.world.now - began).div_ceil(SECOND);
    let of_a_node = |bytes: u64| bytes / u64::from(to) / seconds;
    let seat = run.world.nodes[0].seats[0].shard.as_ref().expect("a calm node runs");
    Growth {
        nodes: (from, to),
        copies,
        charter_bytes,
        holdings_bytes: run.world.nodes[0].view.layout.partitions().map(|at| seat.holding(at).to_record().len()).sum(),
        frame_bytes: of_a_node(run.world.tally.bytes - said.bytes),
        gossip_bytes: of_a_node(run.world.tally.datagram_bytes - said.datagram_bytes),
        seconds,
    }
}
