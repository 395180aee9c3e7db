//! Tests of the transport alone: HTTP/3 and HTTP/2 in front of a service that reports what happens to its
//! calls.

mod support;

mod cancel_storm;
mod drain;
mod flow_control;
mod h2;
mod h3_calls;
mod h3_cancel;
mod h3_hostile;
mod h3_uploads;
mod tls;
mod tonic;
