//! The steps of one request, and the attribution of its time to them.
//!
//! ```text
//!   depth 0   |---------------------- update ----------------------|
//!   depth 1   |- queue -|------------ coordinator n1 -------------|
//!   depth 2                |- disk write -|
//!   depth 2                |------------ replica n2 ------------|
//!   depth 2                |------------ replica n3 ------------|   unfinished
//! ```
//!
//! A span follows its parent, and is one level deeper. Its *own time* is the part that its children do not cover, and
//! during which its shard was running. Replicas that are asked together each get the whole wait, because the reply of
//! any of them could have ended it.

use core::time::Duration;

use crate::ring::KeyHash;
use crate::types::Instant;
use crate::view::PeerIndex;
use crate::wire::Step;

/// The maximum number of spans of one request to a shard. Only one that starts again many times has more.
const SPANS_MAX: usize = 48;
/// The number of intervals of a component that later spans can still overlap.
const INTERVALS_MAX: usize = 8;

/// A step on one node. `None` is the node that holds the timeline.
pub type Component = (Step, Option<PeerIndex>);

/// The interval that a request spent in one step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span {
    /// The step and its node.
    pub component: Component,
    /// The level of nesting.
    pub depth: u8,
    /// The start of the step.
    pub start: Instant,
    /// The end of the step or, if it is unfinished, of the wait for it.
    pub end: Instant,
    /// Whether the step had not ended when the request did.
    pub is_unfinished: bool,
}

impl Span {
    /// Creates a finished span at the top level.
    #[must_use]
    pub const fn new(component: Component, start: Instant, end: Instant) -> Self {
        Self { component, depth: 0, start, end, is_unfinished: false }
    }

    /// Returns the length of the interval.
    #[must_use]
    pub fn duration(&self) -> Duration {
        self.end.since(self.start)
    }
}

/// The spans of one request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Timeline {
    /// The hash of the key that the request addressed.
    pub key: Option<KeyHash>,
    /// The spans, each parent before its children.
    pub spans: Vec<Span>,
}

impl Timeline {
    /// Starts a span, unless the request is already waiting for `component`.
    pub fn begin(&mut self, component: Component, now: Instant) {
        if self.spans.len() < SPANS_MAX && self.position(component).is_none() {
            self.spans.push(Span { is_unfinished: true, ..Span::new(component, now, now) });
        }
    }

    /// Ends the span of `component`, if the request is waiting for it.
    pub fn end(&mut self, component: Component, now: Instant) {
        if let Some(at) = self.position(component) {
            self.spans[at].end = now;
            self.spans[at].is_unfinished = false;
        }
    }

    /// Begins and ends spans so that the request waits for exactly these components.
    pub fn wait_for(&mut self, components: impl Iterator<Item = Component> + Clone, now: Instant) {
        for span in self.spans.iter_mut().filter(|span| span.depth == 0 && span.is_unfinished) {
            if components.clone().all(|component| component != span.component) {
                span.end = now;
                span.is_unfinished = false;
            }
        }
        components.for_each(|component| self.begin(component, now));
    }

    /// Adds the children of the span of `parent`, if the request is waiting for it.
    pub fn add_children(&mut self, parent: Component, children: impl Iterator<Item = Span>) {
        let Some(at) = self.position(parent) else { return };
        let room = SPANS_MAX.saturating_sub(self.spans.len());
        self.spans.splice(at + 1..=at, children.take(room).map(|child| Span { depth: 1, ..child }));
    }

    /// Ends the wait for all unfinished steps.
    pub fn finish(&mut self, now: Instant) {
        self.spans.iter_mut().filter(|span| span.depth == 0 && span.is_unfinished).for_each(|span| span.end = now);
    }

    fn position(&self, component: Component) -> Option<usize> {
        self.spans.iter().rposition(|span| span.is_unfinished && span.depth == 0 && span.component == component)
    }
}

/// The own time of each component. A moment counts once, however many requests of a batch wait during it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OwnTimes(Vec<ComponentTime>);

/// The own time of one component.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ComponentTime {
    component: Component,
    /// The latest intervals, in order and without overlaps.
    intervals: Vec<Interval>,
    /// The time that is not in `intervals`.
    rest: Duration,
}

/// The start and the end of a period.
type Interval = (Instant, Instant);

impl OwnTimes {
    /// Adds `time`, which overlaps no span, to the total of `component`.
    pub fn add(&mut self, component: Component, time: Duration) {
        self.entry(component).rest += time;
    }

    /// Adds the own time of each of `spans`.
    pub fn add_spans(&mut self, spans: &[Span]) {
        for (at, span) in spans.iter().enumerate() {
            let children = spans[at + 1..].iter().take_while(|other| other.depth > span.depth);
            // Stalls are the last spans of their level.
            let siblings = spans[at + 1..].iter().take_while(|other| other.depth >= span.depth);
            let stalls = siblings.filter(|sibling| sibling.depth == span.depth && is_stall(sibling) && !is_stall(span));
            let ComponentTime { intervals, rest, .. } = self.entry(span.component);
            intervals.extend(gaps(span, children.chain(stalls).chain(winners(spans, at))));
            intervals.sort_unstable();
            intervals.dedup_by(|next, kept| {
                let overlaps = next.0 <= kept.1;
                if overlaps {
                    kept.1 = kept.1.max(next.1);
                }
                overlaps
            });
            let excess = intervals.len().saturating_sub(INTERVALS_MAX);
            *rest += length(&intervals[..excess]);
            intervals.drain(..excess);
        }
    }

    /// Returns the components that took at least half as long as the longest, in descending order.
    #[must_use]
    pub fn into_largest(self) -> Vec<(Component, Duration)> {
        let mut times: Vec<_> =
            self.0.iter().map(|entry| (entry.component, entry.rest + length(&entry.intervals))).collect();
        times.sort_by_key(|(_, time)| core::cmp::Reverse(*time));
        let longest = times.first().map_or_default(|(_, time)| *time);
        times.retain(|(_, time)| *time >= longest / 2);
        times
    }

    /// Steps that have the same remedy share an entry.
    fn entry(&mut self, (step, node): Component) -> &mut ComponentTime {
        let component = match step {
            Step::Request(_) => (Step::FrontEnd, node),
            Step::Commit => (Step::DiskWrite, node),
            step => (step, node),
        };
        let index = self.0.iter().position(|entry| entry.component == component).unwrap_or_else(|| {
            self.0.push(ComponentTime { component, intervals: Vec::new(), rest: Duration::ZERO });
            self.0.len() - 1
        });
        &mut self.0[index]
    }
}

/// Returns the other coordinators of a hedged request that have reported steps, if the span `at` is one that has not
/// replied. It has probably waited for the same replicas.
fn winners(spans: &[Span], at: usize) -> impl Iterator<Item = &Span> {
    let Span { component: (step, _), depth, is_unfinished, .. } = spans[at];
    let first = match step {
        Step::Coordinator if is_unfinished => {
            spans[..at].iter().rposition(|span| span.depth < depth).map_or(0, |parent| parent + 1)
        }
        _ => spans.len(),
    };
    let pairs = spans[first..].windows(2).take_while(move |pair| pair[0].depth >= depth);
    pairs.filter(move |pair| pair[0].component.0 == step && pair[1].depth > pair[0].depth).map(|pair| &pair[0])
}

const fn is_stall(span: &Span) -> bool {
    matches!(span.component.0, Step::Commit | Step::Pause)
}

/// Returns the part of `span` during which at least one of `others` lasts.
pub fn covered<'a>(span: &Span, others: impl Iterator<Item = &'a Span>) -> Duration {
    span.duration().saturating_sub(length(&gaps(span, others)))
}

/// Returns the parts of `span` during which none of `others` lasts.
fn gaps<'a>(span: &Span, others: impl Iterator<Item = &'a Span>) -> Vec<Interval> {
    let mut intervals: Vec<_> = others.map(|other| (other.start.min(span.end), other.end)).collect();
    intervals.push((span.end, span.end));
    intervals.sort_unstable();
    let mut covered_until = span.start;
    intervals.retain_mut(|interval| {
        let gap = (covered_until, interval.0);
        covered_until = covered_until.max(interval.1);
        *interval = gap;
        gap.0 < gap.1
    });
    intervals
}

fn length(intervals: &[Interval]) -> Duration {
    intervals.iter().map(|(start, end)| end.since(*start)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    const N2: Component = (Step::Replica, Some(PeerIndex::new(1)));
    const N3: Component = (Step::Replica, Some(PeerIndex::new(2)));
    const DISK: Component = (Step::DiskWrite, None);

    fn at(millis: u64) -> Instant {
        Instant::default().after(Duration::from_millis(millis))
    }

    fn causes(timeline: &Timeline) -> Vec<(Component, u128)> {
        let mut times = OwnTimes::default();
        times.add_spans(&timeline.spans);
        times.into_largest().into_iter().map(|(component, time)| (component, time.as_millis())).collect()
    }

    #[test]
    fn replicas_that_were_waited_for_together_are_both_causes() {
        let mut timeline = Timeline::default();
        timeline.wait_for([DISK, N2, N3].into_iter(), at(0));
        timeline.wait_for([N2, N3].into_iter(), at(2));
        timeline.end(N2, at(600));
        timeline.finish(at(600));
        assert_eq!(causes(&timeline), [(N2, 600), (N3, 600)]);
    }

    #[test]
    fn replicas_are_not_blamed_while_the_shard_itself_stalls() {
        for (stall, cause) in [(Step::Pause, Step::Pause), (Step::Commit, Step::DiskWrite)] {
            let mut timeline = Timeline::default();
            timeline.wait_for([N2, N3].into_iter(), at(0));
            timeline.finish(at(600));
            timeline.spans.push(Span::new((stall, None), at(1), at(599)));
            assert_eq!(causes(&timeline), [((cause, None), 598)]);
        }
    }

    #[test]
    fn concurrent_waits_for_one_replica_count_once() {
        let mut spans = vec![Span::new(N2, at(0), at(10)); 99];
        spans.push(Span::new(N3, at(0), at(400)));
        assert_eq!(causes(&Timeline { key: None, spans }), [(N3, 400)]);
    }

    #[test]
    fn coordinator_that_lost_a_hedge_is_blamed_only_for_its_head_start() {
        let [first, second] = [N2, N3].map(|(_, node)| (Step::Coordinator, node));
        for (hedged_at, cause) in [(100, (DISK, 500)), (550, (first, 550))] {
            let mut timeline = Timeline::default();
            timeline.begin(first, at(0));
            timeline.begin(second, at(hedged_at));
            timeline.add_children(second, [Span::new(DISK, at(hedged_at), at(600))].into_iter());
            timeline.end(second, at(600));
            timeline.finish(at(600));
            assert_eq!(causes(&timeline), [cause]);
        }
    }

    #[test]
    fn coordinator_is_blamed_only_for_what_its_steps_do_not_explain() {
        let coordinator = (Step::Coordinator, N2.1);
        for (replied_at, cause) in [(590, (N3, 580)), (20, (coordinator, 590))] {
            let mut timeline = Timeline::default();
            timeline.begin(coordinator, at(0));
            timeline.add_children(coordinator, [Span::new(N3, at(10), at(replied_at))].into_iter());
            timeline.end(coordinator, at(600));
            assert_eq!(causes(&timeline), [cause]);
        }
    }
}
