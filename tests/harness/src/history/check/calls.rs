//! Tracks when each Subscribe and Receive call was active, and so could have been leased messages.
//!
//! The checker uses this to explain attempts that no consumer observed, and leases that ended with a stream.

use std::collections::HashMap;

use super::super::{CallId, CallKind, Queue};

#[derive(Default)]
pub(super) struct Calls {
    all: HashMap<CallId, CallSpan>,
    by_queue: HashMap<Queue, Vec<CallId>>,
    /// Calls that may still be active on the server.
    open: Vec<CallId>,
    /// See `Event::GraceOutlastsLeases`.
    pub(super) have_grace: bool,
}

/// A call, with the event indexes that bound its lifetime.
pub(super) struct CallSpan {
    pub(super) kind: CallKind,
    /// The lease duration, in milliseconds.
    pub(super) lease: u64,
    pub(super) index: usize,
    /// From here on the call may have ended. The server may notice later.
    pub(super) ended: Option<usize>,
    /// From here on the call was certainly leased nothing more.
    finished: Option<usize>,
    /// Whether its leases outlive the server.
    pub(super) has_grace: bool,
}

impl CallSpan {
    /// Whether the end of the call may have released its leases before event `index`.
    pub(super) fn may_have_released_before(&self, index: usize) -> bool {
        let is_before = |event: Option<usize>| event.is_some_and(|event| event < index);
        self.kind == CallKind::Stream
            && (is_before(self.ended) || !self.has_grace && is_before(self.finished))
    }
}

impl Calls {
    pub(super) fn opened(&mut self, index: usize, call: CallId, queue: Queue, kind: CallKind, lease: u64) {
        self.all.insert(
            call,
            CallSpan { kind, lease, index, ended: None, finished: None, has_grace: self.have_grace },
        );
        self.by_queue.entry(queue).or_default().push(call);
        self.open.push(call);
    }

    pub(super) fn get(&self, call: CallId) -> &CallSpan {
        self.all.get(&call).expect("a call is opened first")
    }

    pub(super) fn ended(&mut self, index: usize, call: CallId) {
        self.all.get_mut(&call).expect("a call is opened first").ended.get_or_insert(index);
    }

    /// Marks all open calls of `process` as possibly ended.
    pub(super) fn end_all_of(&mut self, index: usize, process: u32) {
        for call in self.open.iter().filter(|call| call.0 >> 32 == u64::from(process)) {
            self.all.get_mut(call).expect("a call is opened first").ended.get_or_insert(index);
        }
    }

    /// Marks all open calls as possibly ended.
    pub(super) fn end_all(&mut self, index: usize) {
        for call in &self.open {
            self.all.get_mut(call).expect("a call is opened first").ended.get_or_insert(index);
        }
    }

    pub(super) fn finished(&mut self, index: usize, call: CallId) {
        self.all.get_mut(&call).expect("a call is opened first").finished = Some(index);
        self.open.retain(|open| *open != call);
    }

    pub(super) fn finish_all(&mut self, index: usize) {
        for call in std::mem::take(&mut self.open) {
            self.finished(index, call);
        }
    }

    /// Counts the calls on `queue` that may have been active between the events `from` and `until`.
    pub(super) fn count_active(&self, queue: Queue, from: usize, until: usize) -> usize {
        let was_active = |call: &&CallId| {
            let open = self.get(**call);
            open.index < until && open.finished.is_none_or(|finished| finished > from)
        };
        self.by_queue.get(queue).map_or(0, |calls| calls.iter().filter(was_active).count())
    }
}
