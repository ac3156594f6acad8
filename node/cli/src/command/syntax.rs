//! The command line of `holdfast`.
//!
//! `holdfast_node::cli` compiles this file and `node_syntax.rs` a second time, with its own `super`. Its released types have
//! methods that return the daemon's, and Rust allows those only in the crate that defines the type.

use clap::{Parser, Subcommand};

use super::node_syntax::{ClusterCommand, InitArgs, JoinArgs, ReplayArgs, ServeArgs};
use super::{
    PassthroughArgs, account, audit, bill, checkpoint, cluster, context, copy, doctor, email, event, exec, experts,
    failover, finetune, fit, fleet, image, lease, leases, log, login, member, node, open, plan, port, price, queue,
    quote, recipe, release, report, rerun, reserve, run, secret, services, show, sign_up, ssh, storage, storefront,
    subscribe, tariff, tco, template, tenant, token, topology, volume, wait, web_console, webhook, why, workspace,
};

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
    Init(InitArgs),
    /// Join a cluster and run this machine's node.
    ///
    /// Safe to repeat: on a machine that has already joined, it starts the node if that is not running.
    Join(JoinArgs),
    /// Start this machine's existing node.
    Serve(ServeArgs),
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
    /// Show and set monthly budgets of tenants and projects.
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
    Service(services::ServiceCommand),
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
    /// Run an ended job again, or the tasks of an array that did not succeed.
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
    Checkpoint(checkpoint::CheckpointCommand),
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
    Cluster(ClusterCommand),
    /// Name a mounted file system that holds shared volumes (operator).
    #[command(subcommand)]
    SharedRoot(super::shared_root::SharedRootCommand),
    /// Use Slurm's commands, such as sbatch and squeue.
    #[command(subcommand)]
    Slurm(super::slurm::SlurmCommand),
    /// Describe the network, so that a job's nodes share a switch.
    #[command(subcommand)]
    Topology(topology::TopologyCommand),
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
    Replay(ReplayArgs),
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
