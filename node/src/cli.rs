//! The `holdfast` CLI: command definitions and dispatch.
//!
//! Client commands use [`holdfast_client`]. Commands that run a node (`init`, `join`, `serve`, `demo`, `bench`) go
//! through the [`Daemon`] that `main.rs` supplies. Stdout carries only results, so that it can be piped. With `--json`
//! it also carries errors.

mod account;
pub mod amount;
mod array;
pub mod attach;
mod audit;
pub mod backup;
pub mod bill;
mod checkpoint;
pub mod cluster;
mod context;
mod copy;
pub mod daemon;
pub mod doctor;
pub mod drain;
mod email;
pub mod error;
pub mod event;
mod exec;
mod experts;
mod failover;
mod finetune;
mod fit;
mod fleet;
pub mod gpu;
mod grammar;
mod help;
mod image;
pub mod init;
mod inspect;
pub mod interrupt;
mod job;
pub mod join;
pub mod lease;
pub mod lease_ref;
mod leases;
mod link;
pub mod log;
mod login;
mod member;
mod model;
pub mod node;
mod open;
mod page;
pub mod plan;
mod port;
pub mod price;
pub mod queue;
mod quote;
mod read_only;
mod recipe;
mod release;
pub mod render;
pub mod replay;
mod report;
mod rerun;
pub mod reserve;
pub mod resource;
mod run;
mod secret;
pub mod serve;
mod services;
pub mod shape;
pub mod show;
mod sign_up;
mod ssh;
mod storage;
mod storefront;
pub mod subscribe;
mod support;
pub(crate) mod systemd;
mod tariff;
mod tco;
mod template;
pub mod tenant;
pub mod terminal;
pub mod token;
mod top;
mod upload;
mod verb;
mod volume;
mod wait;
mod web_console;
pub mod webhook;
pub mod why;
mod workspace;

#[cfg(test)]
mod tests;

use std::ffi::OsString;
use std::process::ExitCode;

use checkpoint::CheckpointCommand;
use clap::{Parser, Subcommand};
use cluster::ClusterCommand;
use daemon::Daemon;
use error::{CliError, code};
use grammar::Invocation;
#[doc(hidden)]
pub use holdfast_base::{duration, moment};
use holdfast_client::View;
use services::ServiceCommand;
use terminal::Console;

/// Heading of the options that every command has.
const GLOBAL: &str = "Global options";

/// Pool GPU machines into a cluster, run workloads on leased GPUs, and bill for usage.
#[derive(Debug, Parser)]
#[command(name = "holdfast", version, max_term_width = 120, disable_help_subcommand = true)]
#[command(arg = context::flag().help_heading(GLOBAL))]
pub struct Cli {
    /// Print results and errors as JSON.
    #[arg(long, global = true, help_heading = GLOBAL)]
    pub json: bool,
    /// Comma-separated node addresses; overrides those in the credentials.
    #[arg(long, global = true, value_name = "HOST:PORT", help_heading = GLOBAL)]
    pub address: Option<String>,
    /// Read one node's local state, which may be outdated; needs no leader.
    #[arg(long, global = true, help_heading = GLOBAL)]
    pub stale: bool,
    /// Read the cluster state as of this log index.
    #[arg(id = "at_index", long = "at", global = true, value_name = "INDEX", conflicts_with = "stale", help_heading = GLOBAL)]
    pub at: Option<u64>,
    /// Command to run.
    #[command(subcommand)]
    pub command: Command,
}

/// The top-level commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create a cluster and run its first node.
    Init(init::InitArgs),
    /// Join a cluster and run this machine's node.
    ///
    /// Safe to repeat: on a machine that has already joined, it starts the node if that is not running.
    Join(join::JoinArgs),
    /// Start this machine's existing node.
    Serve(serve::ServeArgs),
    /// Check this host's driver, frameworks, network and limits.
    ///
    /// Also checks the clock. Needs no cluster.
    Doctor(doctor::DoctorArgs),
    /// Sign in to a cluster with an invitation or single sign-on.
    ///
    /// Saves the credentials in the current context, or in the one that --context names, which then becomes current.
    Login(login::LoginArgs),
    /// Remove the context's token, and revoke it if it came from single sign-on.
    Logout(login::LogoutArgs),
    /// List, switch and delete the saved credentials of clusters.
    #[command(subcommand)]
    Context(context::ContextCommand),
    /// Manage join tokens and access tokens.
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Manage tenants, quotas and limits.
    #[command(subcommand)]
    Tenant(tenant::TenantCommand),
    /// Members and sharing.
    #[command(flatten)]
    Team(member::TeamCommand),
    /// Show tenants' balances, spend, credit limits and budgets.
    Balance(account::balance::BalanceArgs),
    /// Add funds through the operator's payment provider.
    TopUp(account::payment::TopUpArgs),
    /// List and make online payments.
    #[command(subcommand)]
    Payment(account::payment::PaymentCommand),
    /// Record payments and refunds, and set credit limits.
    #[command(subcommand)]
    Credit(account::credit::CreditCommand),
    /// Show monthly budgets of tenants and projects; operators set them.
    #[command(subcommand)]
    Budget(account::budget::BudgetCommand),
    /// List and set device prices.
    #[command(subcommand)]
    Price(price::PriceCommand),
    /// Show, apply and schedule the tariff: prices, fees, discounts and tax.
    #[command(subcommand)]
    Tariff(tariff::TariffCommand),
    /// Compare the cost of models and plans, with every fee.
    Quote(quote::QuoteArgs),
    /// Compare the total cost of renting and of owning GPUs.
    ///
    /// Needs no cluster.
    Tco(Box<tco::TcoArgs>),
    /// Open the web console in a browser, signed in.
    ///
    /// Serves it on 127.0.0.1 with your credentials until Ctrl-C, and prints a link that works once.
    Console(web_console::WebArgs),
    /// List nodes.
    Nodes,
    /// List GPUs and other devices.
    Gpus,
    /// Watch GPUs, leases and the queue live.
    ///
    /// Needs no leader. With --json, or if the output is not a terminal, prints one snapshot.
    Top,
    /// GPU risks, utilization and maintenance.
    #[command(flatten)]
    Fleet(fleet::FleetCommand),
    /// Mark a node as unschedulable.
    Cordon(node::CordonArgs),
    /// Mark a node as schedulable and cancel any drain.
    Uncordon(node::NodeArgs),
    /// List, cordon, drain and delete nodes.
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// Lease GPUs and run a command on them.
    Lease(lease::LeaseArgs),
    /// Upload the current directory and run a command in it on leased GPUs.
    #[command(after_help = run::RUN_HELP)]
    Run(Box<run::RunArgs>),
    /// Create, stop and start GPU machines that keep their files.
    #[command(subcommand, alias = "workspaces")]
    Workspace(workspace::WorkspaceCommand),
    /// Manage replicated directories that outlive leases.
    #[command(subcommand, alias = "volumes")]
    Volume(volume::VolumeCommand),
    /// Serve a model or another HTTP server behind the gateway, with autoscaling.
    #[command(subcommand, alias = "services")]
    Service(ServiceCommand),
    /// Find the cheapest GPUs that a model fits on, or evaluate given ones.
    ///
    /// Needs no cluster; with one, uses its GPUs and prices.
    Fit(Box<fit::FitArgs>),
    /// Fine-tune a model with LoRA, and download the adapter.
    Finetune(Box<finetune::FinetuneArgs>),
    /// Place the experts of a mixture-of-experts model on GPUs.
    #[command(subcommand)]
    Experts(experts::ExpertsCommand),
    /// List, print and copy the built-in job files.
    #[command(alias = "recipes")]
    Recipe {
        /// What to do; lists them by default.
        #[command(subcommand)]
        command: Option<recipe::RecipeCommand>,
    },
    /// Run a command or a shell in a running lease.
    Exec(exec::ExecArgs),
    /// Copy files from or to a lease.
    #[command(name = "cp", after_help = copy::HELP)]
    Copy(copy::CopyArgs),
    /// Forward local ports to a running lease.
    PortForward(port::PortArgs),
    /// Open a port or a template of a workspace or lease in the browser.
    Open(open::OpenArgs),
    /// List and edit the programs that --template runs.
    #[command(subcommand)]
    Template(template::TemplateCommand),
    /// Show and change public prices, sign-up and email (operator).
    #[command(subcommand)]
    Storefront(storefront::StorefrontCommand),
    /// List, approve and reject sign-ups (operator).
    #[command(subcommand)]
    SignUp(sign_up::SignUpCommand),
    /// SSH access.
    #[command(flatten)]
    Ssh(ssh::SshCommand),
    /// Check email delivery, and set tenants' contacts.
    #[command(subcommand)]
    Email(email::EmailCommand),
    /// Manage secrets for workloads.
    #[command(subcommand, alias = "secrets")]
    Secret(secret::SecretCommand),
    /// Show and delete stored files.
    #[command(subcommand)]
    Storage(storage::StorageCommand),
    /// List and edit the image catalog, and save workspaces as images.
    #[command(subcommand, alias = "images")]
    Image(image::ImageCommand),
    /// Preview a lease's placement or what blocks it (dry run).
    Plan(plan::PlanArgs),
    /// List waiting leases in order, and recent tenant usage.
    #[command(name = "queue", after_help = queue::QUEUE_HELP)]
    ListQueue(queue::QueueArgs),
    /// Reserve GPUs for a time window, or commit to them for months.
    Reserve(reserve::ReserveArgs),
    /// List reservations.
    Reservations,
    /// Cancel a reservation.
    Unreserve(reserve::UnreserveArgs),
    /// List leases.
    #[command(name = "leases", visible_aliases = ["ps", "ls"])]
    ListLeases(leases::ListArgs),
    /// Show a lease's details.
    Show(show::ShowArgs),
    /// Print a lease's logs.
    Logs(log::LogsArgs),
    /// End leases and stop their workloads.
    ///
    /// Continues after a failure, and exits with the code of the first one.
    #[command(name = "release", visible_alias = "cancel")]
    ReleaseLeases(release::ReleaseArgs),
    /// Wait until leases, arrays or tasks have ended.
    Wait(wait::WaitArgs),
    /// Run the tasks of an array that did not succeed again.
    Rerun(rerun::RerunArgs),
    /// Extend a lease.
    #[command(visible_alias = "extend")]
    Renew(show::RenewArgs),
    /// Resize an elastic lease.
    #[command(after_help = show::RESIZE_HELP)]
    Resize(show::ResizeArgs),
    /// Move a lease to other nodes.
    ///
    /// The workload gets SIGTERM and its grace period, then resumes from its last checkpoint, or from scratch if it has none. If no
    /// other nodes have room, it may restart on the same ones.
    Migrate(failover::MigrateArgs),
    /// List a lease's checkpoints.
    Checkpoints(show::ShowArgs),
    /// List, commit, download and delete checkpoints.
    #[command(subcommand)]
    Checkpoint(CheckpointCommand),
    /// List checkpoint transfers with their progress and path.
    Transfers(failover::TransfersArgs),
    /// Explain a lease's history and current state.
    Why(why::WhyArgs),
    /// List or follow cluster events.
    Events(event::EventsArgs),
    /// List requests and sign-ins with their actor, newest first.
    ///
    /// Requires an operator token.
    Audit(audit::AuditArgs),
    /// Stream events through a durable subscription.
    ///
    /// The cluster stores the acknowledged position, so a subscriber resumes where it left off.
    Subscribe(subscribe::SubscribeArgs),
    /// List durable subscriptions and their positions.
    Subscriptions,
    /// Acknowledge a subscription's events manually.
    Acknowledge(subscribe::AcknowledgeArgs),
    /// Delete a durable subscription.
    Unsubscribe(subscribe::UnsubscribeArgs),
    /// Manage webhooks that post events to a URL.
    ///
    /// Events are signed, delivered in order, and retried; undeliverable ones are kept as dead letters.
    #[command(subcommand)]
    Webhook(webhook::WebhookCommand),
    /// Show a lease's charges.
    Bill(bill::BillArgs),
    /// Print a tenant's invoice for a month.
    Invoice(report::InvoiceArgs),
    /// List monthly totals per tenant.
    Invoices(report::InvoicesArgs),
    /// Show GPU hours and cost by tenant, user, project, model, plan or lease.
    Usage(report::UsageArgs),
    /// Show the availability of leases, and SLA credits.
    Sla(report::SlaArgs),
    /// Inspect and administer the cluster.
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Add a note to the event log.
    Note(cluster::NoteArgs),
    /// Print a shell completion script.
    Completions {
        /// Target shell.
        shell: clap_complete::Shell,
    },
    /// Replay a request trace for capacity planning or benchmarks.
    ///
    /// Needs no cluster.
    Replay(replay::ReplayArgs),
    /// Run a local three-node demo with a job, failover and bill.
    #[command(disable_help_flag = true)]
    Demo(PassthroughArgs),
    /// Benchmark writes, leases and failover on this machine.
    #[command(disable_help_flag = true)]
    Bench(PassthroughArgs),
    /// Run fault-injection tests (runs `holdfast-chaos`).
    #[command(disable_help_flag = true)]
    Chaos(PassthroughArgs),
    /// Print help for a command.
    Help {
        /// A command, such as `lease` or `token create`.
        command: Vec<String>,
    },
    /// Exists for API compatibility; the parser yields [`Command::ListLeases`].
    #[command(skip)]
    Leases(show::LeasesArgs),
    /// Exists for API compatibility; the parser yields [`Command::ListQueue`].
    #[command(skip)]
    Queue,
    /// Exists for API compatibility; the parser yields [`Command::ReleaseLeases`].
    #[command(skip)]
    Release(show::ShowArgs),
}

/// Arguments for a tool that parses them itself.
#[derive(Debug, Clone, clap::Args)]
pub struct PassthroughArgs {
    /// Arguments to pass through.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGUMENTS")]
    pub arguments: Vec<OsString>,
}

/// Runs the CLI with this process's arguments and standard streams.
pub fn main(daemon: &dyn Daemon) -> ExitCode {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    ExitCode::from(Console::of_process(|console| run(arguments, daemon, console)))
}

/// Parses and runs a command, and returns its exit code.
pub fn run(arguments: Vec<OsString>, daemon: &dyn Daemon, console: &mut Console<'_>) -> u8 {
    // Detect `--json` before parsing, so that usage errors are printed as JSON too.
    console.json = arguments
        .iter()
        .take_while(|argument| *argument != "--")
        .any(|argument| argument == "--json");
    match grammar::parse(arguments).and_then(|invocation| execute(invocation, daemon, console)) {
        Ok(code) => code,
        Err(CliError::Help(text)) => console.print(&text).map_or(code::IO, |()| code::DONE),
        Err(error) => console.fail(&error),
    }
}

/// Applies the global flags, and runs the command.
fn execute(invocation: Invocation, daemon: &dyn Daemon, console: &mut Console<'_>) -> Result<u8, CliError> {
    let (cli, matches) = (invocation.cli, invocation.matches);
    console.json = cli.json;
    console.address = cli.address;
    console.view = match (cli.stale, cli.at) {
        (true, _) => View::Stale,
        (false, Some(index)) => View::At(index),
        (false, None) => View::Fresh,
    };
    if (cli.stale || cli.at.is_some()) && !read_only::reads(&cli.command) {
        let message = "--stale and --at apply only to commands that read cluster state";
        return Err(CliError::Usage(message.to_owned()));
    }
    let context_name = matches.get_one::<String>("context").map(String::as_str);
    match cli.command {
        Command::Login(args) => login::login(&args, context_name, console).map(|()| code::DONE),
        Command::Init(_) | Command::Join(_) | Command::Serve(_) | Command::Demo(_) if context_name.is_some() => Err(
            CliError::Usage("--context does not apply to commands that run a node".to_owned()),
        ),
        Command::Bench(_) | Command::Chaos(_) if context_name.is_some() => Err(CliError::Usage(
            "set HOLDFAST_CONTEXT instead of --context for this command".to_owned(),
        )),
        other => context::with_context(context_name, console, |console| {
            amount::check_currencies(&invocation.parser, &matches, console)?;
            verb::run(invocation.spelling, other, &matches, daemon, console)
        }),
    }
}

fn dispatch(command: Command, daemon: &dyn Daemon, console: &mut Console<'_>) -> Result<u8, CliError> {
    let done = |result: Result<(), CliError>| result.map(|()| code::DONE);
    match command {
        Command::Init(args) => done(init::init(args, daemon, console)),
        Command::Join(args) => done(join::join(args, daemon, console)),
        Command::Serve(args) => done(serve::serve(args, daemon, console)),
        Command::Cluster(ClusterCommand::Restore(args)) => done(backup::restore(*args, daemon, console)),
        Command::Cluster(ClusterCommand::Recover(args)) => done(backup::recover(args, daemon, console)),
        Command::Cluster(ClusterCommand::BackupVerify { file }) => done(backup::verify(&file, console)),
        Command::Checkpoint(CheckpointCommand::Commit(args)) => done(checkpoint::commit(&args, console)),
        Command::Logout(args) => done(login::logout(&args, console)),
        Command::Context(command) => done(context::context(command, console)),
        Command::Doctor(args) => doctor::doctor(args, console),
        Command::Replay(args) => done(replay::replay(args, console)),
        Command::Service(ServiceCommand::Simulate(args)) => done(services::simulate::simulate(&args, console)),
        Command::Run(args) if args.dry_run => done(run::dry_run(&args, console)),
        Command::Tco(args) => done(tco::tco(&args, console)),
        Command::Recipe { command } => done(recipe::recipe(command, console)),
        Command::Fit(args) => done(runtime()?.block_on(fit::fit(*args, console))),
        Command::Experts(command) => done(runtime()?.block_on(experts::experts(command, console))),
        Command::Finetune(args) => runtime()?.block_on(finetune::finetune(*args, console)),
        Command::Ssh(command) => runtime()?.block_on(command.run(console)),
        Command::Demo(args) => daemon.demo(&args.arguments, console.json),
        Command::Bench(args) => daemon.bench(&args.arguments, console.json),
        Command::Chaos(args) => Err(daemon::exec_chaos(&args.arguments, console.json)),
        Command::Completions { shell } => {
            let mut text = Vec::new();
            let mut root = grammar::documented(&grammar::parser());
            clap_complete::generate(shell, &mut root, "holdfast", &mut text);
            done(console.print(&String::from_utf8_lossy(&text)))
        }
        Command::Help { command } => Ok(run(help::arguments(&command)?, daemon, console)),
        remote => run_client_command(remote, console),
    }
}

fn runtime() -> Result<tokio::runtime::Runtime, CliError> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(CliError::Io)
}

/// Connects to the cluster, runs a client command, and saves any node addresses that it discovered.
fn run_client_command(command: Command, console: &mut Console<'_>) -> Result<u8, CliError> {
    runtime()?.block_on(async {
        let client = console.client()?;
        let result = dispatch_client(command, &client, console).await;
        console.save_addresses(&client);
        result
    })
}

async fn dispatch_client(
    command: Command,
    client: &holdfast_client::Client,
    console: &mut Console<'_>,
) -> Result<u8, CliError> {
    match command {
        Command::Lease(args) => return lease::lease(args, client, console).await,
        Command::Run(args) => return run::run(*args, client, console).await,
        Command::Wait(args) => return wait::wait(args, client, console).await,
        Command::Rerun(args) => return rerun::rerun(args, client, console).await,
        Command::Exec(args) => return exec::exec(args, client, console).await,
        Command::Service(command) => return services::service(command, client, console).await,
        Command::Fleet(command) => return command.run(client, console).await,
        Command::Top => return top::top(client, console).await,
        Command::Workspace(command) => command.run(client, console).await?,
        Command::Team(command) => command.run(client, console).await?,
        Command::Volume(command) => command.run(client, console).await?,
        Command::Audit(args) => audit::audit(args, client, console).await?,
        Command::Copy(args) => copy::copy(args, client, console).await?,
        Command::Open(args) => open::open(args, client, console).await?,
        Command::Template(command) => template::template(command, client, console).await?,
        Command::PortForward(args) => port::forward(args, client, console).await?,
        Command::Storage(command) => storage::storage(command, client, console).await?,
        Command::Secret(command) => secret::secret(command, client, console).await?,
        Command::Image(command) => image::image(command, client, console).await?,
        Command::Token(command) => token::token(command, client, console).await?,
        Command::Tenant(command) => tenant::tenant(command, client, console).await?,
        Command::Console(args) => web_console::serve(args, client, console).await?,
        Command::Nodes => node::nodes(client, console).await?,
        Command::Gpus => node::gpus(client, console).await?,
        Command::Cordon(args) => node::cordon(args, client, console).await?,
        Command::Uncordon(args) => node::uncordon(args, client, console).await?,
        Command::Node(command) => node::node(command, client, console).await?,
        Command::Plan(args) => plan::plan(args, client, console).await?,
        Command::ListQueue(args) => queue::list(args, client, console).await?,
        Command::Reserve(args) => reserve::reserve(args, client, console).await?,
        Command::Reservations => reserve::reservations(client, console).await?,
        Command::Unreserve(args) => reserve::unreserve(args, client, console).await?,
        Command::ListLeases(args) => leases::list(args, client, console).await?,
        Command::Show(args) => show::show(args, client, console).await?,
        Command::Logs(args) => log::logs(args, client, console).await?,
        Command::ReleaseLeases(args) => return release::release(args, client, console).await,
        Command::Renew(args) => show::renew(args, client, console).await?,
        Command::Resize(args) => show::resize(args, client, console).await?,
        Command::Migrate(args) => failover::migrate(args, client, console).await?,
        Command::Transfers(args) => failover::transfers(args, client, console).await?,
        Command::Checkpoints(args) | Command::Checkpoint(CheckpointCommand::List(args)) => {
            checkpoint::list(args, client, console).await?
        }
        Command::Checkpoint(CheckpointCommand::Download(args)) => checkpoint::download(args, client, console).await?,
        Command::Checkpoint(CheckpointCommand::Delete(args)) => checkpoint::delete(args, client, console).await?,
        Command::Why(args) => why::why(args, client, console).await?,
        Command::Events(args) => event::events(args, client, console).await?,
        Command::Subscribe(args) => subscribe::subscribe(args, client, console).await?,
        Command::Subscriptions => subscribe::subscriptions(client, console).await?,
        Command::Acknowledge(args) => subscribe::acknowledge(args, client, console).await?,
        Command::Unsubscribe(args) => subscribe::unsubscribe(args, client, console).await?,
        Command::Webhook(command) => webhook::webhook(command, client, console).await?,
        Command::Cluster(command) => cluster::cluster(command, client, console).await?,
        Command::Note(args) => cluster::note(args, client, console).await?,
        other => dispatch_billing(other, client, console).await?,
    }
    Ok(code::DONE)
}

/// Dispatches the account and billing commands.
async fn dispatch_billing(
    command: Command,
    client: &holdfast_client::Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    match command {
        Command::Storefront(command) => command.run(client, console).await,
        Command::SignUp(command) => command.run(client, console).await,
        Command::Email(command) => email::email(command, client, console).await,
        Command::Balance(args) => account::balance::balance(args, client, console).await,
        Command::TopUp(args) => account::payment::top_up(args, client, console).await,
        Command::Payment(command) => account::payment::payment(command, client, console).await,
        Command::Credit(command) => account::credit::credit(command, client, console).await,
        Command::Budget(command) => account::budget::budget(command, client, console).await,
        Command::Price(command) => price::price(command, client, console).await,
        Command::Tariff(command) => tariff::tariff(command, client, console).await,
        Command::Quote(args) => quote::quote(args, client, console).await,
        Command::Bill(args) => bill::bill(args, client, console).await,
        Command::Invoice(args) => report::invoice(args, client, console).await,
        Command::Invoices(args) => report::invoices(args, client, console).await,
        Command::Usage(args) => report::usage(args, client, console).await,
        Command::Sla(args) => report::sla(args, client, console).await,
        other => unreachable!("{other:?} is not a client command"),
    }
}

released_names!(cli);
