//! Coordinating ranges: a page of the items of one key, each as good as one that was read by itself.
//!
//! ```text
//!   own page      a b c d            read from this node's disk, within the key
//!   stretch       a..d, running hash  -> R - 1 other owners: "the same", or their keys and hashes there
//!   one differs   a b' d e            -> a and d are settled, b, c and e are to be asked for
//! ```
//!
//! The rule is "the same": 60 bytes, and one list read. What differs, what cannot be read, and what is not fsynced yet
//! is named and not shown: the client reads it with a `Get`. So merging, repair and everything else that makes a read
//! true is done in one place, and a range knows nothing of it.
//!
//! Deleted items are compared like others and not shown, so a page may be empty and not the end.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_protocol::coordinator::{Slot, Slots};
use quorate_protocol::merkle::running_hash;
use quorate_protocol::replica::{
    ItemKey, KeyRange, RANGE_ROWS_MAX, RangePage, RangeRow, ReadError, ReadId, open_row, sort_key_behind,
};
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{Address, Instant, PartitionId, SortKey, WallTime};
use quorate_protocol::version::{Lone, Mint, Siblings};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{
    Failure, FailureCode, Frame, GetReply, KeysReply, Kind, LaidItems, LaidPage, RANGE_BYTES_MAX, RANGE_ITEMS_MAX,
    RangeRequest, Reach, StretchReply, StretchRequest,
};

use crate::env::{
    Broken, Correlation, Destination, Output, Owners, RETRY_AFTER, Source, deadline_of, refusal, remaining_ms,
};
use crate::local::{Copies, Note};

/// Ranges of one shard at once, its own and those that it reads for peers: each holds a page.
const RANGES_MAX: usize = 256;
/// Items of a page that have to be asked for at most: there it ends.
const ASKS_MAX: usize = 256;

/// Ranges under way.
#[derive(Debug, Default)]
pub(crate) struct Ranges {
    under_way: BTreeMap<u64, Ranged>,
    reads: BTreeMap<ReadId, Reader>,
    last: u64,
}

/// Who waits for a page. It may be as old as the question, so a doubt of then holds for it though it has ended since.
#[derive(Debug)]
enum Reader {
    Own { number: u64, doubted: bool },
    Peer { partition: PartitionId, source: Source, correlation: u64, hash: u64, doubted: bool },
}

/// A range that this shard coordinates.
#[derive(Debug)]
struct Ranged {
    source: Source,
    /// The request, for another owner.
    frame: Frame,
    request: RangeRequest,
    owners: Owners,
    me: Slot,
    r: u8,
    began: Instant,
    deadline: Instant,
    range: KeyRange,
    page: RangePage,
    /// Who was asked; who has answered, usefully or not; who is silent for longer than it ever is.
    asked: Slots,
    answered: Slots,
    silent: Slots,
    /// Owners that have agreed, or said in what they differ. This one is the first.
    counted: Slots,
    /// Keys that owners differ in.
    differing: BTreeSet<Bytes>,
    /// The last key that all of them have spoken of, when it is not the last of the page.
    spoken_to: Option<Bytes>,
    /// When the asked ones are silent.
    look_at: Instant,
}

impl Ranges {
    /// How many somebody waits for.
    pub(crate) fn len(&self) -> usize {
        self.under_way.len()
    }

    fn admit(&self) -> Result<(), Failure> {
        if self.under_way.len() + self.reads.len() < RANGES_MAX {
            return Ok(());
        }
        let text = format!("{RANGES_MAX} ranges are being read in this shard; ask again, slower");
        Err(Failure::overloaded(text, RETRY_AFTER))
    }

    pub(crate) fn accept(&mut self, copies: &mut Copies<'_>, source: Source, frame: Frame) -> Result<(), Failure> {
        let request = RangeRequest::decode(frame.body.clone()).map_err(|error| refusal(&error))?;
        check(&request)?;
        let kept = frame.clone();
        match copies.ground.place(source, &request.first, frame)? {
            Destination::Done => Ok(()),
            // A stand-in knows nothing of what it was not told, so that nobody stands in.
            Destination::OtherNode(partition, frame) => {
                copies.held.notes.push(Note::Elsewhere { source, frame, partition });
                Ok(())
            }
            Destination::Here(partition, _, header)
                if copies.ground.yields(partition) || copies.reads_elsewhere(partition, &header) =>
            {
                copies.held.notes.push(Note::Elsewhere { source, frame: kept, partition });
                Ok(())
            }
            Destination::Here(partition, hash, _) => {
                self.admit()?;
                copies.ground.refuse_crowd(partition)?;
                self.begin_range(copies, source, kept, request, (partition, hash))
            }
        }
    }

    fn begin_range(
        &mut self,
        copies: &mut Copies<'_>,
        source: Source,
        frame: Frame,
        request: RangeRequest,
        (partition, hash): (PartitionId, KeyHash),
    ) -> Result<(), Failure> {
        let r = copies.ground.quorum(request.r, 0)?.r();
        let owners = *copies.ground.owners(partition);
        let me = owners.slot_of(copies.ground.view.my_number());
        let me = me.expect("a request is placed here only if this node owns its partition");
        let range = key_range(&request, partition, hash, copies.now.wall)?;
        let deadline = deadline_of(source, &frame.header);
        let (id, number) = (copies.held.items.next_read(), self.last + 1);
        self.last = number;
        self.reads.insert(id, Reader::Own { number, doubted: copies.doubts(partition) });
        copies.storage.range(id, range.clone());
        let ranged = Ranged {
            source,
            frame,
            request,
            owners,
            me,
            r,
            began: copies.now.instant,
            deadline,
            range,
            page: RangePage::default(),
            asked: [me].into_iter().collect(),
            answered: Slots::default(),
            silent: Slots::default(),
            counted: Slots::default(),
            differing: BTreeSet::new(),
            spoken_to: None,
            look_at: deadline,
        };
        self.under_way.insert(number, ranged);
        Ok(())
    }

    /// Takes a page that the storage was asked for.
    pub(crate) fn handle_page(&mut self, copies: &mut Copies<'_>, id: ReadId, page: Result<RangePage, ReadError>) {
        match (self.reads.remove(&id), page) {
            (None, _) => {}
            (Some(Reader::Peer { source, correlation, .. }), Err(error)) => {
                let failure = Failure::new(FailureCode::Unreadable, error.to_string());
                copies.ground.reply_failure(source, correlation, &failure);
            }
            (Some(Reader::Peer { partition, source, correlation, hash, doubted }), Ok(page)) => {
                copies.ground.counters.stretch_rows += page.len() as u64;
                let unverified = doubted || copies.doubts(partition) || !copies.ground.owns(partition);
                let reply = StretchReply { unverified, keys: keys_of(&page, hash) };
                let header = copies.ground.answer(Kind::StretchReply, correlation);
                let bytes = Frame::of(header, &reply);
                copies.ground.reply(source, bytes);
            }
            (Some(Reader::Own { number, .. }), Err(error)) => self.range_elsewhere(copies, number, &error),
            (Some(Reader::Own { number, doubted }), Ok(page)) => {
                copies.ground.counters.range_rows += page.len() as u64;
                let Some(ranged) = self.under_way.get_mut(&number) else { return };
                // A range that was passed on to an owner in doubt is read there all the same: what others have is
                // compared with its page, which says nothing itself.
                let doubts = doubted || copies.doubts(ranged.range.partition);
                ranged.answered = ranged.asked;
                ranged.counted = if doubts { Slots::default() } else { ranged.asked };
                ranged.page = page;
                self.ask_for_stretch(copies, number);
            }
        }
    }

    /// This node cannot read its own page: another owner coordinates the range.
    fn range_elsewhere(&mut self, copies: &mut Copies<'_>, number: u64, error: &ReadError) {
        let Some(ranged) = self.under_way.remove(&number) else { return };
        let Ranged { source, frame, range, .. } = ranged;
        if frame.header.forwarded() {
            let failure = Failure::new(FailureCode::Unreadable, error.to_string());
            return copies.ground.reply_failure(source, frame.header.correlation, &failure);
        }
        copies.held.notes.push(Note::Elsewhere { source, frame, partition: range.partition });
    }

    /// Asks as many more owners as the quorum needs whether they have the same, the most willing first.
    fn ask_for_stretch(&mut self, copies: &mut Copies<'_>, number: u64) {
        let trusts_own = copies.ground.breaks(Broken::TrustOwnPage);
        let Some(ranged) = self.under_way.get_mut(&number) else { return };
        ranged.r = if trusts_own { 1 } else { ranged.r };
        let (owners, quorums) = (ranged.owners, ranged.owners.quorums(ranged.r));
        let mut question = None;
        loop {
            let pending = ranged.asked.without(ranged.answered).without(ranged.silent);
            let (_, lacking) = quorums.missing(ranged.counted.or(pending));
            let open = lacking.without(ranged.asked).iter();
            let rank = |slot: &_| (copies.ground.peers.reluctance(owners.peer(*slot), copies.now.instant), *slot);
            let Some(slot) = open.min_by_key(rank) else { break };
            let peer = owners.peer(slot);
            ranged.asked.add(slot);
            if !copies.ground.peers.is_up(peer) {
                ranged.answered.add(slot);
                continue;
            }
            let header = copies.ground.question(
                Kind::Stretch,
                Correlation::range(number),
                remaining_ms(copies.now, ranged.deadline),
                ranged.range.partition,
            );
            let question = question.get_or_insert_with(|| stretch_of(&ranged.range, &ranged.page));
            let bytes = Frame::of(header, question);
            let partition = ranged.range.partition;
            ranged.look_at = copies.now.instant.after(copies.ground.peers.silent_after(peer, 1, copies.now.instant));
            copies.ground.peers.asked(peer, copies.now.instant);
            copies.ground.said.push(Output::Send { peer, partition, correlation: Correlation::range(number), bytes });
        }
        if quorums.missing(ranged.counted).0 == 0 {
            self.answer_range(copies, number);
        } else if ranged.asked.without(ranged.answered).count() == 0 {
            self.fail_range(copies, number);
        }
    }

    /// An owner has told what it has in a stretch, or could not.
    pub(crate) fn handle_answer(
        &mut self,
        copies: &mut Copies<'_>,
        peer: PeerIndex,
        number: u64,
        frame: Option<&Frame>,
    ) {
        let Some(ranged) = self.under_way.get_mut(&number) else {
            copies.ground.counters.answers_ignored += 1;
            return;
        };
        let Some(slot) = ranged.owners.slot_of(peer) else { return };
        if ranged.answered.has(slot) {
            return;
        }
        // It knows other owners. When both know the same the range begins again.
        if frame.and_then(Frame::kind) == Some(Kind::Held) {
            return;
        }
        ranged.answered.add(slot);
        let told = frame.filter(|frame| frame.kind() == Some(Kind::StretchReply));
        if let Some(Ok(StretchReply { unverified: false, keys })) = told.map(|f| StretchReply::decode(f.body.clone()))
            && ranged.compare(keys)
        {
            ranged.counted.add(slot);
        }
        self.ask_for_stretch(copies, number);
    }

    /// Lists a stretch for a peer.
    pub(crate) fn accept_stretch(
        &mut self,
        copies: &mut Copies<'_>,
        source: Source,
        frame: Frame,
    ) -> Result<(), Failure> {
        let StretchRequest { partition, from, until, reverse, hash } =
            StretchRequest::decode(frame.body.clone()).map_err(|error| refusal(&error))?;
        let header = copies.ground.place_partition_question(source, partition, frame)?;
        let Some(header) = header else { return Ok(()) };
        self.admit()?;
        let id = copies.held.items.next_read();
        let correlation = header.correlation;
        self.reads.insert(id, Reader::Peer { partition, source, correlation, hash, doubted: copies.doubts(partition) });
        let (limit, bytes) = (usize::MAX, usize::MAX);
        copies.storage.range(
            id,
            KeyRange { partition, from, until, reverse, limit, bytes, only_hashes: true, now: copies.now.wall },
        );
        Ok(())
    }

    /// The owners of a partition are others, or one of them knows only now that they are.
    pub(crate) fn begin_again(&mut self, copies: &mut Copies<'_>, partition: PartitionId) {
        let here = self.under_way.iter().filter(|(_, ranged)| ranged.range.partition == partition);
        let here: Vec<u64> = here.map(|(number, _)| *number).collect();
        for number in here {
            let Some(ranged) = self.under_way.remove(&number) else { continue };
            let (source, correlation) = (ranged.source, ranged.frame.header.correlation);
            if let Err(failure) = self.accept(copies, source, ranged.frame) {
                copies.ground.reply_failure(source, correlation, &failure);
            }
        }
    }

    /// When ranges are to be looked at next.
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.under_way.values().map(|ranged| ranged.look_at.min(ranged.deadline)).min()
    }

    /// Asks others in place of those who are silent, and ends what is over.
    pub(crate) fn handle_tick(&mut self, copies: &mut Copies<'_>) {
        let due = |ranged: &Ranged| ranged.look_at.min(ranged.deadline) <= copies.now.instant;
        let due: Vec<u64> =
            self.under_way.iter().filter(|(_, ranged)| due(ranged)).map(|(number, _)| *number).collect();
        for number in due {
            let Some(ranged) = self.under_way.get_mut(&number) else { continue };
            if ranged.deadline <= copies.now.instant {
                self.fail_range(copies, number);
                continue;
            }
            ranged.silent = ranged.silent.or(ranged.asked.without(ranged.answered));
            ranged.look_at = ranged.deadline;
            self.ask_for_stretch(copies, number);
        }
    }

    fn fail_range(&mut self, copies: &mut Copies<'_>, number: u64) {
        let Some(ranged) = self.under_way.remove(&number) else { return };
        let waited = copies.now.instant.since(ranged.began).as_millis();
        let useless = ranged.asked.iter().filter(|slot| *slot != ranged.me);
        let names: Vec<String> = useless.map(|slot| copies.ground.view.name_of(ranged.owners.peer(slot))).collect();
        let text = format!(
            "read quorum not met: {} of {} owners have told in {waited} ms what they have in the range ({} did not, or \
             may lack acknowledged writes); ask again with the same cursor",
            ranged.counted.count(),
            ranged.r,
            names.join(", ")
        );
        copies.ground.counters.ranges_failed += 1;
        let failure = Failure::new(FailureCode::QuorumNotMet, text);
        copies.ground.reply_failure(ranged.source, ranged.frame.header.correlation, &failure);
    }

    fn answer_range(&mut self, copies: &mut Copies<'_>, number: u64) {
        let Some(ranged) = self.under_way.remove(&number) else { return };
        let Laid { items, asks, reach, end } = Self::lay_page(copies, &ranged);
        let counters = &mut copies.ground.counters;
        counters.range_items += items.len() as u64;
        counters.range_asks += asks as u64;
        *(if asks == 0 { &mut counters.ranges_alike } else { &mut counters.ranges_differing }) += 1;
        let header = copies.ground.answer(Kind::RangeReply, ranged.frame.header.correlation);
        let bytes = Frame::of(header, &LaidPage { end, reach, items });
        copies.ground.reply(ranged.source, bytes);
    }

    /// What of the page is settled, what is to be asked for, and how far it goes.
    fn lay_page(copies: &Copies<'_>, ranged: &Ranged) -> Laid {
        // An item is shown in about as many bytes as it is stored in.
        let items = LaidItems::with_capacity(ranged.page.bytes() + ranged.page.bytes() / 4);
        let mut laid = Laid { items, asks: 0, reach: SortKey::new(), end: !ranged.page.more };
        let mut reach = Cow::default();
        let first = &ranged.request.first;
        let common = ItemKey::common_bytes(first);
        let (policy, mint) =
            (copies.ground.view.policy(first.table()), Mint::new(first, &copies.ground.view.token_keys));
        for (key, row) in ranged.keys() {
            let beyond = ranged.spoken_to.as_ref().is_some_and(|last| ranged.is_before(last, key));
            if beyond || laid.asks == ASKS_MAX || laid.items.len() == usize::from(ranged.request.limit) {
                laid.end = false;
                break;
            }
            let Some(sort) = sort_key_behind(common, key) else { continue };
            reach = sort;
            let differs = ranged.differing.contains(key) || copies.is_unsafe(key);
            let row = row.filter(|_| !differs);
            if let Some(mut lone) = row.and_then(|row| ranged.open_lone(row)) {
                if ranged.request.without_values {
                    lone.value = &[];
                }
                laid.items.push_lone(&reach, &lone, &mint);
                continue;
            }
            let got = row.and_then(|row| ranged.open(&reach, row)).map(|item| {
                let mut shown = item.into_shown(copies.now.wall).under(policy);
                if ranged.request.without_values {
                    shown.live.iter_mut().for_each(|version| version.value = Bytes::new());
                }
                GetReply { token: mint.token(&shown.context, &reach), versions: shown.live }
            });
            if got.as_ref().is_some_and(|got| got.versions.is_empty()) {
                continue;
            }
            laid.asks += usize::from(got.is_none());
            laid.items.push(&reach, got.as_ref());
        }
        laid.reach = reach.into_owned().into();
        // Somebody may have more than there was room to tell. Below the least sort key there is nothing.
        laid.end &= ranged.spoken_to.is_none();
        laid.end |= ranged.request.reverse && laid.reach.is_empty();
        laid
    }
}

/// A page for a client.
struct Laid {
    items: LaidItems,
    /// How many of them have to be asked for.
    asks: usize,
    /// The sort key that was looked at last.
    reach: SortKey,
    /// There is nothing behind the page.
    end: bool,
}

impl Ranged {
    /// The item keys that this node or another one has in the range, in its order, with this node's rows.
    fn keys(&self) -> Vec<(&[u8], Option<RangeRow<'_>>)> {
        let mut keys: Vec<_> = self.page.rows().map(|row| (row.key, Some(row))).collect();
        if self.differing.is_empty() {
            return keys;
        }
        let own: BTreeSet<&[u8]> = self.page.rows().map(|row| row.key).collect();
        keys.extend(self.differing.iter().filter(|key| !own.contains(key.as_ref())).map(|key| (key.as_ref(), None)));
        keys.sort_unstable_by(|(a, _), (b, _)| if self.request.reverse { b.cmp(a) } else { a.cmp(b) });
        keys
    }

    /// An item that R owners hold alike; none when it cannot be read here, or is too large to travel with others.
    fn open(&self, sort: &[u8], row: RangeRow<'_>) -> Option<Siblings> {
        if row.record.len() > RANGE_BYTES_MAX as usize {
            return None;
        }
        if self.is_held_elsewhere() {
            return Siblings::decode_copied(row.record).ok();
        }
        let mut address = self.request.first.clone();
        address.go_to(SortKey::copy_from_slice(sort)).ok()?;
        open_row(&address, row.record).ok()
    }

    /// The same of one that has a single value, which most have.
    fn open_lone<'a>(&self, row: RangeRow<'a>) -> Option<Lone<'a>> {
        let travels = row.record.len() <= RANGE_BYTES_MAX as usize && self.is_held_elsewhere();
        travels.then(|| Lone::of(row.record)).flatten()
    }

    /// Nobody takes a value that does not match its checksum: one that another owner has to the last bit was not
    /// damaged here since.
    fn is_held_elsewhere(&self) -> bool {
        self.counted.iter().any(|slot| slot != self.me)
    }

    /// Whether a key comes before another in the order of the range.
    fn is_before(&self, key: &[u8], other: &[u8]) -> bool {
        if self.request.reverse { key > other } else { key < other }
    }

    /// Notes in what an owner differs. False when it has said nothing that helps.
    fn compare(&mut self, theirs: KeysReply) -> bool {
        let until = match theirs.reach {
            Reach::Same => return true,
            Reach::All => None,
            Reach::More => match theirs.items.last() {
                Some((last, _)) => Some(last.clone()),
                None => return false,
            },
        };
        let theirs: BTreeMap<Bytes, u64> = theirs.items.into_iter().collect();
        let within = |key: &[u8]| until.as_ref().is_none_or(|last| !self.is_before(last, key));
        let ours = self.page.rows().filter(|row| within(row.key) && theirs.get(row.key) != Some(&row.hash));
        let mut differing: Vec<Bytes> = ours.map(|row| Bytes::copy_from_slice(row.key)).collect();
        let known: BTreeSet<&[u8]> = self.page.rows().map(|row| row.key).collect();
        let in_range = |key: &&Bytes| **key >= self.range.from && **key < self.range.until;
        differing.extend(theirs.keys().filter(in_range).filter(|key| !known.contains(key.as_ref())).cloned());
        self.differing.extend(differing);
        if let Some(last) = until
            && self.spoken_to.as_ref().is_none_or(|spoken| self.is_before(&last, spoken))
        {
            self.spoken_to = Some(last);
        }
        true
    }
}

/// What a request must be like, whatever there is.
fn check(request: &RangeRequest) -> Result<(), Failure> {
    let bad = |text: String| Err(Failure::new(FailureCode::BadInput, text));
    if request.limit == 0 || request.limit > RANGE_ITEMS_MAX {
        return bad(format!("a page of {} items cannot be; use 1 to {RANGE_ITEMS_MAX}", request.limit));
    }
    if request.bytes > RANGE_BYTES_MAX {
        return bad(format!("a page of {} bytes is too large; the limit is {RANGE_BYTES_MAX}", request.bytes));
    }
    if !request.until.is_empty() && *request.first.sort() > request.until {
        return bad("the range ends before it begins: its lower bound is after its upper one".to_owned());
    }
    Ok(())
}

/// The item keys of a range.
fn key_range(
    request: &RangeRequest,
    partition: PartitionId,
    hash: KeyHash,
    now: WallTime,
) -> Result<KeyRange, Failure> {
    let first = &request.first;
    let from = ItemKey::new(first, hash);
    let from =
        if request.after_first { [from.as_bytes().as_ref(), &[0]].concat().into() } else { from.as_bytes().clone() };
    let until = if request.until.is_empty() {
        ItemKey::end_of(first, hash)
    } else {
        let last = Address::new(first.table().as_bytes().clone(), first.key().clone(), request.until.clone());
        let last = last.map_err(|error| Failure::new(FailureCode::TooLarge, error.to_string()))?;
        ItemKey::new(&last, hash).as_bytes().clone()
    };
    let (limit, bytes) = (usize::from(request.limit), request.bytes as usize);
    Ok(KeyRange { partition, from, until, reverse: request.reverse, limit, bytes, only_hashes: false, now })
}

/// The question whether somebody has the same page: of exactly the keys that it speaks of.
fn stretch_of(range: &KeyRange, page: &RangePage) -> StretchRequest {
    let (mut from, mut until) = (range.from.clone(), range.until.clone());
    if let Some(last) = page.rows().next_back().filter(|_| page.more) {
        match range.reverse {
            true => from = Bytes::copy_from_slice(last.key),
            false => until = [last.key, &[0]].concat().into(),
        }
    }
    let hash = running_hash(page.rows().map(|row| (row.key, row.hash)));
    StretchRequest { partition: range.partition, from, until, reverse: range.reverse, hash }
}

/// What a peer is told of a stretch of which it has this running hash.
fn keys_of(page: &RangePage, hash: u64) -> KeysReply {
    if !page.more && running_hash(page.rows().map(|row| (row.key, row.hash))) == hash {
        return KeysReply { reach: Reach::Same, items: Vec::new() };
    }
    let reach = if page.more { Reach::More } else { Reach::All };
    KeysReply { reach, items: page.rows().map(|row| (Bytes::copy_from_slice(row.key), row.hash)).collect() }
}

const _: () = assert!(RANGE_ROWS_MAX >= RANGE_ITEMS_MAX as usize, "a page of live items can be full");
