//! The service traits and their servers, which `build.rs` generates from `proto/`.

#![allow(clippy::all, clippy::pedantic, reason = "generated code")]

tonic::include_proto!("bbq.v1");
