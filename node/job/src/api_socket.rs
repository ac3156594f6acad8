//! Lets sandboxes reach the API of a node that advertises a loopback address, through a Unix socket.

use std::fs::{self, File, Permissions};
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpStream, UnixListener};

use crate::context::JobContext;
use crate::network;

/// Below the executor's directory. Containers mount the directory, so that they find the next daemon's socket.
pub(crate) const DIRECTORY: &str = "api";
pub(crate) const SOCKET: &str = "socket";
/// Pause after a failed accept, such as for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Returns the API's address if sandboxes cannot reach it.
pub(crate) fn loopback_address(context: &JobContext) -> Option<SocketAddr> {
    let address = (context.state)().nodes.get(&context.node)?.spec.address.clone();
    let found = network::resolve(&address).ok()?;
    found.into_iter().find(|address| address.ip().is_loopback())
}

/// Relays each connection to the API, which limits and times them out as it does any other.
pub(crate) fn serve(context: &Arc<JobContext>) -> io::Result<()> {
    let path = context.runs.join(DIRECTORY);
    fs::create_dir_all(&path).and_then(|()| fs::set_permissions(&path, Permissions::from_mode(0o755)))?;
    let _ = fs::remove_file(path.join(SOCKET));
    // The path of a socket is limited to 107 bytes.
    let directory = File::open(&path)?;
    let _runtime = context.runtime.enter();
    let listener = UnixListener::bind(format!("/proc/self/fd/{}/{SOCKET}", directory.as_raw_fd()))?;
    fs::set_permissions(path.join(SOCKET), Permissions::from_mode(0o666))?;
    let context = Arc::downgrade(context);
    tokio::spawn(async move {
        let mut address = None;
        loop {
            let Ok((mut client, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            address = address.or_else(|| loopback_address(&*context.upgrade()?));
            let Some(address) = address else { continue };
            tokio::spawn(async move {
                let mut api = TcpStream::connect(address).await?;
                api.set_nodelay(true)?;
                let ((mut from_client, mut to_client), (mut from_api, mut to_api)) = (client.split(), api.split());
                // Either side's end closes both, so that the API's timeouts bound the relay too.
                tokio::select! {
                    sent = tokio::io::copy(&mut from_client, &mut to_api) => sent,
                    received = tokio::io::copy(&mut from_api, &mut to_client) => received,
                }
            });
        }
    });
    Ok(())
}
