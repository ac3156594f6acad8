//! Enforces the egress policy on skopeo, including on redirects and token requests.
//!
//! skopeo starts in an empty network namespace, whose only way out is an HTTPS proxy that this daemon serves.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::select_ok;
use holdfast_net::egress::EgressPolicy;
use holdfast_net::egress::proxy::{Proxy, permit};
use nix::libc;
use nix::sched::{CloneFlags, unshare};
use reqwest::Url;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::context::JobContext;
use crate::{lock, tool};

/// More than the head of any `CONNECT` request or its response.
const HEAD_BYTES_MAX: usize = 8 << 10;
/// Delay before racing a host's next address (Happy Eyeballs), as in Go.
const HEAD_START: Duration = Duration::from_millis(300);

/// The `host:port` targets of a mirror, which is exempt from the policy. Without a port, it has those of HTTPS and HTTP.
fn targets(mirror: Option<&str>) -> Vec<String> {
    match mirror {
        Some(host) if !host.contains(':') => vec![format!("{host}:443"), format!("{host}:80")],
        _ => Vec::from_iter(mirror.map(str::to_owned)),
    }
}

fn listen(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    let listener = std::net::TcpListener::bind(address)?;
    listener.set_nonblocking(true).map(|()| listener)
}

/// As [`tool::run`]. A failure names the last destination that could not be reached.
pub(super) fn run(
    context: &JobContext,
    mirror: Option<&str>,
    skopeo: &mut Command,
    check: impl Fn() -> io::Result<()>,
) -> io::Result<Vec<u8>> {
    let failure = Arc::new(Mutex::new(None));
    let exempt = targets(mirror);
    let enter = || {
        let mut relays = Vec::new();
        // A daemon that is not root has no sandboxes to pull for, and only looks tags up.
        if rustix::process::geteuid().is_root() {
            unshare(CloneFlags::CLONE_NEWNET)?;
            raise_loopback()?;
            // Go sends no request for loopback to a proxy, so a mirror there gets a relay at its own address.
            let addresses = exempt
                .iter()
                .flat_map(|target| target.replace("localhost", "127.0.0.1").parse());
            for address in addresses.filter(|address: &SocketAddr| address.ip().is_loopback()) {
                relays.push(listen(address)?);
            }
        }
        let listener = listen((Ipv4Addr::LOCALHOST, 0).into())?;
        io::Result::Ok((listener, relays, std::fs::File::open("/proc/thread-self/ns/net")?))
    };
    let (listener, relays, namespace) = tool::on_own_thread(enter)?;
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
    // Dropping the set ends the servers.
    let mut servers = JoinSet::new();
    let (policy, exempt) = (context.egress.clone(), exempt.into());
    servers.spawn_on(serve(listener, policy, exempt, failure.clone()), &context.runtime);
    for listener in relays {
        servers.spawn_on(relay(listener), &context.runtime);
    }
    let output = tool::run(skopeo, check);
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

async fn splice(mut client: TcpStream, mut server: TcpStream) -> io::Result<()> {
    let copied = tokio::io::copy_bidirectional_with_sizes(&mut client, &mut server, 8 << 10, 256 << 10);
    copied.await.map(drop)
}

/// Connects each client to the listener's address on the host.
async fn relay(listener: std::net::TcpListener) -> io::Result<()> {
    let (address, listener, mut connections) =
        (listener.local_addr()?, TcpListener::from_std(listener)?, JoinSet::new());
    loop {
        let (client, _) = listener.accept().await?;
        while connections.try_join_next().is_some() {}
        connections.spawn(async move { splice(client, TcpStream::connect(address).await?).await });
    }
}

async fn serve(
    listener: std::net::TcpListener,
    policy: Arc<EgressPolicy>,
    exempt: Arc<[String]>,
    failure: Arc<Mutex<Option<String>>>,
) -> io::Result<()> {
    // Dropping the set ends its connections.
    let (listener, mut connections) = (TcpListener::from_std(listener)?, JoinSet::new());
    loop {
        let ((mut client, _), policy, failure) = (listener.accept().await?, policy.clone(), failure.clone());
        let exempt = exempt.clone();
        while connections.try_join_next().is_some() {}
        connections.spawn(async move {
            let request = head(&mut client).await?;
            match connect(&request, &policy, &exempt).await {
                Ok(mut server) => {
                    match request.starts_with("CONNECT ") {
                        true => client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?,
                        false => server.write_all(request.as_bytes()).await?,
                    }
                    splice(client, server).await
                }
                Err(why) => {
                    *lock(&failure) = Some(why.to_string());
                    client.write_all(b"HTTP/1.1 502 Bad Gateway\r\n\r\n").await
                }
            }
        });
    }
}

/// Reads a request's or a response's head and no more.
async fn head(stream: &mut TcpStream) -> io::Result<String> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") && head.len() < HEAD_BYTES_MAX {
        head.push(stream.read_u8().await?);
    }
    Ok(String::from_utf8_lossy(&head).into_owned())
}

async fn connect_any(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let attempt = |(address, index)| {
        Box::pin(async move {
            tokio::time::sleep(HEAD_START * index).await;
            TcpStream::connect(address).await
        })
    };
    match addresses.is_empty() {
        true => Err(io::ErrorKind::AddrNotAvailable.into()),
        false => Ok(select_ok(addresses.into_iter().zip(0..).map(attempt)).await?.0),
    }
}

async fn connect(request: &str, policy: &EgressPolicy, exempt: &[String]) -> io::Result<TcpStream> {
    let only_https = || io::Error::other("the egress policy allows only HTTPS");
    let (named, is_tunnel) = (
        request.split(' ').nth(1).unwrap_or_default(),
        request.starts_with("CONNECT "),
    );
    let url = Url::parse(&format!("{}{named}", if is_tunnel { "https://" } else { "" })).map_err(|_| only_https())?;
    let target = format!(
        "{}:{}",
        url.host_str().unwrap_or_default(),
        url.port_or_known_default().unwrap_or(443)
    );
    let is_exempt = exempt.iter().any(|exempt| exempt.eq_ignore_ascii_case(&target));
    if !is_tunnel && !is_exempt {
        return Err(only_https());
    }
    let proxy = Proxy::for_pulls().filter(|_| is_tunnel);
    let Some(upstream) = proxy.as_ref().and_then(|proxy| proxy.intercept(&url)) else {
        let found: Vec<SocketAddr> = tokio::net::lookup_host(&target).await?.collect();
        return match found
            .iter()
            .find(|address| !is_exempt && !policy.permits(address.ip(), true))
        {
            Some(address) => Err(io::Error::other(super::not_public(address.ip()))),
            None => connect_any(found).await,
        };
    };
    if !is_exempt {
        permit(policy, proxy.as_ref(), &url).await.map_err(io::Error::other)?;
    }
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
    match head(&mut stream).await?.lines().next().unwrap_or_default() {
        status if status.split(' ').nth(1) == Some("200") => Ok(stream),
        status => Err(io::Error::other(format!("the proxy responded {status:.100}"))),
    }
}
