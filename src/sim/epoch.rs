//! Lives: whether a node's answers count, decided by the machine that the server runs. The counterpart of
//! `server::lives`.
//!
//! ```text
//!   a process starts: what the disk and the kernel show of the one before --> protocol::lives --> count, or do not
//!   control connections: `Vouch` frames, in the turns of the detector ------/
//!   all shards were compared with all other owners' ----------------------/
//! ```
//!
//! Nothing else in the world says whether a node counts: whoever loses a disk, its power, or puts an old disk back only
//! changes what there is to see.
//!
//! *Caveats.* Old disks are put back as copies of files. A snapshot of a volume, which shows nothing, may hide writes
//! by what the rules promise, when the one member that remembers more is away; the machine's own tests have it. A
//! twin's disk is such a snapshot.

use bytes::Bytes;
use quorate_protocol::epoch::{Found, Lives, LivesOutput, Record, Verification};
use quorate_protocol::types::{Durability, Instant, NodeId};
use quorate_protocol::wire::{Frame, Header, Kind, decode_control, encode_control};
use quorate_shard::Shard;

use crate::boot_record::Traces;
use crate::checkers::disk_state;
use crate::cluster::World;
use crate::input::Input;
use crate::mutation::Mutation;
use crate::network::{Letter, Route};
use crate::node::{Node, id_of};

/// Something that the machine hears on control connections.
#[derive(Debug)]
pub(crate) enum Heard {
    /// A connection came up or broke.
    Link { peer: u16, up: bool },
    /// A member asks, or answers.
    Frame(Letter, Frame),
}

/// A process takes a disk over, before it says a word.
pub(crate) fn begin(world: &mut World, number: u16) {
    let now = Instant::from_nanos(world.now);
    let (me, broken, durability) = (world.identity(number), world.options.mutation, world.options.durability);
    let node = &mut world.nodes[usize::from(number)];
    let members = node.charter.roster();
    let others = members.members().iter().map(|member| member.id).filter(|other| *other != id_of(me));
    let (kernel, papers) = (node.kernel, &mut node.disk.papers);
    let before = papers.traces;
    if std::mem::take(&mut papers.lacks_state) {
        let lost = Bytes::from_static(Verification::Lost.as_str().as_bytes());
        papers.records.put(Record::Verification, lost);
    }
    let found = Found {
        // No two processes of a run have the same.
        process: u64::from(number) << 32 | u64::from(node.life),
        clean: std::mem::take(&mut papers.clean) || !papers.created,
        same_kernel_boot: before.is_some_and(|before| before.kernel == kernel),
        unsynced: std::mem::take(&mut papers.unsynced),
        moved: before.is_some_and(|before| before.place != papers.place) && broken != Some(Mutation::OverlookCopies),
        durability: match before {
            Some(before) if broken != Some(Mutation::JudgeByNewDurability) => before.durability,
            _ => Durability::Sync,
        },
        accept_loss: false,
    };
    let created = !std::mem::replace(&mut papers.created, true);
    let mut lives = Lives::begin(now, &found, &papers.records).expect("the records are this version's own");
    lives.join(now, others, created);
    node.lives = Some(lives);
    carry_out(world, number);
    let papers = &mut world.nodes[usize::from(number)].disk.papers;
    papers.traces = Some(Traces { kernel, durability, place: papers.place });
}

/// The control thread's turn, as far as lives go.
pub(crate) fn take_turn(world: &mut World, number: u16, heard: Vec<Heard>) {
    let now = Instant::from_nanos(world.now);
    let mut answers = Vec::new();
    for news in heard {
        let from = match &news {
            Heard::Link { peer, .. } => id_of(*peer),
            Heard::Frame(letter, _) => id_of(world.identity(letter.from)),
        };
        let Some(lives) = &mut world.nodes[usize::from(number)].lives else { return };
        match news {
            Heard::Link { up, .. } => lives.handle_link(now, from, up),
            Heard::Frame(letter, frame) if frame.kind() == Some(Kind::Vouch) => {
                let Ok(vouch) = decode_control(&frame.body, "vouch") else { continue };
                let mut vouched = lives.handle_vouch(now, from, &vouch);
                if world.options.mutation == Some(Mutation::VouchForAnything) {
                    vouched.unknown.clear();
                }
                let header = Header { kind: Kind::Vouched.as_u8(), ..frame.header };
                let bytes = Frame::new(header, encode_control(&vouched)).to_bytes();
                answers.push(Letter { from: letter.to, to: letter.from, answer: true, bytes, ..letter });
            }
            Heard::Frame(_, frame) => {
                if let Ok(vouched) = decode_control(&frame.body, "vouched") {
                    lives.handle_vouched(now, from, &vouched);
                }
            }
        }
    }
    let Node { lives, disk, .. } = &mut world.nodes[usize::from(number)];
    if let Some(lives) = lives {
        lives.handle_tick(now, disk.sequence + disk.papers.kept);
    }
    // What is to be kept is kept before anybody is told.
    carry_out(world, number);
    for letter in &answers {
        world.mail(letter);
    }
}

/// A shard had its turn: its node is believed again once all of them were compared with all other owners'.
pub(crate) fn look_at_doubts(world: &mut World, number: u16) {
    let node = &mut world.nodes[usize::from(number)];
    let Some(lives) = node.lives.as_mut().filter(|lives| lives.verification() != Verification::Verified) else {
        return;
    };
    let told = |input: &Input| matches!(input, Input::Unverified(_));
    let doubts = node.seats.iter().any(|seat| {
        // One that was not told yet does not know what it is asked.
        seat.shard.as_ref().is_none_or(Shard::is_unverified) || seat.inbox.iter().any(told)
    });
    if !doubts {
        lives.handle_compared();
        disk_state::check_restored(world, number);
        carry_out(world, number);
    }
}

pub(crate) fn carry_out(world: &mut World, number: u16) {
    let Some(lives) = &mut world.nodes[usize::from(number)].lives else { return };
    let outputs: Vec<LivesOutput> = lives.drain().collect();
    for output in outputs {
        match output {
            LivesOutput::Keep(record, bytes) => {
                let papers = &mut world.nodes[usize::from(number)].disk.papers;
                papers.records.put(record, bytes);
                papers.kept += 1;
            }
            LivesOutput::Ask(to, vouch) => post_vouch(world, number, to, encode_control(&vouch)),
            LivesOutput::Stand(verification, doubt) => {
                world.log(|| format!("n{} is {} {doubt:?}", number + 1, verification.as_str()));
                let unverified = verification != Verification::Verified;
                let unverified = unverified && world.options.mutation != Some(Mutation::TrustLostDisk);
                world.hand_all(number, || Input::Unverified(unverified));
            }
        }
    }
}

fn post_vouch(world: &mut World, number: u16, to: NodeId, body: Bytes) {
    let to = world.number_of(to);
    let layout = world.nodes[usize::from(number)].view.layout.id();
    let bytes = Frame::new(Header::new(Kind::Vouch, 1, 5_000, layout), body).to_bytes();
    let epoch = world.network.link(Route::control(number, to)).epoch;
    world.mail(&Letter { from: number, to, answer: false, datagram: false, epoch, bytes });
}
