//! An adapter that runs the `foca` crate in the detector simulation, as the baseline for Quorate's failure detector.
//!
//! Both use memberlist's LAN settings. foca has no roster, so each instance is given all other members at startup. It
//! has no concept of links either: a node announces itself on its first link that comes up, as foca's documentation
//! requires of a joining node.

use std::collections::BTreeMap;
use std::num::{NonZeroU32, NonZeroUsize};

use bytes::Bytes;
use foca::{
    AccumulatingRuntime, Config, Error, Foca, Identity, Member, NoCustomBroadcast, OwnedNotification, PostcardCodec,
    Timer,
};
use quorate_protocol::membership::{DATAGRAM_BYTES_MAX, MemberState};
use quorate_protocol::types::Instant;
use quorate_sim::detector::{Detector, DetectorOutput};
use rand_core::SeedableRng;
use rand_xoshiro::Xoshiro256PlusPlus;
use serde::{Deserialize, Serialize};

/// A foca identity whose ID is as long as a `NodeId`. It changes when the process restarts or is declared down, which
/// foca treats as final.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct FocaId {
    id: [u8; 16],
    generation: u64,
    renewals: u32,
}

impl FocaId {
    fn new(node: u32, generation: u64) -> Self {
        let mut id = [0; 16];
        id[..4].copy_from_slice(&node.to_be_bytes());
        Self { id, generation, renewals: 0 }
    }

    fn node(&self) -> u32 {
        u32::from_be_bytes([self.id[0], self.id[1], self.id[2], self.id[3]])
    }
}

impl Identity for FocaId {
    type Addr = [u8; 16];

    fn renew(&self) -> Option<Self> {
        Some(Self { renewals: self.renewals + 1, ..*self })
    }

    fn addr(&self) -> [u8; 16] {
        self.id
    }

    fn win_addr_conflict(&self, other: &Self) -> bool {
        (self.generation, self.renewals) > (other.generation, other.renewals)
    }
}

/// A foca instance with its timer queue.
pub(crate) struct FocaDetector {
    foca: Foca<FocaId, PostcardCodec, Xoshiro256PlusPlus, NoCustomBroadcast>,
    runtime: AccumulatingRuntime<FocaId>,
    timers: BTreeMap<(Instant, u64), Timer<FocaId>>,
    serial: u64,
    announced: bool,
    generations: BTreeMap<u32, u64>,
    outputs: Vec<DetectorOutput>,
}

impl FocaDetector {
    fn drain_runtime(&mut self, now: Instant, result: Result<(), Error>) {
        // Messages for an outdated identity are normal in foca. Encoding and decoding errors are not.
        if let Err(error) = result {
            assert!(!matches!(error, Error::Encode(_) | Error::Decode(_) | Error::MalformedPacket), "{error}");
        }
        while let Some((to, bytes)) = self.runtime.to_send() {
            self.outputs.push(DetectorOutput::Send { to: to.node(), bytes });
        }
        while let Some((wait, timer)) = self.runtime.to_schedule() {
            self.serial += 1;
            self.timers.insert((now.after(wait), self.serial), timer);
        }
        while let Some(notification) = self.runtime.to_notify() {
            match notification {
                OwnedNotification::MemberUp(foca_id) => {
                    self.generations.insert(foca_id.node(), foca_id.generation);
                    self.outputs.push(DetectorOutput::Changed { node: foca_id.node(), state: MemberState::Alive });
                }
                OwnedNotification::MemberDown(foca_id) => {
                    self.outputs
                        .push(DetectorOutput::Changed { node: foca_id.node(), state: MemberState::Unreachable });
                }
                OwnedNotification::Rename(_, foca_id) => {
                    self.generations.insert(foca_id.node(), foca_id.generation);
                }
                OwnedNotification::Active
                | OwnedNotification::Idle
                | OwnedNotification::Defunct
                | OwnedNotification::Rejoin(_) => {}
            }
        }
    }
}

impl Detector for FocaDetector {
    const NAME: &'static str = "foca";
    type Shared = (u32, Config);

    fn shared(members: u32) -> Self::Shared {
        let size = NonZeroU32::new(members).expect("the cluster is not empty");
        let max_packet_size = NonZeroUsize::new(DATAGRAM_BYTES_MAX).expect("the datagram size limit is not zero");
        (members, Config { max_packet_size, ..Config::new_lan(size) })
    }

    fn start((members, config): &Self::Shared, me: u32, generation: u64, seed: [u8; 32], now: Instant) -> Self {
        let rng = Xoshiro256PlusPlus::from_seed(seed);
        let mut detector = Self {
            foca: Foca::new(FocaId::new(me, generation), config.clone(), rng, PostcardCodec),
            runtime: AccumulatingRuntime::new(),
            timers: BTreeMap::new(),
            serial: 0,
            announced: false,
            generations: BTreeMap::new(),
            outputs: Vec::new(),
        };
        let others = (0..*members).filter(|other| *other != me).map(|other| Member::alive(FocaId::new(other, 1)));
        let result = detector.foca.apply_many(others, false, &mut detector.runtime);
        detector.drain_runtime(now, result);
        detector
    }

    fn handle_datagram(&mut self, now: Instant, _from: u32, bytes: &Bytes) {
        let result = self.foca.handle_data(bytes, &mut self.runtime);
        self.drain_runtime(now, result);
    }

    fn handle_tick(&mut self, now: Instant) {
        while let Some(entry) = self.timers.first_entry().filter(|entry| entry.key().0 <= now) {
            let timer = entry.remove();
            let result = self.foca.handle_timer(timer, &mut self.runtime);
            self.drain_runtime(now, result);
        }
    }

    fn next_deadline(&self) -> Instant {
        self.timers.keys().next().map_or(Instant::from_nanos(u64::MAX), |(due, _)| *due)
    }

    fn drain(&mut self) -> Vec<DetectorOutput> {
        std::mem::take(&mut self.outputs)
    }

    fn handle_link(&mut self, now: Instant, node: u32, up: bool) {
        if up && !self.announced {
            self.announced = true;
            let generation = self.generations.get(&node).copied().unwrap_or(1);
            let result = self.foca.announce(FocaId::new(node, generation), &mut self.runtime);
            self.drain_runtime(now, result);
        }
    }

    fn generation(&self, node: u32) -> Option<u64> {
        self.generations.get(&node).copied()
    }
}
