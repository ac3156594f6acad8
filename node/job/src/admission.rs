//! The only way to a blocking thread in this crate. Work for a tenant first waits for a thread of its share.
//!
//! Each kind of work has its own pool, so that a tenant's stalled copies delay neither its saves nor its starts. Together
//! they are smaller than the runtime's pool, and the daemon's own work has the rest.

use std::io::{self, Read};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use holdfast_base::share::{Party, Pool};
use holdfast_client::wire::job::{Control, Frame};
use holdfast_proto::id::LeaseId;
use tokio::sync::mpsc::Receiver;

use crate::context::JobContext;
use crate::handling::Handling;

/// How long a thread waits for a client's next message.
const IDLE_MAX: Duration = Duration::from_secs(120);

static REQUESTS: LazyLock<Pool> = LazyLock::new(|| Pool::new("threads for requests", 128, 32));
static TRANSFERS: LazyLock<Pool> = LazyLock::new(|| Pool::new("threads for copies", 192, 48));
/// More than one node's API admits, so that a download seldom waits.
static DOWNLOADS: LazyLock<Pool> = LazyLock::new(|| Pool::new("threads for downloads", 192, 48));
/// Concurrent imports to one volume merge again after each other's commits, so a tenant has few.
static IMPORTS: LazyLock<Pool> = LazyLock::new(|| Pool::new("threads for imports", 32, 4));
/// Each walks a tree on a file server that all tenants use.
static UPKEEP: LazyLock<Pool> = LazyLock::new(|| Pool::new("threads for shared volumes", 8, 1));
static PREPARATIONS: LazyLock<Pool> = LazyLock::new(|| Pool::new("threads for starts", 192, 64));
static SAVES: LazyLock<Pool> = LazyLock::new(|| Pool::new("threads for outputs", 128, 48));

/// What a blocking thread is for, and whose share it takes.
pub(crate) enum Work {
    /// The daemon's own work, or a step of other work that has its thread already.
    Own,
    /// A request that takes seconds at most.
    Request(Party),
    /// A copy that proceeds at its client's pace.
    Transfer(Party),
    /// The same from the node, whose client has no way to learn that it is waiting.
    Download(Party),
    /// A copy that builds a snapshot.
    Import(Party),
    /// The measurement or removal of a shared volume.
    Upkeep(Party),
    /// The preparation of a lease's run.
    Preparation(LeaseId),
    /// The upload of a lease's outputs.
    Save(LeaseId),
}

impl JobContext {
    /// The owner of a lease, of its files or of a volume.
    pub(crate) fn party_of(&self, id: LeaseId) -> Party {
        let state = (self.state)();
        let of_lease = state.leases.get(&id).map(|lease| &lease.requested.tenant);
        let tenant = of_lease
            .or_else(|| Some(&state.checkpoints_of(id)?.tenant))
            .or_else(|| Some(&state.volume_by_id(id)?.name.tenant));
        tenant.map_or(Party::Anonymous, |tenant| Party::of(tenant, state.owner_of(id.index)))
    }

    /// Runs `task` on a blocking thread. The thread stays counted until the task ends, even if this future is dropped.
    pub(crate) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: Work,
        task: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        let (share, lease) = match work {
            Work::Own => (None, None),
            Work::Request(party) => (Some(REQUESTS.wait(&party, 1).await), None),
            Work::Transfer(party) => (Some(TRANSFERS.wait(&party, 1).await), None),
            Work::Download(party) => (Some(DOWNLOADS.wait(&party, 1).await), None),
            Work::Import(party) => (Some(IMPORTS.wait(&party, 1).await), None),
            Work::Upkeep(party) => (Some(UPKEEP.wait(&party, 1).await), None),
            Work::Preparation(lease) => (Some(PREPARATIONS.wait(&self.party_of(lease), 1).await), Some(lease)),
            Work::Save(lease) => (Some(SAVES.wait(&self.party_of(lease), 1).await), Some(lease)),
        };
        let context = self.clone();
        let counted = move || {
            let _held = (share, lease.map(|lease| Handling::begin(&context, lease)));
            task(&context)
        };
        match self.runtime.spawn_blocking(counted).await {
            Ok(done) => done,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime is shutting down and will drop this task.
            Err(_) => std::future::pending().await,
        }
    }

    /// As [`Self::blocking`], in the background.
    pub(crate) fn spawn<T: Send + 'static>(
        self: &Arc<Self>,
        work: Work,
        task: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> tokio::task::JoinHandle<T> {
        let context = self.clone();
        self.runtime.spawn(async move { context.blocking(work, task).await })
    }
}

/// A client's frames, for a blocking thread. Reading yields their data, up to the frame `end`.
pub(crate) struct Input<'a> {
    context: &'a JobContext,
    frames: Receiver<Frame>,
    end: Frame,
    rest: Bytes,
    has_ended: bool,
}

impl<'a> Input<'a> {
    /// Data that an empty frame ends.
    pub(crate) fn new(context: &'a JobContext, frames: Receiver<Frame>) -> Self {
        Self {
            context,
            frames,
            end: Frame::Stdin(Bytes::new()),
            rest: Bytes::new(),
            has_ended: false,
        }
    }

    /// Data that ends only once the client has confirmed that it is complete.
    pub(crate) fn confirmed(context: &'a JobContext, frames: Receiver<Frame>) -> Self {
        let end = Frame::Control(Control::Exit(0));
        Self {
            end,
            ..Self::new(context, frames)
        }
    }

    /// Blocks until the next frame.
    pub(crate) fn next(&mut self) -> io::Result<Frame> {
        let next = async { tokio::time::timeout(IDLE_MAX, self.frames.recv()).await };
        match self.context.runtime.block_on(next) {
            Ok(frame) => frame.ok_or_else(cut_short),
            Err(_) => Err(io::Error::other(format!(
                "the client sent nothing for {} s",
                IDLE_MAX.as_secs()
            ))),
        }
    }
}

pub(crate) fn cut_short() -> io::Error {
    io::Error::other("the upload was cut short")
}

impl Read for Input<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() && !self.has_ended {
            match self.next()? {
                frame if frame == self.end => self.has_ended = true,
                Frame::Stdin(data) => self.rest = data,
                _ => return Err(cut_short()),
            }
        }
        (&self.rest.split_to(buffer.len().min(self.rest.len()))[..]).read(buffer)
    }
}
