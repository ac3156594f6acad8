//! The output format of `holdfast gpu-check`.

use holdfast_proto::id::DeviceId;
use serde::{Deserialize, Serialize};

/// One line of JSON.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Report {
    /// Why no GPU could be tested.
    pub problem: Option<String>,
    /// The visible GPUs, then the expected ones that are not visible.
    pub gpus: Vec<GpuReport>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GpuReport {
    pub uuid: DeviceId,
    pub problem: Option<String>,
    /// The kernel or a copy produced wrong data without an error.
    pub corrupts: bool,
    /// The driver can export its memory to an RDMA adapter as a DMA-BUF.
    pub dma_buf: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<Result<HostCopy, String>>,
    /// Copies from this GPU to each of the others.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<(DeviceId, Result<PeerCopy, String>)>,
}

/// Throughput between a GPU and pinned host memory, in GB/s.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct HostCopy {
    pub to_gpu: f64,
    pub to_host: f64,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct PeerCopy {
    /// In GB/s.
    pub throughput: f64,
    /// The copy did not pass through host memory.
    pub direct: bool,
}

impl Report {
    pub fn passed(&self) -> bool {
        let copied =
            |gpu: &GpuReport| gpu.host.iter().all(Result::is_ok) && gpu.peers.iter().all(|(_, copy)| copy.is_ok());
        self.problem.is_none() && self.gpus.iter().all(|gpu| gpu.problem.is_none() && copied(gpu))
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("cannot load CUDA: {0}")]
    Library(String),
    #[error("{function} failed with CUDA error {code}{meaning}")]
    Call {
        function: &'static str,
        code: u32,
        meaning: String,
    },
    #[error("wrong kernel result: word {index} is {found:#010x}, expected {expected:#010x}")]
    WrongResult { index: u32, found: u32, expected: u32 },
    #[error("the copy corrupted the data")]
    Corrupted,
    #[error("CUDA sees no GPU")]
    NoDevice,
    #[error("visible to CUDA, but not assigned to this process")]
    Unexpected,
    #[error("assigned to this process, but not visible to CUDA")]
    Invisible,
}

impl Error {
    pub(super) fn is_corruption(&self) -> bool {
        matches!(self, Self::WrongResult { .. } | Self::Corrupted)
    }
}
