//! Sets where a VXLAN device sends a frame, as `bridge fdb replace` does, without a process for each packet.

use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;

use nix::libc;
use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};

/// The size of a `nlmsghdr`.
const HEADER_BYTES: usize = 16;

/// Opens a routing socket in this thread's network namespace.
pub(super) fn open() -> io::Result<OwnedFd> {
    Ok(net::socket_with(
        AddressFamily::NETLINK,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        None,
    )?)
}

/// Makes the device with index `device` send frames for `mac` to a VXLAN ID on `host`.
pub(super) fn direct(socket: &OwnedFd, device: u32, mac: [u8; 6], host: IpAddr, vni: u32) -> io::Result<()> {
    let host = match host {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    // A `ndmsg`, and its attributes.
    let mut body = vec![libc::AF_BRIDGE as u8, 0, 0, 0];
    body.extend(device.to_ne_bytes());
    body.extend(libc::NUD_PERMANENT.to_ne_bytes());
    body.extend([libc::NTF_SELF, 0]);
    for (kind, value) in [
        (libc::NDA_LLADDR, &mac[..]),
        (libc::NDA_DST, &host),
        (libc::NDA_VNI, &vni.to_ne_bytes()),
    ] {
        body.extend((4 + value.len() as u16).to_ne_bytes());
        body.extend(kind.to_ne_bytes());
        body.extend(value);
        body.resize(body.len().next_multiple_of(4), 0);
    }
    let flags = libc::NLM_F_REQUEST | libc::NLM_F_ACK | libc::NLM_F_CREATE | libc::NLM_F_REPLACE;
    let mut message = ((HEADER_BYTES + body.len()) as u32).to_ne_bytes().to_vec();
    message.extend(libc::RTM_NEWNEIGH.to_ne_bytes());
    message.extend((flags as u16).to_ne_bytes());
    message.resize(HEADER_BYTES, 0);
    message.extend(body);
    net::send(socket, &message, SendFlags::empty())?;
    // The kernel has responded by now, with a header and a negative error number.
    let mut response = [0; HEADER_BYTES + 4];
    net::recv(socket, &mut response, RecvFlags::DONTWAIT)?;
    let [.., a, b, c, d] = response;
    match i32::from_ne_bytes([a, b, c, d]) {
        0 => Ok(()),
        error => Err(io::Error::from_raw_os_error(-error)),
    }
}
