//! The arguments of the commands that need a node. Both programs compile this file; see `syntax.rs`.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use holdfast_proto::id::Name;
use holdfast_proto::label::Label;

use super::cluster::{MinRunTime, RecoverArgs, parse_min_run_time};
use super::replay::{MixKnowledge, PolicyName};

/// Arguments of `holdfast init`.
#[derive(Debug, Args)]
pub struct InitArgs {
    /// Node options.
    #[command(flatten)]
    pub node: NodeFlags,
    /// Run the node as a systemd service that starts at boot, and return once it serves; needs root.
    #[arg(long)]
    pub service: bool,
}

/// Node options. Each flag overrides the configuration file.
#[derive(Debug, Clone, Default, Args)]
pub struct NodeFlags {
    /// Configuration file.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Node data directory [default: /var/lib/holdfast, or ~/.local/share/holdfast without root].
    #[arg(long, value_name = "DIRECTORY")]
    pub data: Option<PathBuf>,
    /// Node name [default: the hostname].
    #[arg(long)]
    pub name: Option<Name>,
    /// Failure domain, such as a power feed or data centre; replicas and restarts are spread across zones [default: a].
    #[arg(long)]
    pub zone: Option<Name>,
    /// Label that leases can select, such as cooling=liquid; repeatable. GPUs on nodes with the same rack=NAME share the power
    /// budget set by a label such as rack-watts=40000.
    #[arg(long, value_name = "KEY=VALUE")]
    pub label: Vec<Label>,
    /// Simulate devices, such as 8xh100 or 4xa100,4xt4 [default: discover NVIDIA GPUs].
    #[arg(long, value_name = "DEVICES")]
    pub simulate: Option<String>,
    /// Inject faults into the simulated devices, one per line, such as `10s gpu3 xid 79`.
    #[arg(long, value_name = "FILE")]
    pub simulate_script: Option<PathBuf>,
    /// Simulate the hosts listed in this file, for benchmarks.
    #[arg(long, value_name = "FILE", hide = true)]
    pub model_hosts: Option<PathBuf>,
    /// Address to listen on [default: 0.0.0.0].
    #[arg(long, value_name = "ADDRESS")]
    pub bind: Option<IpAddr>,
    /// Hostname or address to advertise [default: auto-detected].
    #[arg(long, value_name = "HOST")]
    pub host: Option<String>,
    /// Port for HTTPS (TCP) and Raft (UDP); 0 picks a free port [default: 7400].
    #[arg(long, value_name = "PORT")]
    pub port: Option<u16>,
    /// UDP port for node lease renewals [default: 7401].
    #[arg(long, value_name = "PORT")]
    pub lease_port: Option<u16>,
    /// UDP port for bulk transfers [default: 7402].
    #[arg(long, value_name = "PORT")]
    pub bulk_port: Option<u16>,
    /// Allow operators to kill this daemon with `holdfast chaos live`; a service manager must restart it. Disable with
    /// `--drills=false`.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub drills: Option<bool>,
}

/// Arguments of `holdfast join`.
#[derive(Debug, Args)]
pub struct JoinArgs {
    /// Address of any cluster node.
    #[arg(value_name = "HOST:PORT")]
    pub at: String,
    /// Join token; defaults to HOLDFAST_JOIN_TOKEN.
    #[arg(long, value_name = "TOKEN", hide_env_values = true)]
    pub token: Option<String>,
    /// Node options.
    #[command(flatten)]
    pub node: NodeFlags,
    /// Run the node as a systemd service that starts at boot, and return once it serves; needs root.
    #[arg(long)]
    pub service: bool,
}

/// Arguments of `holdfast serve`.
#[derive(Debug, Args)]
pub struct ServeArgs {
    /// Node options.
    #[command(flatten)]
    pub node: NodeFlags,
    /// Current address of another node; repeatable. Needed on one node if all addresses have changed.
    #[arg(long = "peer", value_name = "HOST:PORT")]
    pub peers: Vec<String>,
    /// Pin the cluster version to allow rollback; restart without this flag to finish the upgrade.
    #[arg(long)]
    pub hold_upgrade: bool,
    /// Run the node as a systemd service that starts at boot, and return once it serves; needs root.
    #[arg(long, conflicts_with_all = ["peers", "hold_upgrade"])]
    pub service: bool,
}

/// Subcommands of `holdfast cluster`.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Show cluster status.
    Status,
    /// Print a consistent snapshot of nodes, devices, tenants and leases; --at selects a past log index.
    State,
    /// Enable or disable priority preemption.
    #[command(after_help = PREEMPTION_HELP)]
    Preemption {
        /// Minimum run time before a lease can be preempted by priority, such as 10m, or `off` to disable.
        #[arg(value_parser = parse_min_run_time)]
        keeps: MinRunTime,
    },
    /// Back up the cluster state to a file and verify it.
    ///
    /// The backup holds tenants, token digests, prices, leases and bills as of one log entry. It excludes past events, workload
    /// logs, checkpoints, private keys and token secrets.
    Backup {
        /// Output file; must not exist.
        file: PathBuf,
    },
    /// Verify a backup offline.
    BackupVerify {
        /// Backup file.
        file: PathBuf,
    },
    /// Create a cluster from a backup and run its first node.
    ///
    /// Nodes are not restored and must rejoin. Active leases are requeued. The era is incremented, which fences off anything
    /// still running under the old cluster.
    Restore(Box<RestoreArgs>),
    /// Make this node the only voter after permanent loss of quorum.
    ///
    /// Stop all nodes, then run this on the survivor, voter or learner, with the most recent log (see `--dry-run`). Entries that it
    /// has not received are lost. Never restart a lost voter.
    Recover(RecoverArgs),
    /// Set cluster time to the voters' clocks, after `cluster status` has warned that they differ.
    ///
    /// After a long stop, cluster time runs on from where it stopped until you confirm the date. Whatever was due in between then
    /// expires, and past months close. This machine's clock must agree with the voters'.
    SetTime {
        /// Allow cluster time to go back. Months that closed early reopen, and time that never passed is credited.
        #[arg(long)]
        rewind: bool,
        /// Skip confirmation.
        #[arg(long, short)]
        yes: bool,
    },
    /// Collect status, configuration, recent events, metrics and logs from all nodes into one archive.
    ///
    /// The archive excludes secrets, tokens and tenants' data. It needs an operator token and one reachable node, but no quorum.
    /// Nodes that do not respond are listed as missing.
    SupportBundle {
        /// Output file, which must not exist, or a directory [default: holdfast-support-TIME.tar.gz].
        file: Option<PathBuf>,
    },
}

const PREEMPTION_HELP: &str = "\
When enabled, a lease that cannot otherwise fit, even by preempting spot leases, preempts leases with a lower --priority.
Victims are those of the lowest sufficient priority that lose the least progress. They get their grace period, return to
the queue, and resume from their checkpoints. Equal priority never preempts. Spot preemption is always on.

`holdfast tenant limit NAME --priority 100` caps the priority that a tenant may request.";

/// Arguments of `holdfast cluster restore`.
#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// Backup file.
    pub file: PathBuf,
    /// Keep the cluster's identity; the old cluster must be permanently shut down.
    #[arg(long)]
    pub adopt: bool,
    /// Node options.
    #[command(flatten)]
    pub node: NodeFlags,
}

const REPLAY_HELP: &str = "\
Nodes and requests are CSV files. gpu_milli is the requested fraction of each GPU in thousandths; gpu_spec lists the
acceptable models, separated by |. Any letter case, quotes, semicolons, tabs and a title above the header are accepted:

  sn,cpu_milli,memory_mib,gpu,model         name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec
  n1,64000,262144,8,A100                    p1,4000,16384,1,1000,A100|V100
                                            p2,2000,8192,1,250,

Without --order, requests repeat until demand reaches 130 % of GPU capacity. `at 100 %` and `at 130 %` are the share
allocated at that demand. Small clusters are not representative: a policy needs a few hundred requests to learn from.
--churn and --tenants also require the columns creation_time and deletion_time, in seconds.";

/// Arguments of `holdfast replay`.
#[derive(Debug, Args)]
#[command(after_help = REPLAY_HELP)]
pub struct ReplayArgs {
    /// Nodes: a CSV file with the columns sn, cpu_milli, memory_mib, gpu and model.
    #[arg(long, value_name = "FILE")]
    pub nodes: PathBuf,
    /// Requests: a CSV file with the columns name, cpu_milli, memory_mib, num_gpu, gpu_milli and optionally gpu_spec.
    #[arg(long, value_name = "FILE")]
    pub pods: PathBuf,
    /// Arrival orders, one per line: a seed, then zero-based row numbers, space-separated [default: file order].
    #[arg(long, value_name = "FILE")]
    pub order: Option<PathBuf>,
    /// With --order, replay only this seed's order instead of all; otherwise, shuffle the requests with this seed.
    #[arg(long)]
    pub seed: Option<u64>,
    /// Comma-separated policies to compare.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "waste")]
    pub policy: Vec<PolicyName>,
    /// Whether the request mix is learned online or known in advance.
    #[arg(long, value_enum, default_value = "online")]
    pub mix: MixKnowledge,
    /// Write an SVG plot of allocation against load.
    #[arg(long, value_name = "FILE")]
    pub svg: Option<PathBuf>,
    /// Hold demand at this percentage of capacity; requests queue, and run for their recorded duration (at most an hour).
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(1..=200),
        conflicts_with_all = ["order", "svg"])]
    pub churn: Option<u8>,
    /// Submit each GPU request as a lease through the API, log and scheduler of a temporary local cluster with modelled hosts.
    #[arg(long, conflicts_with_all = ["churn", "policy", "mix"])]
    pub through_cluster: bool,
    /// Split the requests among this many tenants with uneven demand, and compare fixed quotas, borrowing and one common
    /// pool; --churn sets the total demand [default: 95].
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(2..=64),
        conflicts_with_all = ["order", "svg", "policy", "mix", "through_cluster"])]
    pub tenants: Option<u8>,
}
