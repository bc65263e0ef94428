//! Waits for a linearizable item to change.

use quorate_protocol::wire::{ITEM_WAIT_MAX, WaitRequest};

use super::*;

impl Scenario {
    fn send_wait(&mut self, at: usize, revision: Revision, waited_ms: u32) -> u64 {
        let request = WaitRequest { address: self.k.clone(), revision, waited_ms };
        self.cluster.send_request(at, Kind::Wait, request.to_body().into())
    }

    /// Lets `time` pass, and returns which of the waits `ids` have been answered so far.
    fn answered<const N: usize>(&mut self, ids: [u64; N], time: Duration) -> [bool; N] {
        self.cluster.advance(time);
        while let Some(packet) = self.cluster.network.pop_front() {
            self.cluster.deliver(packet);
        }
        ids.map(|id| matches!(self.cluster.responses.get(&id), Some(Response::Other(Kind::Pong))))
    }
}

#[test]
fn change_answers_the_oldest_wait_first_whichever_node_has_sent_it() {
    for oldest in 0..3 {
        check(&[], (), |s| {
            let revision = s.get().revision().unwrap();
            let ids = [0, 1, 2].map(|at| s.send_wait(at, revision, if at == oldest { 900 } else { 100 }));
            assert_eq!(s.answered(ids, Duration::ZERO), [false; 3]);
            assert_eq!(s.answered(ids, ITEM_WAIT_MAX / 4), [false; 3]);
            s.add(1, &ALL).unwrap();
            assert_eq!(s.answered(ids, Duration::ZERO), [0, 1, 2].map(|at| at == oldest));
            assert_eq!(s.answered(ids, ITEM_WAIT_MAX / 4), [true; 3]);
        });
    }
}

#[test]
fn wait_ends_at_once_if_it_is_late_and_after_its_limit_without_a_change() {
    check(&[], (), |s| {
        let old = s.get().revision().unwrap();
        s.add(0, &ALL).unwrap();
        let current = s.get().revision().unwrap();
        let ids = [s.send_wait(1, old, 0), s.send_wait(2, current, u32::MAX)];
        assert_eq!(s.answered(ids, Duration::ZERO), [true, false]);
        assert_eq!(s.answered(ids, ITEM_WAIT_MAX), [true, true]);
    });
}
