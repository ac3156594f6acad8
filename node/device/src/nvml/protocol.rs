//! Messages from the probe process, one JSON value per line. Both ends are always the same build.
//!
//! The daemon requests a round of samples by writing its boot clock as a line, and closes the pipe to stop the probe.

use holdfast_proto::id::DeviceId;
use serde::{Deserialize, Serialize};

use crate::{DeviceFault, Sample};

/// Time between the daemon's regular requests for samples.
pub(crate) const REQUEST_PERIOD_MS: u64 = 1000;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Message {
    Opened {
        driver: Driver,
        count: u32,
    },
    /// Sent before a GPU's first status, and again when NVLinks come up.
    Found(Box<Gpu>),
    Status {
        index: u32,
        requested_ms: u64,
        status: Result<Status, DeviceFault>,
    },
    Xid {
        index: u32,
        xid: u32,
        /// The driver's recovery action, for the Xids whose severity depends on it.
        recovery: Option<u32>,
    },
    /// The library, the GPUs or the MIG layout changed. NVML caches these, so a new probe must start.
    Changed,
    /// The driver is unusable for this reason.
    Failed(String),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Driver {
    /// For example `580.105.08`.
    pub version: Option<String>,
    /// The newest CUDA version that the driver supports, for example `13.0`.
    pub cuda: Option<String>,
}

/// A physical GPU.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gpu {
    pub(crate) id: DeviceId,
    /// As in `nvidia-smi`.
    pub index: u32,
    /// The N of `/dev/nvidiaN`.
    pub(crate) minor: Option<u32>,
    pub name: String,
    /// Fixed width, as in `00000000:53:00.0`, so that text order is bus order.
    pub(crate) pci: Option<String>,
    pub(crate) numa: Option<u16>,
    pub(crate) compute_capability: u16,
    pub(crate) slowdown_c: Option<i32>,
    pub(crate) shutdown_c: Option<i32>,
    pub(crate) nvswitch: bool,
    /// PCI addresses at the other end of its NVLinks.
    pub(crate) peers: Vec<String>,
    pub(crate) mig: bool,
    pub(crate) units: Vec<Unit>,
    /// The current and the maximum number of PCIe lanes, at discovery.
    pub pcie_width: Option<(u32, u32)>,
    /// Persistence mode, at discovery.
    pub persistence: Option<bool>,
    /// Why Xid events are unavailable, if they are.
    pub events_error: Option<String>,
}

/// A GPU's registration with the NVSwitch fabric.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fabric {
    /// It has no NVSwitch, or is older than Hopper.
    #[default]
    Unsupported,
    /// CUDA fails to start, with error 802.
    Unregistered,
    Failed(String),
    Ready,
    /// It is ready, and in this domain, which may span nodes.
    MultiNode(String),
}

impl Fabric {
    pub fn problem(&self) -> Option<String> {
        match self {
            Self::Unsupported | Self::Ready | Self::MultiNode(_) => None,
            Self::Unregistered => Some("waiting for the fabric manager".to_owned()),
            Self::Failed(cause) => Some(format!("NVLink fabric failure ({cause})")),
        }
    }
}

/// How many NVLinks a GPU has in each state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Links {
    pub active: u32,
    /// Failed, or never connected.
    pub down: u32,
}

/// A leasable device: a whole GPU, or one MIG instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unit {
    pub(crate) id: DeviceId,
    /// As the driver spells it: `GPU-…` or `MIG-…`.
    pub(crate) uuid: String,
    pub name: String,
    pub(crate) memory_mib: u32,
    /// GPU instance and compute instance IDs.
    pub(crate) mig_instance: Option<(u32, u32)>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Status {
    pub(crate) power_limit_mw: Option<u32>,
    /// An `nvmlDeviceGpuRecoveryAction_t`.
    pub(crate) recovery: Option<u32>,
    /// `None` if the query failed.
    pub(crate) fabric: Option<Fabric>,
    pub(crate) links: Links,
    pub(crate) uvm: Option<Result<(), String>>,
    /// Any problem with the GPU's device node, `/dev/nvidiaN`.
    pub(crate) node_problem: Option<String>,
    pub(crate) samples: Vec<(DeviceId, Sample)>,
    pub(crate) usage: Vec<(DeviceId, Usage)>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Usage {
    pub(crate) clients: Vec<Client>,
    /// The driver can list CUDA contexts, and there is none.
    pub(crate) idle: bool,
    /// Memory allocated by processes; `None` if the driver's figure includes more than that.
    pub(crate) allocated_mib: Option<u32>,
}

/// A process that uses a GPU. `nvidia-smi` shows its kinds of context as `C`, `G` or `C+G`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Client {
    pub(crate) pid: u32,
    pub(crate) mib: u32,
    pub(crate) compute: bool,
    pub(crate) graphics: bool,
}
