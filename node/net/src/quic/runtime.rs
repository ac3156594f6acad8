//! Runs quinn's tasks, timers and sockets on a chosen tokio runtime, without spurious wakeups.
//!
//! A connection's driver task does its encryption. The peer is known only after the handshake, so that task can migrate
//! to another runtime. This keeps encryption for clients and learners off the consensus thread.

use std::cell::RefCell;
use std::future::Future;
use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Instant;

use holdfast_proto::id::NodeId;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller};
use tokio::runtime::Handle;
use tokio::time::{Sleep, sleep_until};

use crate::learners::Learners;

/// The most that the kernel coalesces into one read with generic receive offload (GRO).
const GRO_BYTES_MAX: usize = 65_535;

/// A timer whose reset cancels the old deadline. When postponed, tokio's timer still wakes the thread at the old
/// deadline. That would happen on every call, because the request arms the retransmission timer and the response
/// postpones it.
#[derive(Debug)]
struct Timer {
    handle: Handle,
    sleep: Pin<Box<Sleep>>,
}

impl AsyncTimer for Timer {
    fn reset(mut self: Pin<&mut Self>, at: Instant) {
        let Self { handle, sleep } = &mut *self;
        // The timer moves with its connection.
        let _guard = Handle::try_current().is_err().then(|| handle.enter());
        sleep.set(sleep_until(at.into()));
    }

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        Future::poll(self.sleep.as_mut(), context)
    }
}

/// Caps quinn's receive buffer at what one read can fill. quinn allocates for 64 full-size segments, six times what the
/// kernel coalesces.
#[derive(Debug)]
struct CappedSocket {
    inner: Arc<dyn AsyncUdpSocket>,
    segments_max: usize,
}

impl AsyncUdpSocket for CappedSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.inner.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.inner.try_send(transmit)
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.inner.poll_recv(context, buffers, meta)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments().min(self.segments_max)
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}

/// Selects the runtime for a connection's tasks. They migrate between polls.
#[derive(Debug, Clone, Default)]
pub(super) struct Affinity(Arc<Mutex<RuntimeChoice>>);

#[derive(Debug, Default)]
enum RuntimeChoice {
    /// The lane's runtime.
    #[default]
    Lane,
    Fixed(Handle),
    /// The learners' runtime while the node is a learner, otherwise the lane's.
    Peer(NodeId, Arc<Learners>),
}

thread_local! {
    /// The affinity of the connection being started on this thread. quinn spawns the driver task before it returns.
    static STARTING: RefCell<Option<Affinity>> = const { RefCell::new(None) };
}

impl Affinity {
    /// Runs `start`, which accepts or dials a connection, and applies this affinity to the driver task.
    pub(super) fn start<T>(&self, start: impl FnOnce() -> T) -> T {
        STARTING.set(Some(self.clone()));
        let started = start();
        STARTING.take();
        started
    }

    /// Moves the tasks to a runtime.
    pub(super) fn move_to(&self, runtime: &Handle) {
        *self.choice() = RuntimeChoice::Fixed(runtime.clone());
    }

    /// Moves the tasks whenever the peer gains or loses its vote.
    pub(super) fn follow(&self, peer: NodeId, learners: &Arc<Learners>) {
        *self.choice() = RuntimeChoice::Peer(peer, learners.clone());
    }

    /// Spawns a task with this affinity. Unless that overrides it, the task runs on `lane_runtime`.
    pub(super) fn spawn(&self, lane_runtime: &Handle, task: Task) {
        let runtime = self.runtime_override();
        runtime.as_ref().unwrap_or(lane_runtime).spawn(MigratingTask {
            task: Some(task),
            affinity: self.clone(),
            lane_runtime: lane_runtime.clone(),
            is_overridden: runtime.is_some(),
        });
    }

    fn runtime_override(&self) -> Option<Handle> {
        match &*self.choice() {
            RuntimeChoice::Lane => None,
            RuntimeChoice::Fixed(runtime) => Some(runtime.clone()),
            RuntimeChoice::Peer(peer, learners) => learners.runtime_of(*peer).cloned(),
        }
    }

    fn choice(&self) -> MutexGuard<'_, RuntimeChoice> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A task that respawns itself on another runtime when its affinity changes.
struct MigratingTask {
    task: Option<Task>,
    affinity: Affinity,
    lane_runtime: Handle,
    is_overridden: bool,
}

type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

impl Future for MigratingTask {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.affinity.runtime_override().is_some() != self.is_overridden
            && let Some(task) = self.task.take()
        {
            self.affinity.spawn(&self.lane_runtime, task);
        }
        match &mut self.task {
            Some(task) => task.as_mut().poll(context),
            None => Poll::Ready(()),
        }
    }
}

/// Runs an endpoint's tasks on its lane's runtime instead of the caller's.
#[derive(Debug)]
pub(super) struct LaneRuntime {
    pub(super) handle: Handle,
    /// The maximum size of a received packet.
    pub(super) packet_bytes_max: usize,
}

impl Runtime for LaneRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        let _guard = self.handle.enter();
        Box::pin(Timer {
            handle: self.handle.clone(),
            sleep: Box::pin(sleep_until(at.into())),
        })
    }

    fn spawn(&self, task: Task) {
        match STARTING.take() {
            None => drop(self.handle.spawn(task)),
            Some(affinity) => affinity.spawn(&self.handle, task),
        }
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let _guard = self.handle.enter();
        Ok(Arc::new(CappedSocket {
            inner: TokioRuntime.wrap_udp_socket(socket)?,
            segments_max: GRO_BYTES_MAX.div_ceil(self.packet_bytes_max),
        }))
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::net::Ipv4Addr;

    use tokio::runtime::{Builder, Runtime as Threads};
    use tokio::sync::mpsc;

    use super::*;

    fn threads(name: &str) -> Threads {
        Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name(name)
            .enable_all()
            .build()
            .unwrap()
    }

    #[test]
    fn a_connection_task_migrates_with_its_affinity() {
        let (here, there) = (threads("here"), threads("there"));
        let quinn = LaneRuntime {
            handle: here.handle().clone(),
            packet_bytes_max: 1_500,
        };
        let (report, mut reports) = mpsc::unbounded_channel();
        let (wake, mut wakeups) = mpsc::unbounded_channel::<()>();
        let task = async move {
            while wakeups.recv().await.is_some() {
                let name = std::thread::current().name().unwrap_or_default().to_owned();
                report.send(name).unwrap();
            }
        };
        let affinity = Affinity::default();
        affinity.start(|| quinn.spawn(Box::pin(task)));
        wake.send(()).unwrap();
        assert_eq!(reports.blocking_recv().unwrap(), "here");
        // A task migrates between polls. The only worker runs this after the previous poll has returned.
        here.block_on(here.spawn(async {})).unwrap();
        affinity.move_to(there.handle());
        wake.send(()).unwrap();
        assert_eq!(reports.blocking_recv().unwrap(), "there");
        // The connection migrates on both promotion and demotion of the peer.
        let learners = Arc::new(Learners::default());
        learners.run_on(there.handle());
        for (learner, thread) in [(2, "here"), (1, "there"), (2, "here")] {
            for runtime in [&here, &there] {
                runtime.block_on(runtime.spawn(async {})).unwrap();
            }
            learners.set([NodeId(learner)].into());
            affinity.follow(NodeId(1), &learners);
            wake.send(()).unwrap();
            assert_eq!(reports.blocking_recv().unwrap(), thread);
        }
        assert!(STARTING.take().is_none());
    }

    /// Some drivers advertise segmentation offload (GSO) but reject batches, which must not stop all sending.
    #[tokio::test]
    async fn a_rejected_batch_disables_segmentation_offload() {
        let other = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let quinn = LaneRuntime {
            handle: Handle::current(),
            packet_bytes_max: 1_500,
        };
        let socket = quinn
            .wrap_udp_socket(UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap())
            .unwrap();
        let mut poller = socket.clone().create_io_poller();
        std::future::poll_fn(|context| poller.as_mut().poll_writable(context))
            .await
            .unwrap();
        let mut packets = Transmit {
            destination: other.local_addr().unwrap(),
            ecn: None,
            contents: &[0; 1_000],
            segment_size: Some(1),
            src_ip: None,
        };
        // No kernel accepts 1,000 segments at once. They are dropped like any lost packet.
        socket.try_send(&packets).unwrap();
        assert_eq!(socket.max_transmit_segments(), 1);
        packets.contents = b"alone";
        packets.segment_size = None;
        socket.try_send(&packets).unwrap();
        let mut received = [0; 100];
        let (length, _) = other.recv_from(&mut received).unwrap();
        assert_eq!(&received[..length], b"alone");
    }
}
