//! Webhook delivery.
//!
//! A webhook is a durable subscription with a URL. The leader's [`crate::dispatcher`] posts events one at a time, in
//! log order. [`lifecycle`] chooses the next step without IO, [`sender`] posts subject to the [`egress`] policy, and
//! [`sign`] signs each request. A new leader resumes from the committed position, so delivery is at least once, with
//! stable event IDs. A slow or failing receiver ties up one connection and delays no other webhook.
//!
//! # Secrets
//! The signing secret is derived from the CA key, which voters hold, and a salt in the log. It is shown once, at
//! creation, and the log stores only its digest. After a restore with a new CA the digest no longer matches: delivery
//! stops, and the webhook's status reports why.

pub(crate) mod advice;
pub(crate) mod fragment;
pub mod lifecycle;
pub mod sender;
pub mod sign;

#[doc(hidden)]
pub use holdfast_net::egress;

pub use self::sender::{Message, WebhookSender};
pub use self::sign::SigningSecret;

released_names!(delivery);
