//! Scans: the keys of a partition, page by page, as this node alone has them.

use std::collections::BTreeMap;

use crate::protocol::replica::{ItemKey, ReadError, ReadId, ScanPage, ScanRange};
use crate::protocol::shard::copies::{Copies, Note};
use crate::protocol::shard::ground::{Ground, RETRY_AFTER, Source, refusal};
use crate::protocol::wire::{Body, Failure, FailureCode, Frame, Kind, ScanReply, ScanRequest};

/// Keys of one page at most: about 64 KiB of ordinary keys, and a bounded piece of work for the read pool.
const SCAN_KEYS_MAX: usize = 1_024;
/// Scans of one shard at once.
const SCANS_MAX: usize = 256;

/// Those who wait for a page.
#[derive(Debug, Default)]
pub(crate) struct Scans {
    under_way: BTreeMap<ReadId, (Source, u64)>,
}

impl Scans {
    /// How many somebody waits for.
    pub(crate) fn len(&self) -> usize {
        self.under_way.len()
    }

    fn serve_scan(
        &mut self,
        copies: &mut Copies<'_>,
        source: Source,
        correlation: u64,
        request: ScanRequest,
    ) -> Result<(), Failure> {
        if self.under_way.len() >= SCANS_MAX {
            let text = format!("{SCANS_MAX} scans are under way in this shard; ask again, slower");
            return Err(Failure::overloaded(text, RETRY_AFTER));
        }
        // Who asks counts this list as one of N - W + 1 that have every acknowledged write among them (rule 4).
        if copies.doubts(request.partition) || copies.ground.yields(request.partition) {
            let text =
                format!("this node may lack acknowledged writes of partition {}; ask another owner", request.partition);
            return Err(Failure::new(FailureCode::Unreadable, text));
        }
        let after = match request.after.is_empty() {
            true => None,
            false => Some(ItemKey::from_bytes(request.after).ok_or_else(|| {
                Failure::new(FailureCode::BadInput, "the cursor is no item key; use the last key of the page before")
            })?),
        };
        let limit = usize::from(request.limit).clamp(1, SCAN_KEYS_MAX);
        let id = copies.held.items.next_read();
        self.under_way.insert(id, (source, correlation));
        copies.storage.scan(id, request.partition, ScanRange { table: request.table, after, limit });
        Ok(())
    }

    pub(crate) fn accept_scan(&mut self, copies: &mut Copies<'_>, source: Source, frame: Frame) -> Result<(), Failure> {
        let request = ScanRequest::decode(frame.body.clone()).map_err(|error| refusal(&error))?;
        if let Some(place) = request.owner.checked_sub(1) {
            return self.accept_scan_of(copies, source, frame, request, usize::from(place));
        }
        match copies.ground.place_partition(source, request.partition, frame)? {
            Some(header) => self.serve_scan(copies, source, header.correlation, request),
            None => Ok(()),
        }
    }

    /// One certain owner is to list, for the HTTP door: it reaches the others only through its node.
    fn accept_scan_of(
        &mut self,
        copies: &mut Copies<'_>,
        source: Source,
        frame: Frame,
        request: ScanRequest,
        place: usize,
    ) -> Result<(), Failure> {
        let partition = request.partition;
        let Some(frame) = copies.ground.place_here(source, partition, frame)? else { return Ok(()) };
        let owners = *copies.ground.owners(partition);
        let Some(owner) = owners.settled().iter().nth(place).map(|slot| owners.peer(slot)) else {
            let text =
                format!("partition {partition} has {} owners; there is none behind them", owners.settled().count());
            return Err(Failure::new(FailureCode::BadInput, text));
        };
        if owner == copies.ground.view.my_number() {
            return self.serve_scan(copies, source, frame.header.correlation, request);
        }
        let body = ScanRequest { owner: 0, ..request }.to_body();
        let (frame, owner) = (Frame::new(frame.header, body), Some(owner));
        copies.held.notes.push(Note::Elsewhere { source, frame, partition, owner });
        Ok(())
    }

    /// Takes the page of a scan that the storage was asked for.
    pub(crate) fn handle_scan(&mut self, ground: &mut Ground, id: ReadId, result: Result<ScanPage, ReadError>) {
        let Some((source, correlation)) = self.under_way.remove(&id) else { return };
        match result {
            Err(error) => {
                let failure = Failure::new(FailureCode::Unreadable, error.to_string());
                ground.reply_failure(source, correlation, &failure);
            }
            Ok(page) => {
                let reply = ScanReply { more: page.more, keys: page.keys };
                let header = ground.answer(Kind::ScanReply, correlation);
                let bytes = Frame::of(header, &reply);
                ground.reply(source, bytes);
            }
        }
    }
}
