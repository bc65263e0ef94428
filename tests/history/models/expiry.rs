//! The expiry of a record, which must be that of its last put or touch.
//!
//! A *put* is a call that starts a lifetime: a replacement, an update with a TTL, or an update that creates the record.
//! Siblings keep their own expiries, and a read shows the latest. So an expiry is ruled out only by a call that has no
//! such rival.

use super::{Action, Call, ModelHistory};

impl ModelHistory {
    /// Checks that no update has undone a touch, and that no touch has changed the expiry of a later put.
    pub fn check_expiry(&self) -> Result<(), String> {
        let has_fields = |call: &&Call| matches!(&call.action, Action::ReadFields(shown) if !shown.is_empty());
        for read in self.calls.iter().filter(has_fields) {
            let earlier = || self.calls.iter().filter(|call| !read.precedes(call));
            let puts: Vec<_> = earlier().filter(|call| self.may_be_put(call, read)).collect();
            let touches: Vec<_> = earlier().filter(|call| call.action == Action::Touch).collect();
            let overlaps_no_put =
                |touch: &Call| puts.iter().all(|put| is_final_before(put, touch) || is_final_before(touch, put));
            // A touch that overlaps a put can outrank a later touch without changing the value of that put.
            let is_final_touch = |touch: &&&Call| {
                overlaps_no_put(touch)
                    && touches.iter().all(|other| is_final_before(other, touch) || overlaps_no_put(other))
            };
            let is_final_replacement = |put: &&&Call| {
                let is_ordered =
                    |patch: &Call| is_final_before(patch, put) || is_final_before(put, patch) || read.precedes(patch);
                matches!(put.action, Action::Write(_)) && self.patches().all(is_ordered)
            };
            let finals = touches.iter().filter(is_final_touch).chain(puts.iter().filter(is_final_replacement));
            let finals: Vec<_> = finals.filter(|call| call.precedes(read)).collect();
            let mut sources = puts.iter().chain(&touches).filter(|call| call.expiry == read.expiry);
            if sources.all(|source| finals.iter().any(|later| is_final_before(source, later))) {
                let last = finals.iter().max_by_key(|call| call.began);
                let last = last.map_or_else(|| "no put or touch".to_owned(), ToString::to_string);
                return Err(format!("{read} shows the wrong expiry after {last}"));
            }
        }
        Ok(())
    }

    /// Checks that no attribute returns after a read has found it expired. Every TTL of the record must have ended by
    /// the time `expired_at`, or outlast the history.
    ///
    /// Only reads that overlap no write count, because a concurrent touch or update can still extend an attribute.
    pub fn check_expired_fields(&self, expired_at: u64) -> Result<(), String> {
        let reads = || {
            self.calls.iter().filter_map(|call| match &call.action {
                Action::ReadFields(shown) if call.began > expired_at => Some((call, shown)),
                _ => None,
            })
        };
        let writes =
            || self.calls.iter().filter(|call| !matches!(call.action, Action::ReadFields(_) | Action::Refused(_)));
        for (first, remaining) in reads() {
            if !writes().all(|write| is_final_before(write, first) || first.precedes(write)) {
                continue;
            }
            for (read, shown) in reads().filter(|(read, _)| first.precedes(read)) {
                for (&field, &value) in shown {
                    let is_new = writes().any(|write| first.precedes(write) && write.value(field) == Some(value));
                    if !is_new && remaining.get(&field) != Some(&value) {
                        return Err(format!("{read} shows field {field} again, which had expired before {first}"));
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns whether `call` may have started a lifetime by the end of `read`.
    fn may_be_put(&self, call: &Call, read: &Call) -> bool {
        let is_deleted_since = |write: &Call| {
            let is_apart = |delete: &Call| {
                is_final_before(delete, write) || is_final_before(call, delete) || read.precedes(delete)
            };
            !self.deletes().all(is_apart)
        };
        let finds_record =
            |write: &Call| write.changes().is_some() && write.is_seen_by(call) && !is_deleted_since(write);
        match call.action {
            Action::Write(_) => true,
            Action::Patch(_) => call.expiry.is_some() || !self.calls.iter().any(finds_record),
            _ => false,
        }
    }
}

/// Returns whether `later` must have read the effect of every attempt of `call`.
fn is_final_before(call: &Call, later: &Call) -> bool {
    !call.exceptions.is_repeated && call.is_seen_by(later)
}
