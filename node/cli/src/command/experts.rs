//! `holdfast experts plan`: places a MoE model's experts on GPUs.

use std::path::PathBuf;

use clap::{Args, Subcommand, value_parser};
use holdfast_client::wire::lease::LeaseView;
use holdfast_model::experts::{Loads, Plan, Topology};

use super::error::CliError;
use super::fit::fraction;
use super::lease_ref::{self, LeaseRef};
use super::model::{self, Model};
use super::render;
use super::terminal::Console;

/// Larger than any loads file or plan that the planner accepts.
const FILE_BYTES_MAX: u64 = 128 << 20;

/// Subcommands of `holdfast experts`.
#[derive(Debug, Subcommand)]
pub enum ExpertsCommand {
    /// Map experts to GPUs so that all get the same load.
    ///
    /// With --json, prints the plan: `physical_to_logical_map` has a row for each layer, with the slots in GPU order.
    Plan(PlanArgs),
}

/// Arguments of `holdfast experts plan`.
#[derive(Debug, Args)]
pub struct PlanArgs {
    /// CSV of routed tokens: a row for each layer, a column for each expert.
    loads: PathBuf,
    /// Number of GPUs.
    #[arg(long, value_name = "N", required_unless_present_any = ["lease", "from"], value_parser = value_parser!(u16).range(1..))]
    gpus: Option<u16>,
    /// Slots in each layer for copies of busy experts [default: the fewest that fill all GPUs evenly].
    #[arg(long, value_name = "N")]
    redundant: Option<u16>,
    /// Number of nodes; matters only with groups [default: 1].
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..))]
    nodes: Option<u16>,
    /// Keep each of this many groups of experts on one node, for group-limited routing as in DeepSeek-V3.
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..))]
    groups: Option<u16>,
    /// Plan for as many GPUs and nodes as this running lease has.
    #[arg(long, conflicts_with_all = ["gpus", "nodes"], value_parser = lease_ref::parse)]
    lease: Option<LeaseRef>,
    /// Start from this earlier plan (a file with the output of --json), and move as few experts as possible.
    #[arg(long, value_name = "PLAN")]
    from: Option<PathBuf>,
    /// A GPU of the earlier plan that is gone, numbered from 0; repeatable [default: the last ones].
    #[arg(
        long,
        alias = "lost-gpu",
        value_name = "GPU",
        requires = "from",
        value_delimiter = ','
    )]
    lost: Vec<usize>,
    /// With --from, stop moving a layer's experts once its mean GPU load is this fraction of the highest
    /// [default: 0.95].
    #[arg(long, value_name = "BALANCE", requires = "from", value_parser = fraction)]
    goal: Option<f64>,
    /// Also write this file for SGLang's --init-expert-location.
    #[arg(long, value_name = "FILE", requires = "model")]
    sglang: Option<PathBuf>,
    /// The model, as for `holdfast fit`; the loads are checked against it.
    #[arg(long)]
    model: Option<String>,
}

impl PlanArgs {
    /// Returns the GPUs and nodes that the user or the lease names.
    async fn hardware(&self, console: &Console<'_>) -> Result<(Option<usize>, Option<usize>), CliError> {
        let Some(lease) = &self.lease else {
            return Ok((self.gpus.map(usize::from), self.nodes.map(usize::from)));
        };
        let client = console.client()?;
        let view: LeaseView = client
            .get(&format!("/v1/leases/{}", lease.find(&client).await?))
            .await?
            .body;
        let sizes: Vec<usize> = view.members.iter().map(|member| member.devices.len()).collect();
        match sizes.first() {
            None => Err(CliError::Usage(format!("{lease} has no GPUs now"))),
            Some(first) if self.groups.is_some() && sizes.iter().any(|size| size != first) => Err(CliError::Usage(
                format!("--groups needs the same number of GPUs on each node of {lease}"),
            )),
            Some(first) => Ok((
                Some(sizes.iter().sum()),
                sizes.iter().all(|size| size == first).then_some(sizes.len()),
            )),
        }
    }

    fn plan(mut self, loads: &Loads, (gpus, nodes): (Option<usize>, Option<usize>)) -> Result<Plan, CliError> {
        let topology = |gpus: usize, slots: usize, previous: Option<&Plan>| Topology {
            gpus,
            redundant: self.redundant.map_or(
                slots.max(loads.experts().next_multiple_of(gpus)) - loads.experts(),
                usize::from,
            ),
            nodes: nodes.or(previous.map(|plan| plan.nodes)).unwrap_or(1).max(1),
            groups: self
                .groups
                .map(usize::from)
                .or(previous.map(|plan| plan.groups))
                .unwrap_or(1)
                .max(1),
        };
        let Some(file) = &self.from else {
            return Plan::new(loads, topology(gpus.unwrap_or(1), 0, None)).map_err(CliError::Usage);
        };
        let invalid = |why: String| CliError::Usage(format!("{}: {why}", file.display()));
        let mut previous: Plan = serde_json::from_value(model::read_json(file, FILE_BYTES_MAX)?)
            .map_err(|error| invalid(error.to_string()))?;
        self.lost.sort_unstable();
        self.lost.dedup();
        if previous.gpus == 0 {
            previous.gpus =
                gpus.ok_or_else(|| invalid("it does not state its GPUs; pass --gpus".to_owned()))? + self.lost.len();
        }
        let gpus = gpus.unwrap_or(previous.gpus.saturating_sub(self.lost.len())).max(1);
        let per_gpu = previous.physical_to_logical_map.first().map_or(0, Vec::len) / previous.gpus;
        // The previous plan's node and group counts apply only if the GPU count is unchanged.
        let topology = topology(
            gpus,
            per_gpu * gpus,
            Some(&previous).filter(|previous| previous.gpus == gpus),
        );
        previous
            .adapt(loads, topology, &self.lost, self.goal.unwrap_or(0.95))
            .map_err(CliError::Usage)
    }
}

pub(super) async fn experts(
    ExpertsCommand::Plan(args): ExpertsCommand,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let loads = Loads::parse(&model::read(&args.loads, FILE_BYTES_MAX)?);
    let loads = loads.map_err(|error| CliError::Usage(format!("{}: {error}", args.loads.display())))?;
    let mut dense_layers = 0;
    if let Some(name) = &args.model {
        let model = Model::find(name, console).await?.architecture;
        let experts = model
            .experts
            .ok_or_else(|| CliError::Usage(format!("{name} has no experts")))?;
        let layers_match =
            [model.layers, model.layers - experts.first_layer.min(model.layers)].contains(&(loads.layers() as u32));
        if !layers_match || loads.experts() != experts.count as usize {
            let (layers, count) = (experts.layers, experts.count);
            return Err(CliError::Usage(format!(
                "{name} has {layers} layers of {count} experts, but the loads have {} of {}",
                loads.layers(),
                loads.experts()
            )));
        }
        dense_layers = model.layers as usize - loads.layers();
    }
    let (hardware, export) = (args.hardware(console).await?, args.sglang.clone());
    let plan = args.plan(&loads, hardware)?;
    if let Some(file) = export {
        std::fs::write(&file, plan.for_sglang(dense_layers).to_string()).map_err(CliError::at(&file))?;
        let path = render::command(&[file.display().to_string()]);
        console.note(&format!(
            "start SGLang with --ep-size {} --ep-num-redundant-experts {} --init-expert-location {path}",
            plan.gpus, plan.redundant
        ));
    }
    console.show(&plan, |_, plan| {
        let slots = (loads.experts() + plan.redundant) / plan.gpus;
        render::fields(&[
            (
                "experts",
                format!(
                    "{} layers of {}, and {} redundant",
                    loads.layers(),
                    loads.experts(),
                    plan.redundant
                ),
            ),
            ("GPUs", format!("{} with {slots} slots in each layer", plan.gpus)),
            (
                "balance",
                format!("{:.4} (worst layer {:.4})", plan.balance, plan.balance_min),
            ),
            (
                "moved",
                plan.moved
                    .map(|moved| format!("{:.1} % of the slots", moved * 100.0))
                    .unwrap_or_default(),
            ),
            ("map", "printed with --json".to_owned()),
        ])
    })
}
