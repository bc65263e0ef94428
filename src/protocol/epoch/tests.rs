//! Tests of `protocol::lives`: directories that are lost, copied and put back, among members that come and go.

use super::*;
use crate::types::Durability;

/// What a start finds when nothing happened to the directory.
const WELL: Found = Found {
    process: 0,
    clean: true,
    same_kernel_boot: true,
    unsynced: false,
    moved: false,
    durability: Durability::Sync,
    accept_loss: false,
};

const fn id(node: usize) -> NodeId {
    NodeId::new(node as u128 + 1)
}

/// Three nodes. What they want to keep is kept, what they ask is answered at once.
#[derive(Debug)]
struct Field {
    now: Instant,
    processes: u64,
    disks: [Records; 3],
    /// The processes that run.
    lives: [Option<Lives>; 3],
    /// Pairs that cannot reach each other, the lower first.
    cut: Vec<(usize, usize)>,
}

impl Field {
    /// A cluster that was just created.
    fn new() -> Self {
        let mut field = Self {
            now: Instant::from_nanos(0),
            processes: 100,
            disks: Default::default(),
            lives: [None, None, None],
            cut: Vec::new(),
        };
        (0..3).for_each(|node| field.start_on(node, WELL, true));
        field.talk();
        assert_eq!(field.stand(), [Verification::Verified; 3], "nobody knows another disk");
        field
    }

    fn stand(&self) -> [Verification; 3] {
        // One that does not run says nothing wrong.
        [0, 1, 2].map(|node| self.lives[node].as_ref().map_or(Verification::Verified, Lives::verification))
    }

    fn of(&self, node: usize) -> Verification {
        self.lives[node].as_ref().expect("it runs").verification()
    }

    fn start(&mut self, node: usize) {
        self.start_on(node, WELL, false);
    }

    fn start_on(&mut self, node: usize, found: Found, created: bool) {
        self.processes += 1;
        let found = Found { process: self.processes, ..found };
        let mut lives = Lives::begin(self.now, &found, &self.disks[node]).unwrap();
        lives.join(self.now, (0..3).filter(|other| *other != node).map(id), created);
        self.lives[node] = Some(lives);
        self.keep(node);
    }

    fn stop(&mut self, node: usize) {
        self.lives[node] = None;
        self.talk();
    }

    /// Does what a node says; hands back whom it asks.
    fn keep(&mut self, node: usize) -> Vec<(usize, Vouch)> {
        let Some(lives) = &mut self.lives[node] else { return Vec::new() };
        let mut asked = Vec::new();
        for output in lives.drain() {
            match output {
                LivesOutput::Keep(record, bytes) => self.disks[node].put(record, bytes),
                LivesOutput::Ask(to, vouch) => {
                    assert!(self.disks[node].line.is_some(), "a life is on the disk before anybody hears of it");
                    asked.push(((0..3).find(|other| id(*other) == to).expect("a member"), vouch));
                }
                LivesOutput::Stand(..) => {}
            }
        }
        asked
    }

    fn reaches(&self, a: usize, b: usize) -> bool {
        self.lives[a].is_some() && self.lives[b].is_some() && !self.cut.contains(&(a.min(b), a.max(b)))
    }

    /// Connections come and go, and all questions are answered.
    fn talk(&mut self) {
        for (a, b) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
            let up = self.reaches(a, b);
            if let Some(lives) = &mut self.lives[a] {
                lives.handle_link(self.now, id(b), up);
            }
        }
        loop {
            let asked: Vec<_> = (0..3).map(|node| (node, self.keep(node))).collect();
            let asked = asked.into_iter().flat_map(|(from, asked)| asked.into_iter().map(move |ask| (from, ask)));
            let asked: Vec<_> = asked.collect();
            if asked.is_empty() {
                return;
            }
            for (from, (to, vouch)) in asked {
                if !self.reaches(from, to) {
                    continue;
                }
                let vouched = self.lives[to].as_mut().expect("it runs").handle_vouch(self.now, id(from), &vouch);
                assert!(self.keep(to).is_empty(), "an answer asks nothing");
                self.lives[from].as_mut().expect("it runs").handle_vouched(self.now, id(to), &vouched);
            }
        }
    }

    /// Time passes. Who writes renews its life.
    fn pass(&mut self, seconds: u64, writers: &[usize]) {
        self.now = self.now.after(Duration::from_secs(seconds));
        for node in 0..3 {
            if let Some(lives) = &mut self.lives[node] {
                let written = lives.written + if writers.contains(&node) { 1_000 } else { 0 };
                lives.handle_tick(self.now, written);
            }
        }
        self.talk();
    }
}

#[test]
fn node_that_goes_on_counts_at_once_though_another_is_gone_for_good() {
    let mut field = Field::new();
    field.stop(1);
    field.pass(60, &[0, 2]);
    field.stop(2);
    field.start(2);
    assert_eq!(field.of(2), Verification::Resumed, "nobody has answered yet");
    field.talk();
    assert_eq!(field.of(2), Verification::Verified, "n1 says that n2 is gone");
}

#[test]
fn cluster_that_lost_its_power_comes_back_without_the_node_that_stays_dark() {
    let mut field = Field::new();
    field.pass(10, &[0, 1, 2]);
    (0..3).for_each(|node| field.stop(node));
    let dark = Found { clean: false, same_kernel_boot: false, ..WELL };
    field.start_on(0, dark, false);
    field.start_on(2, dark, false);
    field.talk();
    assert_eq!([field.of(0), field.of(2)], [Verification::Resumed; 2], "n2 may be slower");
    field.pass(3, &[]);
    assert_eq!([field.of(0), field.of(2)], [Verification::Verified; 2]);
}

#[test]
fn older_disk_is_known_however_often_it_was_started_without_reaching_anybody() {
    for starts in [0, 1, 20] {
        let mut field = Field::new();
        let old = field.disks[2].clone();
        // Whether the same process went on or others came: n2 has seen it, n1 has not.
        field.stop(0);
        field.pass(10, &[1, 2]);
        if starts == 1 {
            field.stop(2);
            field.start(2);
            field.talk();
        }
        field.stop(2);
        field.disks[2] = old;
        field.cut = vec![(0, 2), (1, 2)];
        for _ in 0..starts {
            field.start(2);
            field.pass(10, &[2]);
            field.stop(2);
        }
        field.start(2);
        field.cut.clear();
        field.talk();
        assert_eq!(field.of(2), Verification::Lost, "after {starts} starts");
    }
}

#[test]
fn older_disk_is_known_though_it_was_vouched_for_by_one_that_had_missed_the_same() {
    let mut field = Field::new();
    let old = field.disks[2].clone();
    field.stop(0);
    field.pass(10, &[1, 2]);
    // What n2 heard of n3 is on its disk with its own next renewal.
    field.pass(10, &[1]);
    field.stop(2);
    field.stop(1);
    field.disks[2] = old;
    for _ in 0..5 {
        field.start(0);
        field.start(2);
        field.pass(10, &[0, 2]);
        field.stop(2);
        field.stop(0);
    }
    field.start(0);
    field.start(2);
    field.pass(10, &[0, 2]);
    field.start(1);
    field.talk();
    assert_eq!(field.of(2), Verification::Lost);
}

#[test]
fn who_was_away_learns_of_the_dead_from_those_who_saw_them() {
    let mut field = Field::new();
    let old = field.disks[2].clone();
    field.stop(0);
    field.pass(10, &[1, 2]);
    field.stop(2);
    // n1 and n3 never meet; n2 tells n1 of n3, and goes.
    field.start(0);
    field.talk();
    field.stop(1);
    field.disks[2] = old;
    field.start(2);
    field.talk();
    assert_eq!(field.of(2), Verification::Lost);
}

#[test]
fn moved_directory_is_doubted_whoever_vouches_for_it_and_after_every_start() {
    let mut field = Field::new();
    field.stop(2);
    field.start_on(2, Found { moved: true, ..WELL }, false);
    field.talk();
    assert_eq!(field.of(2), Verification::Lost);
    field.stop(2);
    field.start(2);
    field.talk();
    assert_eq!(field.of(2), Verification::Lost, "it lies where it was, and was never compared");
    field.lives[2].as_mut().unwrap().handle_compared();
    field.keep(2);
    field.stop(2);
    field.start(2);
    field.talk();
    assert_eq!(field.of(2), Verification::Verified);
}

#[test]
fn power_loss_is_judged_by_what_the_ended_process_did_before_it_acknowledged() {
    let dark = Found { clean: false, same_kernel_boot: false, ..WELL };
    let doubt = |found: Found| found.doubt();
    assert_eq!(doubt(dark), None);
    for durability in [Durability::Os, Durability::Interval] {
        assert_eq!(doubt(Found { durability, ..dark }), Some(Doubt::PowerLoss));
        assert_eq!(doubt(Found { durability, same_kernel_boot: true, ..dark }), None, "killed");
        assert_eq!(doubt(Found { durability, clean: true, ..dark }), None, "shut down");
        let failed = Found { durability, clean: false, unsynced: true, ..WELL };
        assert_eq!(doubt(failed), Some(Doubt::DiskFailed));
        assert_eq!(doubt(Found { durability: Durability::Sync, ..failed }), None, "nothing of it was acknowledged");
    }
}

#[test]
fn new_disk_is_told_until_it_has_noted_what_it_lacks() {
    let mut field = Field::new();
    field.stop(2);
    let first = std::mem::take(&mut field.disks[2]);
    field.cut = vec![(0, 2), (1, 2)];
    field.start_on(2, WELL, true);
    field.pass(60, &[2]);
    assert_eq!(field.of(2), Verification::Fresh, "a new disk waits for everybody, however long");
    field.cut = vec![(1, 2)];
    field.talk();
    assert_eq!(field.of(2), Verification::Lost);
    field.lives[2].as_mut().unwrap().handle_compared();
    field.keep(2);
    field.stop(2);
    field.cut.clear();
    // What n1 told it is noted, so n2 may forget it too.
    field.start(2);
    field.talk();
    assert_eq!(field.of(2), Verification::Verified);
    // The first disk is put back.
    field.stop(2);
    field.disks[2] = first;
    field.start(2);
    field.talk();
    assert_eq!(field.of(2), Verification::Lost);
}

#[test]
fn answers_that_were_lost_are_asked_for_again() {
    let mut field = Field::new();
    field.stop(2);
    field.start(2);
    let lives = field.lives[2].as_mut().unwrap();
    lives.handle_link(field.now, id(0), true);
    lives.handle_link(field.now, id(1), true);
    assert_eq!(field.keep(2).len(), 2, "asked, and never heard");
    field.pass(1, &[]);
    assert_eq!(field.of(2), Verification::Verified);
}

#[test]
fn late_answer_to_an_earlier_question_doubts_nobody() {
    let mut field = Field::new();
    let vouch = field.lives[2].as_ref().unwrap().line.vouch();
    field.pass(10, &[2]);
    // The question of before the renewal arrives after it, and its answer names the renewed life.
    let vouched = field.lives[0].as_mut().unwrap().handle_vouch(field.now, id(2), &vouch);
    assert!(!vouched.unknown.is_empty());
    field.lives[2].as_mut().unwrap().handle_vouched(field.now, id(0), &vouched);
    field.talk();
    assert_eq!(field.of(2), Verification::Verified);
}

#[test]
fn two_processes_on_copies_of_one_directory_are_told_apart() {
    let mut field = Field::new();
    field.stop(2);
    let clone = field.disks[2].clone();
    field.start(2);
    field.pass(10, &[2]);
    let first = field.lives[2].take();
    let disk = std::mem::replace(&mut field.disks[2], clone);
    field.start(2);
    field.talk();
    assert_eq!(field.of(2), Verification::Lost, "the clone has missed what the first process wrote");
    // The first comes back in its place: it lacks what the clone took.
    (field.lives[2], field.disks[2]) = (first, disk);
    field.pass(10, &[2]);
    assert_eq!(field.of(2), Verification::Lost);
}

#[test]
fn operator_may_take_a_loss_into_account() {
    let mut field = Field::new();
    field.stop(2);
    field.stop(1);
    field.start_on(2, Found { moved: true, ..WELL }, false);
    field.stop(2);
    field.start_on(2, Found { accept_loss: true, ..WELL }, false);
    field.talk();
    assert_eq!(field.of(2), Verification::Verified);
    field.stop(2);
    field.start(2);
    field.pass(3, &[]);
    assert_eq!(field.of(2), Verification::Verified, "once is enough");
}

#[test]
fn line_of_lives_is_bounded_and_an_idle_life_is_not_renewed() {
    let mut field = Field::new();
    for _ in 0..300 {
        field.stop(2);
        field.start(2);
        field.talk();
    }
    let vouch = field.lives[2].as_ref().unwrap().line.vouch();
    assert_eq!(vouch.past.len(), 256);
    let renewals = |field: &Field| field.lives[2].as_ref().unwrap().renewals();
    field.pass(10, &[2]);
    assert_eq!(renewals(&field), 1);
    field.pass(60, &[]);
    field.pass(60, &[]);
    assert_eq!(renewals(&field), 1, "its own records are nothing to renew it for");
}

/// A member that remembers more and more of what never was, made its questions and the memory for them grow for ever.
#[test]
fn line_of_lives_stays_bounded_whatever_a_member_says() {
    let mut field = Field::new();
    let lives = field.lives[2].as_mut().unwrap();
    for round in 0..50 {
        let unknown = (0..1_000).map(|at| Life { process: 1_000_000 + round * 1_000 + at, count: 1 }).collect();
        lives.handle_vouched(field.now, id(0), &Vouched { unknown, absent: Vec::new() });
        let asked: Vec<usize> = lives
            .drain()
            .filter_map(|output| match output {
                LivesOutput::Ask(_, vouch) => Some(vouch.past.len()),
                LivesOutput::Keep(..) | LivesOutput::Stand(..) => None,
            })
            .collect();
        assert!(asked.iter().all(|lives| *lives <= 256), "questions with {asked:?} lives in round {round}");
    }
    assert_eq!(field.of(2), Verification::Lost);
}
