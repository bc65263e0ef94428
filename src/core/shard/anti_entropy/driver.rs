//! Runs an [`Exchange`]: starts it, turns its steps into requests and disk reads, and passes their results back to it.

use core::time::Duration;

use quorate_protocol::merkle::MerkleTree;
use quorate_protocol::replica::{ItemPage, ReadError, ReadId};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{
    CompareReply, CompareRequest, DiffReply, Failure, FailureCode, Frame, Kind, ReadReply, ReplicaVotes, decode_control,
};
use rand_core::Rng;

use super::deferral::is_suspended;
use super::exchange::{Exchange, ExchangeStep, SyncResult};
use super::{AntiEntropy, EXCHANGE_TIMEOUT, ExchangePair, ExchangeRpc, RECHECK_DELAY, RunningExchange};
use crate::env::{ShardEnv, Window};
use crate::local::{CheckResult, ShardContext};

/// Minimum time after a peer comes up before an exchange with it lists items. The nodes that hold hints need it to
/// reconnect and announce their delivery. Each exchange waits up to twice as long, so that one of them goes first.
const RECONNECT_DELAY: Duration = Duration::from_millis(1_500);
/// Number of items with which an exchange over a long link starts, before their sizes are known. Its window then
/// doubles with each round trip.
const INITIAL_WINDOW: usize = 2;
/// Base pause between anti-entropy steps that read or transfer items. It applies only while background work is
/// throttled, and grows with the throttling.
const STEP_INTERVAL: Duration = Duration::from_millis(1);

impl AntiEntropy {
    pub(super) fn start_exchange(&mut self, cx: &mut ShardContext<'_>, pair: ExchangePair) {
        cx.env_mut().counters.exchanges_started += 1;
        cx.env_mut().last_rpc_id += 1;
        let exchange_id = cx.env().last_rpc_id;
        let deadline = cx.now().instant.after(EXCHANGE_TIMEOUT);
        let exchange = Exchange::new(pair.partition, cx.env().view.layout.partition_bits());
        let pause_until = None;
        let throttled_until = None;
        let is_driving = false;
        let delay = RECONNECT_DELAY + RECONNECT_DELAY * (cx.env_mut().rng.next_u32() % 1_024) / 1_024;
        let running = RunningExchange {
            pair,
            exchange,
            deadline,
            pause_until,
            throttled_until,
            is_driving,
            incarnation: cx.local().incarnation(pair.partition),
            peer_incarnation: None,
            peer_lags: false,
            peer_unverified: false,
            peer_votes: ReplicaVotes::Kept,
            is_one_way: false,
            has_read_error: false,
            has_skipped_loss: false,
            is_deferred: false,
            is_second_pass: cx.is_second_pass(pair.partition),
            list_after: self.up_since.get(&pair.peer).map_or(cx.now().instant, |since| since.after(delay)),
            differences: 0,
            merged: 0,
            item_bytes: 0,
            started_at: cx.now().instant,
            announce_at: cx.now().instant,
        };
        self.running.insert(exchange_id, running);
        self.drive(cx, exchange_id);
    }

    /// Executes the steps of an anti-entropy exchange until it finishes or has to wait.
    pub(super) fn drive(&mut self, cx: &mut ShardContext<'_>, exchange_id: u64) {
        match self.running.get_mut(&exchange_id) {
            Some(running) if !running.is_driving => running.is_driving = true,
            _ => return,
        }
        loop {
            let Some(running) = self.running.get_mut(&exchange_id) else { return };
            running.deadline = cx.now().instant.after(EXCHANGE_TIMEOUT);
            let pair = running.pair;
            if let Some(until) = running.throttled_until.filter(|until| *until > cx.now().instant) {
                running.is_driving = false;
                return self.wake_by(until);
            }
            running.throttled_until = None;
            let Some(step) = running.exchange.next_step() else {
                running.is_driving = false;
                return;
            };
            if cx.env().throttle.is_throttled() && matches!(step, ExchangeStep::Sync(_) | ExchangeStep::ListLocal(..)) {
                running.throttled_until = Some(cx.now().instant.after(cx.env().throttle.pause(STEP_INTERVAL)));
            }
            match step {
                ExchangeStep::Compare(inner) => {
                    let root = cx.local().trees().get(pair.partition).map_or(0, MerkleTree::root);
                    let request = CompareRequest { partition: pair.partition, root, inner };
                    let rpc = ExchangeRpc::Compare { exchange: exchange_id };
                    let rpc_id = cx.send_rpc(pair, Kind::Compare, &request);
                    self.rpcs.insert(rpc_id, rpc);
                }
                ExchangeStep::Pause => {
                    // The pause only saves work, and the node is not ready while a copy is unchecked.
                    let delay = if cx.copy_check_awaits(pair) { Duration::ZERO } else { RECHECK_DELAY };
                    let until = cx.now().instant.after(delay);
                    running.pause_until = Some(until);
                    self.wake_by(until);
                }
                ExchangeStep::ListLocal(range) => {
                    let id = cx.next_read_id();
                    self.pages.insert(id, exchange_id);
                    cx.list_digests(id, range);
                }
                ExchangeStep::Diff(request) => {
                    let rpc = ExchangeRpc::Diff { exchange: exchange_id };
                    let rpc_id = cx.send_rpc(pair, Kind::Diff, &request);
                    self.rpcs.insert(rpc_id, rpc);
                }
                ExchangeStep::Sync(_) if is_suspended(cx, pair) => self.defer_exchange(cx, exchange_id),
                ExchangeStep::Sync(difference) => {
                    running.count_difference(cx);
                    self.sync_item(cx, exchange_id, pair, difference);
                }
                ExchangeStep::Done(outcome) => {
                    self.finish_exchange(cx, exchange_id, outcome);
                    return;
                }
            }
        }
    }

    /// Handles a peer's response to an anti-entropy request. `frame` is `None` if the request failed.
    pub(crate) fn handle_response(&mut self, cx: &mut ShardContext<'_>, rpc_id: u64, frame: Option<&Frame>) {
        let Some(rpc) = self.rpcs.remove(&rpc_id) else { return };
        let body_of = |kind| frame.filter(|frame| frame.kind() == Some(kind)).map(|frame| frame.body.clone());
        let failure = body_of(Kind::Error).and_then(|body| decode_control::<Failure>(&body, "error").ok());
        let code = failure.map(|failure| failure.code);
        match rpc {
            ExchangeRpc::Compare { exchange } => {
                let reply = body_of(Kind::CompareReply).and_then(|body| CompareReply::decode(body).ok());
                let Some(reply) = reply else { return self.fail_exchange(cx, exchange) };
                let is_deferred = self.should_defer(cx, exchange, &reply);
                let Some(running) = self.running.get_mut(&exchange) else { return };
                // The peer has no votes to return, so make room for the exchanges with peers that do.
                let is_passed = reply.has_no_registers && cx.vote_check_awaits(running.pair);
                if is_passed {
                    running.record_check(cx, CheckResult::NoRegisters);
                }
                if is_deferred || is_passed {
                    return self.defer_exchange(cx, exchange);
                }
                running.peer_unverified |= reply.unverified;
                running.peer_votes = running.peer_votes.max(reply.votes);
                running.peer_lags |=
                    !reply.ready || frame.is_some_and(|frame| frame.header.purge_epoch < cx.env().purge.epoch);
                let is_same_copy = *running.peer_incarnation.get_or_insert(reply.incarnation) == reply.incarnation;
                match cx.local().trees().get(running.pair.partition) {
                    Some(ours) if reply.ready && is_same_copy => running.exchange.handle_sums(ours, &reply.sums),
                    _ => running.exchange.fail(),
                }
                self.drive(cx, exchange);
            }
            ExchangeRpc::Diff { exchange } => {
                let reply = body_of(Kind::DiffReply).and_then(|body| DiffReply::decode(body).ok());
                let Some(reply) = reply else { return self.fail_exchange(cx, exchange) };
                self.resume(cx, exchange, |exchange| exchange.handle_diff(reply));
            }
            ExchangeRpc::Fetch { exchange, key } | ExchangeRpc::Push { exchange, key, .. }
                if code == Some(FailureCode::TooLarge) =>
            {
                self.skip_unavailable(cx, exchange, &key);
            }
            // A large reply can fill the peer's send queue. Ending the exchange would discard that reply each time.
            ExchangeRpc::Fetch { exchange, key }
                if code == Some(FailureCode::Overloaded)
                    && self.rpcs.values().any(|rpc| rpc.exchange() == exchange) =>
            {
                self.skip_unavailable(cx, exchange, &key);
            }
            ExchangeRpc::Fetch { exchange, key } => {
                let reply = body_of(Kind::ReadReply).and_then(|body| ReadReply::decode(body).ok());
                self.handle_fetch_reply(cx, exchange, &key, reply);
            }
            ExchangeRpc::Push { exchange, key, on_success } => {
                let result = match (frame.and_then(Frame::kind), code) {
                    (Some(Kind::MergeReply), _) => on_success,
                    (_, Some(FailureCode::DiskFull)) => self.continue_one_way(cx, exchange, on_success),
                    (_, Some(FailureCode::Unreadable)) => return self.skip_unavailable(cx, exchange, &key),
                    _ => SyncResult::Failed,
                };
                self.finish_item(cx, exchange, &key, result);
            }
        }
    }

    /// Handles a batch of items that was listed from disk for an anti-entropy exchange or for a Merkle tree build.
    pub(crate) fn handle_page(&mut self, cx: &mut ShardContext<'_>, id: ReadId, page: Result<ItemPage, ReadError>) {
        if self.tree_page == Some(id) {
            return self.handle_tree_page(cx, page);
        }
        let Some(exchange_id) = self.pages.remove(&id) else { return };
        match page {
            Err(_) => self.fail_exchange(cx, exchange_id),
            Ok(page) => self.resume(cx, exchange_id, |exchange| exchange.handle_page(page)),
        }
    }

    /// Passes an input to an exchange, if it is still running, and executes its next steps.
    pub(super) fn resume(&mut self, cx: &mut ShardContext<'_>, exchange_id: u64, input: impl FnOnce(&mut Exchange)) {
        self.update_window(cx.env(), exchange_id);
        if let Some(running) = self.running.get_mut(&exchange_id) {
            input(&mut running.exchange);
            self.drive(cx, exchange_id);
        }
    }

    /// Sizes the window of an exchange over a long link. The exchanges that are syncing items with one peer share it.
    fn update_window(&mut self, env: &ShardEnv, exchange_id: u64) {
        let Some(peer) = self.running.get(&exchange_id).map(|running| running.pair.peer) else { return };
        let Some(window) = Window::of_long_link(env.peers.latency.link(PeerIndex::new(peer))) else { return };
        let sharing = self
            .running
            .values()
            .filter(|exchange| exchange.pair.peer == peer && exchange.differences > 0)
            .count()
            .max(1);
        if let Some(running) = self.running.get_mut(&exchange_id) {
            let share = window.items_of(running.item_bytes) / sharing;
            running.exchange.set_window(share.min(INITIAL_WINDOW + running.merged));
        }
    }

    pub(super) fn fail_exchange(&mut self, cx: &mut ShardContext<'_>, exchange_id: u64) {
        if let Some(running) = self.running.get_mut(&exchange_id) {
            running.exchange.fail();
            // Finish without a throttle delay, so that a new exchange for the pair can start immediately.
            running.throttled_until = None;
            self.drive(cx, exchange_id);
        }
    }
}
