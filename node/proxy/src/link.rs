//! Passes a browser's requests to a lease's port, for the gateway's links and for `holdfast open`.

pub mod browser;
pub mod forward;
mod loopback;
pub mod page;

pub use self::loopback::Loopback;

/// The path prefix of a ticket URL.
pub const TICKET_PATH: &str = "/.holdfast/sign-in/";
