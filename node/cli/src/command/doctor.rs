//! The options of `holdfast doctor`, which a node's program runs.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;
use holdfast_base::duration;
use holdfast_proto::time::Span;

/// Options of `holdfast doctor`.
#[derive(Debug, Args)]
#[command(after_help = "Run it as the node's user. Exits with 1 if any check is an error; warnings exit with 0.")]
#[non_exhaustive]
pub struct DoctorArgs {
    /// Also test this node's idle GPUs through unbilled leases; needs an operator's credentials and takes a few minutes.
    #[arg(long)]
    #[doc(hidden)]
    pub gpu: bool,
    /// With --gpu, also test a sandbox with this catalog or registry image, such as pytorch or ubuntu:24.04.
    #[arg(long, requires = "gpu", value_parser = image)]
    #[doc(hidden)]
    pub image: Option<String>,
    /// Python interpreter whose cuDNN, PyTorch and TensorFlow are checked.
    #[arg(long, value_name = "PROGRAM", default_value = "python3")]
    #[doc(hidden)]
    pub python: PathBuf,
    /// Time allowed for the driver, each framework and each node to respond, and for each GPU test.
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, default_value = "60s")]
    #[doc(hidden)]
    pub timeout: Span,
    /// Where sysfs is mounted, for RDMA and PCI devices.
    #[arg(long, value_name = "DIRECTORY", default_value = "/sys")]
    #[doc(hidden)]
    pub sysfs: PathBuf,
    /// The node's configuration file.
    #[arg(long, value_name = "FILE")]
    #[doc(hidden)]
    pub config: Option<PathBuf>,
    /// The node's data directory [default: as for `serve`].
    #[arg(long, value_name = "DIRECTORY")]
    #[doc(hidden)]
    pub data: Option<PathBuf>,
    /// Address to check the ports on [default: the node's, or 0.0.0.0].
    #[arg(long, value_name = "ADDRESS")]
    #[doc(hidden)]
    pub bind: Option<IpAddr>,
    /// HTTPS and Raft port to check [default: the node's, or 7400].
    #[arg(long)]
    #[doc(hidden)]
    pub port: Option<u16>,
    /// Node-lease port to check [default: the node's, or 7401].
    #[arg(long, value_name = "PORT")]
    #[doc(hidden)]
    pub lease_port: Option<u16>,
    /// Bulk transfer port to check [default: the node's, or 7402].
    #[arg(long, value_name = "PORT")]
    #[doc(hidden)]
    pub bulk_port: Option<u16>,
}

fn image(name: &str) -> Result<String, &'static str> {
    match name.trim().is_empty() || super::job::archive(name).is_some() {
        true => Err("expected a catalog name or a registry reference"),
        false => Ok(name.to_owned()),
    }
}
