//! The queue of member updates to broadcast, ordered by transmit count.
//!
//! ```text
//!   sent 0 times:  newest .. oldest           A message takes updates from the front, least sent first.
//!   sent 1 time:   first sent .. last sent    Each of them moves to the back of the next list,
//!   sent 2 times:  ..                         until it reaches the transmit limit.
//! ```
//!
//! The queue stores only member indices, at most one entry per member. The update itself is read from the member table
//! when it is sent, so it is never stale. As in memberlist, the least sent update goes first, and the newest goes first
//! among unsent ones.
//!
//! The lists are linked lists in a slab. When all nodes of a large cluster start together, each broadcasts an update
//! about every other, and ordered trees accounted for 90% of the work.

use slab::Slab;

use super::table::MemberIndex;

/// Maximum number of queued updates. Sending 4,096 updates takes 113 datagrams, or seven seconds at the full gossip
/// rate. On overflow, the most often sent update is dropped, and digest comparison recovers it.
pub(super) const BROADCASTS_MAX: usize = 4_096;

/// The null index, which marks the end of a linked list of queued gossip updates.
const NONE: u32 = u32::MAX;

/// A queued gossip update about one member, with its transmit count and list links.
#[derive(Debug, Clone, Copy)]
struct Broadcast {
    subject: MemberIndex,
    /// The member that reported a failed probe of the node that this gossip update is about. Relevant only while that
    /// node is suspect.
    accuser: MemberIndex,
    transmits: u32,
    prev: u32,
    next: u32,
}

/// A doubly linked list of the queued gossip updates that have the same transmit count.
#[derive(Debug, Clone, Copy)]
struct BroadcastList {
    head: u32,
    tail: u32,
}

/// The queue of member updates that gossip has not yet sent often enough.
#[derive(Debug, Clone, Default)]
pub(super) struct BroadcastQueue {
    entries: Slab<Broadcast>,
    /// The queued gossip updates, grouped into lists by the number of times that they have been sent.
    lists: Vec<BroadcastList>,
    /// The position of the queued gossip update about each member, or `NONE`, by member index.
    by_member: Vec<u32>,
}

impl BroadcastQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Queues an update about `subject`, replacing any earlier one. A full queue drops its most often sent update.
    pub(super) fn push(&mut self, subject: MemberIndex, accuser: MemberIndex) {
        self.remove(subject);
        let full = self.len() == BROADCASTS_MAX;
        if full && let Some(list) = self.lists.iter().rev().find(|list| list.tail != NONE) {
            let subject = self.get(list.tail).subject;
            self.remove(subject);
        }
        let slot = self.insert(Broadcast { subject, accuser, transmits: 0, prev: NONE, next: NONE });
        let list = self.list_mut(0);
        let second = std::mem::replace(&mut list.head, slot);
        match second {
            NONE => list.tail = slot,
            _ => self.get_mut(second).prev = slot,
        }
        self.get_mut(slot).next = second;
    }

    pub(super) fn remove(&mut self, subject: MemberIndex) {
        let Some(slot) = self.by_member.get(subject.as_index()).copied().filter(|slot| *slot != NONE) else { return };
        self.unlink(slot);
        self.by_member[subject.as_index()] = NONE;
        self.entries.remove(index(slot));
    }

    /// Offers updates to `take` in priority order until it returns `false`. Increments the transmit count of each
    /// accepted update, and removes those that reach `transmit_limit`.
    pub(super) fn transmit(&mut self, transmit_limit: u32, mut take: impl FnMut(MemberIndex, MemberIndex) -> bool) {
        let mut sent = Vec::new();
        'rows: for list in &self.lists {
            let mut slot = list.head;
            while slot != NONE {
                let broadcast = self.get(slot);
                if !take(broadcast.subject, broadcast.accuser) {
                    break 'rows;
                }
                sent.push(slot);
                slot = broadcast.next;
            }
        }
        // Move the entries only after the loop, so that no update appears twice in one message.
        for slot in sent {
            let broadcast = *self.get(slot);
            if broadcast.transmits + 1 >= transmit_limit {
                self.remove(broadcast.subject);
            } else {
                self.unlink(slot);
                self.get_mut(slot).transmits += 1;
                self.append(slot);
            }
        }
    }

    /// Renumbers the members in queued gossip updates after the member list has changed, dropping updates whose subject
    /// or accuser was removed.
    pub(super) fn remap(&mut self, to: impl Fn(MemberIndex) -> Option<MemberIndex>) {
        let before = std::mem::take(self);
        for list in &before.lists {
            let mut slot = list.head;
            while slot != NONE {
                let broadcast = *before.get(slot);
                slot = broadcast.next;
                let (Some(subject), Some(accuser)) = (to(broadcast.subject), to(broadcast.accuser)) else { continue };
                let slot = self.insert(Broadcast { subject, accuser, ..broadcast });
                self.append(slot);
            }
        }
    }

    fn insert(&mut self, broadcast: Broadcast) -> u32 {
        let member = broadcast.subject.as_index();
        if self.by_member.len() <= member {
            self.by_member.resize(member + 1, NONE);
        }
        let slot = u32::try_from(self.entries.insert(broadcast)).expect("slot is below BROADCASTS_MAX");
        self.by_member[member] = slot;
        slot
    }

    /// Links the queued gossip update at index `slot` to the end of the list of updates that have been sent equally
    /// often.
    fn append(&mut self, slot: u32) {
        let transmits = self.get(slot).transmits;
        let list = self.list_mut(transmits);
        let old_tail = std::mem::replace(&mut list.tail, slot);
        match old_tail {
            NONE => list.head = slot,
            _ => self.get_mut(old_tail).next = slot,
        }
        let broadcast = self.get_mut(slot);
        broadcast.prev = old_tail;
        broadcast.next = NONE;
    }

    fn unlink(&mut self, slot: u32) {
        let Broadcast { transmits, prev, next, .. } = *self.get(slot);
        match prev {
            NONE => self.list_mut(transmits).head = next,
            _ => self.get_mut(prev).next = next,
        }
        match next {
            NONE => self.list_mut(transmits).tail = prev,
            _ => self.get_mut(next).prev = prev,
        }
    }

    fn list_mut(&mut self, transmits: u32) -> &mut BroadcastList {
        let transmits = index(transmits);
        if self.lists.len() <= transmits {
            self.lists.resize(transmits + 1, BroadcastList { head: NONE, tail: NONE });
        }
        &mut self.lists[transmits]
    }

    fn get(&self, slot: u32) -> &Broadcast {
        &self.entries[index(slot)]
    }

    fn get_mut(&mut self, slot: u32) -> &mut Broadcast {
        &mut self.entries[index(slot)]
    }
}

fn index(number: u32) -> usize {
    usize::try_from(number).expect("u32 fits in usize")
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Returns the subjects of the updates in a message that holds `capacity` of them.
    fn transmit(broadcasts: &mut BroadcastQueue, transmit_limit: u32, capacity: usize) -> Vec<usize> {
        let mut sent = Vec::new();
        broadcasts.transmit(transmit_limit, |subject, _| {
            let fits = sent.len() < capacity;
            if fits {
                sent.push(subject.as_index());
            }
            fits
        });
        sent
    }

    #[test]
    fn least_sent_update_goes_first_then_the_newest() {
        let mut broadcasts = BroadcastQueue::default();
        for subject in 1..=3 {
            broadcasts.push(MemberIndex::new(subject), MemberIndex::new(0));
        }
        assert_eq!(transmit(&mut broadcasts, 3, 2), [3, 2]);
        assert_eq!(transmit(&mut broadcasts, 3, 2), [1, 3]);
        broadcasts.push(MemberIndex::new(4), MemberIndex::new(0));
        assert_eq!(transmit(&mut broadcasts, 3, 9), [4, 2, 1, 3]);
        // Update 3 has reached the limit. A new update about a queued member resets its count.
        broadcasts.push(MemberIndex::new(2), MemberIndex::new(0));
        assert_eq!(transmit(&mut broadcasts, 3, 9), [2, 4, 1]);
        assert_eq!(transmit(&mut broadcasts, 3, 9), [2, 4]);
        assert_eq!(transmit(&mut broadcasts, 3, 9), [2]);
        assert!(broadcasts.is_empty());
    }

    #[test]
    fn full_queue_drops_the_most_often_sent_update() {
        let mut broadcasts = BroadcastQueue::default();
        broadcasts.push(MemberIndex::new(0), MemberIndex::new(0));
        transmit(&mut broadcasts, 9, 1);
        for subject in 1..BROADCASTS_MAX {
            broadcasts.push(MemberIndex::new(subject), MemberIndex::new(0));
        }
        broadcasts.push(MemberIndex::new(BROADCASTS_MAX), MemberIndex::new(0));
        assert_eq!(broadcasts.len(), BROADCASTS_MAX);
        let all = transmit(&mut broadcasts, 1, usize::MAX);
        assert_eq!(all, (1..=BROADCASTS_MAX).rev().collect::<Vec<_>>());
    }

    proptest! {
        /// The model is a plain list sorted by transmit count.
        #[test]
        fn transmit_counts_match_a_list_model(steps in vec((0_usize..12, 0_u8..4, 0_usize..5), 1..200)) {
            let mut broadcasts = BroadcastQueue::default();
            let mut model: Vec<(usize, u32)> = Vec::new();
            for (subject, action, capacity) in steps {
                match action {
                    0 => {
                        broadcasts.push(MemberIndex::new(subject), MemberIndex::new(0));
                        model.retain(|(member, _)| *member != subject);
                        model.push((subject, 0));
                    }
                    1 => {
                        broadcasts.remove(MemberIndex::new(subject));
                        model.retain(|(member, _)| *member != subject);
                    }
                    2 => broadcasts.remap(Some),
                    _ => {
                        let mut least: Vec<u32> = model.iter().map(|(_, transmits)| *transmits).collect();
                        least.sort_unstable();
                        least.truncate(capacity);
                        let mut previous_counts = Vec::new();
                        for subject in transmit(&mut broadcasts, 3, capacity) {
                            let at = model.iter().position(|(member, _)| *member == subject);
                            let (_, times) = model.remove(at.expect("sent update is queued in the model"));
                            previous_counts.push(times);
                            if times + 1 < 3 {
                                model.push((subject, times + 1));
                            }
                        }
                        prop_assert_eq!(previous_counts, least);
                    }
                }
                prop_assert_eq!(broadcasts.len(), model.len());
            }
        }
    }
}
