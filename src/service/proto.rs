//! The code generated from `proto/`.
#![allow(clippy::all, clippy::pedantic, reason = "generated code")]

tonic::include_proto!("bbq.v1");

/// The descriptor set of all services, for reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/bbq.bin"));
