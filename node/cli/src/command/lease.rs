//! `holdfast lease create`: confirms the price, submits a lease and attaches to its workload.

pub(super) mod plan;

use std::collections::BTreeMap;

use clap::builder::{NonEmptyStringValueParser, StringValueParser, TypedValueParser};
use clap::{Arg, ArgAction, Args, ValueEnum};
use holdfast_base::interrupt::Interrupts;
use holdfast_base::moment::Moment;
use holdfast_base::{duration, moment};
use holdfast_client::Client;
use holdfast_client::wire::lease::{LeaseAccepted, LeaseOrder, LeaseView, Quote};
use holdfast_client::wire::options::{LeaseOptions, WithOptions};
use holdfast_proto::id::{LeaseId, Name, ReservationId};
use holdfast_proto::lease::{Isolation, LeaseKind, Plan};
use holdfast_proto::setting::is_variable_name;
use holdfast_proto::time::Span;
use reqwest::Method;

use self::plan::PlanChoice;
use super::attach::{Options, attach_with};
use super::error::{CliError, code};
use super::exec;
use super::interrupt::interrupted;
use super::job::{JobArgs, sweep};
use super::job::{typed_command, typed_path};
use super::lease_ref::{self, LeaseRef};
use super::shape::ShapeArgs;
use super::terminal::Console;
use super::upload::Upload;
use super::{amount, array, link, quote, resource, wait};

const LEASE_HELP: &str = "\
Shows the price, asks for confirmation, then streams the workload's output to stdout and lease status to stderr.
An array shows its progress instead, and exits with 1 if any task did not succeed.

On Ctrl-C or terminal hangup:
  at the prompt      nothing is leased
  during submission  the outcome is unknown; check `holdfast lease list`
  afterwards         the lease stays active and is billed: `holdfast logs -f LEASE` follows its logs,
                     `holdfast release LEASE` ends it

Exit codes: the workload's own (128+N if killed by signal N, 126 or 127 if it could not be executed);
with --detach, 0 once the lease is accepted. 65 rejected or price declined, 66 lease ended before the workload
finished, 74 stdout closed, 75 outcome unknown, 129, 130 or 143 interrupted by a signal; see `holdfast help --all`
for the rest. A workload can exit with these codes too; with --json, the last line distinguishes the cases.";

/// Arguments of `holdfast lease create`.
#[derive(Debug, Args)]
#[command(after_help = LEASE_HELP, arg = spot())]
pub struct LeaseArgs {
    /// Resources and placement constraints.
    #[command(flatten)]
    pub shape: ShapeArgs,
    /// Lease duration from the first start, such as 2h, 90min or 01:30:00.
    #[arg(long = "for", value_name = "DURATION", value_parser = duration::parse)]
    pub length: Span,
    /// Cancel at no cost if not started by this time: 18:00, 6pm, '2027-01-15 18:00', or a delay such as 2h.
    #[arg(long, value_name = "WHEN", value_parser = moment::parse)]
    pub start_by: Option<Moment>,
    /// Run on this reservation's devices at no extra cost; the lease waits for the window and ends with it.
    #[arg(long, value_name = "RESERVATION")]
    pub reservation: Option<ReservationId>,
    /// Maximum cost of the GPU time, grace period included, in the cluster's currency.
    #[arg(long, value_name = "AMOUNT", allow_hyphen_values = true, value_parser = amount::money)]
    pub cap: Option<u64>,
    /// Whether the plan was given.
    // Before `plan`, because clap removes each value from the matches as it fills a field.
    #[command(flatten)]
    pub plan_choice: PlanChoice,
    /// Pricing plan; if omitted, the lease uses a commitment that has room.
    #[arg(
        long,
        value_enum,
        default_value = "on-demand",
        default_value_if("spot", "true", "spot")
    )]
    pub plan: PlanArg,
    /// Highest spot price per GPU and hour, before any discount; above it, the lease waits or is preempted.
    #[arg(long, value_name = "AMOUNT", allow_hyphen_values = true, value_parser = amount::money)]
    pub max_price: Option<u64>,
    /// What to do with the workload while its node is unreachable.
    #[arg(long, value_enum, default_value = "freeze")]
    pub isolation: IsolationArg,
    /// Workload kind.
    #[arg(long, value_enum, default_value = "job")]
    pub kind: KindArg,
    /// Replicate the checkpoints in HOLDFAST_CHECKPOINT_DIR to another zone, and restore them at each restart.
    #[arg(long)]
    pub checkpoints: bool,
    /// Mount the replicated checkpoint directory at this path, where the workload saves; hides the host's or the
    /// image's files there, and implies --checkpoints.
    #[arg(long, value_name = "PATH", alias = "checkpoints-dir", value_parser = NonEmptyStringValueParser::new().map(|text| typed_path(&text)))]
    pub checkpoint_dir: Option<String>,
    /// Keep checkpoints this long after the lease ends, up to 90d; implies --checkpoints [default: 7d].
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    pub keep_checkpoints: Option<Span>,
    /// Start from the newest checkpoint of another lease; implies --checkpoints.
    #[arg(long, value_name = "LEASE", value_parser = lease_ref::parse)]
    pub resume_from: Option<LeaseRef>,
    /// Restart up to N times when the workload itself fails; node and GPU faults do not count.
    #[arg(long, value_name = "N", alias = "max-retries", default_value_t = 0)]
    pub retries: u32,
    /// Set an environment variable; without a value, copy it from this shell; repeatable.
    #[arg(long, short, value_name = "NAME[=VALUE]", value_parser = assignment)]
    pub env: Vec<(String, String)>,
    /// Image, secrets and data.
    #[command(flatten)]
    pub job: Box<JobArgs>,
    /// Ports and templates.
    #[command(flatten)]
    pub links: Box<link::LinkArgs>,
    /// Working directory on the node.
    #[arg(long, value_name = "DIRECTORY", value_parser = StringValueParser::new().map(|text| typed_path(&text)))]
    pub folder: Option<String>,
    /// Grace period between SIGTERM and SIGKILL; use beyond 10s is billed.
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, default_value = "10s")]
    pub grace: Span,
    /// Lease name, usable in place of its ID.
    #[arg(long)]
    pub name: Option<Name>,
    /// Accept the price without confirmation.
    #[arg(long, short)]
    pub yes: bool,
    /// Return once the lease is accepted.
    #[arg(long, short)]
    pub detach: bool,
    /// Program and arguments; optional for a session, and for an image, whose own command then runs.
    #[arg(last = true, value_name = "COMMAND")]
    pub command: Vec<String>,
}

/// `--spot`, which only changes the default of `--plan`.
pub(super) fn spot() -> Arg {
    let flag = Arg::new("spot").long("spot").action(ArgAction::SetTrue);
    flag.overrides_with("plan").help("Same as --plan spot")
}

/// Values of `--plan`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum PlanArg {
    /// Billed per second; preemptible by higher priority if the operator enables it.
    OnDemand,
    /// Runs on one of the tenant's current reservations that has room, and otherwise on demand; see `holdfast reservation create`.
    Reserved,
    /// Preemptible by non-spot leases, with the grace period as notice.
    Spot,
}

impl From<PlanArg> for Plan {
    fn from(plan: PlanArg) -> Self {
        match plan {
            PlanArg::OnDemand => Self::OnDemand,
            PlanArg::Reserved => Self::Reserved,
            PlanArg::Spot => Self::Spot,
        }
    }
}

/// Values of `--isolation`: the policy for a workload whose node is unreachable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum IsolationArg {
    /// Freeze it, and thaw it if the node returns in time.
    Freeze,
    /// Stop it.
    Stop,
    /// Keep it running; for stateless workloads with no exclusive output.
    Keep,
}

/// Values of `--kind`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum KindArg {
    /// Batch job.
    Job,
    /// Interactive: runs the command, or a shell, in a terminal, and ends when that exits. With --detach it waits for `exec`.
    Session,
    /// Only labels the lease, which runs like a job. For an endpoint with autoscaling, use `holdfast service create`.
    Service,
}

pub(super) fn assignment(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        None if is_variable_name(text) => match std::env::var(text) {
            Ok(value) => Ok((text.to_owned(), value)),
            Err(_) => Err(format!(
                "expected NAME=VALUE, or a variable of this shell, but {text} is not set"
            )),
        },
        _ => Err("expected NAME=VALUE".to_owned()),
    }
}

impl LeaseArgs {
    pub(super) async fn options(&self, client: &Client, console: &Console<'_>) -> Result<LeaseOptions, CliError> {
        if self.command.is_empty() && self.kind != KindArg::Session && self.job.image.is_none() {
            return Err(CliError::Usage(NO_COMMAND.to_owned()));
        }
        let mut options = self.job.options(&self.command)?;
        if options.array.is_some() && self.kind != KindArg::Job {
            return Err(CliError::Usage(
                "an array consists of batch jobs; omit --kind".to_owned(),
            ));
        }
        options.begin_ms = self.job.sweep.begin_ms(console)?;
        let start_by = self
            .start_by
            .as_ref()
            .and_then(|by| by.ms(console.clock.wall_ms(), &console.zone));
        if start_by.zip(options.begin_ms).is_some_and(|(by, begin)| by <= begin) {
            return Err(CliError::Usage("--begin must be earlier than --start-by".to_owned()));
        }
        self.links.apply(&mut options);
        self.job
            .resolve(self.shape.place.tenant.as_ref(), &mut options, client)
            .await?;
        Ok(options)
    }

    pub(super) fn into_request(self, console: &Console<'_>) -> Result<LeaseOrder, CliError> {
        let start_by = self.start_by.as_ref().map(|start| {
            let at = start.ms(console.clock.wall_ms(), &console.zone);
            at.ok_or_else(|| CliError::Usage("--start-by is out of range".to_owned()))
        });
        // `order` builds the lease request from the resource flags.
        let mut request = self.shape.order(self.length.0, typed_command(self.command))?;
        request.label = self.name;
        request.plan = self.plan.into();
        request.isolation = match self.isolation {
            IsolationArg::Freeze => Isolation::Freeze,
            IsolationArg::Stop => Isolation::Stop,
            IsolationArg::Keep => Isolation::Keep,
        };
        request.kind = match self.kind {
            KindArg::Job => LeaseKind::Job,
            KindArg::Session => LeaseKind::Session,
            KindArg::Service => LeaseKind::Service,
        };
        if self.cap == Some(0) {
            return Err(CliError::Usage("--cap must be greater than 0".to_owned()));
        }
        if self.max_price.is_some() && request.plan != Plan::Spot {
            return Err(CliError::Usage(
                "--max-price applies only to spot leases; add --spot".to_owned(),
            ));
        }
        request.spot_ceiling_micros = self.max_price;
        request.cap_micros = self.cap;
        request.reservation = self.reservation;
        request.grace_ms = self.grace.0;
        request.environment = self
            .job
            .environment(console)?
            .into_iter()
            .chain(self.env)
            .collect::<BTreeMap<_, _>>();
        request.job = self.job.job()?;
        request.folder = self.folder;
        request.checkpoints = self.checkpoints;
        request.checkpoint_dir = self.checkpoint_dir;
        request.keep_checkpoints_ms = self.keep_checkpoints.map(|span| span.0);
        request.retries = self.retries;
        request.start_by_ms = start_by.transpose()?;
        Ok(request)
    }
}

/// Creates a lease. Returns the workload's exit code, or 0 with `--detach`.
///
/// # Errors
/// Fails if the cluster is unreachable or rejects the request, or the user declines the price.
pub async fn lease(args: LeaseArgs, client: &Client, console: &mut Console<'_>) -> Result<u8, CliError> {
    submit(args, None, client, console).await.map(|(_, code)| code)
}

const NO_COMMAND: &str = "a command is required after `--`, such as `-- python train.py`; in a job file, put `command` above `[env]` and `[matrix]`";

pub(super) const MAY_EXIST: &str =
    "the lease may have been created; `holdfast lease list` shows it, `holdfast release LEASE` ends it";

/// The options that `holdfast run` adds to a lease.
pub(super) struct Run {
    /// The files to upload.
    pub(super) project: Option<Upload>,
    /// Whether to print no status lines.
    pub(super) quiet: bool,
}

/// Returns the lease and the exit code.
pub(super) async fn submit(
    args: LeaseArgs,
    run: Option<Run>,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(LeaseId, u8), CliError> {
    match args.job.is_gated() {
        true => create_and_attach(args, run, client, console)
            .await
            .map_err(sweep::suggest_less),
        false => create_and_attach(args, run, client, console)
            .await
            .map_err(sweep::suggest_waiting),
    }
}

async fn create_and_attach(
    args: LeaseArgs,
    run: Option<Run>,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(LeaseId, u8), CliError> {
    let (yes, detach, source, plan) = (args.yes, args.detach, args.resume_from.clone(), args.plan_choice);
    let is_session = matches!(args.kind, KindArg::Session);
    let (is_gated, tasks) = (args.job.is_gated(), args.job.sweep.spec()?.map(|spec| spec.count()));
    let (archive, quiet) = (args.job.archive(), run.as_ref().map_or(args.job.quiet, |run| run.quiet));
    let (optional_models, fp64) = (args.shape.place.optional_models(), args.shape.place.fp64);
    let lease_options = args.options(client, console).await?;
    let mut request = args.into_request(console)?;
    // An interactive command runs through `exec`, which gives it a terminal. The workload itself is an idle shell that
    // keeps the lease alive.
    let is_shell = is_session && lease_options.entrypoint.is_none() && lease_options.image_args.is_none();
    let interactive = is_shell && !detach && (console.is_terminal || request.command.is_empty());
    let session_command = (interactive || (is_shell && request.command.is_empty()))
        .then(|| std::mem::replace(&mut request.command, vec!["sh".to_owned()]));
    request.job.split_output = run.is_some() && !interactive;
    request.job.stdin =
        !detach && tasks.is_none() && !interactive && (is_session || (run.is_some() && exec::has_input()));
    let project = run.and_then(|run| run.project);
    if lease_options.lease_inputs.is_none() {
        check_bitstream(&request, project.as_ref())?;
    }
    let archive = archive.map(|file| Upload::of_file(&file)).transpose()?;
    if let Some(source) = source {
        request.resume_from = Some(array::resume_source(&source, client).await?);
    }
    warn_of_mig(&request, lease_options.stall_ms.is_some(), console);
    super::workspace::warn_unmounted(&request, &lease_options, client, console).await;
    array::warn::request(&request, &lease_options, client, console).await;
    optional_models.warn(client, console).await;
    resource::rank_by_fp64(&mut request, fp64, client).await?;
    // A node of an earlier release rejects unknown options, even those that do not affect the price.
    let quote_options = if is_gated {
        &lease_options
    } else {
        &LeaseOptions::default()
    };
    if !yes {
        confirm(&mut request, (quote_options, plan), tasks, client, console).await?;
    } else if tasks.is_some() && !quiet {
        print_quote(&request, (quote_options, plan), tasks, client, console).await?;
    }
    if let Some(project) = project.filter(|project| !project.is_empty()) {
        request.job.upload = Some(project.send(request.tenant.as_ref(), quiet, client, console).await?);
    }
    if let Some((image, archive)) = request.job.image.as_mut().zip(archive) {
        image.archive = Some(archive.send(request.tenant.as_ref(), quiet, client, console).await?);
    }
    let body = plan.body(&WithOptions::new(&request, &lease_options));
    let mut interrupts = Interrupts::listen();
    let accepted: LeaseAccepted = tokio::select! {
        accepted = client.command(Method::POST, "/v1/leases", &body) => accepted?.body,
        exit_code = interrupts.next() => return Err(interrupted(exit_code, MAY_EXIST)),
    };
    if !quiet {
        report(&accepted, &request, &lease_options, client, console).await;
    }
    if detach || console.json {
        console.show(&accepted, |_, accepted| accepted.lease.to_string())?;
    }
    let (lease, split, stdin) = (accepted.lease, request.job.split_output, request.job.stdin);
    let exit_code = if detach {
        code::DONE
    } else if tasks.is_some() {
        wait::attach(lease, quiet, client, console, &mut interrupts).await?
    } else if let Some(command) = session_command
        && let Some(code) = exec::session(lease, command, client, console, &mut interrupts).await?
    {
        code
    } else {
        attach_with(lease, Options { split, stdin, quiet }, client, console, &mut interrupts).await?
    };
    Ok((lease, exit_code))
}

fn warn_of_mig(request: &LeaseOrder, has_stall_timeout: bool, console: &mut Console<'_>) {
    if has_stall_timeout && request.models.iter().any(is_mig_profile) {
        console.note("warning: --stall cannot detect a stall on a MIG instance, which reports no power or utilization of its own");
    }
    if request.devices > 1 && request.models.iter().any(is_mig_profile) {
        console.note("warning: a CUDA process may see only one MIG instance, and NCCL does not support MIG; start one process per entry of CUDA_VISIBLE_DEVICES");
    }
}

fn check_bitstream(request: &LeaseOrder, project: Option<&Upload>) -> Result<(), CliError> {
    if let Some(path) = request.job.bitstream.as_ref().filter(|_| request.job.inputs.is_empty())
        && !project.is_some_and(|project| project.has(path))
    {
        return Err(CliError::Usage(format!(
            "--bitstream {path} is not among the uploaded files; see `holdfast run --help`"
        )));
    }
    Ok(())
}

pub(super) fn require_terminal(console: &Console<'_>) -> Result<(), CliError> {
    if !console.is_terminal {
        return Err(CliError::Usage(
            "cannot prompt for confirmation: pass --yes to accept the price, and --cap AMOUNT to limit the cost"
                .to_owned(),
        ));
    }
    Ok(())
}

async fn print_quote(
    request: &LeaseOrder,
    (options, plan): (&LeaseOptions, PlanChoice),
    tasks: Option<u32>,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<Quote, CliError> {
    let quote: Quote = client
        .query("/v1/quotes", &plan.body(&WithOptions::new(request, options)))
        .await?
        .body;
    let lines = match tasks {
        Some(tasks) => quote::priced_tasks(
            &quote,
            tasks,
            request.devices_max.unwrap_or(request.devices),
            Span(request.duration_ms),
        ),
        None => quote::priced(&quote, request),
    };
    lines.iter().for_each(|line| console.note(line));
    if tasks.is_some() && !quote.guest {
        array::warn::funds(&quote, request.tenant.as_ref(), client, console).await;
    }
    Ok(quote)
}

async fn confirm(
    request: &mut LeaseOrder,
    options: (&LeaseOptions, PlanChoice),
    tasks: Option<u32>,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    require_terminal(console)?;
    let quote = print_quote(request, options, tasks, client, console).await?;
    if !console.confirm("lease?")? {
        return Err(CliError::Declined);
    }
    // Pin the quoted reservation. If it fills up meanwhile, the lease waits instead of paying an unquoted price.
    request.reservation = request.reservation.or(quote.reservation.filter(|_| !quote.guest));
    Ok(())
}

/// Prints a new lease's reservation and links.
async fn report(
    accepted: &LeaseAccepted,
    request: &LeaseOrder,
    options: &LeaseOptions,
    client: &Client,
    console: &mut Console<'_>,
) {
    if request.devices > 0 && request.reservation.is_none() {
        report_reservation(accepted.lease, request.plan == Plan::Reserved, client, console).await;
    }
    if options.ports.is_some() || options.templates.is_some() {
        for (title, target) in link::lines(client, accepted.lease, &accepted.lease.to_string()).await {
            console.note(&format!("{title}: {target}"));
        }
    }
}

/// Says whether a reservation pays for a lease that named none. The lease exists, so a failure to read it does not fail
/// the command.
async fn report_reservation(lease: LeaseId, is_reserved: bool, client: &Client, console: &mut Console<'_>) {
    match client
        .get::<LeaseView>(&format!("/v1/leases/{lease}"))
        .await
        .map(|shown| shown.body)
    {
        Ok(shown) => match (shown.reservation, shown.idle_reservation) {
            (Some(reservation), _) => console.note(&quote::reservation_notice(reservation, shown.guest)),
            _ if is_reserved && shown.plan == Plan::OnDemand => console.note(quote::OVERAGE),
            (None, Some(idle)) if shown.array.is_none() => console.note(&quote::idle_notice(idle)),
            (None, _) => {}
        },
        Err(error) if is_reserved => console.note(&format!(
            "warning: cannot tell whether a reservation pays for the lease: {error}"
        )),
        Err(_) => {}
    }
}

/// Whether a model names a MIG profile, such as `a100-1g-10gb`.
fn is_mig_profile(model: &Name) -> bool {
    let mut parts = model.as_str().split('-');
    parts.any(|part| matches!(part.as_bytes(), [b'1'..=b'8', b'g']))
}

released_names!(cli::lease);
