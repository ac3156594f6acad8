//! Ports for the nodes of a local cluster.
//!
//! They are below Linux's ephemeral range, so that no client's connection takes one while its node is down.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_base::env::{Entropy, OsEntropy};

const PORTS: Range<u64> = 20_000..32_768;

/// A port counter with a random start, so that clusters in one process never share a port, and separate processes
/// rarely collide.
static NEXT: LazyLock<AtomicU64> = LazyLock::new(|| AtomicU64::new(OsEntropy.random_u64() % PORTS.end));

/// Returns a port that is free for TCP and UDP, or 0, which leaves the choice to the kernel.
pub(super) fn free() -> u16 {
    let next = |_| (PORTS.start + NEXT.fetch_add(1, Ordering::Relaxed) % (PORTS.end - PORTS.start)) as u16;
    PORTS.map(next).find(|port| is_free(*port)).unwrap_or(0)
}

fn is_free(port: u16) -> bool {
    let address = (Ipv4Addr::LOCALHOST, port);
    TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_differ_and_are_not_ephemeral() {
        let ports: std::collections::BTreeSet<u16> = (0..375).map(|_| free()).collect();
        assert_eq!(ports.len(), 375);
        assert!(ports.iter().all(|port| (1_024..32_768).contains(port)), "{ports:?}");
    }
}
