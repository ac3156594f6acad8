//! API tests against the real state machine, over TLS.

#![allow(clippy::unwrap_used)]

mod client_events;
pub(crate) mod client_lane;
mod document;
mod lists;
mod members;
mod past;
mod requests;
mod revocation;
mod rights;
mod schema;
mod self_service;
mod session;
mod stream;
mod subscription;
mod webhook;
mod workspace;
mod writes;
