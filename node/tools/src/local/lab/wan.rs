//! Emulates a slow, lossy WAN link for one node of the fault injection network.
//!
//! It relays frames between two TAP devices, because many kernels lack netem.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::AsRawFd;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use holdfast_base::env::OsClock;
use nix::libc;

use super::{Lab, run};

pub(crate) const MBIT_PER_S: u64 = 500;
const ONE_WAY_DELAY_NS: u64 = 10_000_000;
const LOSES_ONE_IN: u64 = 1_000;
/// The bottleneck's buffer; frames beyond it are dropped.
const QUEUE_NS: u64 = 50_000_000;

/// The emulated link. Dropping it removes its devices, which stops its threads.
pub(crate) struct Wan([String; 3]);

impl Wan {
    pub(crate) fn insert(lab: &Lab, node: usize) -> io::Result<Self> {
        let tag = &lab.tag;
        let wan = Self(["w", "x", "y"].map(|suffix| format!("{tag}{suffix}")));
        let [bridge, near, far] = &wan.0;
        let (near_tap, far_tap) = (Arc::new(tap(near)?), Arc::new(tap(far)?));
        let commands = format!(
            "link add {bridge} up type bridge\nlink set {tag}v{node} master {bridge}\n\
             link set {near} master {bridge} txqueuelen 4000 up\nlink set {far} master {tag}b txqueuelen 4000 up\n"
        );
        run("ip", &["-batch", "-"], Some(&commands)).map_err(io::Error::other)?;
        relay(near_tap.clone(), far_tap.clone());
        relay(far_tap, near_tap);
        Ok(wan)
    }
}

impl Drop for Wan {
    fn drop(&mut self) {
        for device in &self.0 {
            // It may never have been created.
            let _ = run("ip", &["link", "del", device], None);
        }
    }
}

fn tap(name: &str) -> io::Result<File> {
    let file = File::options().read(true).write(true).open("/dev/net/tun")?;
    let mut request = [0_u8; size_of::<libc::ifreq>()];
    request[..name.len()].copy_from_slice(name.as_bytes());
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&((libc::IFF_TAP | libc::IFF_NO_PI) as u16).to_ne_bytes());
    // SAFETY: the buffer has the size and layout of an ifreq with a name and flags.
    nix::errno::Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) })?;
    Ok(file)
}

/// Forwards frames in one direction, applying packet loss, the bandwidth limit and the propagation delay.
fn relay(from: Arc<File>, to: Arc<File>) {
    let now_ns = || OsClock.boot_us() * 1_000;
    let (sender, receiver) = mpsc::channel::<(u64, Vec<u8>)>();
    thread::spawn(move || {
        let (mut frame, mut busy_until_ns, mut sample) = ([0; 2_048], 0, [0; 8]);
        let mut random = blake3::Hasher::new().finalize_xof();
        while let Ok(bytes) = (&*from).read(&mut frame) {
            random.fill(&mut sample);
            if !u64::from_le_bytes(sample).is_multiple_of(LOSES_ONE_IN) && busy_until_ns < now_ns() + QUEUE_NS {
                busy_until_ns = busy_until_ns.max(now_ns()) + bytes as u64 * 8_000 / MBIT_PER_S;
                sender
                    .send((busy_until_ns + ONE_WAY_DELAY_NS, frame[..bytes].to_vec()))
                    .ok()?;
            }
        }
        Some(())
    });
    thread::spawn(move || {
        receiver.into_iter().try_for_each(|(due_ns, frame)| {
            if let Some(early_ns) = due_ns.checked_sub(now_ns()) {
                // Waking for each frame would take more CPU than the transfer.
                thread::sleep(Duration::from_nanos(early_ns + 500_000));
            }
            (&*to).write_all(&frame)
        })
    });
}
