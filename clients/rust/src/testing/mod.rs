//! Helpers for testing code that uses BBQ: [`TestDelivery`] tests a handler without a server, and
//! [`TestServer`] starts a throw-away server.
//!
//! ```
//! use bbq_client::Delivery;
//! use bbq_client::testing::{Outcome, TestDelivery};
//!
//! async fn count(job: Delivery) -> Result<(), bbq_client::Permanent> {
//!     job.json::<u32>().map(drop)
//! }
//! # #[tokio::main]
//! # async fn main() {
//! assert_eq!(TestDelivery::new("7").run(count).await.outcome(), Outcome::Acked);
//! # }
//! ```

mod delivery;
mod server;

pub use delivery::{Destination, Outcome, Publication, Recording, TestDelivery};
pub use server::TestServer;
