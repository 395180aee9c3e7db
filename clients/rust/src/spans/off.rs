//! Empty stand-ins for `spans.rs`, used without the feature `opentelemetry`.

use std::{collections::HashMap, fmt::Display};

use tonic::metadata::MetadataMap;

use crate::{Delivery, Error, Published, proto};

#[derive(Debug)]
pub(crate) struct Span;

#[derive(Debug)]
pub(crate) struct Sent;

impl Sent {
    pub(crate) fn new(_: u64, _: &HashMap<String, String>) -> Self {
        Self
    }
}

impl Span {
    pub(crate) fn around<F: Future>(&self, work: F) -> F {
        work
    }

    pub(crate) fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        work()
    }

    pub(crate) fn has(&self, _: &[Delivery]) {}

    pub(crate) fn fail(&self, _: &str, _: &dyn Display) {}

    pub(crate) fn finish(&self) {}

    pub(crate) fn end<T>(&self, _: &Result<T, Error>) {}

    pub(crate) fn confirm(&self, _: &Result<Published, Error>) {}
}

pub(crate) fn send(_: &str, _: &mut [proto::Message], _: bool) -> Span {
    Span
}

pub(crate) fn receive(_: &str) -> Span {
    Span
}

pub(crate) fn settle_all(_: &str, _: &str, _: usize) -> Span {
    Span
}

pub(crate) fn handed_over(_: &Delivery) {}

pub(crate) fn process(_: &str, _: &Sent) -> Span {
    Span
}

pub(crate) fn settle(_: &str, _: &str, _: &Sent) -> Span {
    Span
}

pub(crate) fn of(_: &proto::Message) -> Span {
    Span
}

pub(crate) fn sign(_: &mut MetadataMap) {}
