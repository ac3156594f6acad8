//! Holds skopeo to the egress policy wherever a registry redirects it or sends it for a token.
//!
//! skopeo starts in an empty network namespace, whose only way out is an HTTPS proxy that this daemon serves.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::sync::{Arc, Mutex};

use holdfast_api::delivery::egress::Reach;
use holdfast_api::delivery::proxy::{Proxy, permit};
use nix::libc;
use nix::sched::{CloneFlags, unshare};
use reqwest::Url;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::context::Parts;
use crate::{lock, tool};

/// More than the head of any `CONNECT` request or its response.
const HEAD_BYTES_MAX: usize = 8 << 10;

/// As [`tool::run`]. A failure names the last destination that could not be reached.
pub(super) fn run(parts: &Parts, skopeo: &mut Command, check: impl Fn() -> io::Result<()>) -> io::Result<Vec<u8>> {
    let failure = Arc::new(Mutex::new(None));
    let listen = || {
        // A daemon that is not root has no sandboxes to pull for, and only looks tags up.
        if rustix::process::geteuid().is_root() {
            unshare(CloneFlags::CLONE_NEWNET)?;
            raise_loopback()?;
        }
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listener.set_nonblocking(true)?;
        io::Result::Ok((listener, std::fs::File::open("/proc/thread-self/ns/net")?))
    };
    let (listener, namespace) = tool::on_own_thread(listen)?;
    let address = format!("http://{}", listener.local_addr()?);
    for name in ["HTTPS_PROXY", "HTTP_PROXY"] {
        skopeo.env(name, &address);
    }
    skopeo.env_remove("NO_PROXY").env_remove("no_proxy");
    if rustix::process::geteuid().is_root() {
        // SAFETY: the closure makes one system call.
        unsafe {
            std::os::unix::process::CommandExt::pre_exec(skopeo, move || {
                Ok(nix::sched::setns(&namespace, CloneFlags::CLONE_NEWNET)?)
            })
        };
    }
    let server = parts
        .runtime
        .spawn(serve(listener, parts.egress.clone(), failure.clone()));
    let output = tool::run(skopeo, check);
    server.abort();
    output.map_err(|error| match lock(&failure).take() {
        Some(why) => io::Error::new(error.kind(), format!("{error} ({why})")),
        None => error,
    })
}

fn raise_loopback() -> io::Result<()> {
    // SAFETY: it holds integers and byte arrays.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    request.ifr_name[..2].copy_from_slice(&b"lo".map(|byte| libc::c_char::from_ne_bytes([byte])));
    request.ifr_ifru.ifru_flags = libc::IFF_UP as libc::c_short;
    let socket = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    // SAFETY: SIOCSIFFLAGS reads one `ifreq`.
    let result = unsafe {
        libc::ioctl(
            std::os::fd::AsRawFd::as_raw_fd(&socket),
            libc::SIOCSIFFLAGS,
            &raw const request,
        )
    };
    Ok(nix::errno::Errno::result(result).map(drop)?)
}

async fn serve(
    listener: std::net::TcpListener,
    reach: Arc<Reach>,
    failure: Arc<Mutex<Option<String>>>,
) -> io::Result<()> {
    // Dropping the set ends its connections.
    let (listener, mut connections) = (TcpListener::from_std(listener)?, JoinSet::new());
    loop {
        let ((mut client, _), reach, failure) = (listener.accept().await?, reach.clone(), failure.clone());
        while connections.try_join_next().is_some() {}
        connections.spawn(async move {
            match connect(&first_line(&mut client).await?, &reach).await {
                Ok(mut server) => {
                    client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
                    tokio::io::copy_bidirectional_with_sizes(&mut client, &mut server, 8 << 10, 256 << 10)
                        .await
                        .map(drop)
                }
                Err(why) => {
                    *lock(&failure) = Some(why.to_string());
                    client.write_all(b"HTTP/1.1 502 Bad Gateway\r\n\r\n").await
                }
            }
        });
    }
}

/// Reads a request's or a response's head and no more, and returns its first line.
async fn first_line(stream: &mut TcpStream) -> io::Result<String> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") && head.len() < HEAD_BYTES_MAX {
        head.push(stream.read_u8().await?);
    }
    Ok(String::from_utf8_lossy(&head)
        .lines()
        .next()
        .unwrap_or_default()
        .to_owned())
}

async fn connect(request: &str, reach: &Reach) -> io::Result<TcpStream> {
    let target = request.strip_prefix("CONNECT ").and_then(|rest| rest.split(' ').next());
    let url = target.and_then(|target| Url::parse(&format!("https://{target}/")).ok());
    let url = url.ok_or_else(|| io::Error::other("the egress policy allows only HTTPS"))?;
    let target = format!("{}:{}", url.host_str().unwrap_or_default(), url.port().unwrap_or(443));
    let proxy = Proxy::for_pulls();
    let Some(upstream) = proxy.as_ref().and_then(|proxy| proxy.intercept(&url)) else {
        let found: Vec<SocketAddr> = tokio::net::lookup_host(&target).await?.collect();
        return match found.iter().find(|address| !reach.permits(address.ip(), true)) {
            Some(address) => Err(io::Error::other(super::not_public(address.ip()))),
            None => TcpStream::connect(&*found).await,
        };
    };
    permit(reach, proxy.as_ref(), &url).await.map_err(io::Error::other)?;
    let (host, port) = (
        upstream.uri().host().unwrap_or_default(),
        upstream.uri().port_u16().unwrap_or(80),
    );
    let mut stream = TcpStream::connect(format!("{host}:{port}")).await?;
    let login = upstream.basic_auth().and_then(|login| login.to_str().ok());
    let login = login
        .map(|login| format!("Proxy-Authorization: {login}\r\n"))
        .unwrap_or_default();
    stream
        .write_all(format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{login}\r\n").as_bytes())
        .await?;
    match first_line(&mut stream).await? {
        status if status.split(' ').nth(1) == Some("200") => Ok(stream),
        status => Err(io::Error::other(format!("the proxy responded {status:.100}"))),
    }
}
