//! Unpacks an image's layers into [`ROOT_DIR`], in a confined process that reads [`Message`]s from its standard input.
//!
//! Decompressing a layer and writing its files takes nearly all the time, and depends on no other layer. So each blob
//! goes into a `spool` of its own from its first byte, before the manifest says what it is. Once the order is known, the
//! spools are renamed into the `rootfs`, one entry after the other. A spool is used only if it has the digest that the
//! image's configuration expects, so a blob that changed while it was read costs only time.

mod rootfs;
mod spool;
mod stream;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};

use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, SocketFlags, SocketType,
};
use serde::{Deserialize, Serialize};

use self::rootfs::Rootfs;
use self::spool::Spool;
pub(crate) use self::spool::relative;
use self::stream::{Blob, Budget, Status};
use crate::lock;

/// The unpacked files, in the process's directory and then in the image's.
pub(crate) const ROOT_DIR: &str = "rootfs";
/// The process's output if the layers decompress to more than its limit.
pub(crate) const TOO_LARGE: &str = "too large";
/// Blobs that are spooled at once. skopeo downloads six, and each of those holds a worker while it waits for data.
const WORKERS: usize = 8;
/// More than a message with a digest.
const MESSAGE_BYTES_MAX: usize = 256;

/// What the daemon says of a blob. All but `Gone` carry the blob's file descriptor.
#[derive(Serialize, Deserialize)]
pub(crate) enum Message {
    /// It is being written.
    Arriving,
    Complete,
    /// The download of this inode was abandoned.
    Gone(u64),
    /// It is the next layer, and decompresses to this SHA-256.
    Layer(String),
}

/// The daemon's end, and the process's standard input.
pub(crate) fn socket_pair() -> io::Result<(OwnedFd, OwnedFd)> {
    let kind = SocketType::SEQPACKET;
    Ok(rustix::net::socketpair(
        AddressFamily::UNIX,
        kind,
        SocketFlags::CLOEXEC,
        None,
    )?)
}

/// Returns false if the process is behind, and the message must be sent again.
pub(crate) fn send(socket: impl AsFd, message: &Message, blob: Option<&File>) -> io::Result<bool> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let (mut control, blob) = (SendAncillaryBuffer::new(&mut space), blob.map(AsFd::as_fd));
    if blob.is_some() {
        control.push(SendAncillaryMessage::ScmRights(blob.as_slice()));
    }
    let (json, flags) = (serde_json::to_vec(message)?, SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
    match rustix::net::sendmsg(socket, &[IoSlice::new(&json)], &mut control, flags) {
        Err(rustix::io::Errno::AGAIN) => Ok(false),
        sent => Ok(sent.map(|_| true)?),
    }
}

fn receive(socket: BorrowedFd<'_>) -> io::Result<Option<(Message, Option<File>)>> {
    let (mut json, mut space) = (
        [0; MESSAGE_BYTES_MAX],
        [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))],
    );
    let (mut control, buffers) = (RecvAncillaryBuffer::new(&mut space), &mut [IoSliceMut::new(&mut json)]);
    let bytes = rustix::net::recvmsg(socket, buffers, &mut control, RecvFlags::CMSG_CLOEXEC)?.bytes;
    let blob = control.drain().find_map(|part| match part {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next().map(File::from),
        _ => None,
    });
    let message = (bytes > 0).then(|| serde_json::from_slice(&json[..bytes]));
    Ok(message.transpose()?.map(|message| (message, blob)))
}

/// The confined process. Its one argument is the most bytes that the layers may decompress to.
pub(crate) fn main(limit: u64) -> io::Result<()> {
    match unpack(io::stdin().as_fd(), ".".as_ref(), limit) {
        Err(error) if error.kind() == io::ErrorKind::FileTooLarge => {
            io::Write::write_all(&mut io::stdout(), format!("{TOO_LARGE}\n").as_bytes())
        }
        result => result,
    }
}

type Task = (Arc<Blob>, Sender<io::Result<Spool>>);

/// Starts the threads that spool blobs ahead of their turn.
fn start_workers(directory: &Path, limit: u64) -> io::Result<Sender<Task>> {
    let (sender, tasks) = channel::<Task>();
    // A budget of their own, which abandoned downloads may use up without failing the image.
    let shared = Arc::new((Mutex::new(tasks), directory.to_owned(), Budget::new(limit)));
    for shared in std::iter::repeat_n(shared, WORKERS) {
        std::thread::Builder::new().spawn(move || {
            let (tasks, directory, budget) = &*shared;
            let next = || lock(tasks).recv().ok();
            for (blob, result) in std::iter::from_fn(next) {
                // A spool that nobody waits for deletes itself.
                let _ = result.send(Spool::write(&blob, directory, budget));
            }
        })?;
    }
    Ok(sender)
}

fn unpack(socket: BorrowedFd<'_>, directory: &Path, limit: u64) -> io::Result<()> {
    let (workers, budget) = (start_workers(directory, limit)?, Budget::new(limit));
    let mut rootfs = Rootfs::create(directory.join(ROOT_DIR))?;
    let mut started = BTreeMap::<u64, (Arc<Blob>, Receiver<io::Result<Spool>>)>::new();
    while let Some((message, file)) = receive(socket)? {
        if let Message::Gone(inode) = message {
            started.remove(&inode).inspect(|(blob, _)| blob.set(Status::Gone));
            continue;
        }
        let file = file.ok_or_else(|| io::Error::other("a layer's file did not arrive"))?;
        let inode = file.metadata()?.ino();
        let Message::Layer(digest) = message else {
            let (blob, _) = started.entry(inode).or_insert_with(|| {
                let (blob, (sender, result)) = (Arc::new(Blob::new(file, Status::Arriving)), channel());
                // Without workers, the layer is spooled in its turn.
                let _ = workers.send((blob.clone(), sender));
                (blob, result)
            });
            if matches!(message, Message::Complete) {
                blob.set(Status::Complete);
            }
            continue;
        };
        // The download has ended. A worker that still waited for data would keep this layer from its turn.
        started.values().for_each(|(blob, _)| blob.set(Status::Complete));
        let early = started.remove(&inode).and_then(|(_, result)| result.recv().ok()?.ok());
        let spool = match early.filter(|spool| spool.digest == digest) {
            Some(spool) => budget.spend(spool.bytes).map(|()| spool)?,
            None => Spool::write(&Blob::new(file, Status::Complete), directory, &budget)?,
        };
        if spool.digest != digest {
            return Err(io::Error::other(format!(
                "a layer has the digest sha256:{}, but the image's configuration says sha256:{digest}",
                spool.digest
            )));
        }
        rootfs.apply(spool)?;
    }
    rootfs.finish()
}
