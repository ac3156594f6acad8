//! The renter's and the remote operator's commands. They need nothing of the daemon, and build for Linux, macOS and Windows.
//!
//! `main.rs` is the client alone. `holdfast_node::cli` adds the commands that need a node's code, and has the released paths.
//!
//! The public items serve sibling crates and may change.

#[macro_use]
mod compat;

pub mod command;
#[cfg_attr(unix, path = "tty/unix.rs")]
#[cfg_attr(windows, path = "tty/windows.rs")]
mod tty;
