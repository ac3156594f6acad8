//! Sends and answers probes through VXLAN devices like those of a gang.
//!
//! The kernel shares the tunnels' port between all devices of a host, so an endpoint works beside running gangs and other
//! nodes. Its devices are in a namespace of their own, which ends with their sockets. A reply goes to the tunnels' port
//! too, so one round trip tests both directions.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, PipeReader, PipeWriter};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use holdfast_base::env::{Clock, Entropy};
use holdfast_base::tool::Tool;
use holdfast_proto::id::NodeId;
use holdfast_proto::port::Blockage;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{self, sockopt};
use rustix::net::{self, RecvFlags, SendFlags};

use super::{MTU_MAX, mtu_to, netlink, vxlan};
use crate::{lock, tool};

/// The destination of every frame.
const PEER_MAC: [u8; 6] = [0x02, 0x48, 0x46, 0xff, 0xff, 0xff];
const OWN_MAC: [u8; 6] = [0x02, 0x48, 0x46, 0xff, 0xff, 0xfe];
/// IEEE 802 reserves it for local experiments.
const ETHER_TYPE: u16 = 0x88b5;
const ETHERNET_HEADER_BYTES: usize = 14;
/// The size of a [`Message`] without padding.
const SMALL_BYTES: u32 = 48;
/// Holds a jumbo frame from every rank of a large gang.
const BUFFER_BYTES: usize = 8 << 20;
/// Time after which a probe counts as lost.
const RESEND_AFTER: Duration = Duration::from_millis(200);
/// How long a sender's addresses are cached, so that one test looks each name up once.
const ADDRESS_TTL_MS: u64 = 10_000;

/// Another node's endpoint.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Target {
    pub(crate) host: IpAddr,
    pub(crate) vni: u32,
    /// The largest packet to test, if the other node's MTU allows it too.
    pub(crate) mtu: u32,
}

/// A probe or its reply, which has the same size.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Message {
    is_reply: bool,
    /// Random, so that a reply cannot be forged.
    test: u64,
    /// The target's index in that test.
    target: usize,
    /// The prober and its VXLAN ID.
    from: (NodeId, u32),
    /// The largest packet that the sender can put into the tunnel.
    mtu: u32,
    bytes: u32,
}

impl Message {
    fn encode(&self) -> Vec<u8> {
        let (node, vni) = self.from;
        let words = [
            self.is_reply.into(),
            self.test,
            self.target as u64,
            node.0,
            vni.into(),
            self.mtu.into(),
        ];
        let mut frame = [&PEER_MAC[..], &OWN_MAC, &ETHER_TYPE.to_be_bytes()].concat();
        frame.extend(words.into_iter().flat_map(u64::to_be_bytes));
        frame.resize(ETHERNET_HEADER_BYTES + self.bytes as usize, 0);
        frame
    }

    fn decode(frame: &[u8]) -> Option<Self> {
        let payload = frame.get(ETHERNET_HEADER_BYTES..)?;
        let [is_reply, test, target, node, vni, mtu] = payload.as_chunks().0.first_chunk()?.map(u64::from_be_bytes);
        Some(Self {
            is_reply: is_reply != 0,
            test,
            target: target.try_into().ok()?,
            from: (NodeId(node), vni.try_into().ok()?),
            mtu: mtu.try_into().ok()?,
            bytes: payload.len().try_into().ok()?,
        })
    }
}

/// The VXLAN device of one address family.
struct Device {
    is_v4: bool,
    index: u32,
    frames: OwnedFd,
    /// Held from choosing a frame's destination until it is sent.
    netlink: Mutex<OwnedFd>,
}

impl Device {
    /// Creates it in `namespace` from the host's, where its UDP socket stays. Moves this thread into `namespace`.
    fn open(is_v4: bool, vni: u32, host: &File, namespace: &File) -> io::Result<Self> {
        let (family, name) = if is_v4 { ("-4", "probe4") } else { ("-6", "probe6") };
        let create = format!(
            "{family} link add name {name} netns /proc/self/fd/0 mtu {MTU_MAX} up {}",
            vxlan(vni)
        );
        nix::sched::setns(host, nix::sched::CloneFlags::CLONE_NEWNET)?;
        let mut ip = tool::command(&Tool::Ip.find()?, "/".as_ref());
        tool::run(ip.args(create.split(' ')).stdin(namespace.try_clone()?), || Ok(()))?;
        nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNET)?;
        let mut found = nix::ifaddrs::getifaddrs()?.filter(|found| found.interface_name == name);
        let link = found.find_map(|found| found.address?.as_link_addr().copied());
        let link = link.ok_or_else(|| io::Error::other(format!("ip did not create {name}")))?;
        let protocol = u32::from(ETHER_TYPE.to_be())
            .try_into()
            .ok()
            .map(net::Protocol::from_raw);
        let frames = net::socket_with(
            net::AddressFamily::PACKET,
            net::SocketType::RAW,
            net::SocketFlags::CLOEXEC,
            protocol,
        )?;
        socket::bind(frames.as_raw_fd(), &link)?;
        // Only the host's root may exceed its limits. With smaller buffers, more probes are sent again.
        let _ = socket::setsockopt(&frames, sockopt::RcvBufForce, &BUFFER_BYTES);
        let _ = socket::setsockopt(&frames, sockopt::SndBufForce, &BUFFER_BYTES);
        Ok(Self {
            is_v4,
            index: link.ifindex() as u32,
            frames,
            netlink: Mutex::new(netlink::open()?),
        })
    }

    /// A failure is a lost packet.
    fn send(&self, host: IpAddr, vni: u32, message: &Message) {
        let netlink = lock(&self.netlink);
        let sent = netlink::direct(&netlink, self.index, PEER_MAC, host, vni)
            .and_then(|()| Ok(net::send(&self.frames, &message.encode(), SendFlags::DONTWAIT)?));
        if let Err(error) = sent {
            tracing::debug!(%host, %error, "cannot send a tunnel probe");
        }
    }
}

struct Shared {
    devices: Vec<Device>,
    /// Where the replies of each running test go.
    tests: Mutex<BTreeMap<u64, Sender<Message>>>,
}

impl Shared {
    /// Answers probes and delivers replies until `closed` is readable.
    fn serve(&self, closed: &PipeReader, clock: &dyn Clock, locate: impl Fn(NodeId) -> Vec<SocketAddr>) {
        let mut frame = vec![0; ETHERNET_HEADER_BYTES + MTU_MAX as usize];
        let mut known: BTreeMap<NodeId, (u64, Vec<SocketAddr>)> = BTreeMap::new();
        loop {
            let sockets = self.devices.iter().map(|device| device.frames.as_fd());
            let mut waits = Vec::from_iter(
                [closed.as_fd()]
                    .into_iter()
                    .chain(sockets)
                    .map(|fd| PollFd::new(fd, PollFlags::POLLIN)),
            );
            if poll(&mut waits, PollTimeout::NONE).is_ok() && waits[0].any() != Some(false) {
                return;
            }
            for device in &self.devices {
                let received = net::recv(&device.frames, &mut frame[..], RecvFlags::DONTWAIT);
                let Some(message) = received.ok().and_then(|(length, _)| Message::decode(&frame[..length])) else {
                    continue;
                };
                if message.is_reply {
                    // The test may be over.
                    let _ = lock(&self.tests).get(&message.test).map(|test| test.send(message));
                    continue;
                }
                // The reply goes to the node's advertised address, as a gang's packets do, and so to no stranger.
                let ((node, vni), now_ms) = (message.from, clock.boot_ms());
                known.retain(|_, (until_ms, addresses)| now_ms < *until_ms && !addresses.is_empty());
                let (_, addresses) = known
                    .entry(node)
                    .or_insert_with(|| (now_ms + ADDRESS_TTL_MS, locate(node)));
                let host = addresses
                    .iter()
                    .map(SocketAddr::ip)
                    .find(|ip| ip.is_ipv4() == device.is_v4);
                if let Some((host, mtu)) = host.and_then(|host| Some((host, mtu_to(host).ok()?))) {
                    device.send(
                        host,
                        vni,
                        &Message {
                            is_reply: true,
                            mtu,
                            ..message
                        },
                    );
                }
            }
        }
    }
}

/// A node's end of the tunnels. It answers probes until it is dropped.
pub(crate) struct Endpoint {
    own: (NodeId, u32),
    shared: Arc<Shared>,
    _open: PipeWriter,
}

impl Endpoint {
    /// Receives on the VXLAN ID `vni`. `locate` returns the addresses of a node whose probes it answers. Needs root. Blocks.
    pub(crate) fn open(
        node: NodeId,
        vni: u32,
        clock: Arc<dyn Clock>,
        locate: impl Fn(NodeId) -> Vec<SocketAddr> + Send + 'static,
    ) -> io::Result<Self> {
        const OWN: &str = "/proc/thread-self/ns/net";
        let devices = tool::on_own_thread(|| {
            let host = File::open(OWN)?;
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET)?;
            let namespace = File::open(OWN)?;
            let open = |is_v4| Device::open(is_v4, vni, &host, &namespace);
            // IPv6 may be disabled.
            io::Result::Ok(Vec::from_iter([open(true)?].into_iter().chain(open(false).ok())))
        })?;
        let (closed, open) = io::pipe()?;
        let shared = Arc::new(Shared {
            devices,
            tests: Mutex::default(),
        });
        let serving = shared.clone();
        std::thread::Builder::new()
            .name("tunnel-probes".to_owned())
            .spawn(move || serving.serve(&closed, &*clock, locate))?;
        Ok(Self {
            own: (node, vni),
            shared,
            _open: open,
        })
    }

    /// Tests the paths to all targets at once, and gives up after `patience` without progress. Blocks.
    pub(crate) fn test(&self, targets: &[Target], patience: Duration, entropy: &dyn Entropy) -> Vec<Option<Blockage>> {
        let (test, (sender, replies)) = (entropy.random_u64(), mpsc::channel());
        lock(&self.shared.tests).insert(test, sender);
        let send = |target: usize, bytes: u32| {
            let Target { host, vni, mtu } = targets[target];
            let message = Message {
                is_reply: false,
                test,
                target,
                from: self.own,
                mtu,
                bytes,
            };
            let devices = self.shared.devices.iter();
            devices
                .filter(|device| device.is_v4 == host.is_ipv4())
                .for_each(|device| device.send(host, vni, &message));
        };
        // The size of the next probe for each target that has not passed. The first reply says how large the second is.
        let mut pending = BTreeMap::from_iter((0..targets.len()).map(|target| (target, SMALL_BYTES)));
        let mut waited = Duration::ZERO;
        while !pending.is_empty() && waited < patience {
            pending.iter().for_each(|(target, bytes)| send(*target, *bytes));
            while !pending.is_empty()
                && let Ok(reply) = replies.recv_timeout(RESEND_AFTER)
            {
                if pending.get(&reply.target) != Some(&reply.bytes) {
                    continue;
                }
                waited = Duration::ZERO;
                // TCP uses the smaller MTU of its two ends.
                let full = targets[reply.target].mtu.min(reply.mtu);
                if reply.bytes < full {
                    pending.insert(reply.target, full);
                    send(reply.target, full);
                } else {
                    pending.remove(&reply.target);
                }
            }
            waited += RESEND_AFTER;
        }
        lock(&self.shared.tests).remove(&test);
        let blockage = |bytes: &u32| {
            if *bytes == SMALL_BYTES {
                Blockage::Tunnel
            } else {
                Blockage::Mtu
            }
        };
        (0..targets.len())
            .map(|target| pending.get(&target).map(blockage))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use holdfast_base::env::{OsClock, OsEntropy};

    use super::*;

    #[test]
    fn a_message_keeps_its_size_and_a_short_frame_is_none() {
        let message = Message {
            is_reply: true,
            test: u64::MAX,
            target: 124,
            from: (NodeId(7), 9),
            mtu: 1_450,
            bytes: 1_450,
        };
        assert_eq!(Message::decode(&message.encode()), Some(message));
        let small = Message {
            bytes: SMALL_BYTES,
            ..message
        }
        .encode();
        assert!(Message::decode(&small).is_some());
        assert!((0..small.len()).all(|length| Message::decode(&small[..length]).is_none()));
    }

    #[test]
    fn a_gang_of_125_finds_the_one_node_that_does_not_answer() {
        tool::on_own_thread(|| {
            let (Ok(ip), Ok(())) = (
                Tool::Ip.find(),
                nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET),
            ) else {
                return holdfast_base::testing::skip("needs root and ip");
            };
            tool::run(
                tool::command(&ip, "/".as_ref()).args(["link", "set", "lo", "up"]),
                || Ok(()),
            )
            .unwrap();
            let host = IpAddr::from(Ipv4Addr::LOCALHOST);
            let open = |vni: u32| {
                Endpoint::open(NodeId(vni.into()), vni, Arc::new(OsClock), move |_| {
                    vec![(host, 1).into()]
                })
            };
            let (Ok(own), Ok(_peer)) = (open(1), open(2)) else {
                return holdfast_base::testing::skip("needs VXLAN");
            };
            let mut targets = [Target {
                host,
                vni: 2,
                mtu: mtu_to(host).unwrap(),
            }; 124];
            targets[60].vni = 3;
            let mut expected = [None; 124];
            expected[60] = Some(Blockage::Tunnel);
            assert_eq!(own.test(&targets, Duration::from_secs(2), &OsEntropy), expected);
        });
    }
}
