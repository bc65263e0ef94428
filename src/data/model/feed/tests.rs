//! The reader against scripted logs. The simulator runs it against real shards.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use quorate_protocol::replica::{ItemKey, ScanOrder};
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{ActorId, Address, ClusterId, Expiry, Hlc, Instant, NodeId, TableName, WriteId};
use quorate_protocol::version::{CausalContext, Dot, Lifetime, TokenKey, TokenKeys, Version};
use quorate_protocol::wire::{
    ChangesReply, ChangesRequest, FeedMembers, GetReply, LogEntry, LogPosition, LogStart, LogStatus, LogTime,
    LoggedState, ScanReply, ScanRequest, ScannedItem,
};

use super::log_clock::LogClock;
use super::reader::{Reader, Request, Response, Scope};
use super::{Bugs, FeedBug, FeedError, LOGS_MAX, WatchCursor, WatchCursorError, WatchStart};

const WRITE_TIME_MAX: Duration = Duration::from_mins(2);
const ORDER: ScanOrder = ScanOrder { hash_seed: 1, partitions: 4 };
const SECOND: Duration = Duration::from_secs(1);

fn scope() -> Scope {
    Scope {
        cluster: ClusterId::new(1),
        table: TableName::new("t".into()).unwrap(),
        prefix: Bytes::new(),
        order: ORDER,
        replicas: 3,
        write_time_max: WRITE_TIME_MAX,
    }
}

fn address(key: u16) -> Address {
    scope().address(key.to_string().into(), Bytes::new()).unwrap()
}

fn key_of(address: &Address) -> u16 {
    str::from_utf8(address.key()).unwrap().parse().unwrap()
}

fn dot(counter: u64) -> Dot {
    Dot::new(ActorId::new(1), counter)
}

/// A node whose first shard has all entries.
#[derive(Debug)]
struct Node {
    boot: u64,
    shards: u16,
    entries: Vec<LogEntry>,
    status: LogStatus,
    is_sole_owner: bool,
    is_up: bool,
}

/// A cluster in which the value of an item is the counter of its dot, and one watch of it.
#[derive(Debug)]
struct Fixture {
    now: Instant,
    nodes: BTreeMap<u8, Node>,
    removed: BTreeSet<NodeId>,
    written_off: BTreeMap<NodeId, u64>,
    /// The values that a strict read shows.
    items: BTreeMap<u16, u64>,
    expires_at: Expiry,
    are_reads_failing: bool,
    /// The first key whose reads fail at once, and then never end.
    first_hanging_key: u16,
    hanging: BTreeSet<u16>,
    reader: Reader,
    /// The polls that wait for the clock to advance.
    waiting: Vec<Request>,
    changes: Vec<(u16, Option<u64>)>,
    cursor: Option<WatchCursor>,
    reads: usize,
    scan_round_trips: usize,
    stalls: usize,
}

impl Fixture {
    /// Creates a cluster of nodes 1 to 3, and a watch that has sent nothing yet.
    fn new(start: WatchStart) -> Self {
        let now = Instant::default();
        let mut fixture = Self {
            now,
            nodes: BTreeMap::new(),
            removed: BTreeSet::new(),
            written_off: BTreeMap::new(),
            items: BTreeMap::new(),
            expires_at: Expiry::NEVER,
            are_reads_failing: false,
            first_hanging_key: u16::MAX,
            hanging: BTreeSet::new(),
            reader: Reader::new(scope(), start, now).unwrap(),
            waiting: Vec::new(),
            changes: Vec::new(),
            cursor: None,
            reads: 0,
            scan_round_trips: 0,
            stalls: 0,
        };
        (1..=3).for_each(|node| fixture.join(node));
        fixture.reader.add_members(&[NodeId::new(1), NodeId::new(2)]).unwrap();
        fixture
    }

    fn started() -> Self {
        let mut fixture = Self::new(WatchStart::Now);
        fixture.run(SECOND).unwrap();
        fixture
    }

    fn join(&mut self, node: u8) {
        let status = LogStatus::Open;
        let state = Node { boot: 0, shards: 2, entries: Vec::new(), status, is_sole_owner: false, is_up: true };
        self.nodes.insert(node, state);
    }

    fn node(&mut self, node: u8) -> &mut Node {
        self.nodes.get_mut(&node).unwrap()
    }

    fn wipe(&mut self, node: u8) {
        self.node(node).boot += 1;
        self.node(node).entries.clear();
    }

    fn remove(&mut self, node: u8) {
        self.nodes.remove(&node);
        self.removed.insert(NodeId::new(node.into()));
    }

    /// Stops a node and writes it off, which the watch learns at its next checkpoint.
    fn write_off(&mut self, node: u8) {
        self.node(node).is_up = false;
        self.written_off.insert(NodeId::new(node.into()), self.now.since(Instant::default()).as_secs());
    }

    fn log_time(&self) -> LogTime {
        LogTime::default().after(self.now.since(Instant::default()))
    }

    fn log(&mut self, nodes: &[u8], key: u16, value: u64) {
        let state = LoggedState::Dots(vec![dot(value)]);
        let entry = LogEntry { key: address(key).key().clone(), sort: Bytes::new(), time: self.log_time(), state };
        for node in nodes {
            self.node(*node).entries.push(entry.clone());
        }
    }

    fn write(&mut self, nodes: &[u8], key: u16, value: u64) {
        self.log(nodes, key, value);
        self.items.insert(key, value);
    }

    /// Replaces the watch with one that starts from the text of the last checkpoint.
    fn resume(&mut self) {
        let cursor = self.cursor.as_ref().unwrap().to_string().parse().unwrap();
        self.reader = Reader::new(scope(), WatchStart::Cursor(cursor), self.now).unwrap();
        self.waiting.clear();
    }

    /// Runs the watch until it is idle, once for each second of `duration`.
    fn run(&mut self, duration: Duration) -> Result<(), FeedError> {
        for _ in 0..duration.as_secs() {
            for request in std::mem::take(&mut self.waiting) {
                self.serve(request)?;
            }
            while self.step()? {}
            assert!(self.reader.next_wake(self.now) > self.now, "an idle watch must not spin");
            self.now = self.now.after(SECOND);
        }
        self.step().map(drop)
    }

    /// Takes one checkpoint or request. Returns `false` if there is neither.
    fn step(&mut self) -> Result<bool, FeedError> {
        if self.take_checkpoint()? {
            return Ok(true);
        }
        match self.reader.poll_request(self.now) {
            Some(request @ Request::Changes(_, ChangesRequest { start: LogStart::After(_), wait_ms: 1.., .. })) => {
                self.waiting.push(request);
            }
            Some(request) => self.serve(request)?,
            // The search for a request may have ended the snapshot.
            None => return self.take_checkpoint(),
        }
        Ok(true)
    }

    fn take_checkpoint(&mut self) -> Result<bool, FeedError> {
        if self.reader.needs_cluster(self.now) {
            self.reader.set_written_off(&self.written_off)?;
        }
        let Some(cursor) = self.reader.poll_checkpoint(self.now)? else { return Ok(false) };
        self.cursor = Some(cursor);
        Ok(true)
    }

    fn serve(&mut self, request: Request) -> Result<(), FeedError> {
        let response = match request {
            Request::Changes(poll, request) => Response::Changes(poll, self.poll(&request)),
            Request::Get(address) if key_of(&address) >= self.first_hanging_key => {
                if !self.hanging.insert(key_of(&address)) {
                    return Ok(());
                }
                Response::Get(address, None)
            }
            Request::Get(address) => {
                self.reads += 1;
                let item = (!self.are_reads_failing).then_some(self.get(&address));
                Response::Get(address, item)
            }
            Request::Scan(requests) => {
                self.scan_round_trips += 1;
                Response::Scan(Some(requests.iter().map(|request| (request.partition, self.scan(request))).collect()))
            }
        };
        let has_failed = matches!(response, Response::Changes(_, None) | Response::Get(_, None));
        if let Some(change) = self.reader.handle_response(self.now, response)? {
            let value = change.item.versions.first().map(|version| version.dot.counter());
            self.changes.push((key_of(&change.address), value));
        }
        self.stalls += usize::from(has_failed && self.reader.take_stall(self.now));
        Ok(())
    }

    fn poll(&self, request: &ChangesRequest) -> Option<ChangesReply> {
        let node = self.nodes.get(&request.node.as_u128().try_into().unwrap())?;
        if !node.is_up || request.shard >= node.shards {
            return None;
        }
        let entries = if request.shard == 0 { &node.entries[..] } else { &[] };
        let (status, first) = match request.start {
            _ if node.status == LogStatus::Off => (LogStatus::Off, entries.len()),
            LogStart::End => (node.status, entries.len()),
            LogStart::Beginning if node.boot == 0 => (node.status, 0),
            LogStart::After(after) if after.boot == node.boot => (node.status, after.sequence.try_into().unwrap()),
            LogStart::Beginning | LogStart::After(_) => (LogStatus::Lost, entries.len()),
        };
        let active = self.nodes.keys().map(|node| NodeId::new((*node).into())).collect();
        let members = FeedMembers { active, removed: self.removed.clone() };
        Some(ChangesReply {
            status,
            is_sole_owner: node.is_sole_owner,
            shards: node.shards,
            position: LogPosition { boot: node.boot, sequence: entries.len() as u64 },
            complete_until: self.log_time(),
            now: self.log_time(),
            entries: entries[first..].to_vec(),
            members: Some(members).filter(|members| members.digest() != request.members_digest),
        })
    }

    fn get(&self, address: &Address) -> GetReply {
        let dot = self.items.get(&key_of(address)).copied().map(dot);
        let mut context = CausalContext::default();
        dot.inspect(|dot| context.vector.add(*dot, Hlc::ZERO));
        let lifetime = Lifetime::until(self.expires_at);
        let version = dot.map(|dot| Version { lifetime, ..Version::sample(dot, WriteId::new(1)) });
        let token = context.to_token(address, &TokenKeys { current: TokenKey::new(0, [0; 16]), previous: None });
        GetReply { token, versions: version.into_iter().collect(), horizon: Hlc::ZERO }
    }

    fn scan(&self, request: &ScanRequest) -> ScanReply {
        let addresses =
            self.items.keys().map(|key| address(*key)).filter(|at| ORDER.partition(at) == request.partition);
        let keys = addresses.map(|at| ItemKey::new(&at, KeyHash::of(&at, ORDER.hash_seed)).as_bytes().clone());
        let keys: BTreeSet<_> = keys.filter(|key| *key > request.after).collect();
        let items = keys.into_iter().map(|key| ScannedItem { key, hash: None, bytes: 1, live: true });
        ScanReply { more: false, items: items.collect() }
    }

    /// Runs the watch for ten seconds. Returns whether its lag is then normal, and whether it is cut off.
    fn health(&mut self) -> (bool, bool) {
        self.run(10 * SECOND).unwrap();
        (self.reader.lag(self.now).is_some_and(|lag| lag < 3 * SECOND), self.reader.is_cut_off(self.now))
    }

    fn take_changes(&mut self) -> Vec<(u16, Option<u64>)> {
        std::mem::take(&mut self.changes)
    }
}

#[test]
fn watch_starts_although_a_node_loses_a_shard_between_two_polls() {
    let mut fixture = Fixture::new(WatchStart::Now);
    fixture.node(1).is_up = false;
    // These polls go to the first shards of nodes 1 and 2.
    assert!(fixture.step().unwrap() && fixture.step().unwrap());
    fixture.node(2).shards = 1;
    fixture.run(3 * SECOND).unwrap();
    assert!(fixture.cursor.is_some());
}

#[test]
fn caller_that_takes_seconds_for_each_checkpoint_receives_changes() {
    let mut fixture = Fixture::started();
    fixture.write(&[1, 2], 7, 1);
    fixture.resume();
    for _ in 0..2 {
        fixture.cursor = None;
        while fixture.cursor.is_none() && fixture.step().unwrap() {}
        fixture.now = fixture.now.after(2 * SECOND);
    }
    assert_eq!(fixture.changes, [(7, Some(1))]);
}

#[test]
fn write_in_three_logs_costs_one_read_and_one_change() {
    let mut fixture = Fixture::started();
    fixture.write(&[1, 2], 7, 1);
    fixture.run(SECOND).unwrap();
    fixture.log(&[3], 7, 1);
    fixture.run(SECOND).unwrap();
    assert_eq!((fixture.take_changes(), fixture.reads), (vec![(7, Some(1))], 1));

    // A repair needs a read, but its unchanged state is not delivered.
    let repair = LogEntry { state: LoggedState::Unknown, ..fixture.node(1).entries[0].clone() };
    fixture.node(3).entries.push(repair);
    fixture.run(SECOND).unwrap();
    assert_eq!((fixture.take_changes(), fixture.reads), (vec![], 2));

    fixture.resume();
    fixture.run(3 * SECOND).unwrap();
    assert_eq!(fixture.changes, []);
}

#[test]
fn touch_is_delivered_although_the_first_read_precedes_its_quorum() {
    let mut fixture = Fixture::started();
    fixture.write(&[1, 2], 7, 1);
    fixture.run(SECOND).unwrap();
    let touch = LogEntry { state: LoggedState::Unknown, ..fixture.node(1).entries[0].clone() };
    fixture.node(1).entries.push(touch.clone());
    fixture.run(SECOND).unwrap();
    assert_eq!((fixture.take_changes().len(), fixture.reads), (1, 2));
    fixture.expires_at = Expiry::from_millis(1).unwrap();
    fixture.node(2).entries.push(touch);
    fixture.run(SECOND).unwrap();
    assert_eq!(fixture.changes, [(7, Some(1))]);
}

#[test]
fn early_read_and_lost_log_lose_nothing() {
    for resumes in [false, true] {
        let mut fixture = Fixture::started();
        fixture.log(&[1], 7, 1);
        fixture.run(50 * SECOND).unwrap();
        assert_eq!(fixture.changes, [], "the state before the write is no change");
        if resumes {
            fixture.resume();
        }
        fixture.write(&[2], 7, 1);
        fixture.wipe(2);
        fixture.run(40 * SECOND).unwrap();
        assert_eq!(fixture.changes, [(7, Some(1))]);
    }
}

#[test]
fn entry_that_no_read_shows_is_delivered_as_absent_after_the_write_time() {
    let mut fixture = Fixture::started();
    fixture.log(&[1], 7, 1);
    fixture.write(&[1, 2], 8, 1);
    fixture.run(WRITE_TIME_MAX).unwrap();
    assert_eq!(fixture.take_changes(), [(8, Some(1))]);
    fixture.run(2 * SECOND).unwrap();
    assert_eq!(fixture.take_changes(), [(7, None)]);
    assert!(fixture.reads < 20, "{} reads", fixture.reads);

    // An entry that is already old needs a single read.
    fixture.log(&[1], 9, 1);
    fixture.now = fixture.now.after(WRITE_TIME_MAX);
    fixture.run(SECOND).unwrap();
    assert_eq!(fixture.changes, [(9, None)]);
}

#[test]
fn absent_item_that_was_written_and_deleted_is_delivered_again() {
    let mut fixture = Fixture::started();
    for value in [1, 2] {
        fixture.log(&[1], 7, value);
        fixture.run(WRITE_TIME_MAX + 2 * SECOND).unwrap();
        assert_eq!(fixture.take_changes(), [(7, None)]);
    }
}

#[test]
fn second_loss_of_any_kind_expires_the_cursor_until_the_first_is_forgotten() {
    let losses: [fn(&mut Fixture, u8); 4] = [
        Fixture::wipe,
        Fixture::remove,
        |fixture, node| {
            fixture.wipe(node);
            fixture.node(node).shards += 1;
        },
        |fixture, node| {
            fixture.join(node + 10);
            fixture.remove(node + 10);
        },
    ];
    for (first, second) in losses.iter().flat_map(|first| losses.iter().map(move |second| (first, second))) {
        for (seconds, expected) in [(110, Err(FeedError::CursorExpired)), (130, Ok(()))] {
            let mut fixture = Fixture::started();
            first(&mut fixture, 1);
            // Short runs forget a loss as well as one long run.
            for _ in 0..seconds / 10 {
                fixture.run(10 * SECOND).unwrap();
                fixture.resume();
            }
            second(&mut fixture, 2);
            assert_eq!(fixture.run(3 * SECOND), expected, "after {seconds} s");
            assert_eq!(fixture.step().map(drop), expected);
        }
    }
}

#[test]
fn loss_is_remembered_while_another_log_is_unread() {
    let mut fixture = Fixture::started();
    fixture.node(2).is_up = false;
    fixture.wipe(1);
    fixture.run(3 * WRITE_TIME_MAX).unwrap();
    assert_eq!(fixture.stalls, 0);
    fixture.remove(2);
    assert_eq!(fixture.run(3 * SECOND), Err(FeedError::CursorExpired));
}

#[test]
fn first_loss_expires_the_cursor_without_a_second_copy() {
    let mut single_replica = Fixture::new(WatchStart::Now);
    single_replica.reader = Reader::new(Scope { replicas: 1, ..scope() }, WatchStart::Now, single_replica.now).unwrap();
    let mut single_node = Fixture::new(WatchStart::Now);
    single_node.remove(2);
    single_node.remove(3);
    for mut fixture in [single_replica, single_node] {
        fixture.reader.add_members(&[NodeId::new(1)]).unwrap();
        fixture.run(SECOND).unwrap();
        fixture.wipe(1);
        assert_eq!(fixture.run(SECOND), Err(FeedError::CursorExpired));
    }
}

/// The partitions of a single node have moved to new members, whose logs lack the writes that were transferred.
#[test]
fn loss_of_a_former_sole_owner_expires_the_cursor_until_its_entries_are_done() {
    for loss in [Fixture::wipe, Fixture::remove] {
        for (is_read, expected) in [(false, Err(FeedError::CursorExpired)), (true, Ok(()))] {
            let mut fixture = Fixture::started();
            fixture.node(1).is_sole_owner = true;
            fixture.run(2 * WRITE_TIME_MAX).unwrap();
            fixture.are_reads_failing = !is_read;
            fixture.write(&[1], 7, 1);
            fixture.node(1).is_sole_owner = false;
            fixture.run(4 * SECOND).unwrap();
            fixture.resume();
            loss(&mut fixture, 1);
            assert_eq!(fixture.run(3 * SECOND), expected);
        }
    }
}

#[test]
fn node_that_is_down_at_the_start_is_one_loss_and_is_not_replayed() {
    let mut fixture = Fixture::new(WatchStart::Now);
    fixture.write(&[1, 2, 3], 6, 1);
    fixture.node(3).is_up = false;
    fixture.run(SECOND).unwrap();
    fixture.write(&[1, 2], 7, 1);
    fixture.run(2 * WRITE_TIME_MAX).unwrap();
    fixture.node(3).is_up = true;
    fixture.run(5 * SECOND).unwrap();
    assert_eq!(fixture.changes, [(7, Some(1))]);
    fixture.wipe(1);
    assert_eq!(fixture.run(SECOND), Err(FeedError::CursorExpired));
}

/// Regression test: no watch could begin while a site of two nodes was lost.
#[test]
fn watch_starts_without_a_minority_and_expires_when_one_of_it_returns() {
    for (node, is_removed) in [(5, false), (6, false), (5, true), (6, true)] {
        let mut fixture = Fixture::new(WatchStart::Now);
        (4..=6).for_each(|node| fixture.join(node));
        (5..=6).for_each(|node| fixture.node(node).is_up = false);
        // A request over HTTP has two seconds.
        fixture.run(SECOND).unwrap();
        fixture.resume();
        fixture.write(&[1, 2], 7, 1);
        fixture.run(2 * WRITE_TIME_MAX).unwrap();
        assert_eq!((fixture.take_changes(), fixture.stalls), (vec![(7, Some(1))], 0));

        // The two nodes were only cut off, and the watch cannot find this write in their logs.
        fixture.write(&[5, 6], 8, 1);
        match is_removed {
            true => fixture.remove(node),
            false => fixture.node(node).is_up = true,
        }
        assert_eq!(fixture.run(15 * SECOND), Err(FeedError::CursorExpired));
    }
}

/// Regression test: the lag grew without end after the second write-off, and no watch could begin after the third.
#[test]
fn watch_needs_nothing_from_nodes_that_are_written_off() {
    for is_running in [false, true] {
        let mut fixture = Fixture::new(WatchStart::Now);
        (4..=6).for_each(|node| fixture.join(node));
        fixture.reader.add_members(&[3, 4, 5, 6].map(NodeId::new)).unwrap();
        for node in 4..=6 {
            if is_running {
                fixture.run(WRITE_TIME_MAX + 10 * SECOND).unwrap();
            }
            fixture.write_off(node);
        }
        fixture.reader.set_written_off(&fixture.written_off).unwrap();
        fixture.run(WRITE_TIME_MAX + 10 * SECOND).unwrap();
        fixture.resume();
        fixture.node(3).is_up = false;
        assert_eq!((fixture.health(), fixture.stalls), ((true, false), 0));

        // Neither their removal nor one more lost disk is a second loss.
        (5..=6).for_each(|node| fixture.remove(node));
        fixture.wipe(3);
        fixture.node(3).is_up = true;
        fixture.run(WRITE_TIME_MAX + 10 * SECOND).unwrap();

        fixture.written_off.clear();
        fixture.node(4).is_up = true;
        fixture.run(5 * SECOND).unwrap();
        fixture.write(&[4], 7, 1);
        fixture.run(2 * SECOND).unwrap();
        assert_eq!(fixture.changes, [(7, Some(1))], "a node that returns is read again");
    }
}

/// Regression test: the watch began without node 1, and then counted the earlier write-off as a second loss.
#[test]
fn write_off_before_the_first_checkpoint_is_no_loss() {
    let mut fixture = Fixture::new(WatchStart::Now);
    fixture.join(4);
    (1..=3).for_each(|node| fixture.node(node).is_up = false);
    fixture.run(5 * SECOND).unwrap();
    assert_eq!(fixture.cursor, None);

    fixture.write_off(4);
    (2..=3).for_each(|node| fixture.node(node).is_up = true);
    fixture.run(5 * SECOND).unwrap();
    fixture.write(&[2, 3], 7, 1);
    fixture.run(2 * SECOND).unwrap();
    assert_eq!(fixture.changes, [(7, Some(1))]);
}

#[test]
fn i33_each_write_off_is_one_loss() {
    for (bug, expected) in [(None, Err(FeedError::CursorExpired)), (Some(FeedBug::WriteOffIsNoLoss), Ok(()))] {
        for has_returned_unnoticed in [false, true] {
            let mut fixture = Fixture::started();
            if has_returned_unnoticed {
                fixture.write_off(3);
                fixture.run(WRITE_TIME_MAX + 10 * SECOND).unwrap();
            }
            fixture.write(&[2, 3], 7, 1);
            fixture.write_off(3);
            fixture.wipe(2);
            fixture.resume();
            fixture.reader.set_bugs(Bugs(bug));
            assert_eq!(fixture.run(3 * SECOND), expected);
        }
    }
}

#[test]
fn new_member_is_read_from_its_beginning() {
    let mut fixture = Fixture::started();
    fixture.join(4);
    fixture.write(&[4], 7, 1);
    fixture.run(2 * SECOND).unwrap();
    assert_eq!(fixture.changes, [(7, Some(1))]);
}

#[test]
fn closed_log_is_lost_only_if_its_entries_were_not_done() {
    for (resumes, expected) in [(false, Ok(())), (true, Err(FeedError::CursorExpired))] {
        let mut fixture = Fixture::started();
        fixture.are_reads_failing = true;
        fixture.write(&[1], 7, 1);
        fixture.node(1).status = LogStatus::Closed;
        fixture.run(2 * SECOND).unwrap();
        fixture.remove(1);
        fixture.run(2 * SECOND).unwrap();
        if resumes {
            fixture.resume();
        }
        fixture.are_reads_failing = false;
        fixture.run(5 * SECOND).unwrap();
        fixture.resume();
        fixture.wipe(2);
        assert_eq!(fixture.run(2 * SECOND), expected);
    }
}

#[test]
fn outage_is_reported_and_loses_nothing() {
    let outages: [fn(&mut Fixture, bool); 2] = [
        |fixture, is_down| fixture.are_reads_failing = is_down,
        |fixture, is_down| (1..=2).for_each(|node| fixture.node(node).is_up = !is_down),
    ];
    for outage in outages {
        let mut fixture = Fixture::started();
        fixture.write(&[1, 2], 7, 1);
        outage(&mut fixture, true);
        fixture.run(28 * SECOND).unwrap();
        assert_eq!(fixture.stalls, 2);
        outage(&mut fixture, false);
        fixture.run(5 * SECOND).unwrap();
        assert_eq!(fixture.changes, [(7, Some(1))]);
    }
}

#[test]
fn watch_lags_without_two_nodes_and_is_cut_off_without_most() {
    let mut fixture = Fixture::started();
    (4..=5).for_each(|node| fixture.join(node));
    for (node, expected) in [(1, (true, false)), (2, (false, false)), (3, (false, true))] {
        fixture.node(node).is_up = false;
        assert_eq!(fixture.health(), expected, "without {node} nodes");
    }
    (1..=2).for_each(|node| fixture.node(node).is_up = true);
    assert_eq!(fixture.health(), (true, false));
    assert!(fixture.reader.is_cut_off(fixture.now.after(SECOND)), "the waiting polls are overdue by then");
}

#[test]
fn watch_lags_without_one_node_if_no_other_log_has_its_writes() {
    let causes: [fn(&mut Fixture); 3] =
        [|fixture| fixture.wipe(2), |fixture| fixture.remove(2), |fixture| fixture.node(1).is_sole_owner = true];
    for cause in causes {
        let mut fixture = Fixture::started();
        cause(&mut fixture);
        assert_eq!(fixture.health(), (true, false));
        fixture.node(1).is_up = false;
        assert_eq!(fixture.health(), (false, false));
    }
}

#[test]
fn unread_write_causes_lag_but_a_failed_write_does_not() {
    let mut fixture = Fixture::started();
    fixture.log(&[1], 6, 1);
    assert_eq!(fixture.health(), (true, false));
    fixture.are_reads_failing = true;
    fixture.write(&[1, 2], 7, 1);
    assert_eq!(fixture.health(), (false, false));
    fixture.resume();
    fixture.run(SECOND).unwrap();
    assert_eq!(fixture.reader.lag(fixture.now), None);
    fixture.are_reads_failing = false;
    assert_eq!(fixture.health(), (true, false));
}

/// The unread rows may precede a long downtime, however young the log's clock makes them.
#[test]
fn partial_reply_proves_a_time_only_beyond_an_earlier_reply() {
    let fixture = Fixture::started();
    let Request::Changes(_, request) = &fixture.waiting[0] else { unreachable!() };
    let at = |millis| Instant::default().after(Duration::from_millis(millis));
    let mut clock = LogClock::default();
    for (sent_at, complete_until, now, expected) in [
        (9_000, 490, 500, None),
        (9_100, 500, 600, None),
        (9_200, 550, 700, Some(9_049)),
        (9_300, 2_290, 2_300, Some(9_299)),
        // A restart sets the clock back.
        (20_000, 990, 1_000, None),
        (20_100, 1_090, 1_100, Some(20_089)),
        (20_200, 1_200, 1_200, Some(20_199)),
    ] {
        let [complete_until, now] = [complete_until, now].map(LogTime::from_millis);
        let reply = ChangesReply { complete_until, now, ..fixture.poll(request).unwrap() };
        assert_eq!(clock.handle_reply(at(sent_at), &reply), expected.map(at));
    }
}

#[test]
fn unreadable_items_do_not_delay_other_changes() {
    let mut fixture = Fixture::started();
    fixture.first_hanging_key = 100;
    // These entries exceed the share of one among six logs.
    (100..5_100).for_each(|key| fixture.log(&[1], key, 1));
    fixture.run(3 * SECOND).unwrap();
    fixture.write(&[1], 7, 1);
    fixture.run(SECOND).unwrap();
    assert_eq!(fixture.changes, [(7, Some(1))]);
}

#[test]
fn unreachable_log_is_reported_if_there_is_one_replica() {
    let mut fixture = Fixture::new(WatchStart::Now);
    fixture.reader = Reader::new(Scope { replicas: 1, ..scope() }, WatchStart::Now, fixture.now).unwrap();
    fixture.reader.add_members(&[NodeId::new(1)]).unwrap();
    fixture.run(SECOND).unwrap();
    fixture.node(3).is_up = false;
    fixture.run(15 * SECOND).unwrap();
    assert_eq!(fixture.stalls, 1);
}

#[test]
fn watch_does_not_start_without_enough_logs_or_with_too_many() {
    let mut fixture = Fixture::new(WatchStart::Now);
    (2..=3).for_each(|node| fixture.node(node).is_up = false);
    fixture.run(15 * SECOND).unwrap();
    assert_eq!((fixture.cursor, fixture.stalls), (None, 1));

    let mut fixture = Fixture::new(WatchStart::Now);
    (2..=3).for_each(|node| fixture.node(node).status = LogStatus::Off);
    assert_eq!(fixture.run(SECOND), Err(FeedError::TurnedOff));

    let mut fixture = Fixture::new(WatchStart::Now);
    fixture.node(1).shards = LOGS_MAX.try_into().unwrap();
    assert_eq!(fixture.run(SECOND), Err(FeedError::TooManyShards));
}

#[test]
fn interrupted_snapshot_continues_and_includes_later_writes() {
    let mut fixture = Fixture::new(WatchStart::Snapshot);
    fixture.items = (0..1_000).map(|key| (key, 1)).collect();
    while fixture.changes.len() < 500 {
        fixture.step().unwrap();
    }
    fixture.now = fixture.now.after(SECOND);
    fixture.step().unwrap();
    assert!(fixture.cursor.as_ref().unwrap().is_in_snapshot());

    let (first, _) = fixture.changes[0];
    fixture.write(&[1, 2], first, 2);
    fixture.resume();
    fixture.run(2 * SECOND).unwrap();
    assert!(!fixture.cursor.unwrap().is_in_snapshot());
    assert_eq!(fixture.changes.len(), 1_001);
    let mirror: BTreeMap<_, _> = fixture.changes.into_iter().map(|(key, value)| (key, value.unwrap())).collect();
    assert_eq!(mirror, fixture.items);
}

#[test]
fn snapshot_of_64_empty_partitions_takes_eight_round_trips() {
    let mut fixture = Fixture::new(WatchStart::Snapshot);
    let scope = Scope { order: ScanOrder { partitions: 64, ..ORDER }, ..scope() };
    fixture.reader = Reader::new(scope, WatchStart::Snapshot, fixture.now).unwrap();
    fixture.reader.add_members(&[NodeId::new(1)]).unwrap();
    fixture.run(3 * SECOND).unwrap();
    assert!(!fixture.cursor.unwrap().is_in_snapshot());
    assert_eq!(fixture.scan_round_trips, 8);
}

#[test]
fn cursor_of_another_watch_is_refused() {
    let cursor = Fixture::started().cursor.unwrap();
    let table = TableName::new("u".into()).unwrap();
    for (scope, expected) in [
        (Scope { cluster: ClusterId::new(2), ..scope() }, WatchCursorError::OtherCluster(ClusterId::new(1))),
        (Scope { order: ScanOrder { hash_seed: 2, ..ORDER }, ..scope() }, WatchCursorError::RecreatedCluster),
        (Scope { table, ..scope() }, WatchCursorError::OtherTable("t".to_owned())),
        (Scope { prefix: "a".into(), ..scope() }, WatchCursorError::OtherPrefix),
    ] {
        let error = Reader::new(scope, WatchStart::Cursor(cursor.clone()), Instant::default()).unwrap_err();
        assert_eq!(error, expected.into());
    }
}

/// Applications store cursors, so every later release must read this one.
#[test]
fn cursor_encoding_is_stable() {
    const TEXT: &str =
        "AQGh6dp5AXTCqc7G04Cggy0CAQICAAEAAaixBwACAAAAAaixBwACAgIAAQABqLEHAAIAAAABqLEHAAEDAQMCQdKRSCfopcQ";
    let mut fixture = Fixture::started();
    fixture.write(&[1, 2], 7, 1);
    fixture.remove(3);
    fixture.run(3 * SECOND).unwrap();
    assert_eq!(fixture.cursor.as_ref().unwrap().to_string(), TEXT);
    assert_eq!(TEXT.parse().ok(), fixture.cursor);
}

#[test]
fn encoding_of_a_cursor_with_a_write_off_is_stable() {
    const TEXT: &str = "AgGh6dp5AXTCqc7G04Cggy0DAQICAAAAAfjABwACAAAAAfjABwACAgIAAAAB-MAHAAIAAAAB\
                        -MAHAAMCAgAAAAAAAgAAAAAAAAEDAgEDAb5aVBL7KrmC";
    let mut fixture = Fixture::started();
    fixture.write_off(3);
    fixture.run(3 * SECOND).unwrap();
    assert_eq!(fixture.cursor.as_ref().unwrap().to_string(), TEXT);
    assert_eq!(TEXT.parse().ok(), fixture.cursor);
}

proptest! {
    #[test]
    fn changed_or_truncated_cursor_is_refused(at in any::<prop::sample::Index>(), replacement in "[ -~]?") {
        let text = Fixture::started().cursor.unwrap().to_string();
        let at = at.index(text.len());
        let changed = format!("{}{replacement}{}", &text[..at], &text[at + 1..]);
        prop_assert!(changed == text || changed.parse::<WatchCursor>() == Err(WatchCursorError::Malformed));
        prop_assert_eq!(text[..at].parse::<WatchCursor>(), Err(WatchCursorError::Malformed));
    }
}

#[test]
fn page_of_a_snapshot_counts_as_memory() {
    let mut fixture = Fixture::new(WatchStart::Snapshot);
    fixture.items.extend((0..100).map(|key| (key, 1)));
    let scan = loop {
        fixture.reader.poll_checkpoint(fixture.now).unwrap();
        match fixture.reader.poll_request(fixture.now).unwrap() {
            request @ Request::Scan(_) => break request,
            Request::Changes(_, ChangesRequest { start: LogStart::After(_), .. }) => {}
            request => fixture.serve(request).unwrap(),
        }
    };
    assert_eq!(fixture.reader.memory_bytes(), 0);
    fixture.serve(scan).unwrap();
    assert_ne!(fixture.reader.memory_bytes(), 0);
}
