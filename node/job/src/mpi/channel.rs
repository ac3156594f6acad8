//! Messages between the ranks of one lease. Gangs share the host's network with other tenants, so each message carries a MAC.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use holdfast_base::env::{Entropy, OsEntropy};
use serde::{Deserialize, Serialize};

/// Far more than any command line of `mpirun`.
const LINE_BYTES_MAX: u64 = 1 << 20;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Message {
    Hello,
    Join { rank: u32, slots: u32 },
    Run { rank: u32, script: String },
    Exited(u8),
    Done,
}

pub(super) struct Channel {
    stream: BufReader<TcpStream>,
    /// Each direction's key, which is replaced after every message, so that none can be replayed.
    sending: blake3::Hash,
    receiving: blake3::Hash,
}

impl Channel {
    /// Fails unless the other side has the same key.
    pub(super) fn open(mut stream: TcpStream, key: &str) -> io::Result<Self> {
        let (mut local_nonce, mut peer_nonce) = ([0; 32], [0; 32]);
        OsEntropy.fill(&mut local_nonce);
        stream.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
        stream
            .write_all(&local_nonce)
            .and_then(|()| stream.read_exact(&mut peer_nonce))?;
        let derive = |from: [u8; 32], to: [u8; 32]| {
            blake3::keyed_hash(blake3::hash(key.as_bytes()).as_bytes(), &[from, to].concat())
        };
        let mut channel = Self {
            stream: BufReader::new(stream),
            sending: derive(local_nonce, peer_nonce),
            receiving: derive(peer_nonce, local_nonce),
        };
        channel.send(&Message::Hello)?;
        // Reject a reflection attack: an echo of our own messages would have the right MAC.
        if local_nonce == peer_nonce || channel.receive()? != Message::Hello {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        channel.stream.get_ref().set_read_timeout(None).map(|()| channel)
    }

    pub(super) fn send(&mut self, message: &Message) -> io::Result<()> {
        let text = serde_json::to_string(message)?;
        let line = format!("{} {text}\n", sign(&mut self.sending, &text));
        self.stream.get_mut().write_all(line.as_bytes())
    }

    pub(super) fn receive(&mut self) -> io::Result<Message> {
        let mut line = String::new();
        self.stream.by_ref().take(LINE_BYTES_MAX).read_line(&mut line)?;
        let (mac, text) = line.trim_end().split_once(' ').ok_or(io::ErrorKind::UnexpectedEof)?;
        match mac.parse::<blake3::Hash>().ok() == Some(sign(&mut self.receiving, text)) {
            true => Ok(serde_json::from_str(text)?),
            false => Err(io::ErrorKind::PermissionDenied.into()),
        }
    }

    /// Has a script run, and returns its exit code.
    pub(super) fn run(&mut self, rank: u32, script: String) -> io::Result<u8> {
        self.send(&Message::Run { rank, script })?;
        match self.receive()? {
            Message::Exited(code) => Ok(code),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }
}

fn sign(key: &mut blake3::Hash, text: &str) -> blake3::Hash {
    let mac = blake3::keyed_hash(key.as_bytes(), text.as_bytes());
    *key = blake3::hash(key.as_bytes());
    mac
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::net::TcpListener;

    use super::*;

    fn receive_from_peer(other: impl FnOnce(TcpStream) + Send + 'static) -> io::Result<Message> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        std::thread::spawn(move || other(listener.accept().unwrap().0));
        Channel::open(stream, "key")?.receive()
    }

    #[test]
    fn only_a_peer_with_the_key_is_accepted() {
        let with =
            |key| move |stream| drop(Channel::open(stream, key).and_then(|mut channel| channel.send(&Message::Done)));
        assert_eq!(receive_from_peer(with("key")).unwrap(), Message::Done);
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
