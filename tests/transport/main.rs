//! The transport by itself: HTTP/3 and HTTP/2 with a service that tells what happens to its calls.

mod support;

mod cancel_storm;
mod drain;
mod h2;
mod h3_calls;
mod h3_cancel;
mod h3_hostile;
mod h3_uploads;
mod settings;
mod tls;
mod tonic;
