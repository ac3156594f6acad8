//! Listens on a Unix socket for an agent or a remote forward.
//!
//! The first line of output is the socket's path. Each further line stands for a connection, and is the path of another
//! socket, through which the client takes it over.

use std::fs::{self, DirBuilder};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::Mode;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};

/// Every workload can write there, and no workspace saves it. The dot hides it from `rm /dev/shm/*`.
const DIRECTORY_PREFIX: &str = "/dev/shm/.ssh-";
/// A connection is closed if the client does not take it over in this time.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(20);

/// A listening socket that is removed when it is dropped.
struct Socket(UnixListener, PathBuf);

impl Socket {
    fn announce(path: PathBuf) -> io::Result<Self> {
        let failed = |error: io::Error| io::Error::other(format!("cannot listen on {}: {error}", path.display()));
        let socket = Self(UnixListener::bind(&path).map_err(failed)?, path);
        writeln!(io::stdout(), "{}", socket.1.display())?;
        Ok(socket)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        drop(fs::remove_file(&self.1));
    }
}

/// Serves until a hangup, the workload's stop, or the end of standard input.
pub(super) fn serve(path: Option<&Path>) -> io::Result<()> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(async {
            let (mut hangup, mut stop) = (signal(SignalKind::hangup())?, signal(SignalKind::terminate())?);
            let mut input = pipe::Receiver::from_owned_fd(io::stdin().as_fd().try_clone_to_owned()?)?;
            let directory = PathBuf::from(format!("{DIRECTORY_PREFIX}{:016x}", RandomState::new().hash_one(0)));
            DirBuilder::new().mode(0o700).create(&directory)?;
            rustix::process::umask(Mode::from_raw_mode(0o177));
            let served = tokio::select! {
                failed = accept(path.map_or_else(|| directory.join("agent"), Path::to_owned), &directory) => failed,
                _ = hangup.recv() => Ok(()),
                _ = stop.recv() => Ok(()),
                _ = input.read_u8() => Ok(()),
            };
            served.and(fs::remove_dir_all(&directory))
        })
}

async fn accept(path: PathBuf, directory: &Path) -> io::Result<()> {
    let listener = Socket::announce(path)?;
    for number in 0_u64.. {
        let (connection, _) = listener.0.accept().await?;
        tokio::spawn(hand_over(
            connection,
            Socket::announce(directory.join(number.to_string()))?,
        ));
    }
    Ok(())
}

async fn hand_over(mut connection: UnixStream, socket: Socket) -> io::Result<()> {
    let (mut client, _) = tokio::time::timeout(TAKEOVER_TIMEOUT, socket.0.accept()).await??;
    drop(socket);
    tokio::io::copy_bidirectional(&mut connection, &mut client)
        .await
        .map(drop)
}
