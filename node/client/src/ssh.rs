//! Finds and reaches a cluster's SSH servers.

pub mod key;

use std::io;
use std::net::Ipv6Addr;
use std::num::NonZeroU16;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// The longest DNS name.
const HOST_BYTES_MAX: usize = 253;
/// Delay before also trying the next server.
const NEXT_SERVER_DELAY: Duration = Duration::from_millis(250);
/// Time for a server to send its first byte.
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);
/// Ends a host name that somebody else chose. It is no top-level domain, so the entry cannot capture another machine.
#[doc(hidden)]
pub const OTHERS_SUFFIX: &str = ".holdfast";

/// Splits a `host:port`. It accepts nothing that a shell or `ssh_config` would interpret in the host.
pub fn split_address(address: &str) -> Option<(&str, NonZeroU16)> {
    let (host, port) = address.rsplit_once(':')?;
    let is_name = host.len() <= HOST_BYTES_MAX
        && host.starts_with(|first: char| first.is_ascii_alphanumeric())
        && host
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
    let ipv6 = || {
        host.strip_prefix('[')?
            .strip_suffix(']')
            .filter(|ip| ip.parse::<Ipv6Addr>().is_ok())
    };
    is_name.then_some(host).or_else(ipv6).zip(port.parse().ok())
}

/// Connects to the first of these SSH servers that responds.
///
/// # Errors
/// With the last failure, if none does.
pub async fn connect(servers: Vec<(String, u16)>) -> io::Result<TcpStream> {
    let greet = |server: (String, u16)| async move {
        let socket = TcpStream::connect(server).await?;
        socket.set_nodelay(true)?;
        // The kernel of a node that hangs still accepts connections.
        match socket.peek(&mut [0]).await? {
            0 => Err(io::Error::from(io::ErrorKind::ConnectionReset)),
            _ => Ok(socket),
        }
    };
    let mut attempts = FuturesUnordered::new();
    for (server, position) in servers.into_iter().zip(0..) {
        attempts.push(async move {
            sleep(NEXT_SERVER_DELAY * position).await;
            timeout(GREETING_TIMEOUT, greet(server)).await?
        });
    }
    let mut outcome = Err(io::Error::other("no node serves SSH"));
    while outcome.is_err()
        && let Some(next) = attempts.next().await
    {
        outcome = next;
    }
    outcome
}
