//! Real verbs through `sideway`, which loads libibverbs at run time.

use std::io;
use std::net::Ipv6Addr;
use std::sync::Arc;
use std::time::Duration;

use holdfast_base::env::{Clock, OsClock};
use holdfast_proto::host::RdmaPort;
use sideway::ibverbs::AccessFlags;
use sideway::ibverbs::address::{AddressHandleAttribute, Gid, GidEntry, GidType};
use sideway::ibverbs::completion::{GenericCompletionQueue, PollCompletionQueueError, WorkCompletionStatus};
use sideway::ibverbs::device::{DeviceInfo, DeviceList};
use sideway::ibverbs::device_context::Mtu;
use sideway::ibverbs::memory_region::MemoryRegion;
use sideway::ibverbs::queue_pair::{
    BasicQueuePair, PostSendGuard, QueuePair as _, QueuePairAttribute, QueuePairState, SetScatterGatherEntry,
    WorkRequestFlags,
};

use super::{Address, QueuePair, READ_BYTES, Verbs};

/// A removed device reports no completion at all.
const WRITE_TIMEOUT_MS: u64 = 10_000;
const POLL_EVERY: Duration = Duration::from_micros(100);
/// Retransmit after 4.096 µs × 2^17, about half a second, up to seven times.
const ACK_TIMEOUT: u8 = 17;
const RETRIES: u8 = 7;

pub(super) struct Ibverbs;

/// Fields drop in order, so the adapter has let go of the buffer before it is freed.
struct Link {
    pair: BasicQueuePair,
    completions: GenericCompletionQueue,
    region: Arc<MemoryRegion>,
    buffer: Vec<u8>,
    port: u8,
    gid_index: u8,
    own: Address,
    peer: Address,
}

/// Sort key for GIDs, best first. RoCE v2 over IPv4 is routable and the usual setup. An InfiniBand port has only one
/// GID.
fn preference(entry: &GidEntry) -> impl Ord + use<> {
    let ipv4 = Ipv6Addr::from(entry.gid()).to_ipv4_mapped().is_some();
    (
        entry.gid_type() != GidType::RoceV2,
        !ipv4,
        entry.gid().is_unicast_link_local(),
        entry.gid_index(),
    )
}

fn open(port: &RdmaPort) -> Result<Link, Box<dyn std::error::Error + Send + Sync>> {
    let devices = DeviceList::new()?;
    let device = devices.iter().find(|device| device.name() == port.device);
    let context = device
        .ok_or_else(|| format!("libibverbs does not list {}", port.device))?
        .open()?;
    let attributes = context.query_port(port.port)?;
    let gids = context
        .query_gid_table()?
        .into_iter()
        .filter(|entry| entry.port_num() == u32::from(port.port));
    let gid = gids.min_by_key(preference).ok_or("the port has no GID")?;
    let domain = context.alloc_pd()?;
    let mut buffer = vec![0; READ_BYTES as usize];
    let access = AccessFlags::LocalWrite | AccessFlags::RemoteWrite;
    // SAFETY: the buffer is never resized, and outlives the region both here and in `Link`.
    let region = unsafe { domain.reg_mr(buffer.as_mut_ptr() as usize, buffer.len(), access) }?;
    let completions = GenericCompletionQueue::from(context.create_cq_builder().setup_cqe(4).build()?);
    let mut pair = domain
        .create_qp_builder()
        .setup_send_cq(completions.clone())
        .setup_recv_cq(completions.clone())
        .build()?;
    pair.modify(
        QueuePairAttribute::new()
            .setup_state(QueuePairState::Init)
            .setup_pkey_index(0)
            .setup_port(port.port)
            .setup_access_flags(access),
    )?;
    let own = Address {
        gid: gid.gid().raw,
        lid: attributes.lid(),
        mtu: attributes.active_mtu() as u32,
        queue_pair: pair.qp_number(),
        buffer: region.get_ptr() as u64,
        key: region.rkey(),
    };
    let gid_index = gid.gid_index().try_into()?;
    Ok(Link {
        pair,
        completions,
        region,
        buffer,
        port: port.port,
        gid_index,
        own,
        peer: Address::default(),
    })
}

impl Verbs for Ibverbs {
    fn open(&self, port: &RdmaPort) -> io::Result<Box<dyn QueuePair>> {
        Ok(Box::new(open(port).map_err(io::Error::other)?))
    }
}

impl QueuePair for Link {
    fn address(&self) -> Address {
        self.own
    }

    fn connect(&mut self, peer: Address) -> io::Result<()> {
        self.peer = peer;
        let mut route = AddressHandleAttribute::new();
        route
            .setup_port(self.port)
            .setup_dest_lid(peer.lid)
            .setup_grh_src_gid_index(self.gid_index)
            .setup_grh_dest_gid(&Gid { raw: peer.gid })
            .setup_grh_hop_limit(64);
        let (mut receive, mut send) = (QueuePairAttribute::new(), QueuePairAttribute::new());
        receive
            .setup_state(QueuePairState::ReadyToReceive)
            .setup_path_mtu(Mtu::from(peer.mtu.clamp(Mtu::Mtu256 as u32, self.own.mtu)))
            .setup_dest_qp_num(peer.queue_pair)
            .setup_rq_psn(0)
            .setup_max_dest_read_atomic(0)
            .setup_min_rnr_timer(0)
            .setup_address_vector(&route);
        send.setup_state(QueuePairState::ReadyToSend)
            .setup_sq_psn(0)
            .setup_timeout(ACK_TIMEOUT)
            .setup_retry_cnt(RETRIES)
            .setup_rnr_retry(0)
            .setup_max_read_atomic(0);
        self.pair
            .modify(&receive)
            .and_then(|()| self.pair.modify(&send))
            .map_err(io::Error::other)
    }

    fn write(&mut self, data: &[u8]) -> io::Result<()> {
        self.buffer[..data.len()].copy_from_slice(data);
        let mut post = self.pair.start_post_send();
        let request = post
            .construct_wr(0, WorkRequestFlags::Signaled)
            .setup_write(self.peer.key, self.peer.buffer);
        // SAFETY: the range lies in the registered buffer, which is not touched again before the completion or the drop.
        unsafe { request.setup_sge(self.region.lkey(), self.own.buffer, data.len() as u32) };
        post.post().map_err(io::Error::other)?;
        let deadline_ms = OsClock.boot_ms() + WRITE_TIMEOUT_MS;
        while OsClock.boot_ms() < deadline_ms {
            match self
                .completions
                .start_poll()
                .map(|mut poller| poller.next().map(|completion| completion.status()))
            {
                Ok(Some(status)) if status == WorkCompletionStatus::Success as u32 => return Ok(()),
                Ok(Some(status)) => {
                    return Err(io::Error::other(format!(
                        "RDMA write failed with ibv_wc_status {status}"
                    )));
                }
                Ok(None) | Err(PollCompletionQueueError::CompletionQueueEmpty) => std::thread::sleep(POLL_EVERY),
                Err(error) => return Err(io::Error::other(error)),
            }
        }
        Err(io::Error::other("RDMA write timed out"))
    }

    fn received(&self, bytes: usize) -> Vec<u8> {
        self.buffer[..bytes].to_vec()
    }
}
