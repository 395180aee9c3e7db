//! Everything that BBQ does differently on Linux and on macOS. No other part of the server asks where it runs.
//!
//! `linux.rs` documents each item, and `macos.rs` says what its fallback gives up. `tools/check-macos`
//! compiles the fallbacks, but no test runs them.
//!
//! Syncing files needs no entry here, as long as it goes through `File::sync_all` and `File::sync_data`. On
//! macOS they use `F_FULLFSYNC`, whereas `fsync` leaves the data in the drive's cache. `clippy.toml` therefore
//! forbids rustix's `fsync`.

mod reports;

pub use reports::{PortUnreachable, ProcessUsage, TcpInfo};

cfg_select! {
    target_os = "linux" => {
        mod linux;
        mod sock_diag;
        pub use linux::*;
        pub use sock_diag::{tcp_info, unread_in_socket};
    }
    target_os = "macos" => {
        mod macos;
        pub use macos::*;
    }
    _ => {
        compile_error!("BBQ builds only on Linux and macOS. On Windows, use WSL.");
    }
}
