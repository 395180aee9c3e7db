//! Third-party tools against a real server: `grpcurl`, `buf` and `promtool`.

mod autoscaler;
mod prometheus;
mod session;
