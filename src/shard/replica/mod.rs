//! Serving peers: copies read, items joined, hints kept, keys listed. And people, who may ask what this node itself
//! holds.
//!
//! *Inspection* answers with the head of this node's own copy, or of the hints that it keeps for owners: no quorum, no
//! other node, no values. It goes the way of every other look at an item, so that it sees what this turn wrote, waits
//! for a read that is under way, and finds a damaged copy as every reader does.

mod compare;
mod merge;
mod scan;
pub(super) use compare::Comparing;
pub(super) use merge::Merging;
pub(super) use scan::Scans;

use quorate_protocol::replica::{HEAD_ABOVE_BYTES, ItemKey};
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{Address, PartitionId};
use quorate_protocol::version::Head;
use quorate_protocol::wire::{
    ConsultReply, ConsultRequest, Failure, Frame, Header, InspectReply, InspectRequest, Inspected, Kind, ReadReply,
    ReadRequest, ReadResult,
};

use crate::env::{Destination, Questions, Source, Ticket, refusal};
use crate::local::{Copies, Extent, Gather, Gathers, LocalCopy, Looked, overloaded};

/// Who waits for this node's copy of an item, and what for.
#[derive(Debug)]
enum Served {
    /// A peer that wants it.
    Read { source: Source, header: Header, extent: Extent },
    /// A person who wants to know what there is of it.
    Inspect { source: Source, header: Header },
}

impl Served {
    fn asker(&self) -> (Source, Header) {
        match self {
            Self::Read { source, header, .. } | Self::Inspect { source, header } => (*source, *header),
        }
    }
}

/// Reads of hints on behalf of others at once.
const GATHERS_MAX: usize = 1_024;

/// Who wants to know what this node keeps of an item.
#[derive(Debug, Clone, Copy)]
enum Asker {
    /// A coordinator elsewhere.
    Peer,
    /// A person who inspects it.
    Person,
}

/// All who are served.
#[derive(Debug, Default)]
pub(crate) struct Serving {
    served: Questions<Served>,
    gathers: Gathers<(Asker, Source, u64)>,
}

impl Serving {
    /// What a peer is told of this node's copy. The values were verified when it was opened.
    fn told(copies: &mut Copies<'_>, copy: LocalCopy, extent: &Extent) -> ReadResult {
        let held = match copy {
            Ok(Some(held)) => held,
            Ok(None) => return ReadResult::Absent,
            Err(_) => return ReadResult::Unreadable,
        };
        match extent {
            _ if held.is_head() || extent.may_be_head() && held.item.value_bytes() > HEAD_ABOVE_BYTES => {
                match Head::of(&held.record) {
                    Ok(causal) => {
                        copies.ground.counters.heads_sent += 1;
                        ReadResult::Head(causal)
                    }
                    Err(_) => ReadResult::Unreadable,
                }
            }
            Extent::Only(wanted) => {
                let part = held.item.only(wanted);
                // The whole item says all that there is to say: that a version is gone, too.
                let has_all = wanted.iter().all(|dot| part.versions().iter().any(|version| version.dot == *dot));
                match has_all && part.versions().len() < held.item.versions().len() {
                    true => ReadResult::Part(part.to_record()),
                    false => ReadResult::Found(held.record),
                }
            }
            Extent::Whole | Extent::HeadIfLarge | Extent::For { .. } => ReadResult::Found(held.record),
        }
    }

    /// Reads what this node keeps of an item that it does not own.
    fn serve_hinted_read(
        &mut self,
        copies: &mut Copies<'_>,
        (asker, source, correlation): (Asker, Source, u64),
        address: &Address,
        partition: PartitionId,
    ) {
        copies.ground.counters.replica_reads += u64::from(matches!(asker, Asker::Peer));
        if copies.held.hints.count_of(partition) == 0 {
            return match asker {
                Asker::Peer => Self::send_read_reply(copies, source, correlation, &[], ReadResult::Absent),
                Asker::Person => Self::tell_hints(copies, source, correlation, &[], Inspected::Absent),
            };
        }
        if self.gathers.len() >= GATHERS_MAX {
            return copies.ground.reply_failure(source, correlation, &overloaded());
        }
        let hash = KeyHash::of(address, copies.ground.view.layout.parameters().hash_seed);
        let of = (partition, hash, address);
        if let Some(gather) = self.gathers.begin(copies, (asker, source, correlation), of, Ticket::ServingHint) {
            Self::tell_gathered(copies, &gather);
        }
    }

    /// One of the hints that are read together was read.
    pub(crate) fn handle_hint(&mut self, copies: &mut Copies<'_>, number: u64, copy: LocalCopy) {
        if let Some(gather) = self.gathers.add(copies, number, copy) {
            Self::tell_gathered(copies, &gather);
        }
    }

    fn tell_gathered(copies: &mut Copies<'_>, gather: &Gather<(Asker, Source, u64)>) {
        let (asker, source, correlation) = gather.asker;
        let result = match (asker, gather.unreadable, gather.item.is_empty()) {
            (Asker::Person, _, _) => {
                return Self::tell_hints(copies, source, correlation, &gather.keys, inspected(gather));
            }
            (Asker::Peer, true, _) => ReadResult::Unreadable,
            (Asker::Peer, false, true) => ReadResult::Absent,
            (Asker::Peer, false, false) => ReadResult::Found(gather.item.to_record()),
        };
        Self::send_read_reply(copies, source, correlation, &gather.keys, result);
    }

    fn send_read_reply(
        copies: &mut Copies<'_>,
        source: Source,
        correlation: u64,
        keys: &[ItemKey],
        result: ReadResult,
    ) {
        let reply = ReadReply { result, unverified: false };
        let header = copies.ground.answer(Kind::ReadReply, correlation);
        let bytes = Frame::of(header, &reply);
        match copies.newest_unsafe(keys) {
            Some(key) => copies.reply_when_durable(source, &key, bytes),
            None => copies.ground.reply(source, bytes),
        }
    }

    /// Takes the question in. Not passed on to another node: it is about this one.
    pub(crate) fn accept_inspect(
        &mut self,
        copies: &mut Copies<'_>,
        source: Source,
        frame: Frame,
    ) -> Result<(), Failure> {
        let InspectRequest { address } = InspectRequest::decode(frame.body.clone()).map_err(|error| refusal(&error))?;
        match copies.ground.place(source, &address, frame)? {
            Destination::Here(partition, hash, header) => {
                let key = ItemKey::new(&address, hash);
                let ticket = Ticket::Serving(self.served.next());
                match copies.look((partition, &key, &address), ticket) {
                    Looked::Now(copy) => Self::tell_copy(copies, (source, header.correlation), partition, &key, copy),
                    Looked::Later => self.served.keep(Served::Inspect { source, header }),
                    Looked::Full => return Err(overloaded()),
                }
                Ok(())
            }
            Destination::OtherNode(partition, frame) => {
                let asker = (Asker::Person, source, frame.header.correlation);
                self.serve_hinted_read(copies, asker, &address, partition);
                Ok(())
            }
            Destination::Done => Ok(()),
        }
    }

    /// Answers with this node's own copy.
    fn tell_copy(
        copies: &mut Copies<'_>,
        (source, correlation): (Source, u64),
        partition: PartitionId,
        key: &ItemKey,
        copy: LocalCopy,
    ) {
        let found = match copy {
            Ok(Some(held)) => match Head::of(&held.record) {
                Ok(causal) => Inspected::Head(causal),
                Err(error) => Inspected::Unreadable(error.to_string()),
            },
            Ok(None) => Inspected::Absent,
            Err(unreadable) => Inspected::Unreadable(unreadable.to_string()),
        };
        let reply = InspectReply { found, unverified: copies.doubts(partition), hinted: false };
        let bytes = Self::inspection(copies, correlation, &reply);
        copies.reply_when_durable(source, key, bytes);
    }

    /// Answers with the hints that this node keeps of the item, joined.
    fn tell_hints(copies: &mut Copies<'_>, source: Source, correlation: u64, keys: &[ItemKey], found: Inspected) {
        let bytes = Self::inspection(copies, correlation, &InspectReply { found, unverified: false, hinted: true });
        match copies.newest_unsafe(keys) {
            Some(key) => copies.reply_when_durable(source, &key, bytes),
            None => copies.ground.reply(source, bytes),
        }
    }

    fn inspection(copies: &Copies<'_>, correlation: u64, reply: &InspectReply) -> bytes::Bytes {
        let header = copies.ground.answer(Kind::InspectReply, correlation);
        Frame::of(header, reply)
    }

    pub(crate) fn accept_read(&mut self, copies: &mut Copies<'_>, source: Source, frame: Frame) -> Result<(), Failure> {
        let request = ReadRequest::decode(frame.body.clone()).map_err(|error| refusal(&error))?;
        match copies.ground.place_question(source, &request.address, frame)? {
            Destination::Here(partition, hash, header) => {
                let extent = Extent::of(&header, request.wanted);
                self.serve_read(copies, (source, header), &request.address, extent, (partition, hash));
                Ok(())
            }
            // Of an item that it does not own a node has hints at most.
            Destination::OtherNode(partition, frame) => {
                let asker = (Asker::Peer, source, frame.header.correlation);
                self.serve_hinted_read(copies, asker, &request.address, partition);
                Ok(())
            }
            Destination::Done => Ok(()),
        }
    }

    /// Answers a peer that coordinates a write.
    pub(crate) fn accept_consult(
        &mut self,
        copies: &mut Copies<'_>,
        source: Source,
        frame: Frame,
    ) -> Result<(), Failure> {
        let ConsultRequest { write_id, read } =
            ConsultRequest::decode(frame.body.clone()).map_err(|error| refusal(&error))?;
        match copies.ground.place_question(source, &read.address, frame)? {
            Destination::Here(partition, hash, header) => {
                let extent = Extent::For { write_id, may_be_head: header.wants_head() };
                self.serve_read(copies, (source, header), &read.address, extent, (partition, hash));
                Ok(())
            }
            // Who asks has an older list of owners, and was refused; hints have no log.
            Destination::OtherNode(partition, frame) => {
                let asker = (Asker::Peer, source, frame.header.correlation);
                self.serve_hinted_read(copies, asker, &read.address, partition);
                Ok(())
            }
            Destination::Done => Ok(()),
        }
    }

    fn serve_read(
        &mut self,
        copies: &mut Copies<'_>,
        (source, header): (Source, Header),
        address: &Address,
        extent: Extent,
        (partition, hash): (PartitionId, KeyHash),
    ) {
        copies.ground.counters.replica_reads += 1;
        let key = ItemKey::new(address, hash);
        let head = extent.may_be_head().then(|| copies.look_at_head((partition, &key), |_, _| true)).flatten();
        let looked = match head {
            Some(head) => Looked::Now(Ok(Some(head))),
            None => copies.look((partition, &key, address), Ticket::Serving(self.served.next())),
        };
        match looked {
            Looked::Now(copy) => Self::send_copy(copies, (source, header.correlation), partition, &key, copy, &extent),
            Looked::Later => self.served.keep(Served::Read { source, header, extent }),
            Looked::Full => copies.ground.reply_failure(source, header.correlation, &overloaded()),
        }
    }

    /// The copy that one of those who are served waited for was read. That may have taken longer than they wait.
    pub(crate) fn handle_copy(
        &mut self,
        copies: &mut Copies<'_>,
        (partition, key): (PartitionId, &ItemKey),
        number: u64,
        copy: LocalCopy,
    ) {
        let Some(served) = self.served.take(number) else { return };
        let (source, header) = served.asker();
        if let Err(failure) = copies.ground.refuse_expired(copies.now, source, &header) {
            return copies.ground.reply_failure(source, header.correlation, &failure);
        }
        match served {
            Served::Read { extent, .. } => {
                Self::send_copy(copies, (source, header.correlation), partition, key, copy, &extent);
            }
            Served::Inspect { .. } => Self::tell_copy(copies, (source, header.correlation), partition, key, copy),
        }
    }

    /// Answers a peer's read. A record goes out as it lies on the disk; its checksums were verified when it was opened.
    fn send_copy(
        copies: &mut Copies<'_>,
        (source, correlation): (Source, u64),
        partition: PartitionId,
        key: &ItemKey,
        copy: LocalCopy,
        extent: &Extent,
    ) {
        let uses = match extent {
            Extent::For { write_id, .. } => Some(copies.uses_of((partition, key), *write_id, &copy)),
            _ => None,
        };
        let result = Self::told(copies, copy, extent);
        let reply = ReadReply { result, unverified: copies.doubts(partition) };
        let header = |kind| copies.ground.answer(kind, correlation);
        let bytes = match uses {
            Some(uses) => ConsultReply::frame_of(header(Kind::Consulted), &uses, &reply),
            None => Frame::of(header(Kind::ReadReply), &reply),
        };
        copies.reply_when_durable(source, key, bytes);
    }
}

/// What a gather says to a person.
fn inspected<A>(gather: &Gather<A>) -> Inspected {
    if gather.unreadable {
        return Inspected::Unreadable("a hint for it cannot be read".to_owned());
    }
    match Head::of(&gather.item.to_record()) {
        _ if gather.item.is_empty() => Inspected::Absent,
        Ok(head) => Inspected::Head(head),
        Err(error) => Inspected::Unreadable(error.to_string()),
    }
}
