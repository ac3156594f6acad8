//! `holdfast finetune`: validates data, sizes the model, runs the `finetune` recipe and fetches its adapter.

use std::path::{Path, PathBuf};

use clap::{Arg, Args, value_parser};
use holdfast_client::Client;
use holdfast_model::architecture::Basis;
use holdfast_model::dataset::{self, Dataset};
use holdfast_model::market::Choice;
use holdfast_model::search::Fixed;
use holdfast_model::sizing::{Case, Layout, Task, Verdict, Workload};
use serde_json::json;

use super::error::{CliError, code};
use super::fit::fraction;
use super::lease::{self, LeaseArgs, Run};
use super::model::volume::Scope;
use super::model::{self, Model, Weights, market, preflight};
use super::terminal::Console;
use super::upload::Upload;
use super::{copy, recipe, render, resource};

/// The GPU model that selects automatic sizing.
const AUTO: &str = "auto";

/// Arguments of `holdfast finetune`.
#[derive(Debug, Args)]
#[command(mut_args = adapt, after_help = "The remaining options are those of `holdfast lease create`. `holdfast recipe copy finetune` writes the script.")]
pub struct FinetuneArgs {
    /// A Hugging Face name, a model's directory, VOLUME:PATH, or a path below a --volume.
    model: String,
    /// JSONL with `messages`, `prompt` and `completion`, or `text`; or CSV with those columns.
    data: PathBuf,
    /// Directory for the adapter; must be new or empty.
    #[arg(
        long = "adapter-dir",
        short,
        alias = "out",
        value_name = "DIRECTORY",
        default_value = "adapter"
    )]
    out: PathBuf,
    /// Train on 16-bit or on 4-bit weights.
    #[arg(long, default_value = "lora", value_parser = ["lora", "qlora"], ignore_case = true)]
    method: String,
    /// Cut examples to this many tokens [default: 2K].
    #[arg(long = "context-length", value_name = "TOKENS", value_parser = model::tokens)]
    context_length: Option<u32>,
    /// Passes over the data [default: 3].
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=1_000))]
    epochs: Option<u32>,
    /// Examples in one step [default: 8].
    #[arg(long, alias = "batch", value_name = "N", value_parser = value_parser!(u32).range(1..=10_000))]
    batch_size: Option<u32>,
    /// Initial learning rate [default: 0.0002].
    #[arg(long, alias = "lr", value_name = "RATE", value_parser = fraction)]
    learning_rate: Option<f64>,
    /// Rank of the adapter.
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = value_parser!(u32).range(1..=512))]
    lora_rank: u32,
    /// Fraction of the examples held out to measure validation loss, up to 500 examples [default: 0.1].
    #[arg(long, value_name = "FRACTION", value_parser = holdout)]
    holdout: Option<f64>,
    /// Validate the data and work out which GPUs are needed, but lease nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    lease: LeaseArgs,
}

/// Adjusts the defaults and help of the flags inherited from `lease create`, and hides those that do not apply.
fn adapt(arg: Arg) -> Arg {
    match arg.get_id().as_str() {
        "devices" => arg
            .required(false)
            .default_value(AUTO)
            .help("GPUs, such as 2xh100; `auto` is the cheapest that fit"),
        "length" => arg
            .required(false)
            .default_value("4h")
            .help("Longest run; only the time used is billed"),
        "command" | "folder" | "kind" | "checkpoints" | "checkpoint_dir" | "mpi" | "bitstream" => arg.hide(true),
        "array" | "matrix" => arg.hide(true),
        "no_gpu" => arg
            .hide(true)
            .value_parser(|on: &str| (on == "false").then_some(false).ok_or("fine-tuning needs a GPU")),
        _ => arg,
    }
}

impl FinetuneArgs {
    fn read_data(&self, console: &mut Console<'_>) -> Result<Dataset, CliError> {
        let name = self.data.display();
        let data = Dataset::parse(&model::read(&self.data, dataset::BYTES_MAX)?)
            .map_err(|error| CliError::Usage(format!("{name}: {error}")))?;
        console.note(&format!("{name}: {} examples", data.examples.len()));
        if let Some(encoding) = data.encoding {
            let sample: String = data
                .to_jsonl()
                .lines()
                .find(|line| !line.is_ascii())
                .unwrap_or_default()
                .chars()
                .take(160)
                .collect();
            console.note(&format!(
                "warning: {name} is not UTF-8 and was read as {encoding}; check this example: {sample}"
            ));
        }
        for warning in data.warnings() {
            console.note(&format!("warning: {name}: {warning}"));
        }
        Ok(data)
    }

    fn check(&self) -> Result<(), CliError> {
        let lease = &self.lease;
        if lease.job.sweep.spec()?.is_some() {
            return Err(CliError::Usage(
                "for a sweep, run the job file from `holdfast recipe copy finetune` with --matrix".to_owned(),
            ));
        }
        if !lease.command.is_empty() || lease.folder.is_some() || lease.checkpoint_dir.is_some() || lease.job.mpi {
            return Err(CliError::Usage(
                "the recipe sets the command and its directories; to change them, see `holdfast recipe copy finetune`"
                    .to_owned(),
            ));
        }
        if !lease.detach
            && self
                .out
                .read_dir()
                .map_or(self.out.exists(), |mut entries| entries.next().is_some())
        {
            return Err(CliError::Usage(format!(
                "{} exists; name another directory with --adapter-dir",
                self.out.display()
            )));
        }
        Ok(())
    }

    /// Chooses the GPUs and applies the recipe to the lease.
    async fn plan(
        &mut self,
        found: &Model,
        name: String,
        client: &Client,
        console: &mut Console<'_>,
    ) -> Result<(), CliError> {
        let market = market::from_offers(resource::offers(self.lease.shape.place.tenant.as_ref(), client).await?);
        let task = if self.method.eq_ignore_ascii_case("qlora") {
            Task::Qlora
        } else {
            Task::Lora
        };
        let defaults = Workload::new(&found.architecture, task);
        let workload = Workload {
            context: self.context_length.unwrap_or(defaults.context),
            lora_rank: self.lora_rank,
            ..defaults
        };
        let requested = Some(&self.lease.shape.place.devices)
            .filter(|devices| devices.models.first().is_none_or(|model| model.as_str() != AUTO));
        found.require_size(requested.is_some(), console)?;
        let fixed = Fixed {
            cp: Some(1),
            ..Fixed::default()
        };
        let mut choices = market
            .choices(&found.architecture, (workload, fixed), requested)
            .map_err(CliError::Usage)?;
        let is_one_node = self.lease.shape.nodes.is_none_or(|nodes| nodes == 1);
        let can_spread = |choice: &Choice<'_>| choice.nodes() == 1 && is_one_node;
        choices.retain(|choice| fits_one_gpu(choice.case) || can_spread(choice));
        let choice = market::first_allowed(choices, &self.lease, client).await?;
        let choice = choice.ok_or_else(|| {
            CliError::Usage("the model does not fit on one node of this cluster; try --method qlora, or see `holdfast fit MODEL --task lora`".to_owned())
        })?;
        console.note(&market::apply(&choice, &mut self.lease)?);
        let base = match &found.weights {
            Weights::Directory(path) => Some(
                dunce::canonicalize(path)
                    .map_err(CliError::at(path))?
                    .display()
                    .to_string(),
            ),
            Weights::Volume(location, _) => Some(location.to_string()),
            _ => None,
        };
        // If the model's size is unknown, spread it over the GPUs, which works for any size.
        let spreads = !fits_one_gpu(choice.case) || (found.architecture.basis == Basis::Unknown && can_spread(&choice));
        let settings = [
            ("MODEL", Some(name)),
            ("BASE_MODEL", base),
            ("METHOD", Some(render::variant_name(&task))),
            ("SPREAD", Some(u8::from(spreads).to_string())),
            ("CONTEXT", Some(workload.context.to_string())),
            ("LORA_RANK", Some(self.lora_rank.to_string())),
            ("EPOCHS", self.epochs.map(|epochs| epochs.to_string())),
            ("BATCH", self.batch_size.map(|size| size.to_string())),
            ("LEARNING_RATE", self.learning_rate.map(|rate| rate.to_string())),
            ("HOLDOUT", self.holdout.map(|part| part.to_string())),
        ];
        let set = settings.into_iter().filter_map(|(name, value)| Some((name, value?)));
        let hub = model::pin(&found.weights, "main", &self.lease, console).await;
        recipe::apply(
            "finetune",
            set.chain(hub).collect(),
            choice.stock.is_simulated,
            &mut self.lease,
        );
        preflight::trainer(found, &choice, &self.lease, client, console).await
    }
}

/// Whether one GPU holds the whole model.
fn fits_one_gpu(mut case: Case<'_>) -> bool {
    case.layout = Layout::SINGLE;
    case.estimate().verdict != Verdict::No
}

fn holdout(text: &str) -> Result<f64, String> {
    let valid = fraction(text).ok().filter(|part| *part <= 0.5);
    valid.ok_or_else(|| "expected a fraction above 0 and up to 0.5, such as 0.1 or 10%".to_owned())
}

pub(super) async fn finetune(mut args: FinetuneArgs, console: &mut Console<'_>) -> Result<u8, CliError> {
    args.check()?;
    let scope = Scope {
        tenant: args.lease.shape.place.tenant.as_ref(),
        mounts: &args.lease.job.volume,
    };
    let (data, found) = (
        args.read_data(console)?,
        Model::find_any(&args.model, "main", scope, console).await?,
    );
    if found.adapter.is_some() {
        return Err(CliError::Usage("MODEL is an adapter; name its base model".to_owned()));
    }
    let ((name, mut files), client) = (found.for_workload(&mut args.lease)?, &console.client()?);
    preflight::token(&found, &mut args.lease, client, console).await?;
    args.plan(&found, name, client, console).await?;
    if args.dry_run {
        let request = args.lease.into_request(console)?;
        return console
            .show(&json!({ "examples": data.examples.len(), "order": request }), |_, _| {
                String::new()
            })
            .map(|()| code::DONE);
    }
    let directory = tempfile::tempdir().map_err(CliError::Io)?;
    let converted = directory.path().join("data.jsonl");
    std::fs::write(&converted, data.to_jsonl()).map_err(CliError::at(&converted))?;
    let recipe_files = recipe::copy("finetune.py", directory.path())?
        .into_iter()
        .chain([converted]);
    files.extend(recipe_files.map(|path| (path.clone(), path.file_name().unwrap_or_default().into())));
    let (run, detach) = (
        Run {
            project: Some(Upload::of_files(files)?),
            quiet: args.lease.job.quiet,
        },
        args.lease.detach,
    );
    let (lease, exit_code) = lease::submit(args.lease, Some(run), client, console).await?;
    match exit_code {
        code::DONE if detach => console.note(&format!(
            "when it has ended, fetch the result with `holdfast cp {lease}:adapter .`"
        )),
        code::DONE => fetch(lease, &args.out, client, console).await?,
        _ => console.note(&format!(
            "to continue from its last checkpoint, repeat the command with --resume-from {lease}"
        )),
    }
    Ok(exit_code)
}

async fn fetch(
    lease: holdfast_proto::id::LeaseId,
    out: &Path,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let fetched = copy::download(
        lease,
        Some(0),
        "adapter/.",
        &format!("{}/", out.display()),
        client,
        console,
    )
    .await;
    fetched.inspect_err(|_| {
        console.note(&format!(
            "the adapter is kept; fetch it with `holdfast cp {lease}:adapter .`"
        ))
    })?;
    let path = render::command(&[out.display().to_string()]);
    console.note(&format!(
        "Saved the adapter. To serve it: holdfast service create chat --model {path}"
    ));
    console.show(&json!({ "lease": lease, "adapter": out }), |_, _| String::new())
}
