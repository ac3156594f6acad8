//! A minimal HTTP client, so that the load costs less CPU than what it measures.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use holdfast_base::env::OsClock;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

const BODY_BYTES: usize = 2 << 10;

pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// A server, and the request to send it.
#[derive(Clone)]
pub(super) struct Target {
    address: String,
    tls: Option<TlsConnector>,
    request: Arc<str>,
}

impl Target {
    pub(super) fn new(url: &str, key: &str, tls: &TlsConnector) -> Self {
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        let (address, path) = rest.split_once('/').unwrap_or((rest, ""));
        let body = format!("{:BODY_BYTES$}", r#"{"model":"bench"}"#);
        let head = format!(
            "POST /{path} HTTP/1.1\r\nhost: {address}\r\nauthorization: Bearer {key}\r\ncontent-type: application/json"
        );
        Self {
            address: address.to_owned(),
            tls: (scheme == "https").then(|| tls.clone()),
            request: format!("{head}\r\ncontent-length: {BODY_BYTES}\r\n\r\n{body}").into(),
        }
    }

    async fn connect(&self) -> io::Result<Box<dyn Stream>> {
        let stream = TcpStream::connect(&self.address).await?;
        stream.set_nodelay(true)?;
        Ok(match &self.tls {
            Some(tls) => Box::new(tls.connect(ServerName::from(stream.peer_addr()?.ip()), stream).await?),
            None => Box::new(stream),
        })
    }

    /// Sends the request, and reads until the response, or its first event, has ended.
    async fn exchange(&self, stream: &mut Box<dyn Stream>, response: &mut Vec<u8>) -> io::Result<()> {
        stream.write_all(self.request.as_bytes()).await?;
        stream.flush().await?;
        response.clear();
        while !(response.ends_with(b"}\n") || response.ends_with(b"}\n\n\r\n")) {
            if stream.read_buf(response).await? == 0
                || !b"HTTP/1.1 200".starts_with(&response[..response.len().min(12)])
            {
                return Err(io::Error::other(format!(
                    "unexpected response: {}",
                    String::from_utf8_lossy(response)
                )));
            }
        }
        Ok(())
    }

    /// Returns the sorted latencies in microseconds. Each connection sends every `period`, or as fast as it can.
    pub(super) async fn run(&self, connections: u32, period: Option<Duration>, span: Duration) -> io::Result<Vec<u64>> {
        let streams = try_join_all((0..connections).map(|_| self.connect())).await?;
        let until_us = OsClock.boot_us() + span.as_micros() as u64;
        let clients = streams.into_iter().zip(0..).map(|(mut stream, number)| async move {
            tokio::time::sleep(period.unwrap_or_default() * number / connections).await;
            let (mut ticks, mut latencies, mut response) = (
                period.map(tokio::time::interval),
                Vec::new(),
                Vec::with_capacity(4 << 10),
            );
            while OsClock.boot_us() < until_us {
                if let Some(ticks) = &mut ticks {
                    ticks.tick().await;
                }
                let began_us = OsClock.boot_us();
                self.exchange(&mut stream, &mut response).await?;
                latencies.push(OsClock.boot_us() - began_us);
            }
            io::Result::Ok(latencies)
        });
        let mut latencies = try_join_all(clients).await?.concat();
        latencies.sort_unstable();
        Ok(latencies)
    }

    /// Opens streams, and returns once each has had its first event.
    pub(super) async fn hold(&self, count: u32) -> io::Result<Vec<Box<dyn Stream>>> {
        let mut streams = Vec::new();
        for _ in 0..count {
            let mut stream = self.connect().await?;
            self.exchange(&mut stream, &mut Vec::new()).await?;
            streams.push(stream);
        }
        Ok(streams)
    }
}
