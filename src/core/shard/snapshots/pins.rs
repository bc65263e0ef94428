//! A shard's part in snapshots: its holds, its pins, and the reads of those.
//!
//! ```text
//!   Hold --> holding --Release with the token--> readable --dropped, expired, displaced or out of space--> ended
//!               \--Cancel, or the timeout--> ended
//! ```
//!
//! A *pin* is a view of the committed data that later writes do not change. No output depends on a write that is not
//! committed, so a shard can pin in the middle of a turn. While any pin is holding, [`crate::Shard::drain`] returns
//! only `ShardEnv::hold_outbox`. The shard keeps processing its inputs.
//!
//! The storage keeps the pinned records. The shard keeps what they refer to: it postpones the removal of chunk files,
//! and that of the partitions which have moved away. Pins exist only in memory.

use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use quorate_protocol::merkle::ListedItem;
use quorate_protocol::replica::{
    FileName, FileRow, FileTask, ItemKey, ItemPage, PinId, PinnedRead, ReadError, ReadId, ScanPage, decode_verified,
};
use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::wire::{
    Body as _, Failure, FailureCode, Frame, HeldCopy, HoldOutcome, HoldReply, HoldRequest, HoldStep, Kind,
    PIN_READ_KEYS_MAX, PinAction, PinAddress, PinToken, PinnedRecord, ScanReply, ScanRequest, ScannedItem,
    SnapshotClass, decode_control, encode_control,
};
use rand_core::Rng as _;

use super::hold_timeout;
use crate::env::{InjectedBug, Output, RETRY_AFTER, ShardEnv, Source, decode_failure};
use crate::local::{ItemRef, ShardContext};
use crate::replica::range_of;

/// The maximum number of pins of a shard. Half of them are for administrators only.
const PINS_MAX: usize = 4;
/// The time for which a shard holds for one [`SnapshotClass`] within [`BUDGET_LEASES`].
const HOLD_BUDGET: Duration = Duration::from_secs(3);
/// The period of that budget as a multiple of the lease, which is five minutes.
const BUDGET_LEASES: u32 = 5;
/// The time that a hold counts at least, which bounds the number of holds in the period.
const HOLD_COST_MIN: Duration = Duration::from_millis(1);
/// The longest life of a pin as a multiple of the lease, which is a day.
const LIFETIME_LEASES: u32 = 24 * 60;
/// The age of a pin at which the longest wait of its reads is halved, as a multiple of the lease, which is an hour.
const WAIT_HALVING_LEASES: u32 = 60;
/// The divisor of the lease after which a pin yields to a new one. Backups that were killed thus block no others.
const IDLE_DIVISOR: u32 = 10;
/// The maximum number of files whose removal a shard postpones. Their names take about 60 MB.
const POSTPONED_FILES_MAX: usize = 1_000_000;
/// The maximum number of concurrent reads. It exceeds what the fair queue starts.
const READS_MAX: usize = 256;

/// The state of a shard's pins, for metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PinStats {
    /// The number of pins.
    pub pins: u64,
    /// The number of chunk files that are kept only for pins.
    pub postponed_files: u64,
}

#[derive(Debug)]
struct Pin {
    attempt: u64,
    token: PinToken,
    class: SnapshotClass,
    created_at: Instant,
    renewed_at: Instant,
    /// The time at which the shard gives up the hold, or `None` once it has been released.
    holds_until: Option<Instant>,
    /// The incarnation of each pinned copy.
    partitions: BTreeMap<PartitionId, u64>,
}

/// A client's read that waits for the disk.
#[derive(Debug)]
struct PendingRead {
    source: Source,
    correlation: u64,
    pin: PinId,
    partition: PartitionId,
    /// The only item of the read, while its file is being read.
    item: Option<ListedItem>,
}

/// The state machine that holds for snapshots, and serves their reads.
#[derive(Debug, Default)]
pub(crate) struct Pins {
    active: BTreeMap<PinId, Pin>,
    last_id: u64,
    reads: BTreeMap<ReadId, PendingRead>,
    /// The files that no live row names, each with the newest pin that may still name it.
    postponed: BTreeMap<(PartitionId, FileName), PinId>,
    /// The class, the end and the cost of each recent hold, oldest first.
    recent_holds: VecDeque<(SnapshotClass, Instant, Duration)>,
}

impl Pins {
    /// Returns whether the shard must stay silent.
    pub(crate) fn is_holding(&self) -> bool {
        self.active.values().any(|pin| pin.holds_until.is_some())
    }

    pub(crate) fn stats(&self) -> PinStats {
        PinStats { pins: self.active.len() as u64, postponed_files: self.postponed.len() as u64 }
    }

    /// Handles a step of a coordinator.
    pub(crate) fn handle_hold(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: &Frame,
    ) -> Result<(), Failure> {
        let HoldRequest { attempt, shard, step } =
            decode_control(&frame.body, "hold").map_err(|error| decode_failure(&error))?;
        if let Some(shard) = cx.env().other_shard(PartitionId::new(shard)) {
            cx.env_mut().hold_outbox.push(Output::Forward { shard, source, frame: frame.clone() });
            return Ok(());
        }
        let own = self.active.iter().find(|(_, pin)| pin.attempt == attempt).map(|(id, _)| *id);
        let outcome = match (step, own) {
            (HoldStep::Survey(class), None) => self.check_room(cx, class).map(|_| HoldOutcome::Available(copies(cx))),
            (HoldStep::Hold(class), None) => self.hold(cx, attempt, class),
            (HoldStep::Survey(_) | HoldStep::Hold(_), Some(_)) => Err("it has received the request twice"),
            (HoldStep::Release(token), Some(id)) if self.active[&id].token == token => {
                Ok(HoldOutcome::Released(self.end_hold(cx, id)))
            }
            (HoldStep::Cancel, Some(id)) => {
                self.remove(cx, id);
                Err("its hold was canceled")
            }
            (HoldStep::Suspend, _) => {
                let now = cx.now().instant;
                cx.env_mut().throttle.suspend(now);
                Err("the attempt has failed")
            }
            (HoldStep::Release(_) | HoldStep::Cancel, _) => Err("its hold timed out"),
        };
        let outcome = outcome.unwrap_or_else(|reason| HoldOutcome::Refused(reason.to_owned()));
        let env = cx.env_mut();
        let header = env.response_header(Kind::HoldReply, frame.header.correlation);
        let bytes = Frame::new(header, encode_control(&HoldReply { shards: env.config.shards, outcome })).to_bytes();
        env.hold_outbox.push(Output::Reply { source, reply: bytes.into() });
        Ok(())
    }

    /// Returns the idle pin that must make room for a new one, if any. Fails if the shard cannot hold.
    fn check_room(&mut self, cx: &ShardContext<'_>, class: SnapshotClass) -> Result<Option<PinId>, &'static str> {
        let now = cx.now().instant;
        let lease = cx.env().config.pin_lease;
        if cx.env().stopping {
            return Err("it is shutting down");
        }
        if !cx.local().has_room_for_pins() {
            return Err("its free disk space is below twice the reserve");
        }
        self.recent_holds.retain(|(_, end, _)| now.since(*end) < lease * BUDGET_LEASES);
        let used: Duration = self.recent_holds.iter().filter(|hold| hold.0 == class).map(|(.., cost)| *cost).sum();
        if used + hold_timeout(cx.env()) > HOLD_BUDGET {
            return Err("it has paused for snapshots for 3 s within five minutes");
        }
        let rivals = || self.active.iter().filter(|(_, pin)| class == SnapshotClass::Admin || pin.class == class);
        if self.active.len() < PINS_MAX && (class == SnapshotClass::Admin || rivals().count() < PINS_MAX / 2) {
            return Ok(None);
        }
        match rivals().min_by_key(|(_, pin)| pin.renewed_at) {
            Some((id, pin)) if now.since(pin.renewed_at) >= lease / IDLE_DIVISOR => Ok(Some(*id)),
            _ => Err("too many other backups are running"),
        }
    }

    fn hold(
        &mut self,
        cx: &mut ShardContext<'_>,
        attempt: u64,
        class: SnapshotClass,
    ) -> Result<HoldOutcome, &'static str> {
        if let Some(idle) = self.check_room(cx, class)? {
            self.remove(cx, idle);
        }
        let now = cx.now().instant;
        let copies = copies(cx);
        // Clients see other outputs of the generator, and could compute this one.
        let random = cx.env_mut().rng.next_u64();
        let token = PinToken(cx.env().view.token_keys.current.pseudonym(&format!("pin {random}")));
        // Overlapping holds must not prolong the silence.
        let earlier = self.active.values().find_map(|pin| pin.holds_until);
        let holds_until = Some(earlier.unwrap_or_else(|| now.after(hold_timeout(cx.env()))));
        let partitions = copies.iter().map(|copy| (copy.partition, cx.local().incarnation(copy.partition))).collect();
        self.last_id += 1;
        let id = PinId::new(self.last_id);
        self.active
            .insert(id, Pin { attempt, token, class, created_at: now, renewed_at: now, holds_until, partitions });
        cx.pin(id);
        self.publish_partitions(cx);
        if cx.env().has_bug(InjectedBug::PinWithoutHold) {
            self.end_hold(cx, id);
        }
        Ok(HoldOutcome::Held(token, copies))
    }

    /// Ends the silence for a pin, and returns its duration.
    fn end_hold(&mut self, cx: &mut ShardContext<'_>, id: PinId) -> Duration {
        let Some(pin) = self.active.get_mut(&id).filter(|pin| pin.holds_until.is_some()) else { return Duration::ZERO };
        let now = cx.now().instant;
        let duration = now.since(pin.created_at);
        pin.holds_until = None;
        self.recent_holds.push_back((pin.class, now, duration.max(HOLD_COST_MIN)));
        cx.env_mut().stats.hold_times.record_time(duration);
        duration
    }

    fn remove(&mut self, cx: &mut ShardContext<'_>, id: PinId) {
        self.end_hold(cx, id);
        self.active.remove(&id);
        cx.unpin(id);
        self.publish_partitions(cx);
        let oldest = self.active.keys().next().copied();
        let mut unused = BTreeMap::<_, Vec<_>>::new();
        for ((partition, name), _) in
            self.postponed.extract_if(.., |_, newest| oldest.is_none_or(|oldest| *newest < oldest))
        {
            unused.entry(partition).or_default().push(name);
        }
        for (partition, names) in unused {
            // The files of a dropped partition are removed with it.
            if cx.local().has_partition(partition) {
                cx.unlink(partition, names);
            }
        }
    }

    fn publish_partitions(&self, cx: &mut ShardContext<'_>) {
        cx.env_mut().pinned = self.active.values().flat_map(|pin| pin.partitions.keys().copied()).collect();
    }

    /// Unlinks files that no durable row names, as soon as no pin can name them either.
    pub(crate) fn unlink(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId, names: Vec<FileName>) {
        if cx.env().has_bug(InjectedBug::UnlinkPinnedFile) {
            return cx.unlink(partition, names);
        }
        let Some((newest, _)) = self.active.iter().rfind(|(_, pin)| pin.partitions.contains_key(&partition)) else {
            return cx.unlink(partition, names);
        };
        for name in names {
            // A scrub reports a postponed file as an orphan, although later pins do not name it.
            self.postponed.entry((partition, name)).or_insert(*newest);
        }
    }

    pub(crate) fn next_wake(&self, lease: Duration) -> Option<Instant> {
        self.active.values().map(|pin| pin.ends_at(lease)).min()
    }

    /// Gives up the holds that have timed out, and ends the pins that have expired or take too much space.
    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        let now = cx.now().instant;
        let lease = cx.env().config.pin_lease;
        loop {
            let is_full = !cx.local().has_room_for_pins() || self.postponed.len() > POSTPONED_FILES_MAX;
            let Some((&id, pin)) = self.active.iter().find(|(_, pin)| is_full || pin.ends_at(lease) <= now) else {
                return;
            };
            if cx.env().has_bug(InjectedBug::ExpiredHoldCounts) && pin.holds_until.is_some() {
                self.end_hold(cx, id);
                continue;
            }
            self.remove(cx, id);
        }
    }

    /// Returns the part of `wait_max` for which a read of a pin may yield to clients, or `None` if this shard lacks the
    /// pin. It shrinks with the pin's age, so that a backup has at least half of the pin's life at full speed.
    pub(crate) fn limit_wait(
        &self,
        now: Instant,
        env: &ShardEnv,
        token: PinToken,
        wait_max: Duration,
    ) -> Option<Duration> {
        let pin = self.active.values().find(|pin| pin.token == token)?;
        let halvings = now.since(pin.created_at).as_nanos() / (env.config.pin_lease * WAIT_HALVING_LEASES).as_nanos();
        Some(wait_max / 2_u32.saturating_pow(u32::try_from(halvings).unwrap_or(u32::MAX)))
    }

    /// Handles a client's use of a pin of this shard.
    pub(crate) fn handle_request(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        correlation: u64,
        PinAddress { partition, token, .. }: PinAddress,
        action: PinAction,
    ) -> Result<(), Failure> {
        let found = self.active.iter_mut().find(|(_, pin)| pin.token == token && pin.holds_until.is_none());
        let (&id, pin) = found.ok_or_else(|| ended(partition))?;
        pin.renewed_at = cx.now().instant;
        let read = match action {
            PinAction::Scan { table, after, limit } => {
                PinnedRead::Scan(range_of(&ScanRequest { partition, limit, table, after, use_quorum: false })?)
            }
            PinAction::Read(keys) => PinnedRead::Records(parse_keys(keys)?),
            PinAction::Renew | PinAction::Drop => {
                if action == PinAction::Drop {
                    self.remove(cx, id);
                }
                reply(cx, source, correlation, Ok((Kind::SnapshotReply, Bytes::new())));
                return Ok(());
            }
        };
        let pending = PendingRead { source, correlation, pin: id, partition, item: None };
        self.check_intact(cx, &pending)?;
        if self.reads.len() >= READS_MAX {
            let message = format!("too many concurrent reads of snapshots in this shard (limit: {READS_MAX}); retry");
            return Err(Failure::overloaded(message, RETRY_AFTER));
        }
        let read_id = cx.next_read_id();
        self.reads.insert(read_id, pending);
        cx.read_pinned(read_id, id, partition, read);
        Ok(())
    }

    /// Fails if the pin has ended, or if the copy has since been dropped or has turned out to lack data.
    fn check_intact(&self, cx: &ShardContext<'_>, read: &PendingRead) -> Result<(), Failure> {
        let PendingRead { pin, partition, .. } = *read;
        let incarnation = self.active.get(&pin).and_then(|pin| pin.partitions.get(&partition));
        let is_intact = incarnation == Some(&cx.local().incarnation(partition)) && is_complete(cx, partition);
        if is_intact { Ok(()) } else { Err(ended(partition)) }
    }

    pub(crate) fn awaits(&self, id: ReadId) -> bool {
        self.reads.contains_key(&id)
    }

    /// Handles a page of keys that the storage has read from a pin.
    pub(crate) fn handle_keys(&mut self, cx: &mut ShardContext<'_>, id: ReadId, page: Result<ScanPage, ReadError>) {
        let body = page.map(|ScanPage { items, more, .. }| {
            ScanReply { more, items: items.into_iter().map(ScannedItem::from).collect() }.to_body()
        });
        self.finish_read(cx, id, Kind::ScanReply, body);
    }

    /// Handles the rows that the storage has read from a pin, and reads their chunk files.
    pub(crate) fn handle_rows(&mut self, cx: &mut ShardContext<'_>, id: ReadId, page: Result<ItemPage, ReadError>) {
        let Some(read) = self.reads.get_mut(&id) else { return };
        let page = match page {
            Ok(page) if page.records.iter().any(|stored| FileRow::is_row(stored)) => page,
            page => return self.handle_records(cx, id, page),
        };
        // The chunks of a backup must not wait behind the removals that an earlier pin has postponed.
        if let ([item], [stored]) = (&page.items[..], &page.records[..])
            && let Some(((_, address), row)) = ItemKey::parse(&item.key).zip(FileRow::decode(&item.key, stored))
        {
            read.item = Some(item.clone());
            return cx.start_file_job(id, read.partition, FileTask::Read(address, row));
        }
        cx.start_file_job(id, read.partition, FileTask::ReadPage(page));
    }

    /// Handles the full record of the only item of a read. It is empty if its file is unreadable.
    pub(crate) fn handle_file(&mut self, cx: &mut ShardContext<'_>, id: ReadId, record: Bytes) {
        let Some(item) = self.reads.get_mut(&id).and_then(|read| read.item.take()) else { return };
        self.handle_records(cx, id, Ok(ItemPage { items: vec![item], records: vec![record], ..ItemPage::default() }));
    }

    /// Replies with the full records of a read.
    pub(crate) fn handle_records(&mut self, cx: &mut ShardContext<'_>, id: ReadId, page: Result<ItemPage, ReadError>) {
        if let (Some(read), Ok(page)) = (self.reads.get(&id), &page) {
            report_unreadable(cx, read.partition, page);
        }
        let body = page.map(|page| {
            let records = page.items.iter().zip(page.records).map(|(item, record)| PinnedRecord {
                record: (!item.is_absent()).then_some(record),
                initial_policy: ItemKey::parse(&item.key)
                    .map_or_default(|(_, address)| cx.env().initial_policy(address.table())),
            });
            encode_control(&records.collect::<Vec<_>>())
        });
        self.finish_read(cx, id, Kind::SnapshotReply, body);
    }

    fn finish_read(&mut self, cx: &mut ShardContext<'_>, id: ReadId, kind: Kind, body: Result<Bytes, ReadError>) {
        let Some(read) = self.reads.remove(&id) else { return };
        let body = body.map_err(|error| Failure::new(FailureCode::Unreadable, error.to_string()));
        let result = self.check_intact(cx, &read).and(body).map(|body| (kind, body));
        reply(cx, read.source, read.correlation, result);
    }
}

impl Pin {
    fn ends_at(&self, lease: Duration) -> Instant {
        let expiry = self.renewed_at.after(lease).min(self.created_at.after(lease * LIFETIME_LEASES));
        self.holds_until.unwrap_or(expiry)
    }
}

/// Returns whether this shard stores `partition`, and is not known to lack any write or vote that it has acknowledged.
fn is_complete(cx: &ShardContext<'_>, partition: PartitionId) -> bool {
    if cx.env().has_bug(InjectedBug::PinUnverifiedCopy) {
        return cx.local().has_partition(partition);
    }
    cx.local().has_partition(partition) && !cx.is_table_unverified(partition, &[]) && !cx.is_unchecked(partition)
}

/// Returns the copies that could answer a strict scan of all tables.
fn copies(cx: &ShardContext<'_>) -> Vec<HeldCopy> {
    let env = cx.env();
    let describe = |partition| HeldCopy {
        partition,
        config: env.config_id(partition),
        sets: env.replica_config(partition).replica_sets().map(|set| set.owners().to_vec()).collect(),
    };
    cx.local()
        .partitions()
        .filter(|partition| env.owns(*partition) && is_complete(cx, *partition))
        .map(describe)
        .collect()
}

/// Has the live copy of each unreadable item read soon. The backup turns to other holders, and would hide the fault.
fn report_unreadable(cx: &mut ShardContext<'_>, partition: PartitionId, page: &ItemPage) {
    for (item, record) in page.items.iter().zip(&page.records).filter(|(item, _)| !item.is_absent()) {
        if ItemKey::parse(&item.key).is_some_and(|(_, address)| decode_verified(&address, record).is_err())
            && let Some(key) = ItemKey::from_bytes(item.key.clone())
        {
            cx.suspect_damage(ItemRef::new(partition, &key));
        }
    }
}

fn parse_keys(keys: Vec<Bytes>) -> Result<Vec<ItemKey>, Failure> {
    let is_in_range = (1..=PIN_READ_KEYS_MAX).contains(&keys.len());
    match keys.into_iter().map(ItemKey::from_bytes).collect() {
        Some(keys) if is_in_range => Ok(keys),
        _ => {
            let message =
                format!("invalid read of a snapshot; use 1 to {PIN_READ_KEYS_MAX} keys that a scan has listed");
            Err(Failure::new(FailureCode::BadInput, message))
        }
    }
}

fn ended(partition: PartitionId) -> Failure {
    let message = format!("this node no longer has partition {partition} of the snapshot; take a new one");
    Failure::new(FailureCode::Conflict, message)
}

fn reply(cx: &mut ShardContext<'_>, source: Source, correlation: u64, result: Result<(Kind, Bytes), Failure>) {
    let env = cx.env_mut();
    match result {
        Ok((kind, body)) => env.reply(source, Frame::new(env.response_header(kind, correlation), body).to_bytes()),
        Err(failure) => env.reply_failure(source, correlation, &failure),
    }
}
