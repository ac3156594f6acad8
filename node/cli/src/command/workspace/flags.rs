//! Flags for starting a workspace. None has a default here, because an omitted flag keeps its value from the previous
//! start.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use holdfast_base::duration;
use holdfast_client::wire::options::LeaseOptions;
use holdfast_client::wire::workspace::WorkspaceStart;
use holdfast_proto::failover::OnNodeLoss;
use holdfast_proto::id::{Name, ReservationId};
use holdfast_proto::job::{Job, Volume};
use holdfast_proto::label::Label;
use holdfast_proto::lease::Plan;
use holdfast_proto::time::Span;
use serde_json::{Value, json};

use crate::command::error::CliError;
use crate::command::lease::{self, PlanArg};
use crate::command::link::LinkArgs;
use crate::command::resource::Devices;
use crate::command::terminal::Console;
use crate::command::{amount, job, shape};

#[derive(Debug, Args)]
#[command(arg = lease::spot())]
pub(super) struct StartFlags {
    /// GPUs on one node, such as 1xh100, '4x(a100|h100)' or 1xa100:40%.
    devices: Option<Devices>,
    /// Start without a GPU, at the CPU price.
    #[arg(long, conflicts_with = "devices")]
    no_gpu: bool,
    /// Stop it after this long; its files stay [default: 7d, or until a reservation needs its node].
    #[arg(long = "for", value_name = "DURATION", value_parser = duration::parse)]
    pub(super) length: Option<Span>,
    /// Restrict this start to a zone, also after a failover; repeatable.
    #[arg(long)]
    zone: Vec<Name>,
    /// Soft preference: `MODEL=WEIGHT` or `zone:ZONE=WEIGHT`, weights 1 to 1000; repeatable.
    #[arg(long, value_name = "TARGET=WEIGHT", value_parser = shape::prefer)]
    prefer: Vec<shape::Preference>,
    /// Require this node label; repeatable.
    #[arg(long, value_name = "KEY=VALUE")]
    label: Vec<Label>,
    /// CPU cores per GPU, or in total with --no-gpu.
    #[arg(long, value_parser = amount::cpu)]
    cpu: Option<u32>,
    /// Host memory per GPU, or in total with --no-gpu, such as 16G.
    #[arg(long, value_parser = amount::memory)]
    memory: Option<u32>,
    /// Minimum memory per GPU, such as 80GB.
    #[arg(long, value_parser = amount::gpu_memory)]
    gpu_memory: Option<u32>,
    /// Pricing plan [default: the previous start's; at first, a commitment that has room, or else on-demand].
    #[arg(long, value_enum, default_value_if("spot", "true", "spot"))]
    plan: Option<PlanArg>,
    /// Highest spot price per GPU and hour, before any discount.
    #[arg(long, value_name = "AMOUNT", allow_hyphen_values = true, value_parser = amount::money)]
    max_price: Option<u64>,
    /// Stop the workspace once it has cost this much since it was last started, in the cluster's currency.
    #[arg(long, value_name = "AMOUNT", allow_hyphen_values = true, value_parser = amount::money)]
    cap: Option<u64>,
    /// Run on this reservation's GPUs at no extra cost.
    #[arg(long, value_name = "RESERVATION")]
    reservation: Option<ReservationId>,
    /// Scheduling priority; higher goes first.
    #[arg(long)]
    priority: Option<u8>,
    /// Grace period between SIGTERM and SIGKILL; time used beyond the first 10s is billed.
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    grace: Option<Span>,
    /// How long it waits, frozen and unbilled, for its unreachable node; up to 5m [default: 2m, or 14s for spot].
    #[arg(long, value_name = "DURATION", value_parser = job::duration_or_zero)]
    failover_after: Option<Span>,
    /// What it does when its node is lost, reboots or is drained, which ends its processes [default: restart].
    #[arg(long, value_name = "ACTION", value_enum)]
    on_node_loss: Option<NodeLossArg>,
    /// Set an environment variable; without a value, copy it from this shell; repeatable.
    #[arg(long, short, value_name = "NAME[=VALUE]", value_parser = lease::assignment)]
    env: Vec<(String, String)>,
    /// Read environment variables from a file of NAME=VALUE lines; repeatable.
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Set this secret as an environment variable; repeatable.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    secret: Vec<String>,
    /// Mount a volume, or a host directory that the operator shares; repeatable.
    #[arg(long, short, value_name = "NAME:PATH[:ro]", value_parser = job::volume)]
    volume: Vec<Volume>,
    /// Give it a token with which sbatch and holdfast in it can submit and release your jobs.
    #[arg(long)]
    allow_submit: bool,
    #[command(flatten)]
    links: LinkArgs,
    /// Accept the price without confirmation.
    #[arg(long, short)]
    pub(super) yes: bool,
    /// Return once the start is accepted.
    #[arg(long, short)]
    pub(super) detach: bool,
    /// Command to run at every start; the workspace stops when it exits [default: idle until stopped].
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum NodeLossArg {
    Restart,
    Stop,
}

impl StartFlags {
    /// Returns the lease request fields that the flags set.
    pub(super) fn members(&self, console: &Console<'_>) -> Result<WorkspaceStart, CliError> {
        job::check_secrets(&self.secret)?;
        let (devices, mut options) = (self.devices.as_ref(), LeaseOptions::default());
        let variables = job::read_variables(&self.env_file, console)?
            .into_iter()
            .chain(self.env.clone());
        let (secrets, volumes) = (self.secret.clone(), self.volume.clone());
        let preferred = |zone| {
            let chosen = self.prefer.iter().filter(|preference| preference.zone == zone);
            BTreeMap::from_iter(chosen.map(|preference| (&preference.name, preference.weight)))
        };
        let given = json!({
            "devices": devices.map(|devices| devices.count).or(self.no_gpu.then_some(0)),
            "devices_max": devices.and_then(|devices| devices.most),
            "share_milli": devices.and_then(|devices| devices.share_milli),
            "models": devices.map(|devices| &devices.models),
            "duration_ms": self.length.map(|span| span.0),
            "zones": self.zone,
            "prefer_zones": preferred(true),
            "prefer_models": preferred(false),
            "labels": self.label,
            "cpu_milli_per_device": self.cpu,
            "memory_mib_per_device": self.memory,
            "device_memory_mib_min": self.gpu_memory,
            "plan": self.plan.map(Plan::from),
            "spot_ceiling_micros": self.max_price,
            "cap_micros": self.cap,
            "reservation": self.reservation,
            "priority": self.priority,
            "grace_ms": self.grace.map(|span| span.0),
            "environment": BTreeMap::from_iter(variables),
            "job": Job { secrets, volumes, ..Job::default() },
            "command": self.command,
        });
        let mut fields = given.as_object().cloned().unwrap_or_default();
        fields.retain(|_, value| ![Value::Null, json!([]), json!({})].contains(value));
        self.links.apply(&mut options);
        options.allow_submit = self.allow_submit.then_some(true);
        options.failover_after_ms = self.failover_after.map(|wait| wait.0);
        options.on_node_loss = self.on_node_loss.map(|action| match action {
            NodeLossArg::Restart => OnNodeLoss::Restart,
            NodeLossArg::Stop => OnNodeLoss::Stop,
        });
        fields.extend(json!(options).as_object().cloned().unwrap_or_default());
        Ok(WorkspaceStart(fields))
    }
}

/// An option that `--reset` returns to its default.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(super) enum ResettableOption {
    Env,
    Secret,
    Volume,
    Port,
    Label,
    Cap,
    Command,
    FailoverAfter,
    OnNodeLoss,
    Plan,
    AllowSubmit,
}

impl ResettableOption {
    /// Clears the values that `start` would inherit from `last`. Values that `start` sets itself are kept.
    pub(super) fn reset(self, last: &WorkspaceStart, start: &mut WorkspaceStart) {
        let variables = last
            .0
            .get("environment")
            .and_then(Value::as_object)
            .into_iter()
            .flatten();
        let (parent, names) = match self {
            Self::Env => (Some("environment"), variables.map(|(name, _)| name.as_str()).collect()),
            Self::Secret => (Some("job"), vec!["secrets"]),
            Self::Volume => (Some("job"), vec!["volumes"]),
            Self::Port => (None, vec!["ports", "public_ports"]),
            Self::Label => (None, vec!["labels"]),
            Self::Cap => (None, vec!["cap_micros"]),
            Self::Command => (None, vec!["command"]),
            Self::FailoverAfter => (None, vec!["failover_after_ms"]),
            Self::Plan => (None, vec!["plan", "spot_ceiling_micros"]),
            Self::AllowSubmit => (None, vec!["allow_submit"]),
            Self::OnNodeLoss => (None, vec!["on_node_loss"]),
        };
        let fields = match parent {
            Some(parent) => start.0.entry(parent).or_insert(json!({})).as_object_mut(),
            None => Some(&mut start.0),
        };
        let Some(fields) = fields else { return };
        for name in names {
            fields.entry(name).or_insert(Value::Null);
        }
    }
}
