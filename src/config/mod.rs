//! The server's configuration: its sections, defaults and validation.
//!
//! Each section is one struct. A section that belongs to a single module is defined there and listed in
//! [`Config`], which makes its keys available in the file, the environment and `--set`.
//!
//! Fields with `#[serde(skip)]` are no settings: [`Config::fit`] derives them, mostly from `memory`.
//!
//! Invariants: a configuration returned by [`load`] is fitted, and has passed [`Config::check`].

mod bounds;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;
mod load;
mod memory;
#[cfg(test)]
mod reference;
mod sections;
mod spelling;
#[cfg(test)]
mod tests;

pub use load::{ConfigError, ConfigSources, Override, from_overrides, load};
pub use memory::{AvailableMemory, Memory};
pub(crate) use sections::is_host_and_port;
pub use sections::{
    AuthSettings, ClusterSection, Config, InvalidSetting, Listen, LiveQuotas, Plaintext, PlaintextAddress,
    PlaintextAddressError, Quotas, SqsSection, Tls, WebSection,
};
pub(crate) use spelling::path;
