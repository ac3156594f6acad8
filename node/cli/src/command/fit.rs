//! `holdfast fit`: which GPUs a model needs.

use clap::{Args, value_parser};
use holdfast_base::gpus::Devices;
use holdfast_client::credentials::CredentialsError;
use holdfast_model::architecture::{Architecture, Basis};
use holdfast_model::market::{Choice, Market};
use holdfast_model::search::{Fixed, needs_other_checkpoint, vllm_flags};
use holdfast_model::sizing::{Estimate, GIB, KvDtype, Layout, Optimizer, Quant, Task, Verdict, Workload};
use holdfast_proto::id::Name;
use holdfast_proto::job::Volume;
use serde::Serialize;

use super::error::CliError;
use super::model::volume::Scope;
use super::model::{self, Model, Weights, market};
use super::show::money;
use super::terminal::Console;
use super::{render, resource};

/// Maximum number of configurations listed.
const CONFIGURATIONS_MAX: usize = 5;
const RANKS: std::ops::RangeInclusive<i64> = 1..=1_024;

/// How a model is loaded and spread over GPUs.
#[derive(Debug, Clone, Default, PartialEq, Args)]
#[command(next_help_heading = "Model")]
pub(super) struct EngineArgs {
    /// Tokens in one sequence, such as 8192, 128K or 1M [default: 32K for inference, 2K for training; at most the model's].
    #[arg(long = "context-length", alias = "max-model-len", value_name = "TOKENS", value_parser = model::tokens)]
    pub(super) context_length: Option<u32>,
    /// Format of the weights [default: the checkpoint's].
    #[arg(long, alias = "quantization", value_enum, ignore_case = true)]
    quant: Option<Quant>,
    /// Format of the KV cache [default: bf16].
    #[arg(long, alias = "kv-cache-dtype", value_enum, ignore_case = true)]
    kv_dtype: Option<KvDtype>,
    /// Fraction of GPU memory to use [default: 0.92 for inference, 1 for training].
    #[arg(long = "gpu-memory-utilization", alias = "utilization", value_name = "FRACTION", value_parser = fraction)]
    utilization: Option<f64>,
    /// Sequences of the full context that must fit at once [default: 1].
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=100_000))]
    batch: Option<u32>,
    /// Tensor parallelism.
    #[arg(long, alias = "tensor-parallel-size", value_name = "N", value_parser = value_parser!(u32).range(RANKS))]
    tp: Option<u32>,
    /// Pipeline parallelism.
    #[arg(long, alias = "pipeline-parallel-size", value_name = "N", value_parser = value_parser!(u32).range(RANKS))]
    pp: Option<u32>,
    /// Data parallelism; the ranks share a MoE model's experts.
    #[arg(long, alias = "data-parallel-size", value_name = "N", value_parser = value_parser!(u32).range(RANKS))]
    dp: Option<u32>,
    /// Context parallelism.
    #[arg(long, alias = "dcp", value_name = "N", value_parser = value_parser!(u32).range(RANKS))]
    cp: Option<u32>,
    /// Expert parallelism over N ranks; N must equal --tp × --dp [default N: all ranks of a pipeline stage].
    #[arg(long, value_name = "N", num_args = 0..=1, value_parser = value_parser!(u32).range(RANKS))]
    ep: Option<Option<u32>>,
}

pub(super) fn fraction(text: &str) -> Result<f64, String> {
    let (number, whole) = text.strip_suffix('%').map_or((text, 1.0), |number| (number, 100.0));
    let value = number.trim().parse::<f64>().ok().map(|number| number / whole);
    value
        .filter(|value| *value > 0.0 && *value <= 1.0)
        .ok_or_else(|| "expected a fraction above 0 and up to 1, such as 0.9 or 90%".to_owned())
}

impl EngineArgs {
    pub(super) fn plan(&self, model: &Architecture, task: Task) -> Result<(Workload, Fixed), CliError> {
        let defaults = Workload::new(model, task);
        if task != Task::Inference
            && (self.kv_dtype.is_some() || self.quant.is_some_and(|quant| quant != defaults.quant))
        {
            return Err(CliError::Usage(
                "--quant and --kv-dtype apply to inference; for 4-bit training, use --task qlora".to_owned(),
            ));
        }
        let workload = Workload {
            context: self.context_length.unwrap_or(defaults.context),
            quant: self.quant.unwrap_or(defaults.quant),
            kv_dtype: self.kv_dtype.unwrap_or(defaults.kv_dtype),
            utilization: self.utilization.unwrap_or(defaults.utilization),
            batch: self.batch.unwrap_or(defaults.batch),
            ..defaults
        };
        let mut fixed = Fixed {
            tp: self.tp,
            pp: self.pp,
            dp: self.dp,
            cp: self.cp,
            ep: self.ep.is_some_and(|ranks| ranks != Some(1)),
        };
        if let Some(ranks) = self.ep.flatten().filter(|_| fixed.ep) {
            let tp = self.tp.unwrap_or(ranks / self.dp.unwrap_or(ranks)).max(1);
            (fixed.tp, fixed.dp) = (Some(tp), Some(self.dp.unwrap_or(ranks / tp)));
            if fixed.dp.map(|dp| dp * tp) != Some(ranks) {
                return Err(CliError::Usage("--ep must be --tp × --dp".to_owned()));
            }
        }
        Ok((workload, fixed))
    }
}

/// Arguments of `holdfast fit`.
#[derive(Debug, Args)]
pub struct FitArgs {
    /// A Hugging Face name, a model's directory or its config.json, VOLUME:PATH, or a path below a --volume.
    model: String,
    /// Look for the model as if this volume were mounted; repeatable.
    #[arg(long, short, value_name = "NAME:PATH", value_parser = super::job::volume)]
    volume: Vec<Volume>,
    /// Workload to size the GPUs for.
    #[arg(long, alias = "mode", value_enum, ignore_case = true, default_value = "inference")]
    task: Task,
    /// Evaluate these GPUs, such as 8xh200; for a model outside the catalog, append its memory: 2xrtx5070ti-16gb.
    #[arg(long)]
    gpus: Option<Devices>,
    /// Optimizer of full fine-tuning [default: adamw].
    #[arg(long, value_enum, ignore_case = true)]
    optimizer: Option<Optimizer>,
    /// Use the built-in catalog and list prices, not the cluster's GPUs.
    #[arg(long, conflicts_with = "tenant")]
    catalog: bool,
    /// Use this tenant's prices and volumes.
    #[arg(long)]
    tenant: Option<Name>,
    /// Run the attention of the --tp ranks data-parallel and share the experts, as SGLang's flag does.
    #[arg(long, conflicts_with_all = ["dp", "ep"], requires = "tp")]
    dp_attention: bool,
    #[command(flatten)]
    engine: EngineArgs,
}

#[derive(Serialize)]
struct Configuration {
    gpus: u32,
    gpu: Name,
    #[serde(skip)]
    devices: String,
    nodes: u32,
    #[serde(flatten)]
    layout: Layout,
    #[serde(flatten)]
    estimate: Estimate,
    micros_per_hour: Option<u64>,
    free: Option<u32>,
    command: String,
    /// Only for inference.
    vllm_flags: Option<Vec<String>>,
}

#[derive(Serialize)]
struct Report {
    model: String,
    model_type: String,
    basis: Basis,
    margin: f64,
    parameters: u64,
    active_parameters: u64,
    model_context: Option<u32>,
    #[serde(flatten)]
    workload: Workload,
    /// The verdict of the first configuration.
    verdict: Verdict,
    source: &'static str,
    currency: String,
    configurations: Vec<Configuration>,
    notes: Vec<String>,
}

/// Returns the GPU models and prices to choose from: the cluster's, or else those of the built-in catalog.
async fn market(args: &FitArgs, console: &mut Console<'_>) -> Result<Market, CliError> {
    let offers = match console.client() {
        _ if args.catalog => return Ok(Market::of_catalog()),
        Ok(client) => resource::offers(args.tenant.as_ref(), &client).await,
        Err(error) => Err(error),
    };
    match offers {
        Ok(offers) => Ok(market::from_offers(offers)),
        Err(error) if args.tenant.is_some() || console.address.is_some() => Err(error),
        Err(CliError::Credentials(CredentialsError::Absent | CredentialsError::NoFolder)) => Ok(Market::of_catalog()),
        Err(error) => {
            console.note(&format!(
                "warning: using the catalog, not the cluster: {}",
                error.message()
            ));
            Ok(Market::of_catalog())
        }
    }
}

pub(super) async fn fit(mut args: FitArgs, console: &mut Console<'_>) -> Result<(), CliError> {
    if args.optimizer.is_some() && args.task != Task::Full {
        return Err(CliError::Usage("--optimizer applies to --task full".to_owned()));
    }
    if args.dp_attention {
        (args.engine.dp, args.engine.ep) = (args.engine.tp.replace(1), Some(None));
    }
    let scope = Scope {
        tenant: args.tenant.as_ref(),
        mounts: &args.volume,
    };
    let found = Model::find_any(&args.model, "main", scope, console).await?;
    found.require_size(false, console)?;
    let (model, market) = (&found.architecture, market(&args, console).await?);
    let (mut workload, fixed) = args.engine.plan(model, args.task)?;
    workload.optimizer = args.optimizer.unwrap_or(workload.optimizer);
    let choices = market
        .choices(model, (workload, fixed), args.gpus.as_ref())
        .map_err(CliError::Usage)?;
    let name = match &found.weights {
        Weights::Absent => "MODEL".to_owned(),
        Weights::Volume(location, _) => location.to_string(),
        _ => args.model.clone(),
    };
    let configurations: Vec<_> = choices
        .iter()
        .take(CONFIGURATIONS_MAX)
        .map(|choice| configuration(&name, choice))
        .collect();
    let report = Report {
        model_type: model.model_type.clone(),
        basis: model.basis,
        margin: model.basis.margin(),
        parameters: model.total() as u64,
        active_parameters: model.active() as u64,
        model_context: model.context_max,
        workload,
        verdict: configurations
            .first()
            .map_or(Verdict::No, |first| first.estimate.verdict),
        source: if market.is_cluster { "cluster" } else { "catalog" },
        notes: notes(model, &workload, choices.first(), &market),
        currency: market.currency,
        configurations,
        model: args.model,
    };
    console.show(&report, format_report)
}

fn notes(model: &Architecture, workload: &Workload, first: Option<&Choice<'_>>, market: &Market) -> Vec<String> {
    let quant = render::variant_name(&workload.quant);
    let exceeded_context = model.context_max.filter(|trained| *trained < workload.context);
    let all = [
        model.basis.caveat().map(|caveat| format!("This is {caveat}.")),
        first.is_none().then(|| match market.is_cluster {
            true => "Nothing in the cluster fits; try a shorter context, --quant, or --catalog.".to_owned(),
            false => "Nothing fits; try a shorter context, --quant, or other parallelism.".to_owned(),
        }),
        exceeded_context.map(|trained| {
            format!("The model's context is {trained} tokens; an engine needs RoPE scaling to go beyond that.")
        }),
        needs_other_checkpoint(model, workload)
            .then(|| format!("Launch it from a checkpoint in {quant}; this one is in another format.")),
        first
            .and_then(|first| first.stock.obstacle(workload))
            .map(|why| why + "."),
        (workload.task != Task::Inference)
            .then(|| "Assumes gradient checkpointing, and state sharded over all GPUs.".to_owned()),
    ];
    all.into_iter().flatten().collect()
}

/// Returns the command that runs the model on the chosen GPUs.
fn launch_command(model: &str, choice: &Choice<'_>) -> String {
    let (case, gpus) = (choice.case, choice.devices());
    let (workload, layout, defaults) = (
        case.workload,
        case.layout,
        Workload::new(case.model, case.workload.task),
    );
    let model = render::command(&[model.to_owned()]);
    let flag = |name: &str, value: String, default: String| {
        if value == default {
            String::new()
        } else {
            format!(" --{name} {value}")
        }
    };
    let context = flag(
        "context-length",
        workload.context.to_string(),
        defaults.context.to_string(),
    );
    match workload.task {
        Task::Inference => {
            let sizes = [
                ("tp", layout.tp),
                ("pp", layout.pp),
                ("dp", layout.dp),
                ("cp", layout.cp),
                ("batch", workload.batch),
            ];
            let options = [
                flag(
                    "quant",
                    render::variant_name(&workload.quant),
                    render::variant_name(&defaults.quant),
                ),
                flag(
                    "kv-dtype",
                    render::variant_name(&workload.kv_dtype),
                    render::variant_name(&defaults.kv_dtype),
                ),
                flag(
                    "gpu-memory-utilization",
                    workload.utilization.to_string(),
                    defaults.utilization.to_string(),
                ),
                sizes
                    .map(|(name, size)| flag(name, size.to_string(), "1".to_owned()))
                    .concat(),
                (if layout.ep { " --ep" } else { "" }).to_owned(),
            ];
            format!(
                "holdfast service create chat {gpus} --model {model}{context}{}",
                options.concat()
            )
        }
        Task::Lora | Task::Qlora if choice.nodes() == 1 && layout.cp == 1 => {
            format!(
                "holdfast finetune {model} DATA {gpus}{context}{}",
                flag("method", render::variant_name(&workload.task), "lora".to_owned())
            )
        }
        _ => format!(
            "holdfast run {gpus} --nodes {} --for 4h --image pytorch --checkpoints -- torchrun YOUR_SCRIPT",
            choice.nodes()
        ),
    }
}

fn configuration(model: &str, choice: &Choice<'_>) -> Configuration {
    let case = choice.case;
    Configuration {
        gpus: choice.gpus(),
        gpu: choice.stock.model.clone(),
        devices: choice.devices(),
        nodes: choice.nodes(),
        layout: case.layout,
        estimate: case.estimate(),
        micros_per_hour: choice.micros_per_hour(),
        free: choice.stock.free,
        command: launch_command(model, choice),
        vllm_flags: (case.workload.task == Task::Inference).then(|| vllm_flags(&case)),
    }
}

fn format_report(console: &Console<'_>, report: &Report) -> String {
    let count = |parameters: u64| match parameters as f64 / 1e9 {
        billions if billions < 1.0 => format!("{:.0}M", billions * 1e3),
        billions => format!("{billions:.1}B"),
    };
    let (workload, is_inference) = (report.workload, report.workload.task == Task::Inference);
    let mut text = format!(
        "{}: {}, {} parameters",
        render::plain(&report.model),
        report.model_type,
        count(report.parameters)
    );
    if report.active_parameters < report.parameters {
        text += &format!(", {} active", count(report.active_parameters));
    }
    let (task, quant) = (
        render::variant_name(&workload.task),
        render::variant_name(&workload.quant),
    );
    text += &format!(
        "\n{task} in {quant}, {} × {} tokens; GiB on each GPU; {} prices\n\n",
        workload.batch, workload.context, report.source
    );
    if let Some(first) = report.configurations.first() {
        let state = if is_inference { "KV CACHE" } else { "OPTIMIZER" };
        let head = [
            "GPUS",
            "LAYOUT",
            "VERDICT",
            "WEIGHTS",
            state,
            "OVERHEAD",
            "USABLE",
            "MAX CONTEXT",
            "PER HOUR",
            "FREE",
        ];
        text += &render::table(
            console.width,
            &head[..head.len() - usize::from(first.free.is_none())],
            report.configurations.iter().map(|one| row(report, one)),
        );
        let launchable = report
            .configurations
            .iter()
            .filter(|one| one.estimate.verdict != Verdict::No);
        text += &launchable.map(|one| format!("\n{}", one.command)).collect::<String>();
    }
    report
        .notes
        .iter()
        .fold(text.trim_end().to_owned() + "\n", |text, note| text + "\n" + note)
}

fn row(report: &Report, one: &Configuration) -> Vec<String> {
    let (memory, layout) = (one.estimate.memory, one.layout);
    let sizes = [
        ("tp", layout.tp),
        ("pp", layout.pp),
        ("dp", layout.dp),
        ("cp", layout.cp),
        ("ep", if layout.ep { layout.tp * layout.dp } else { 1 }),
    ];
    let sizes: Vec<_> = sizes
        .iter()
        .filter(|(_, size)| *size > 1)
        .map(|(name, size)| format!("{name}{size}"))
        .collect();
    let state = memory.kv_cache_bytes.max(memory.optimizer_bytes);
    let bytes = [
        memory.weights_bytes,
        state,
        memory.activations_bytes.saturating_add(memory.runtime_bytes),
        one.estimate.usable_bytes,
    ];
    let mut cells = vec![
        one.devices.clone(),
        sizes.join(" "),
        render::variant_name(&one.estimate.verdict),
    ];
    cells.extend(bytes.map(|bytes| format!("{:.1}", bytes as f64 / GIB)));
    cells.push(
        one.estimate
            .context_max
            .min(report.model_context.unwrap_or(u32::MAX).max(report.workload.context))
            .to_string(),
    );
    cells.push(
        one.micros_per_hour
            .map(|micros| money(micros, &report.currency))
            .unwrap_or_default(),
    );
    cells.extend(one.free.map(|free| free.to_string()));
    cells
}
