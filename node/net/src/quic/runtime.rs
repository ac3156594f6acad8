//! quinn on one chosen runtime of ours.
//!
//! Owns what quinn asks a runtime for: tasks, time and sockets. Made when a lane is bound. The one rule: what quinn no longer waits for
//! does not wake a sleeping node.
//!
//! A connection is encrypted by the task that drives it. Whose connection it is shows in its handshake only, so that task can go on on another
//! runtime afterwards: what clients and learners read is not encrypted on the thread of consensus.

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

/// The most that the kernel hands over as one datagram, however many it has joined.
const JOINED_BYTES_MAX: usize = 65_535;

/// A timer that is taken out when it is set anew. tokio's own stays where it was when it is set to later, and wakes the thread for
/// nothing: each question sets one to when it would be sent again, and the answer sets it back.
#[derive(Debug)]
struct Alarm {
    handle: Handle,
    sleep: Pin<Box<Sleep>>,
}

impl AsyncTimer for Alarm {
    fn reset(mut self: Pin<&mut Self>, at: Instant) {
        let Self { handle, sleep } = &mut *self;
        // The timer moves with its connection.
        let _inside = Handle::try_current().is_err().then(|| handle.enter());
        sleep.set(sleep_until(at.into()));
    }

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        Future::poll(self.sleep.as_mut(), context)
    }
}

/// A socket as quinn's, that asks for no more memory than one read can fill: quinn makes room for 64 joined datagrams of the largest size,
/// which is six times what the kernel joins.
#[derive(Debug)]
struct Snug {
    inner: Arc<dyn AsyncUdpSocket>,
    segments_max: usize,
}

impl AsyncUdpSocket for Snug {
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

/// Where the tasks of a connection run. A task moves between two polls.
#[derive(Debug, Clone, Default)]
pub(super) struct Destination(Arc<Mutex<Route>>);

#[derive(Debug, Default)]
enum Route {
    /// The lane's runtime.
    #[default]
    Home,
    Fixed(Handle),
    /// The learners' runtime for as long as the node is one.
    Peer(NodeId, Arc<Learners>),
}

thread_local! {
    /// That of the connection that is being started in this thread: quinn spawns its task before it returns.
    static STARTING: RefCell<Option<Destination>> = const { RefCell::new(None) };
}

impl Destination {
    /// Accepts or dials a connection whose task goes here.
    pub(super) fn start<T>(&self, start: impl FnOnce() -> T) -> T {
        STARTING.set(Some(self.clone()));
        let started = start();
        STARTING.take();
        started
    }

    /// Moves the tasks to a runtime.
    pub(super) fn say(&self, runtime: &Handle) {
        *self.route() = Route::Fixed(runtime.clone());
    }

    /// Moves the tasks whenever the peer gains or loses its vote.
    pub(super) fn follow(&self, peer: NodeId, learners: &Arc<Learners>) {
        *self.route() = Route::Peer(peer, learners.clone());
    }

    /// Runs a task here; `home` is the lane's runtime.
    pub(super) fn spawn(&self, home: &Handle, task: Task) {
        let away = self.away();
        away.as_ref().unwrap_or(home).spawn(Travelling {
            task: Some(task),
            destination: self.clone(),
            home: home.clone(),
            is_away: away.is_some(),
        });
    }

    fn away(&self) -> Option<Handle> {
        match &*self.route() {
            Route::Home => None,
            Route::Fixed(runtime) => Some(runtime.clone()),
            Route::Peer(peer, learners) => learners.runtime_of(*peer).cloned(),
        }
    }

    fn route(&self) -> MutexGuard<'_, Route> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A task that follows its destination.
struct Travelling {
    task: Option<Task>,
    destination: Destination,
    home: Handle,
    is_away: bool,
}

type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

impl Future for Travelling {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.destination.away().is_some() != self.is_away
            && let Some(task) = self.task.take()
        {
            self.destination.spawn(&self.home, task);
        }
        match &mut self.task {
            Some(task) => task.as_mut().poll(context),
            None => Poll::Ready(()),
        }
    }
}

/// Runs an endpoint's tasks on one chosen runtime, whoever calls: renewals have a thread of their own.
#[derive(Debug)]
pub(super) struct OnRuntime {
    pub(super) handle: Handle,
    /// The largest packet that is received.
    pub(super) packet_bytes_max: usize,
}

impl Runtime for OnRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        let _inside = self.handle.enter();
        Box::pin(Alarm {
            handle: self.handle.clone(),
            sleep: Box::pin(sleep_until(at.into())),
        })
    }

    fn spawn(&self, task: Task) {
        match STARTING.take() {
            None => drop(self.handle.spawn(task)),
            Some(destination) => destination.spawn(&self.handle, task),
        }
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let _inside = self.handle.enter();
        Ok(Arc::new(Snug {
            inner: TokioRuntime.wrap_udp_socket(socket)?,
            segments_max: JOINED_BYTES_MAX.div_ceil(self.packet_bytes_max),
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
    fn a_connections_task_goes_on_where_it_is_sent_and_any_other_stays() {
        let (here, there) = (threads("here"), threads("there"));
        let quinn = OnRuntime {
            handle: here.handle().clone(),
            packet_bytes_max: 1_500,
        };
        let (tell, mut told) = mpsc::unbounded_channel();
        let (turn, mut turns) = mpsc::unbounded_channel::<()>();
        let task = async move {
            while turns.recv().await.is_some() {
                let name = std::thread::current().name().unwrap_or_default().to_owned();
                tell.send(name).unwrap();
            }
        };
        let destination = Destination::default();
        destination.start(|| quinn.spawn(Box::pin(task)));
        turn.send(()).unwrap();
        assert_eq!(told.blocking_recv().unwrap(), "here");
        // A task moves between polls. The only worker runs this once the poll that answered has returned.
        here.block_on(here.spawn(async {})).unwrap();
        destination.say(there.handle());
        turn.send(()).unwrap();
        assert_eq!(told.blocking_recv().unwrap(), "there");
        // A peer's connection follows its vote, in both directions.
        let learners = Arc::new(Learners::default());
        learners.run_on(there.handle());
        for (learner, thread) in [(2, "here"), (1, "there"), (2, "here")] {
            for runtime in [&here, &there] {
                runtime.block_on(runtime.spawn(async {})).unwrap();
            }
            learners.set([NodeId(learner)].into());
            destination.follow(NodeId(1), &learners);
            turn.send(()).unwrap();
            assert_eq!(told.blocking_recv().unwrap(), thread);
        }
        assert!(STARTING.take().is_none());
    }

    /// Seen in other systems: a driver that said that it sends batches refused them, and nothing was sent any more.
    #[tokio::test]
    async fn once_the_system_refuses_a_batch_packets_are_sent_one_by_one() {
        let other = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let quinn = OnRuntime {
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
        // No system takes a thousand packets at once. What was in them is lost, as it may be on any way.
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
