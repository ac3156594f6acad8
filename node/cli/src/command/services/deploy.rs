//! `service create` and `service update`: builds the request from flags.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use holdfast_base::duration;
use holdfast_client::Client;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::lease::{LeaseOrder, Quote};
use holdfast_client::wire::options::{ServiceRequestOptions, WithOptions};
use holdfast_client::wire::service::{ServiceOrder, ServiceUpdate, TERM_MS_DEFAULT};
use holdfast_proto::id::Name;
use holdfast_proto::job::Job;
use holdfast_proto::service::{Access, HealthCheck, PORT_VARIABLE, ScalingSignal, ServiceOptions, ServiceSettings};
use holdfast_proto::time::Span;
use holdfast_proto::version::UNATTENDED;
use reqwest::Method;

use super::super::error::CliError;
use super::super::fit::EngineArgs;
use super::super::lease::LeaseArgs;
use super::super::lease::plan::PlanChoice;
use super::super::quote::idle_notice;
use super::super::show::money;
use super::super::terminal::Console;
use super::super::upload::Upload;
use super::change::{Removals, difference, overlay, remounted};
use super::rollout::follow;
use super::settings::{ScalingArgs, schedule};
use super::{Target, model};

/// Flags of `lease create` that make no sense for an instance.
const UNSUPPORTED_FLAGS: [(&str, &str); 19] = [
    ("array", "--array"),
    ("matrix", "--matrix"),
    ("after", "--after"),
    ("after_any", "--after-any"),
    ("wait_for_quota", "--wait-for-quota"),
    ("quiet", "--quiet"),
    ("no_gpu", "--no-gpu"),
    ("kind", "--kind"),
    ("name", "--name"),
    ("start_by", "--start-by"),
    ("entrypoint", "--entrypoint"),
    ("args", "--args"),
    ("stall", "--stall"),
    ("failover_after", "--failover-after"),
    ("within", "--within"),
    ("no_borrow", "--no-borrow"),
    ("notify", "--notify"),
    ("public_port", "--public-port"),
    ("template", "--template"),
];

/// The flags of `lease create`, and which of them were given.
#[derive(Debug)]
struct InstanceArgs {
    lease: LeaseArgs,
    given: BTreeSet<String>,
}

impl FromArgMatches for InstanceArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let ids = matches.ids().map(|id| id.as_str().to_owned());
        let given = ids
            .filter(|id| matches.value_source(id) == Some(ValueSource::CommandLine))
            .collect();
        Ok(Self {
            lease: LeaseArgs::from_arg_matches(matches)?,
            given,
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|parsed| *self = parsed)
    }
}

impl Args for InstanceArgs {
    fn augment_args(command: Command) -> Command {
        // `mut_arg` would reorder the positional arguments.
        LeaseArgs::augment_args(command).mut_args(|arg| match arg.get_id().as_str() {
            "devices" => arg.required(false).default_value("1xany").hide_default_value(true),
            "length" => arg
                .required(false)
                .default_value("1d")
                .hide_default_value(true)
                .help("Stop the service after this long [default: never]"),
            "cap" => arg.help("Stop the service when its GPU time has cost this much in total"),
            "port" => arg.help("The fixed port on which the server listens [default: any free one, in $PORT]"),
            "input" => arg
                .value_name("s3://BUCKET/KEY:PATH")
                .help("Download an object or a prefix before the start; repeatable"),
            "isolation" => arg.default_value("keep"),
            "detach" => arg.help("Do not wait for the rollout, even on a terminal"),
            "command" => arg.help("Program and arguments; it must serve HTTP on $PORT"),
            id if UNSUPPORTED_FLAGS.iter().any(|(unsupported, _)| id == *unsupported) => arg.hide(true),
            _ => arg,
        })
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

/// Flags shared by `create` and `update`.
#[derive(Debug, Args)]
struct DeployArgs {
    /// Service name.
    service: Name,
    /// Read options from a TOML job file, as `holdfast run` does.
    #[arg(long, short)]
    file: Option<PathBuf>,
    /// Do not upload the current directory; implied by --folder.
    #[arg(long)]
    no_upload: bool,
    /// Wait for the rollout, also without a terminal; exits with 66 if it fails.
    #[arg(long, conflicts_with = "detach")]
    wait: bool,
    /// Path that returns a status below 400 once an instance is ready [default: $PORT accepts connections].
    #[arg(long, value_name = "PATH")]
    health: Option<String>,
    /// Stop an instance that is not healthy this long after its start [default: 10m].
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    start_timeout: Option<Span>,
    /// Longest wait for open requests before an instance is stopped [default: 10m].
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    drain_timeout: Option<Span>,
    /// Roll back a new revision that keeps failing before it has served requests for this long; 0s turns that off
    /// [default: 10m].
    #[arg(long, value_name = "DURATION", value_parser = probation)]
    probation: Option<Span>,
    /// Who may call it: `private` (with a key), `signed-in` (also your browser) or `public` (anyone) [default: private].
    #[arg(long, value_name = "MODE", value_parser = access)]
    access: Option<Access>,
    /// Let only pages of these origins call it, such as `https://app.example.com`; `none` allows none [default: *].
    #[arg(long, value_name = "ORIGIN", value_delimiter = ',')]
    allow_origin: Vec<String>,
    /// A value of `model` in OpenAI-style requests that selects this service, besides its name.
    #[arg(long, value_name = "MODEL")]
    served_model_name: Option<String>,
    /// Serve this model with vLLM: a Hugging Face name, a directory, VOLUME:PATH, a path below a --volume, or the adapter from
    /// `holdfast finetune`. Without GPUs, the cheapest that fit are used. Words after `--` are added to vLLM's flags.
    #[arg(long, conflicts_with_all = ["folder", "no_upload"])]
    model: Option<String>,
    /// The model's files.
    #[arg(skip)]
    files: Option<Upload>,
    #[command(flatten)]
    instance: InstanceArgs,
    #[command(flatten)]
    scaling: ScalingArgs,
    /// Keep more instances at set times, such as 'mon-fri 08:00-18:00=4' or '22:00-02:00 Asia/Shanghai=2'; repeatable; `none` removes all.
    #[arg(long)]
    schedule: Vec<String>,
    #[command(flatten)]
    engine: EngineArgs,
}

/// A new service.
#[derive(Debug, Args)]
pub struct CreateArgs {
    #[command(flatten)]
    deploy: DeployArgs,
}

/// A change to a service.
#[derive(Debug, Args)]
pub struct UpdateArgs {
    /// Upload the current directory again [default: only with a new command].
    #[arg(long, conflicts_with = "no_upload")]
    upload: bool,
    /// Replace the instances even if nothing changes, so that they read their secrets again.
    #[arg(long)]
    restart: bool,
    /// Reset omitted options to their defaults instead of keeping their values; needs the GPUs and a command.
    #[arg(long, requires = "command")]
    replace: bool,
    #[command(flatten)]
    removals: Removals,
    #[command(flatten)]
    deploy: DeployArgs,
}

fn probation(text: &str) -> Result<Span, String> {
    match text {
        "0" | "0s" | "0m" | "off" | "none" => Ok(Span(0)),
        _ => duration::parse(text).map_err(|error| error.to_string()),
    }
}

fn access(text: &str) -> Result<Access, &'static str> {
    match &*text.to_lowercase().replace(['-', '_'], "") {
        "private" | "key" => Ok(Access::Private),
        "signedin" => Ok(Access::SignedIn),
        "public" => Ok(Access::Public),
        _ => Err("expected private, signed-in or public"),
    }
}

/// Spells an origin as browsers send it.
fn origin(text: &str) -> String {
    let url = reqwest::Url::parse(text)
        .ok()
        .filter(|url| url.path() == "/" && url.origin().is_tuple());
    url.map_or_else(|| text.to_owned(), |url| url.origin().ascii_serialization())
}

impl DeployArgs {
    fn target(&self) -> Target {
        Target {
            service: self.service.clone(),
            tenant: self.instance.lease.shape.place.tenant.clone(),
        }
    }

    /// Turns `--model` into the options that a user would otherwise write.
    async fn expand_model(
        &mut self,
        current: Option<&mut LeaseOrder>,
        client: &Client,
        console: &mut Console<'_>,
    ) -> Result<(), CliError> {
        let Some(model) = &self.model else {
            let unused = || CliError::Usage("options that size a model need --model".to_owned());
            return (self.engine == EngineArgs::default()).then_some(()).ok_or_else(unused);
        };
        let wanted = model::ModelRequest {
            model,
            name: self.served_model_name.as_deref().unwrap_or(self.service.as_str()),
            flags: &self.engine,
            has_gpus: self.instance.given.contains("devices"),
            // On an update, the settings that carry over from the service.
            kept: current.as_deref(),
        };
        let engine = model::prepare(wanted, &mut self.instance.lease, client, console).await?;
        if let Some(current) = current {
            model::unmount_previous(current, &self.instance.lease);
        }
        self.instance
            .given
            .extend(["devices", "nodes", "command"].map(str::to_owned));
        self.health = self.health.take().or(engine.health);
        self.start_timeout = self.start_timeout.or(engine.start_timeout);
        self.files = Some(engine.upload);
        Ok(())
    }

    fn detaches(&self, console: &Console<'_>) -> bool {
        self.instance.lease.detach || !(self.wait || console.is_terminal)
    }

    fn settings(&self, mut settings: ServiceSettings, console: &Console<'_>) -> Result<ServiceSettings, CliError> {
        let InstanceArgs { lease, given } = &self.instance;
        if let Some((_, flag)) = UNSUPPORTED_FLAGS.iter().find(|(id, _)| given.contains(*id)) {
            return Err(CliError::Usage(format!("{flag} does not apply to a service")));
        }
        if lease.job.is_gated() {
            return Err(CliError::Usage(
                "--input LEASE:PATH does not apply to a service; use a volume or a bucket".to_owned(),
            ));
        }
        self.scaling.apply(&mut settings);
        settings.drain_timeout_ms = self.drain_timeout.map_or(settings.drain_timeout_ms, |span| span.0);
        settings.model = self.served_model_name.clone().or(settings.model);
        settings.cap_micros = lease.cap.or(settings.cap_micros);
        settings.until_ms = given
            .contains("length")
            .then(|| console.clock.wall_ms().saturating_add(lease.length.0))
            .or(settings.until_ms);
        if !self.schedule.is_empty() {
            let parse = |text: &String| {
                schedule(text, console.zone.iana_name())
                    .map_err(|why| CliError::Usage(format!("invalid --schedule {text:?}: {why}")))
            };
            settings.schedules = self
                .schedule
                .iter()
                .filter(|text| *text != "none")
                .map(parse)
                .collect::<Result<_, _>>()?;
        }
        if let Some(above) = settings
            .schedules
            .iter()
            .find(|schedule| schedule.instances > settings.instances_max)
            // `service scale` may have gone below a schedule, which must not block other changes.
            .filter(|_| !self.schedule.is_empty() || self.scaling.instances.is_some())
        {
            let most = above.instances;
            return Err(CliError::Usage(format!(
                "a schedule keeps {most} instances; allow them with --instances {}-{most}",
                settings.instances_min
            )));
        }
        Ok(settings)
    }

    /// Builds the request options. With `defaults`, also fills in unspecified options if the cluster version supports
    /// them.
    async fn options(&self, defaults: bool, client: &Client) -> Result<ServiceRequestOptions, CliError> {
        let mut options = ServiceRequestOptions::default();
        let origins = self
            .allow_origin
            .iter()
            .filter(|text| *text != "none")
            .map(|text| origin(text));
        options.origins = (!self.allow_origin.is_empty()).then(|| origins.collect());
        options.access = self.access;
        options.own_network = self.instance.given.contains("port").then_some(true);
        options.probation_ms = self.probation.map(|span| span.0);
        options.latency_goal_ms = self.scaling.latency_goal().map(|span| span.0);
        let cluster: serde_json::Value = client.get("/v1/cluster").await?.body;
        // `machine_level` is the cluster version.
        if cluster["machine_level"].as_u64() >= Some(UNATTENDED.into()) {
            options.scale_on = self.scaling.signal();
            if defaults {
                options.access.get_or_insert_default();
                options.own_network.get_or_insert(false);
                options.scale_on.get_or_insert(ScalingSignal::Latency);
                options.origins.get_or_insert_with(|| vec!["*".to_owned()]);
                options
                    .probation_ms
                    .get_or_insert(ServiceOptions::default().probation().0);
            }
        }
        Ok(options)
    }

    fn health(&self, before: HealthCheck) -> HealthCheck {
        let absolute = |path: &String| format!("/{}", path.trim_start_matches('/'));
        HealthCheck {
            path: self.health.as_ref().map(absolute).or(before.path),
            start_timeout_ms: self.start_timeout.map_or(before.start_timeout_ms, |span| span.0),
        }
    }

    /// Builds the instances' lease request on top of `before`, asks the user to confirm the price, and uploads the
    /// files. Also returns the job as described by the flags alone.
    async fn instance_request(
        self,
        before: Option<&LeaseOrder>,
        (uploads, instances_max): (bool, u32),
        client: &Client,
        console: &mut Console<'_>,
    ) -> Result<(LeaseOrder, Job), CliError> {
        let InstanceArgs { lease, given } = self.instance;
        let (yes, archive, source) = (lease.yes, lease.job.archive(), lease.resume_from.clone());
        let (ports, plan) = (lease.links.port.clone(), lease.plan_choice);
        let mut request = lease.into_request(console)?;
        set_port(&mut request, &ports)?;
        (request.duration_ms, request.cap_micros) = (TERM_MS_DEFAULT, None);
        if let Some(source) = source {
            request.resume_from = Some(crate::command::array::resume_source(&source, client).await?);
        }
        let job_from_flags = request.job.clone();
        if let Some(before) = before {
            request = overlay(before, &request, &given)?;
        }
        if request.command.is_empty() && request.job.image.is_none() {
            return Err(CliError::Usage(
                "a command is required after `--`, such as `-- sh -c 'vllm serve MODEL --port $PORT'`".to_owned(),
            ));
        }
        let directory = (uploads && !self.no_upload && request.folder.is_none() && self.files.is_none())
            .then(std::env::current_dir);
        let project = directory
            .transpose()
            .map_err(CliError::Io)?
            .map(|directory| {
                let inputs = Vec::from_iter(request.job.inputs.iter().map(|input| input.path.as_str()));
                Upload::of_project(&directory, &inputs, &request.job.volumes, console)
            })
            .transpose()?
            .inspect(|project| project.warn(console))
            .or(self.files);
        let archive = archive.map(|file| Upload::of_file(&file)).transpose()?;
        if before.is_none_or(|before| price_terms(before) != price_terms(&request)) {
            confirm((&request, plan), (yes, instances_max), client, console).await?;
        }
        if let Some(project) = project {
            request.job.upload = match project.is_empty() {
                true => None,
                false => Some(project.send(request.tenant.as_ref(), false, client, console).await?),
            };
        }
        if let Some((image, archive)) = request.job.image.as_mut().zip(archive) {
            image.archive = Some(archive.send(request.tenant.as_ref(), false, client, console).await?);
        }
        Ok((request, job_from_flags))
    }
}

fn set_port(request: &mut LeaseOrder, ports: &[u16]) -> Result<(), CliError> {
    for port in ports.iter().map(u16::to_string) {
        let set = request
            .environment
            .entry(PORT_VARIABLE.to_owned())
            .or_insert_with(|| port.clone());
        if *set != port {
            return Err(CliError::Usage(format!(
                "a service has one port, but both {set} and {port} were given"
            )));
        }
    }
    Ok(())
}

fn price_terms(request: &LeaseOrder) -> impl PartialEq {
    (
        request.devices,
        request.devices_max,
        request.share_milli,
        request.models.clone(),
        request.plan,
        request.reservation,
    )
}

/// Says whether a commitment pays for the instances and, unless `yes`, asks the user to accept their price.
async fn confirm(
    (request, plan): (&LeaseOrder, PlanChoice),
    (yes, instances_max): (bool, u32),
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    if !yes && !console.is_terminal {
        let message =
            "cannot prompt for confirmation: pass --yes to accept the price, and --cap AMOUNT to limit the cost";
        return Err(CliError::Usage(message.to_owned()));
    }
    if let Ok(quote) = client.query::<Quote>("/v1/quotes", &plan.body(request)).await {
        if let Some(commitment) = quote.body.reservation.filter(|_| quote.body.guest) {
            console.note(&format!(
                "Instances use {commitment} while it has room, and are otherwise billed on demand."
            ));
        }
        quote
            .body
            .idle_reservation
            .into_iter()
            .for_each(|idle| console.note(&idle_notice(idle)));
    }
    if yes {
        return Ok(());
    }
    // With its plan named, the quote has the price of instances beyond the commitment.
    let quote: Quote = client.query("/v1/quotes", request).await?.body;
    for offer in &quote.offers {
        let [one, all] =
            [1, instances_max].map(|count| money(offer.micros_per_hour.saturating_mul(count.into()), &quote.currency));
        console.note(&format!(
            "{}x{}: {one} per instance and hour; {all} per hour with {instances_max}",
            request.devices, offer.model
        ));
    }
    console.note("Billed per second, before any added tax, until the service is deleted or scales to zero.");
    console.confirm("deploy?")?.then_some(()).ok_or(CliError::Declined)
}

pub(super) async fn create(args: CreateArgs, client: &Client, console: &mut Console<'_>) -> Result<u8, CliError> {
    let mut args = args.deploy;
    args.expand_model(None, client, console).await?;
    if !args.instance.given.contains("devices") {
        return Err(CliError::Usage(
            "name the GPUs, such as 1xh100, or a --model".to_owned(),
        ));
    }
    let (target, detach) = (args.target(), args.detaches(console));
    let (settings, health) = (
        args.settings(ServiceSettings::default(), console)?,
        args.health(HealthCheck::default()),
    );
    let (options, plan) = (args.options(true, client).await?, args.instance.lease.plan_choice);
    // With `--port` and no command, the image is a self-contained server. An upload is not needed and could hide the
    // image's files.
    let uploads = args.instance.given.contains("command") || !args.instance.given.contains("port");
    let (instance, _) = args
        .instance_request(None, (uploads, settings.instances_max), client, console)
        .await?;
    let request = ServiceOrder {
        name: target.service.clone(),
        instance,
        health,
        settings,
    };
    client
        .command::<Applied>(
            Method::POST,
            "/v1/services",
            &plan.body(&WithOptions::new(request, options)),
        )
        .await?;
    follow(&target, detach, client, console).await
}

pub(super) async fn update(args: UpdateArgs, client: &Client, console: &mut Console<'_>) -> Result<u8, CliError> {
    let (upload, replace, restart) = (args.upload, args.replace, args.restart);
    let (removals, mut args) = (args.removals, args.deploy);
    let before = args.target().get(client).await?;
    let mut current = before.instance.clone();
    removals.apply(&mut current)?;
    args.served_model_name = args
        .served_model_name
        .or(before.settings.model.clone().filter(|_| !replace));
    args.expand_model((!replace).then_some(&mut current), client, console)
        .await?;
    let (target, detach, has_command) = (
        args.target(),
        args.detaches(console),
        args.instance.given.contains("command"),
    );
    if replace && !args.instance.given.contains("devices") {
        return Err(CliError::Usage("--replace needs the GPUs, such as 1xh100".to_owned()));
    }
    let (settings, health) = match replace {
        true => Default::default(),
        false => (before.settings.clone(), before.health.clone()),
    };
    let (settings, health) = (args.settings(settings, console)?, args.health(health));
    let mut options = args.options(replace, client).await?;
    let (base, plan) = ((!replace).then_some(&current), args.instance.lease.plan_choice);
    let (instance, job_from_flags) = args
        .instance_request(base, (upload || has_command, settings.instances_max), client, console)
        .await?;
    options.refresh = remounted(&before, &job_from_flags);
    if before.own_network && !instance.environment.contains_key(PORT_VARIABLE) {
        options.own_network = Some(false);
    }
    if plan.is_named && before.uses_commitments {
        options.use_commitments = Some(false);
    }
    // Only `--replace` returns to the default plan. An update that repeats the plan keeps the service's choice.
    let plan = PlanChoice::new(plan.is_named || !replace);
    // With a command, the tenant expects a restart even if nothing has changed.
    let needs_rollout = restart || has_command || instance != before.instance || health != before.health;
    let update = ServiceUpdate {
        instance: needs_rollout.then_some(instance),
        health: needs_rollout.then_some(health),
        settings: Some(settings),
    };
    client
        .command::<Applied>(
            Method::POST,
            &target.path("/update"),
            &plan.body(&WithOptions::new(update, options)),
        )
        .await?;
    let after = target.get(client).await?;
    let (changes, is_rolling_out) = (difference(&before, &after), after.revision != before.revision);
    changes.iter().for_each(|line| console.note(line));
    if is_rolling_out {
        console.note(&format!("rolling out revision {}", after.revision));
    } else if changes.is_empty() && after.status == before.status {
        console.note("nothing changed; --restart replaces the instances anyway");
    }
    follow(
        &target,
        detach || !(is_rolling_out || before.status == "failed"),
        client,
        console,
    )
    .await
}
