//! Webhooks: the cluster posts events to receivers that keep no position of their own.
//!
//! A webhook is a durable subscription with a URL. The node that leads delivers ([`crate::dispatcher`]), one event after the other in the order of
//! the log; [`lifecycle`] decides what is next, without IO; [`outlet`] posts, within what [`egress`] allows; [`sign`] proves to the receiver who
//! posts. Another leader goes on where the log says that delivery is, so a receiver is told every event at least once, under an id that never
//! changes. The one rule: what a receiver does, or leaves undone, costs one connection and holds up nobody else's events.
//!
//! # Secrets
//! The signing secret is derived from the key of the cluster's authority, which voters hold, and a salt that the log holds. It is shown
//! once, when the webhook is made; the log has its digest. After a restore under a new authority the digest does not match any more:
//! nothing is posted, and the webhook says so.

pub(crate) mod advice;
pub(crate) mod fragment;
pub mod lifecycle;
pub mod outlet;
pub mod sign;

#[doc(hidden)]
pub use holdfast_net::egress;

pub use self::outlet::{Message, Outlet};
pub use self::sign::SigningSecret;
