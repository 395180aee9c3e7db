//! No-op versions of everything in `spans.rs`, used without the `opentelemetry` feature.

use std::fmt::Display;
use std::time::Duration;

use tonic::metadata::MetadataMap;

use crate::{Error, Message, proto};

#[derive(Clone)]
pub(crate) struct Tracing;

#[derive(Clone, Debug)]
pub(crate) struct Span;

#[derive(Debug)]
pub(crate) struct MessageTrace;

impl MessageTrace {
    pub(crate) fn new(_: &Tracing, _: u64, _: &Message) -> Self {
        Self
    }
}

impl Span {
    pub(crate) fn instrument<F: Future>(&self, work: F) -> F {
        work
    }

    pub(crate) fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        work()
    }

    pub(crate) fn record_deliveries<'a>(&self, _: impl ExactSizeIterator<Item = &'a MessageTrace>) {}

    pub(crate) fn fail(&self, _: &str, _: &dyn Display) {}

    pub(crate) fn finish(&self) {}

    pub(crate) fn end<T>(&self, _: &Result<T, Error>) {}

    pub(crate) fn end_publish(&self, _: Result<u64, &Error>) {}
}

impl Tracing {
    pub(crate) const GLOBAL: Self = Self;

    pub(crate) fn find_meter_provider(&mut self) {}

    pub(crate) fn measure(&self, _: &str, _: &str, _: &str, _: Duration) {}

    pub(crate) fn start_send(&self, _: &str, _: &mut [proto::Message], _: bool) -> Span {
        Span
    }

    pub(crate) fn start_receive(&self, _: &str) -> Span {
        Span
    }

    pub(crate) fn start_settle_batch(&self, _: &str, _: &str, _: usize) -> Span {
        Span
    }

    pub(crate) fn record_receive(&self, _: &str, _: &MessageTrace) {}

    pub(crate) fn start_process(&self, _: &str, _: &MessageTrace) -> Span {
        Span
    }

    pub(crate) fn start_settle(&self, _: &str, _: &str, _: &MessageTrace) -> Span {
        Span
    }

    pub(crate) fn context_of_message(&self, _: &proto::Message) -> Span {
        Span
    }

    pub(crate) fn inject_context(&self, _: &mut MetadataMap) {}
}
