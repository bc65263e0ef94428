//! The timelines of the client requests that a shard is handling.
//!
//! Only a request that the driver has opened has a timeline, so the simulator and the requests of peers pay nothing.
//! Timelines are indexed by [`SourceId`](super::SourceId) and keep their buffers, so recording does not allocate. No
//! decision of the shard depends on them. All events of one turn have the same time.

use quorate_protocol::timeline::{Component, Timeline};
use quorate_protocol::types::Instant;
use quorate_protocol::wire::Step;

use super::Source;

/// Each timeline with the arrival time of its request, which tells it from later requests with the same source ID.
#[derive(Debug, Default)]
pub(crate) struct Timelines(Vec<(Option<Instant>, Timeline)>);

impl Timelines {
    pub(crate) fn open(&mut self, source: Source) {
        let index = usize::try_from(source.id.as_u64()).expect("a source ID is an index");
        if self.0.len() <= index {
            self.0.resize_with(index + 1, Default::default);
        }
        let (arrived, timeline) = &mut self.0[index];
        *arrived = Some(source.arrived);
        timeline.key = None;
        timeline.spans.clear();
        timeline.begin((Step::ShardQueue, None), source.arrived);
    }

    pub(crate) fn get(&mut self, source: Source) -> Option<&mut Timeline> {
        let (arrived, timeline) = self.0.get_mut(usize::try_from(source.id.as_u64()).ok()?)?;
        (*arrived == Some(source.arrived)).then_some(timeline)
    }

    pub(crate) fn begin(&mut self, source: Source, component: Component, now: Instant) {
        if let Some(timeline) = self.get(source) {
            timeline.begin(component, now);
        }
    }

    pub(crate) fn end(&mut self, source: Source, component: Component, now: Instant) {
        if let Some(timeline) = self.get(source) {
            timeline.end(component, now);
        }
    }

    pub(crate) fn wait_for(
        &mut self,
        source: Source,
        components: impl Iterator<Item = Component> + Clone,
        now: Instant,
    ) {
        if let Some(timeline) = self.get(source) {
            timeline.wait_for(components, now);
        }
    }
}
