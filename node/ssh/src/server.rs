//! Accepts SSH connections.
//!
//! Only nodes with the CA key have the host key. Other nodes proxy the encrypted stream to one of them, so a worker can
//! neither read a session nor authenticate a caller.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

pub use holdfast_client::ssh::connect;
use holdfast_net::connection_limit::ConnectionLimit;
use russh::server::{Config, start_stream};
use russh::{Disconnect, MethodKind, SshId};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::backend::Cluster;
use crate::channel::CHANNELS_MAX;
use crate::connection::Client;
use crate::key::KeyPair;
use crate::session::Addresses;

/// Maximum connections that have not logged in.
const UNAUTHENTICATED_MAX: usize = 256;
/// Maximum connections that this node proxies. One client address may use half of them.
const PROXIED_MAX: usize = 2_048;
/// Time to log in, which includes confirming the host key and typing a passphrase.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum authentication attempts. Generous, because an SSH agent offers its keys one by one.
const AUTH_ATTEMPTS_MAX: usize = 20;
/// Maximum messages queued behind input that a command has not read. russh queues every window adjustment, and blocks
/// the whole connection when the queue is full. The limit allows over a gigabyte of output.
const QUEUED_MESSAGES_MAX: usize = 16_384;
/// An idle client is probed this often, and dropped after three probes.
const KEEPALIVE: Duration = Duration::from_secs(30);
/// Timeout for delivering the disconnect reason to a client.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Backoff after a failed `accept`, such as when file descriptors run out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The connections that have not logged in, oldest first. Dropping a sender closes its connection.
#[derive(Default)]
struct Pending(Vec<(IpAddr, oneshot::Sender<()>)>);

impl Pending {
    /// Registers a connection. At the limit, evicts the oldest connection of the address that has the most. Rejecting
    /// the new one instead would let idle connections lock everyone out.
    fn admit(&mut self, from: IpAddr) -> oneshot::Receiver<()> {
        self.0.retain(|(_, connection)| !connection.is_closed());
        if self.0.len() >= UNAUTHENTICATED_MAX {
            let mut counts = BTreeMap::<_, usize>::new();
            self.0
                .iter()
                .for_each(|(address, _)| *counts.entry(*address).or_default() += 1);
            let victim = (0..self.0.len()).rev().max_by_key(|at| counts[&self.0[*at].0]);
            self.0.remove(victim.unwrap_or(0));
        }
        let (connection, evicted) = oneshot::channel();
        self.0.push((from, connection));
        evicted
    }
}

/// A node's SSH server.
pub struct Server {
    cluster: Arc<dyn Cluster>,
    config: OnceLock<Arc<Config>>,
}

impl Server {
    /// Starts the server, which proxies connections to other nodes until it has the host key.
    pub fn start(listener: TcpListener, cluster: Arc<dyn Cluster>) -> Arc<Self> {
        let server = Arc::new(Self {
            cluster,
            config: OnceLock::new(),
        });
        tokio::spawn(server.clone().accept(listener));
        server
    }

    /// Sets the host key, so that the server stops proxying new connections. Only the first call has an effect.
    pub fn set_host_key(&self, key: KeyPair) {
        let mut config = Config::default();
        config.server_id = SshId::Standard("SSH-2.0-Holdfast".into());
        config.methods = [MethodKind::PublicKey][..].into();
        config.keys = vec![key.0];
        // A rejection delay only slows password guessing, and passwords are not accepted.
        config.auth_rejection_time = Duration::ZERO;
        config.max_auth_attempts = AUTH_ATTEMPTS_MAX;
        config.channel_buffer_size = QUEUED_MESSAGES_MAX;
        config.max_channels = CHANNELS_MAX;
        config.keepalive_interval = Some(KEEPALIVE);
        self.config.get_or_init(|| Arc::new(config));
    }

    async fn accept(self: Arc<Self>, listener: TcpListener) {
        let (proxy_limit, mut pending) = (ConnectionLimit::new(PROXIED_MAX), Pending::default());
        loop {
            let Ok((socket, from)) = listener.accept().await else {
                sleep(ACCEPT_BACKOFF).await;
                continue;
            };
            let server = self.clone();
            // A connection that has already failed ends at its first read.
            drop(socket.set_nodelay(true));
            if let Some(config) = self.config.get().cloned() {
                let evicted = pending.admit(from.ip());
                tokio::spawn(async move {
                    let outcome = server.serve(config, socket, evicted).await;
                    tracing::debug!(%from, ?outcome, "SSH connection ended");
                });
            } else if let Some(permit) = proxy_limit.take(from.ip()) {
                tokio::spawn(async move {
                    let outcome = async { proxy(socket, connect(server.cluster.servers()).await?).await }.await;
                    tracing::debug!(%from, ?outcome, "forwarded SSH connection ended");
                    drop(permit);
                });
            }
        }
    }

    async fn serve(
        &self,
        config: Arc<Config>,
        socket: TcpStream,
        evicted: oneshot::Receiver<()>,
    ) -> Result<(), russh::Error> {
        let (authenticated, login) = oneshot::channel();
        let addresses = Addresses {
            client: socket.peer_addr()?,
            server: socket.local_addr()?,
        };
        let client = Client::new(self.cluster.clone(), addresses, authenticated);
        let session = async { start_stream(config, socket, client).await?.1.await };
        let supervise = async {
            let (login, handle) = tokio::select! {
                Ok(logged_in) = login => logged_in,
                _ = timeout(LOGIN_TIMEOUT, evicted) => return,
            };
            let reason = login.ended().await;
            let disconnect = async {
                drop(
                    handle
                        .disconnect(Disconnect::ByApplication, reason, "en".to_owned())
                        .await,
                );
                std::future::pending::<()>().await;
            };
            drop(timeout(DISCONNECT_TIMEOUT, disconnect).await);
        };
        tokio::select! {
            ended = session => ended,
            () = supervise => Ok(()),
        }
    }
}

/// Proxies a connection until either side closes; SSH has no half-close. The upstream server's timeouts therefore also
/// free this node's connections.
async fn proxy(mut client: TcpStream, mut server: TcpStream) -> io::Result<()> {
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) = (client.split(), server.split());
    tokio::select! {
        copied = tokio::io::copy(&mut from_client, &mut to_server) => copied.map(drop),
        copied = tokio::io::copy(&mut from_server, &mut to_client) => copied.map(drop),
    }
}
