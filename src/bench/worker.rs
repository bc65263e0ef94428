//! Workers: each takes a turn, does an operation, counts what became of it, and takes the next.
//!
//! All workers of a process are tasks of one thread, so what they share lies in cells and nobody waits for a lock.
//! Between drawing a key and sending the request no task runs but this one.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use quorate_client::{Client, ClientError, Context, Versions};
use quorate_protocol::types::Address;

use crate::item_state::{Drawn, State};
use crate::keys::KeyChoice;
use crate::operations::{Kind, Mix};
use crate::recorder::{Answer, Recorder};
use crate::rng::Chance;
use crate::schedule::{Turn, Turns};
use crate::values::{Mark, Values};
use crate::verify::Change;

/// Addresses that a scan lists, and items that a range reads, at most, as YCSB has it.
const SCAN_KEYS_MAX: u16 = 100;

/// What a write replaces.
enum Over {
    /// What its client has read or written.
    Seen(Context),
    /// What a quorum shows when it arrives.
    Shown,
    /// Nothing.
    Nothing,
}

/// What the workers of a process share.
pub(crate) struct Session {
    pub(crate) client: Client,
    pub(crate) timeout: Duration,
    pub(crate) is_blind: bool,
    pub(crate) replaces_shown: bool,
    pub(crate) turns: Turns,
    pub(crate) items: Rc<RefCell<State>>,
    pub(crate) values: Values,
    pub(crate) plan: RefCell<Plan>,
    pub(crate) recorder: RefCell<Recorder>,
    pub(crate) notes: RefCell<Notes>,
}

/// What is drawn.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) chance: Chance,
    /// Sizes and bytes, which are drawn when a request is laid, some after an answer.
    pub(crate) values: Chance,
    pub(crate) mix: Mix,
    pub(crate) choice: KeyChoice,
    /// Where scans begin.
    pub(crate) partitions: u64,
}

/// What makes the load another one than was asked for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Notes {
    /// Writes of the measured time.
    pub(crate) writes: u64,
    /// Of these: took another key, for theirs was being written.
    pub(crate) moved: u64,
    /// Of these: had to read the context first.
    pub(crate) read_first: u64,
    /// Keys that the last read could not read.
    pub(crate) unread: u64,
}

/// When a request was really sent, and what became of it.
type Sent = (Instant, Result<(), ClientError>);

impl Session {
    /// Does what is due until the time is over.
    pub(crate) async fn work(&self, worker: usize) {
        while let Some(turn) = self.turns.next(worker).await {
            let kind = {
                let Plan { chance, mix, .. } = &mut *self.plan.borrow_mut();
                mix.draw(chance)
            };
            let (sent, result) = match kind {
                Kind::Get => self.get(turn).await,
                Kind::Put => self.put(turn, Change::Value).await,
                Kind::Delete => self.put(turn, Change::Delete).await,
                Kind::Scan => self.scan(turn).await,
                Kind::Range => self.range(turn).await,
                Kind::ReadModifyWrite => self.read_modify_write(turn).await,
                Kind::Insert => self.insert(turn).await,
            };
            let error = result.err().map(|error| error_name(&error));
            self.recorder.borrow_mut().note(Answer { kind, turn, sent, answered: Instant::now(), error });
        }
    }

    async fn get(&self, turn: Turn) -> Sent {
        let (key, address) = {
            let (plan, items) = (&mut *self.plan.borrow_mut(), &mut *self.items.borrow_mut());
            let key = items.draw(&plan.choice, &mut plan.chance);
            (key, items.address(key))
        };
        let read = self.read(turn, key, address).await;
        if let Ok(read) = &read
            && !self.is_blind
        {
            self.items.borrow_mut().offer_context(key, read);
        }
        (turn.taken, read.map(drop))
    }

    /// Reads, and checks what is read.
    async fn read(&self, turn: Turn, key: u64, address: Address) -> Result<Versions, ClientError> {
        let floor = self.items.borrow().begin_read(key);
        let read = self.client.get(address).timeout(self.timeout).send().await?;
        self.items.borrow_mut().end_read(key, floor, &read, &self.values);
        self.recorder.borrow_mut().note_versions(turn, read.values.len());
        Ok(read)
    }

    async fn put(&self, turn: Turn, change: Change) -> Sent {
        let (key, address) = self.take(turn);
        let known = match (self.is_blind, self.replaces_shown) {
            (true, _) => Some(Over::Nothing),
            (_, true) => Some(Over::Shown),
            (false, false) => self.items.borrow_mut().context(key).map(Over::Seen),
        };
        let (sent, over) = if let Some(over) = known {
            (turn.taken, Ok(over))
        } else {
            self.note(turn, |notes| notes.read_first += 1);
            let read = self.read(turn, key, address.clone()).await;
            // What the reading took is in the latency, which counts from the intended time, and not in the service.
            (Instant::now(), read.map(|read| Over::Seen(read.context)))
        };
        let result = match over {
            Ok(over) => self.write(turn, key, address, change, &over).await,
            Err(error) => Err(error),
        };
        self.items.borrow_mut().release(key);
        (sent, result)
    }

    async fn read_modify_write(&self, turn: Turn) -> Sent {
        let (key, address) = self.take(turn);
        let result = match self.read(turn, key, address.clone()).await {
            Ok(read) => self.write(turn, key, address, Change::Value, &Over::Seen(read.context)).await,
            Err(error) => Err(error),
        };
        self.items.borrow_mut().release(key);
        (turn.taken, result)
    }

    async fn insert(&self, turn: Turn) -> Sent {
        let (number, key, address) = {
            let mut items = self.items.borrow_mut();
            let (number, key) = items.begin_insert();
            (number, key, items.address(key))
        };
        let result = self.write(turn, key, address, Change::Value, &Over::Nothing).await;
        let mut items = self.items.borrow_mut();
        items.release(key);
        // Also after an error: the keys after it have to be read some time, and an absent one is no error.
        let more = items.end_insert(number);
        let mut plan = self.plan.borrow_mut();
        (0..more).for_each(|_| plan.choice.grow());
        (turn.taken, result)
    }

    /// Reads neighbours of one key, and checks what is read.
    async fn range(&self, turn: Turn) -> Sent {
        let (floors, first, wanted) = {
            let (plan, items) = (&mut *self.plan.borrow_mut(), &mut *self.items.borrow_mut());
            let key = items.draw(&plan.choice, &mut plan.chance);
            (items.begin_range(key), items.address(key), scanned(&mut plan.chance))
        };
        let page = self.client.range(first).limit(wanted).timeout(self.timeout).send().await;
        if let Ok(page) = &page {
            self.items.borrow_mut().end_range(floors, page, &self.values);
            let mut recorder = self.recorder.borrow_mut();
            page.items.iter().for_each(|item| recorder.note_versions(turn, item.versions.values.len()));
        }
        (turn.taken, page.map(drop))
    }

    async fn scan(&self, turn: Turn) -> Sent {
        let (skipped, wanted) = {
            let Plan { chance, partitions, .. } = &mut *self.plan.borrow_mut();
            (chance.below(*partitions), scanned(chance))
        };
        let table = self.items.borrow().table().clone();
        let mut scan = self.client.scan(Some(&table)).skip_partitions(usize::try_from(skipped).unwrap_or(0));
        let listing = async {
            for _ in 0..wanted {
                if scan.next().await?.is_none() {
                    break;
                }
            }
            Ok(())
        };
        (turn.taken, listing.await)
    }

    /// Draws a key to write, and takes it.
    fn take(&self, turn: Turn) -> (u64, Address) {
        let (plan, items) = (&mut *self.plan.borrow_mut(), &mut *self.items.borrow_mut());
        let Drawn { key, is_moved } = items.draw_free(&plan.choice, &mut plan.chance, self.is_blind);
        self.note(turn, |notes| {
            notes.writes += 1;
            notes.moved += u64::from(is_moved);
        });
        (key, items.address(key))
    }

    fn note(&self, turn: Turn, change: impl FnOnce(&mut Notes)) {
        if turn.is_measured {
            change(&mut self.notes.borrow_mut());
        }
    }

    /// Writes a key that was taken.
    async fn write(
        &self,
        turn: Turn,
        key: u64,
        address: Address,
        change: Change,
        over: &Over,
    ) -> Result<(), ClientError> {
        let number = self.items.borrow_mut().begin_write(key, change);
        let put = match change {
            Change::Value => self.client.put(address, self.value(key, number)),
            Change::Delete => self.client.delete(address),
        };
        let put = match over {
            Over::Seen(context) => put.context(context),
            Over::Shown => put,
            Over::Nothing => put.beside(),
        };
        let written = put.timeout(self.timeout).send().await;
        let mut items = self.items.borrow_mut();
        items.end_write(key, number, written.is_ok());
        let written = written.inspect_err(|_| items.forget_context(key))?;
        match self.is_blind {
            // Later runs with contexts find out what stands there.
            true => items.forget_context(key),
            false => items.keep_context(key, &written.context, usize::from(written.versions)),
        }
        self.recorder.borrow_mut().note_versions(turn, usize::from(written.versions));
        Ok(())
    }

    fn value(&self, key: u64, number: Option<u64>) -> bytes::Bytes {
        let chance = &mut self.plan.borrow_mut().values;
        let size = self.values.draw_size(chance);
        match number {
            Some(sequence) => self.values.marked(Mark { key, sequence }, size, self.items.borrow_mut().arena()),
            None => self.values.plain(size, chance),
        }
    }
}

/// How many a scan lists, or a range reads.
fn scanned(chance: &mut Chance) -> u16 {
    1 + u16::try_from(chance.below(SCAN_KEYS_MAX.into())).unwrap_or(0)
}

/// An error as reports name it.
pub(crate) fn error_name(error: &ClientError) -> &'static str {
    match error {
        ClientError::Refused { failure, .. } => failure.code.as_str(),
        ClientError::Unanswered { .. } => "unanswered",
        ClientError::Corrupt { .. } => "corrupt",
        ClientError::Malformed { .. } => "malformed",
        ClientError::TooLarge { .. } => "too_large",
        ClientError::Tls(_)
        | ClientError::Bind(_)
        | ClientError::NoNodes
        | ClientError::NoAnswer { .. }
        | ClientError::Session { .. }
        | ClientError::Layout { .. }
        | ClientError::Charter { .. }
        | ClientError::NoSuchNode(_) => "unreachable",
        ClientError::Cursor(_) => "cursor",
        ClientError::Record(_) | ClientError::Cell(_) => "model",
        ClientError::Expiry(_) => "expiry",
    }
}
