//! Objects in the simulated world: the program's own code for them, and its collector, over the simulated cluster.
//!
//! Keepers put, read and delete objects; sweepers collect the chunks that nobody names any more. Both are futures over
//! a [`Counter`], which takes their requests to the world and brings the answers. Some keepers walk away in the middle,
//! as a writer that dies does. So there are manifests that nobody acknowledged, on an owner that was cut off or as a
//! hint with a stand-in, and they surface when chunks have long been collected.
//!
//! Whatever surfaces: an object that is shown has its chunks, and they are those of one put.
//!
//! *Caveats.* Nodes take no values here that are as large as a chunk, so an object has one.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::{fmt, io};

use bytes::Bytes;
use futures_util::{TryStreamExt as _, stream};
use quorate_model::item_store::Items;
use quorate_model::objects::gc_record::Patience;
use quorate_model::objects::{BucketName, Chosen, Labels, ObjectError, ObjectName, Objects};
use quorate_protocol::types::{Address, WallTime};
use quorate_protocol::version;
use quorate_protocol::version::ConflictPolicy;
use quorate_protocol::wire::{GetReply, GetRequest, PutReply, PutRequest, RangeReply, RangeRequest};

use super::requests;
use super::sessions::{Trade, Wish};
use crate::checkers::violation::Checker;
use crate::cluster::{Phase, TOKEN_KEYS, World};
use crate::event::Event;
use crate::mutation::Mutation;
use crate::rng::Draw;

/// A run is short, so a writer is soon taken for gone. But nothing that it sent is on its way for longer than
/// `readers_ms` and `settled_ms`: budgets, clogged links and processes that stand still are added up in them.
const PATIENCE: Patience = Patience {
    readers_ms: 15_000,
    silent_ms: 1_000,
    resting_ms: 3_000,
    settled_ms: 15_000,
    surfaced_ms: 600_000,
    look_ms_min: 500,
    look_ms_max: 5_000,
};
/// Until then there are keepers: long enough for what they leave to be collected, nanoseconds.
const OPEN_NS: u64 = 60_000_000_000;
/// Objects are numbered up to here. Half of all that is done has to do with the first few, which are replaced again and
/// again; the others are mostly left as they are, and show what surfaces.
const NAMES: u64 = 60;
const NAMES_OF_MANY: u64 = 5;
/// More than a manifest takes in.
const OBJECT_BYTES: usize = 5_000;
/// Longest pause between two errands, microseconds.
const PAUSE_US_MAX: u64 = 300_000;
/// How often an object is tried to be read at the end. That its items can be read is another checker's.
const TRIES_MAX: usize = 5;

/// A request did not succeed: no answer, or a failure.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("not answered in this world")]
pub(crate) struct Unanswered;

/// What a cluster answers.
#[derive(Debug)]
pub(crate) enum Answer {
    Item(GetReply),
    Written(PutReply),
    Page(RangeReply),
    Failed,
}

#[derive(Debug)]
enum Request {
    Get(GetRequest),
    Put(PutRequest),
    Range(RangeRequest),
}

/// The items of the simulated cluster, as a future sees them.
#[derive(Debug, Clone)]
struct Counter(Arc<Mutex<Slips>>);

#[derive(Debug)]
struct Slips {
    /// Requests that nobody has sent yet.
    waiting: VecDeque<(u64, Request)>,
    /// The one that is under way.
    sent: Option<u64>,
    answers: BTreeMap<u64, Answer>,
    wakers: BTreeMap<u64, Waker>,
    asked: u64,
    wall: WallTime,
    draw: Draw,
    replicas: u8,
    /// The collector goes by what a majority shows.
    broken: bool,
}

impl Counter {
    fn slips(&self) -> MutexGuard<'_, Slips> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn ask(&self, request: Request) -> Answer {
        let id = {
            let mut slips = self.slips();
            slips.asked += 1;
            let id = slips.asked;
            slips.waiting.push_back((id, request));
            id
        };
        std::future::poll_fn(|context| {
            let mut slips = self.slips();
            if let Some(answer) = slips.answers.remove(&id) {
                return Poll::Ready(answer);
            }
            slips.wakers.insert(id, context.waker().clone());
            Poll::Pending
        })
        .await
    }

    fn answer(&self, answer: Answer) {
        let mut slips = self.slips();
        let Some(id) = slips.sent.take() else { return };
        slips.answers.insert(id, answer);
        if let Some(waker) = slips.wakers.remove(&id) {
            waker.wake();
        }
    }
}

impl Items for Counter {
    type Error = Unanswered;

    async fn get(&self, mut request: GetRequest) -> Result<GetReply, Unanswered> {
        let broken = self.slips().broken;
        // One copy of a chunk is enough for a reader; but what a majority shows the oracle can judge.
        let majority = self.replicas() / 2 + 1;
        request.r = if broken { majority } else { request.r.max(majority) };
        let address = request.address.clone();
        let Answer::Item(mut found) = self.ask(Request::Get(request)).await else { return Err(Unanswered) };
        if broken && found.versions.is_empty() {
            found.token = version::Context::default().to_token(&address, &TOKEN_KEYS);
        }
        Ok(found)
    }

    async fn put(&self, request: PutRequest) -> Result<PutReply, Unanswered> {
        match self.ask(Request::Put(request)).await {
            Answer::Written(written) => Ok(written),
            _ => Err(Unanswered),
        }
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeReply, Unanswered> {
        match self.ask(Request::Range(request)).await {
            Answer::Page(page) => Ok(page),
            _ => Err(Unanswered),
        }
    }

    fn is_crowded(_: &Unanswered) -> bool {
        false
    }

    fn replicas(&self) -> u8 {
        self.slips().replicas
    }

    fn now(&self) -> WallTime {
        self.slips().wall
    }

    fn draw(&self) -> u128 {
        let mut slips = self.slips();
        u128::from(slips.draw.bits()) << 64 | u128::from(slips.draw.bits())
    }
}

/// What somebody does now: how many chunks went with it, or which promise was not kept.
type Errand = Pin<Box<dyn Future<Output = Result<u64, String>> + Send>>;

/// Somebody's work with objects.
struct Stall {
    counter: Counter,
    errand: Option<Errand>,
    /// Requests after which a keeper walks away.
    requests_left: u64,
}

impl fmt::Debug for Stall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stall").field("counter", &self.counter).finish_non_exhaustive()
    }
}

/// What a keeper does.
#[derive(Debug, Clone, Copy)]
enum Deed {
    Put,
    PutInParts,
    Delete,
    Read,
}

/// Everybody who has to do with objects.
#[derive(Debug)]
pub(crate) struct Keepers {
    draw: Draw,
    /// Where each of them is, by session.
    stalls: BTreeMap<usize, Stall>,
}

impl Keepers {
    pub(crate) fn new(seed: u64) -> Self {
        Self { draw: Draw::new(seed, "errands with objects"), stalls: BTreeMap::new() }
    }

    /// A keeper or a sweeper goes on, up to its next request.
    pub(crate) fn attend(&mut self, world: &mut World, number: usize) {
        if world.crowd.sessions[number].busy || !matches!(world.phase, Phase::Load | Phase::Check) {
            return;
        }
        let mut stall = match self.stalls.remove(&number) {
            Some(stall) => stall,
            None => self.new_stall(world, number),
        };
        if stall.errand.is_none() {
            if world.phase != Phase::Load || !has_keepers(world) {
                return;
            }
            stall.errand = Some(self.choose_errand(world, number, &stall.counter));
            stall.requests_left = if self.draw.chance(200_000) { self.draw.between(1, 12) } else { u64::MAX };
        }
        stall.counter.slips().wall = WallTime::from_millis(world.wall());
        let Some(errand) = stall.errand.as_mut() else { return };
        let polled = errand.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        if let Poll::Ready(done) = polled {
            (stall.errand, stall.counter) = (None, self.new_stall(world, number).counter);
            match done {
                Ok(chunks) => world.tally.collected += chunks,
                Err(text) => {
                    world.find(Checker::AckedWrites, text);
                }
            }
            let pause = self.draw.between(1, PAUSE_US_MAX) * 1_000;
            world.heap.push(world.now + pause, Event::Act { session: number });
            self.stalls.insert(number, stall);
            return;
        }
        let next = stall.counter.slips().waiting.pop_front();
        let (id, request) = next.expect("whoever waits has asked for something, and was answered all before");
        stall.counter.slips().sent = Some(id);
        stall.requests_left -= 1;
        if stall.requests_left == 0 {
            (stall.errand, stall.counter) = (None, self.new_stall(world, number).counter);
        }
        self.stalls.insert(number, stall);
        let wish = wish_of(world, request);
        let node = requests::node_for(world, number);
        requests::begin(world, number, wish, node);
    }

    /// A session has an answer. Only those that have to do with objects wait for it.
    pub(crate) fn hand_back(&self, session: usize, answer: impl FnOnce() -> Answer) {
        if let Some(stall) = self.stalls.get(&session) {
            stall.counter.answer(answer());
        }
    }

    fn new_stall(&mut self, world: &World, number: usize) -> Stall {
        let trade = world.crowd.sessions[number].trade;
        let slips = Slips {
            waiting: VecDeque::new(),
            sent: None,
            answers: BTreeMap::new(),
            wakers: BTreeMap::new(),
            asked: 0,
            wall: WallTime::default(),
            draw: Draw::new(self.draw.bits(), "names"),
            replicas: world.options.n,
            broken: trade == Trade::Sweeper && world.options.mutation == Some(Mutation::CollectByMajority),
        };
        Stall { counter: Counter(Arc::new(Mutex::new(slips))), errand: None, requests_left: u64::MAX }
    }

    fn choose_errand(&mut self, world: &World, number: usize, counter: &Counter) -> Errand {
        let objects = Objects::with_patience(counter.clone(), PATIENCE);
        if world.crowd.sessions[number].trade == Trade::Sweeper {
            return Box::pin(sweep(objects));
        }
        let deed = self.draw.pick(&[Deed::Put, Deed::Put, Deed::PutInParts, Deed::Delete, Deed::Read]);
        let names = self.draw.pick(&[NAMES_OF_MANY, NAMES]);
        Box::pin(keep(objects, self.draw.below(names), deed, self.draw.bits()))
    }

    /// When all is over, every object is read once more, by somebody new.
    pub(crate) fn inspect(&mut self, world: &mut World) {
        self.stalls.clear();
        if world.options.load.keepers == 0 {
            return;
        }
        let number = world.crowd.add_inspector();
        let mut stall = self.new_stall(world, number);
        let objects = Objects::with_patience(stall.counter.clone(), PATIENCE);
        stall.errand = Some(Box::pin(inspect(objects)));
        self.stalls.insert(number, stall);
        world.heap.push(world.now + 1, Event::Act { session: number });
    }

    /// Whether that is under way.
    pub(crate) fn are_inspecting(&self) -> bool {
        self.stalls.values().any(|stall| stall.errand.is_some())
    }
}

/// Whether keepers still come.
pub(crate) fn has_keepers(world: &World) -> bool {
    world.options.load.keepers > 0 && world.now < OPEN_NS
}

fn wish_of(world: &mut World, request: Request) -> Wish {
    match request {
        Request::Get(GetRequest { address, r, .. }) => Wish::Get { item: object_item(world, &address), r },
        Request::Put(PutRequest { address, write_id, want, token, value, expires_at, .. }) => {
            let item = object_item(world, &address);
            requests::wish_write(world, item, want, write_id, token, value, expires_at)
        }
        Request::Range(RangeRequest { first, until, limit, .. }) => {
            requests::wish_page(world, first, until, false, limit)
        }
    }
}

fn object_item(world: &mut World, address: &Address) -> usize {
    world.oracle.item(address, &world.nodes[0].view.layout, ConflictPolicy::Siblings)
}

fn bucket() -> BucketName {
    BucketName::new("photos").expect("a good name")
}

fn named(name: u64) -> ObjectName {
    ObjectName::new(&name.to_string()).expect("a good name")
}

/// What no writer, sweeper or reader may ever meet; all else may be, where things break.
fn judge(name: impl fmt::Display, error: &ObjectError<Unanswered>) -> Result<(), String> {
    match error {
        ObjectError::Incomplete { .. } | ObjectError::Record(_) => {
            Err(format!("the object {name} is there and cannot be read: {error}"))
        }
        _ => Ok(()),
    }
}

async fn keep(objects: Objects<Counter>, name: u64, deed: Deed, number: u64) -> Result<u64, String> {
    let (bucket, object) = (bucket(), named(name));
    let done = match deed {
        Deed::Put => {
            let put = objects.put((&bucket, &object), Labels::default(), content(number), || Ok(number.to_string()));
            put.await.map(drop)
        }
        Deed::PutInParts => put_in_parts(&objects, (&bucket, &object), number).await,
        Deed::Delete => objects.delete(&bucket, &object).await.map(drop),
        Deed::Read => match read(&objects, name).await {
            Ok(whole) => return whole.map(|()| 0),
            Err(error) => Err(error),
        },
    };
    match done {
        Err(ObjectError::NoSuchBucket(_)) => drop(objects.create_bucket(&bucket).await),
        Err(error) => judge(name, &error)?,
        Ok(()) => {}
    }
    Ok(0)
}

async fn put_in_parts(
    objects: &Objects<Counter>,
    (bucket, name): (&BucketName, &ObjectName),
    number: u64,
) -> Result<(), ObjectError<Unanswered>> {
    let upload = objects.begin((bucket, name), Labels::default(), "").await?;
    // The first attempt is left out, and goes with the object.
    for attempt in [number ^ 1, number] {
        objects.put_part((bucket, name, upload), 1, content(attempt), || Ok(attempt.to_string())).await?;
    }
    let chosen = [Chosen { number: 1, etag: Some(number.to_string()) }];
    objects.complete((bucket, name, upload), &chosen, |_| Ok(number.to_string())).await.map(drop)
}

/// The bytes of an object: its ETag says which.
fn content(number: u64) -> impl futures_util::Stream<Item = io::Result<Bytes>> + Send + Unpin {
    stream::iter([Ok(Bytes::from(number.to_be_bytes().repeat(OBJECT_BYTES / 8)))])
}

/// Reads an object. Inside: whether its bytes are those that it was put with.
async fn read(objects: &Objects<Counter>, name: u64) -> Result<Result<(), String>, ObjectError<Unanswered>> {
    let object = objects.open(&bucket(), &named(name)).await?;
    let etag = object.info().etag.clone();
    let bytes: Vec<Bytes> = object.read(0..u64::MAX).try_collect().await?;
    let whole = etag.parse().is_ok_and(|number: u64| bytes.concat() == number.to_be_bytes().repeat(OBJECT_BYTES / 8));
    Ok(if whole { Ok(()) } else { Err(format!("the object {name} with the ETag {etag} has the bytes of another")) })
}

async fn sweep(objects: Objects<Counter>) -> Result<u64, String> {
    match objects.sweep(&bucket()).await {
        Ok(swept) => Ok(swept.chunks),
        Err(error) => judge("that is swept", &error).map(|()| 0),
    }
}

async fn inspect(objects: Objects<Counter>) -> Result<u64, String> {
    for name in 0..NAMES {
        for _ in 0..TRIES_MAX {
            match read(&objects, name).await {
                Ok(whole) => whole?,
                Err(ObjectError::Items(_)) => continue,
                Err(error) => judge(name, &error)?,
            }
            break;
        }
    }
    Ok(0)
}
