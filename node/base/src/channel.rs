//! Messages between the ranks of one lease. Gangs share the host's network with other tenants, so each message carries a MAC.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::env::{Entropy, OsEntropy};

/// Twice what Linux allows for a command line and its environment by default.
const LINE_BYTES_MAX: u64 = 4 << 20;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const HELLO: &str = "Hello";
/// Timeout for connecting to rank 0. The ranks start together, once all are prepared.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_EVERY: Duration = Duration::from_millis(20);

/// Each direction has a key, which is replaced after every message, so that none can be replayed.
pub struct Sender(TcpStream, blake3::Hash);
/// See [`Sender`].
pub struct Receiver(BufReader<TcpStream>, blake3::Hash);

/// Both directions of a connection.
pub struct Channel {
    pub sender: Sender,
    pub receiver: Receiver,
}

impl Channel {
    /// Fails unless the other side has the same key.
    pub fn open(mut stream: TcpStream, key: &str) -> io::Result<Self> {
        let (mut local_nonce, mut peer_nonce) = ([0; 32], [0; 32]);
        OsEntropy.fill(&mut local_nonce);
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
        stream
            .write_all(&local_nonce)
            .and_then(|()| stream.read_exact(&mut peer_nonce))?;
        let derive = |from: [u8; 32], to: [u8; 32]| {
            blake3::keyed_hash(blake3::hash(key.as_bytes()).as_bytes(), &[from, to].concat())
        };
        let mut channel = Self {
            sender: Sender(stream.try_clone()?, derive(local_nonce, peer_nonce)),
            receiver: Receiver(BufReader::new(stream), derive(peer_nonce, local_nonce)),
        };
        channel.send(&HELLO)?;
        // Reject a reflection attack: an echo of our own messages would have the right MAC.
        if local_nonce == peer_nonce || channel.receive::<String>()? != HELLO {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        channel.stream().set_read_timeout(None).map(|()| channel)
    }

    /// Connects to rank 0, which may not listen yet.
    pub fn join(leader: &(String, u16), key: &str) -> io::Result<Self> {
        let join = || Self::open(TcpStream::connect(leader)?, key);
        let tries = JOIN_TIMEOUT.as_millis() / RETRY_EVERY.as_millis();
        let joined = (0..tries).find_map(|_| join().inspect_err(|_| std::thread::sleep(RETRY_EVERY)).ok());
        joined.map_or_else(join, Ok)
    }

    pub fn stream(&self) -> &TcpStream {
        &self.sender.0
    }

    pub fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        self.sender.send(message)
    }

    pub fn receive<M: DeserializeOwned>(&mut self) -> io::Result<M> {
        self.receiver.receive()
    }
}

impl Sender {
    pub fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let text = serde_json::to_string(message)?;
        let line = format!("{} {text}\n", sign(&mut self.1, &text));
        self.0.write_all(line.as_bytes())
    }

    /// Closes both directions.
    pub fn close(&self) {
        // The other side may have closed it.
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

impl Receiver {
    pub fn receive<M: DeserializeOwned>(&mut self) -> io::Result<M> {
        let mut line = String::new();
        self.0.by_ref().take(LINE_BYTES_MAX).read_line(&mut line)?;
        let (mac, text) = line.trim_end().split_once(' ').ok_or(io::ErrorKind::UnexpectedEof)?;
        match mac.parse::<blake3::Hash>().ok() == Some(sign(&mut self.1, text)) {
            true => Ok(serde_json::from_str(text)?),
            false => Err(io::ErrorKind::PermissionDenied.into()),
        }
    }
}

fn sign(key: &mut blake3::Hash, text: &str) -> blake3::Hash {
    let mac = blake3::keyed_hash(key.as_bytes(), text.as_bytes());
    *key = blake3::hash(key.as_bytes());
    mac
}

/// Listens on all addresses. Port 0 stands for any.
pub fn listen(port: u16) -> io::Result<TcpListener> {
    TcpListener::bind((std::net::Ipv6Addr::UNSPECIFIED, port))
        .or_else(|_| TcpListener::bind((std::net::Ipv4Addr::UNSPECIFIED, port)))
}

/// Calls `serve` in a thread of its own for each connection that knows the key, with its first message.
pub fn accept<M: DeserializeOwned>(
    listener: TcpListener,
    key: String,
    serve: impl Fn(M, Channel) + Clone + Send + 'static,
) {
    std::thread::spawn(move || {
        for accepted in listener.incoming() {
            let stream = match accepted {
                Ok(stream) => stream,
                // The listener was shut down.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => return,
                Err(_) => {
                    std::thread::sleep(RETRY_EVERY);
                    continue;
                }
            };
            let (key, serve) = (key.clone(), serve.clone());
            let first = move || {
                let mut channel = Channel::open(stream, &key)?;
                channel.receive().map(|message| serve(message, channel))
            };
            drop(std::thread::Builder::new().spawn(first));
        }
    });
}

/// Accepts the other ranks on rank 0, each with its first message, and frees the port for the workload.
#[cfg(target_os = "linux")]
pub fn gather<M: DeserializeOwned + Send + 'static>(
    port: u16,
    key: &str,
    others: usize,
) -> io::Result<Vec<(M, Channel)>> {
    use std::os::fd::AsRawFd;

    if others == 0 {
        return Ok(Vec::new());
    }
    let (listener, (joined, joins), mut ranks) = (listen(port)?, std::sync::mpsc::channel(), Vec::new());
    accept(listener.try_clone()?, key.to_owned(), move |message, channel| {
        drop(joined.send((message, channel)));
    });
    while ranks.len() < others {
        let missing = |_| io::Error::other(format!("only {} of {others} other ranks have connected", ranks.len()));
        ranks.push(joins.recv_timeout(JOIN_TIMEOUT).map_err(missing)?);
    }
    nix::sys::socket::shutdown(listener.as_raw_fd(), nix::sys::socket::Shutdown::Both)?;
    Ok(ranks)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn receive_from_peer(other: impl FnOnce(TcpStream) + Send + 'static) -> io::Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        std::thread::spawn(move || other(listener.accept().unwrap().0));
        Channel::open(stream, "key")?.receive()
    }

    #[test]
    fn only_a_peer_with_the_key_is_accepted() {
        let with = |key| move |stream| drop(Channel::open(stream, key).and_then(|mut channel| channel.send(&"done")));
        assert_eq!(receive_from_peer(with("key")).unwrap(), "done");
        assert_eq!(
            receive_from_peer(with("other")).unwrap_err().kind(),
            io::ErrorKind::PermissionDenied
        );
        let echo = |stream: TcpStream| drop(io::copy(&mut &stream, &mut &stream));
        assert_eq!(
            receive_from_peer(echo).unwrap_err().kind(),
            io::ErrorKind::PermissionDenied
        );
    }
}
