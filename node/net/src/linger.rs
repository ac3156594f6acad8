//! Closes a TCP connection so that the client can still read the last response.
//!
//! Closing a socket with unread data resets it. A client that is still sending the body of a rejected request would then get a
//! write error in place of the rejection (RFC 9112, section 9.6).

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// A client that sends nothing for this long has finished.
const IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// Limits the time spent on a client that never stops sending.
const LINGER_MAX: Duration = Duration::from_secs(10);

/// A stream whose shutdown discards the peer's remaining data.
pub enum Lingering {
    /// In use.
    Open(TcpStream),
    /// Discarding.
    Closing(BoxFuture<'static, io::Result<()>>),
    /// Shut down.
    Closed,
}

impl Lingering {
    fn stream(self: Pin<&mut Self>) -> io::Result<Pin<&mut TcpStream>> {
        match self.get_mut() {
            Self::Open(stream) => Ok(Pin::new(stream)),
            _ => Err(io::ErrorKind::NotConnected.into()),
        }
    }
}

async fn close(mut stream: TcpStream) -> io::Result<()> {
    stream.shutdown().await?;
    let mut discarded = vec![0; 16 << 10];
    let discard = async { while let Ok(Ok(1..)) = timeout(IDLE_TIMEOUT, stream.read(&mut discarded)).await {} };
    let _ = timeout(LINGER_MAX, discard).await;
    Ok(())
}

impl AsyncRead for Lingering {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_read(context, buffer)
    }
}

impl AsyncWrite for Lingering {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.stream()?.poll_write(context, data)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream()?.poll_write_vectored(context, data)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut closing = match std::mem::replace(&mut *self, Self::Closed) {
            Self::Open(stream) => Box::pin(close(stream)),
            Self::Closing(closing) => closing,
            Self::Closed => return Poll::Ready(Ok(())),
        };
        let polled = closing.as_mut().poll(context);
        if polled.is_pending() {
            *self = Self::Closing(closing);
        }
        polled
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn a_client_that_is_still_sending_reads_the_response() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut server = Lingering::Open(listener.accept().await.unwrap().0);
        tokio::spawn(async move {
            server.write_all(b"rejected").await.unwrap();
            server.shutdown().await.unwrap();
        });
        // More than the socket buffers hold.
        client.write_all(&vec![0; 32 << 20]).await.unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert_eq!(response, "rejected");
    }
}
