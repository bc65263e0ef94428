//! The creation and the publication of events.

use std::sync::Arc;

use quorate_protocol::types::Address;

use super::batcher::Appended;
use super::log::{Log, SEARCH_SLOTS, too_busy};
use super::slot::{Slot, SlotEntry, StreamRecord};
use super::{StreamDefinition, StreamStatus};
use crate::envelope::{Cause, Event, Pending};
use crate::items::Purpose;
use crate::tables::LeasedTable;
use crate::value::Image;
use crate::{Error, InjectedBug, Store};

/// The number of pages after which a search saves its progress, so that a request that times out has not been in vain.
const PAGES_PER_SAVE: u64 = 8;
/// Maximum number of times that a publisher catches up with a log and falls behind again.
const CATCH_UPS_MAX: usize = 32;
/// The age in milliseconds from which a reader takes an event for abandoned. Writers clear theirs much sooner.
const ABANDONED_MILLIS: u64 = 1_000;
/// Maximum number of items that a node settles for its readers at a time. Each can take 80 MB when it is decoded.
const NOTICED_MAX: usize = 4;

/// Creates the event for a change of the item at `address`.
pub(crate) async fn new_event<S: Store>(
    table: &LeasedTable<S>,
    stream: &StreamDefinition,
    address: &Address,
    old_image: Option<Image>,
    cause: Cause,
) -> Result<Event, Error> {
    let store = &table.store;
    let shard = stream.shard_of(address);
    let batcher = table.database.batchers.get(stream.id.as_u128(), shard);
    let slot = if let Some(end) = batcher.fresh_end(store.instant()) {
        end
    } else {
        let end = stream.log(&table.definition().name, shard).find_end(store).await?.next;
        batcher.record_end(end, store.instant());
        end
    };
    Ok(Event {
        id: store.random_id(),
        stream: stream.id.as_u128(),
        slot,
        time: store.now(),
        cause,
        old_image,
        steps: Vec::new(),
    })
}

/// Returns once `event` is in its log, or its stream has ended. Any number of nodes may do this at the same time.
pub(crate) async fn publish<S: Store>(
    table: &LeasedTable<S>,
    address: &Address,
    event: &Event,
    new_image: Option<&Image>,
) -> Result<(), Error> {
    // The disks of the log can be full although those of the deleted item were not.
    let freeing = new_image.is_none().then(|| table.freeing_space());
    let table = freeing.as_ref().unwrap_or(table);
    let definition = table.definition();
    let stream = definition.streams.iter().find(|stream| stream.id.as_u128() == event.stream);
    let Some(stream) = stream.filter(|stream| stream.status != StreamStatus::Disabled) else { return Ok(()) };
    let changes = event.split();
    let new_images = event.steps.iter().map(|step| step.old_image.as_ref()).chain([new_image]);
    let entries = changes.iter().zip(new_images).filter_map(|(change, new)| {
        let record = StreamRecord::encode(change, new, &definition.key_schema, stream.view)?;
        Some(SlotEntry { id: change.id, record })
    });
    // The records share one slot, so the ID of the first, which is that of the event, stands for all.
    let entries: Arc<[SlotEntry]> = entries.collect();
    if entries.is_empty() {
        return Ok(());
    }
    let log = stream.log(&definition.name, stream.shard_of(address));
    let batcher = table.database.batchers.get(log.stream, log.shard);
    let mut next = event.slot;
    for _ in 0..CATCH_UPS_MAX {
        if table.has_bug(InjectedBug::NoSearch) {
            next = log.find_end(&table.store).await?.next;
        }
        let first = match batcher.append(&table.database, &table.node_store, &log, &entries, next).await? {
            Appended::Done => return Ok(()),
            Appended::SearchFrom(first) => first,
        };
        let Some(end) = Box::pin(search(table, &log, address, event.id, first)).await? else { return Ok(()) };
        batcher.record_end(end, table.store.instant());
        next = end;
    }
    Err(too_busy())
}

/// Searches the log for an event from the slot `next` on. Returns the end of the log if the event must be appended.
async fn search<S: Store>(
    table: &LeasedTable<S>,
    log: &Log,
    address: &Address,
    id: u128,
    mut next: u64,
) -> Result<Option<u64>, Error> {
    let mut pages = 0_u64;
    loop {
        let mut page = log.read(&table.store, next, SEARCH_SLOTS).await?;
        // This skips no slot. If `next` is trimmed, the batcher notices that after its write, and has us search again.
        if page.is_last && page.slots.is_empty() {
            return Ok(Some(next));
        }
        let is_unchecked = table.has_bug(InjectedBug::NoTrimCheck) || table.has_bug(InjectedBug::TrimCheckOnlyAtTheEnd);
        let trim_point = if is_unchecked { 0 } else { log.trim_point(&table.store).await? };
        pages += 1;
        if next < trim_point {
            // The sweeper has cleared the events of all trimmed slots, so one that is still there was in none of them.
            next = trim_point;
            if table.has_bug(InjectedBug::NoRereadAfterTrim) {
                continue;
            }
        } else {
            if !is_unchecked {
                page.cut_at_gap(next);
            }
            let is_done = |slot: &Slot| *slot == Slot::Seal || slot.entries().iter().any(|entry| entry.id == id);
            if page.slots.iter().any(|(_, slot)| is_done(slot)) {
                return Ok(None);
            }
            let Some((last, _)) = page.slots.last() else { return Ok(Some(next)) };
            next = last + 1;
            if page.is_last {
                return Ok(Some(next));
            }
            if !pages.is_multiple_of(PAGES_PER_SAVE) {
                continue;
            }
        }
        if !save_progress(table, address, id, next).await? {
            return Ok(None);
        }
    }
}

/// Raises the slot of an event to `next`. Returns `false` if the item no longer has the event, which is then published.
async fn save_progress<S: Store>(
    table: &LeasedTable<S>,
    address: &Address,
    id: u128,
    next: u64,
) -> Result<bool, Error> {
    let mut item = table.get(address).await?;
    match &mut item.envelope.pending {
        Some(Pending::Event(event)) if event.id == id && event.slot < next => event.slot = next,
        Some(Pending::Event(event)) => return Ok(event.id == id),
        _ => return Ok(false),
    }
    table.replace(address, item.revision, item.envelope).await.map(|_| true)
}

/// Settles the item in the background if a reader has found an event that its writer seems to have abandoned.
pub(crate) fn notice<S: Store>(table: &LeasedTable<S>, address: &Address, event: &Event) {
    if table.store.now().as_millis().abs_diff(event.time.as_millis()) < ABANDONED_MILLIS {
        return;
    }
    let Some(slot) = table.database.noticed_events.reserve(event.id, NOTICED_MAX) else { return };
    let mut for_node = table.for_node();
    let address = address.clone();
    table.node_store.spawn(async move {
        // After a failure, the next reader, the next writer or the sweeper tries again.
        if let Ok(item) = for_node.get(&address).await {
            drop(for_node.settle(&address, item, Purpose::Clean).await);
        }
        drop(slot);
    });
}
