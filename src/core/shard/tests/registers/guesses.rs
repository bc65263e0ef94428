//! Writes that are based on a guess.

use super::*;

impl Scenario {
    fn guess(&mut self, at: usize) -> Response {
        let request = GetRequest { address: self.k.clone(), consistency: Consistency::strict(0) };
        let id = self.cluster.send_request(at, Kind::Guess, request.to_body().into());
        self.cluster.responses.remove(&id).expect("a guess needs no message")
    }
}

/// Two owners propose in the same millisecond. The revision alone would let a write build on the losing proposal.
#[test]
fn i16_guess_of_an_unchosen_proposal_fails_despite_its_revision() {
    check(&[], [Outcome::ConditionFailed, Outcome::Applied], |s| {
        s.send_add(0, 10);
        s.cluster.network.clear();
        let unchosen = s.guess(0).unwrap_get();
        assert_eq!(s.add(1, &[1, 2]), Some(2));
        let chosen = s.guess(1).unwrap_get();
        assert_eq!(unchosen.revision(), chosen.revision());
        [unchosen, chosen].map(|guess| {
            let request = s.request(Condition::Revision(guess.revision().unwrap()), Change::put("7"));
            let id = s.send(1, &UpdateRequest { guessed_checksum: Some(guess.versions[0].origin.checksum), ..request });
            decision(s.finish(id, &[1, 2])).outcome
        })
    });
}

#[test]
fn no_guess_is_given_without_a_majority_or_for_a_tombstone() {
    check(&[], [true; 2], |s| {
        s.cluster.set_peer_up(2, 0, false);
        s.guess(2).unwrap_get();
        s.cluster.set_peer_up(2, 1, false);
        let without_majority = s.guess(2);
        s.write(0, &ALL, Condition::None, Change::Delete);
        [without_majority, s.guess(0)].map(|response| matches!(response, Response::Other(Kind::Pong)))
    });
}
