//! Tests the node lease protocol under clock drift, network faults and crashes.
//!
//! `world` runs the production lease client and server against models of Raft, the state machine and the executor, and
//! checks safety invariants. `scenarios` replays a counterexample for each safety rule, with and without the rule.
//! `walk` injects random faults.

#![allow(clippy::unwrap_used)]

mod extensions;
mod healthy;
mod lease_client;
mod lease_server;
mod machine;
mod scenarios;
mod thread;
mod walk;
mod world;

/// One splitmix64 step, from which these tests derive their seeds.
fn mix(mut z: u64) -> u64 {
    z = z.wrapping_add(0x9E37_79B9_7F4A_7C15);
    z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}
