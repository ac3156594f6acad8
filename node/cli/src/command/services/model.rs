//! `service create --model`: from a model's name to its GPUs and its engine's command.

use std::path::Path;

use holdfast_base::duration;
use holdfast_client::Client;
use holdfast_client::wire::lease::LeaseOrder;
use holdfast_model::search::{needs_other_checkpoint, vllm_flags};
use holdfast_model::sizing::Task;
use holdfast_proto::job::Volume;
use holdfast_proto::time::Span;

use crate::command::error::CliError;
use crate::command::fit::EngineArgs;
use crate::command::lease::LeaseArgs;
use crate::command::model::volume::{Scope, mount_of};
use crate::command::model::{self, Model, market, preflight};
use crate::command::terminal::Console;
use crate::command::upload::Upload;
use crate::command::{recipe, render, resource};

/// The values that vLLM's `--max-lora-rank` takes.
const LORA_RANKS: [u32; 9] = [1, 8, 16, 32, 64, 128, 256, 320, 512];

/// Settings that the inference engine needs beyond the lease request.
pub(super) struct Engine {
    pub(super) upload: Upload,
    pub(super) health: Option<String>,
    pub(super) start_timeout: Option<Span>,
}

/// A model, the name that requests use for it, and whether the user has chosen its GPUs.
pub(super) struct ModelRequest<'a> {
    pub(super) model: &'a str,
    pub(super) name: &'a str,
    pub(super) flags: &'a EngineArgs,
    pub(super) has_gpus: bool,
    /// For an update, the settings that carry over from the service.
    pub(super) kept: Option<&'a LeaseOrder>,
}

impl ModelRequest<'_> {
    async fn find(&self, lease: &LeaseArgs, console: &Console<'_>) -> Result<Model, CliError> {
        let named = &lease.job.volume;
        let stays = |old: &&Volume| named.iter().all(|new| Path::new(&new.target) != Path::new(&old.target));
        let kept = self.kept.into_iter().flat_map(|current| &current.job.volumes);
        let mounts = &Vec::from_iter(kept.filter(stays).chain(named).cloned());
        let tenant = lease.shape.place.tenant.as_ref();
        Model::find_any(self.model, revision(&lease.command), Scope { tenant, mounts }, console).await
    }
}

/// Removes the previous model's volume, unless the prepared lease or another variable refers to its path.
pub(super) fn unmount_previous(kept: &mut LeaseOrder, lease: &LeaseArgs) {
    let path = kept.environment.remove("MODEL").unwrap_or_default();
    let Some(mount) = mount_of(path.as_ref(), &kept.job.volumes).cloned() else {
        return;
    };
    let variables = kept
        .environment
        .values()
        .chain(lease.env.iter().map(|(_, value)| value));
    let mut words = variables
        .chain(&lease.command)
        .flat_map(|text| text.split(['=', ':', ',', ' ', '"']));
    if !words.any(|word| Path::new(word).starts_with(&mount.target)) {
        kept.job.volumes.retain(|other| *other != mount);
    }
}

/// The value of vLLM's `--revision`.
fn revision(flags: &[String]) -> &str {
    let mut words = flags
        .iter()
        .flat_map(|flag| flag.splitn(2, '='))
        .skip_while(|word| *word != "--revision");
    words.nth(1).unwrap_or("main")
}

fn lora_flags(name: &str, rank: u32, files: &model::Files) -> Vec<String> {
    let rank = LORA_RANKS.into_iter().find(|allowed| *allowed >= rank).unwrap_or(rank);
    let mut flags = vec![
        "--enable-lora".to_owned(),
        format!("--max-lora-rank={rank}"),
        format!("--lora-modules={name}=adapter"),
    ];
    let has_template = files
        .iter()
        .any(|(_, path)| path.as_os_str() == "adapter/chat_template.jinja");
    flags.extend(has_template.then(|| "--chat-template=adapter/chat_template.jinja".to_owned()));
    flags
}

/// Sets the lease's GPUs and inference engine. Arguments after `--` become additional vLLM flags.
pub(super) async fn prepare(
    request: ModelRequest<'_>,
    lease: &mut LeaseArgs,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<Engine, CliError> {
    // Carry over `HF_HUB_OFFLINE`, which decides whether the model is pinned and downloaded.
    let offline = request
        .kept
        .and_then(|current| current.environment.get_key_value(model::OFFLINE));
    lease
        .env
        .splice(..0, offline.map(|(name, value)| (name.clone(), value.clone())));
    let found = request.find(lease, console).await?;
    found.require_size(request.has_gpus, console)?;
    preflight::token(&found, lease, client, console).await?;
    let ((source, files), plan) = (
        found.for_workload(lease)?,
        request.flags.plan(&found.architecture, Task::Inference)?,
    );
    if needs_other_checkpoint(&found.architecture, &plan.0) {
        return Err(CliError::Usage(format!(
            "--quant {} needs a checkpoint in that format",
            render::variant_name(&plan.0.quant)
        )));
    }
    let market = market::from_offers(resource::offers(lease.shape.place.tenant.as_ref(), client).await?);
    let choices = market
        .choices(
            &found.architecture,
            plan,
            request.has_gpus.then_some(&lease.shape.place.devices),
        )
        .map_err(CliError::Usage)?;
    let choice = market::first_allowed(choices, lease, client)
        .await?
        .ok_or_else(|| CliError::Usage("no GPUs of this cluster fit the model; see `holdfast fit MODEL`".to_owned()))?;
    console.note(&market::apply(&choice, lease)?);
    let (mut flags, mut name) = (vllm_flags(&choice.case), request.name.to_owned());
    if let Some(tokens) = request.flags.context_length
        && !flags.iter().any(|flag| flag == "--max-model-len")
    {
        flags.extend(["--max-model-len".to_owned(), tokens.to_string()]);
    }
    if let Some((_, rank)) = found.adapter.as_ref().filter(|_| !choice.stock.is_simulated) {
        flags.extend(lora_flags(&name, *rank, &files));
        name += "-base";
    }
    flags.append(&mut lease.command);
    let mut settings = vec![("MODEL", source), ("NAME", name)];
    settings.extend(model::pin(&found.weights, revision(&flags), lease, console).await);
    let options = if choice.stock.is_simulated {
        console.note(&format!(
            "the GPUs are simulated, so a CPU engine runs in place of `vllm serve {}`",
            flags.join(" ")
        ));
        settings.extend(found.adapter.as_ref().map(|_| ("ADAPTER", "adapter".to_owned())));
        recipe::apply("cpu_engine", settings, true, lease)
    } else {
        let options = recipe::apply("vllm", settings, false, lease);
        lease.command.extend(flags);
        options
    };
    preflight::engine(&found, &choice, lease, client, console).await?;
    Ok(Engine {
        upload: Upload::of_files(files)?,
        health: options.health,
        start_timeout: options.start_timeout.and_then(|text| duration::parse(&text).ok()),
    })
}
