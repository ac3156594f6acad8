//! The commands of `holdfast`, and their dispatch.
//!
//! Most use [`holdfast_client`]. Those that need a node's code go to the [`NodeCommands`] that the program supplies, if it has any.
//! Stdout carries only results, so that it can be piped. With `--json` it also carries errors.

#[doc(hidden)]
pub mod account;
pub mod amount;
mod array;
pub mod attach;
#[doc(hidden)]
pub mod audit;
pub mod backup;
pub mod bill;
#[doc(hidden)]
pub mod checkpoint;
pub mod cluster;
#[doc(hidden)]
pub mod context;
#[doc(hidden)]
pub mod copy;
pub mod doctor;
pub mod drain;
#[doc(hidden)]
pub mod email;
pub mod error;
pub mod event;
#[doc(hidden)]
pub mod exec;
#[doc(hidden)]
pub mod experts;
#[doc(hidden)]
pub mod failover;
#[doc(hidden)]
pub mod finetune;
#[doc(hidden)]
pub mod fit;
#[doc(hidden)]
pub mod fleet;
pub mod gpu;
mod grammar;
mod help;
#[doc(hidden)]
pub mod image;
mod inspect;
pub mod interrupt;
mod job;
pub mod lease;
pub mod lease_ref;
#[doc(hidden)]
pub mod leases;
mod link;
pub mod log;
#[doc(hidden)]
pub mod login;
#[doc(hidden)]
pub mod member;
mod model;
pub mod node;
mod node_command;
pub mod node_error;
mod node_syntax;
#[doc(hidden)]
pub mod open;
mod page;
pub mod plan;
#[doc(hidden)]
pub mod port;
pub mod price;
pub mod queue;
#[doc(hidden)]
pub mod quote;
mod read_only;
#[doc(hidden)]
pub mod recipe;
#[doc(hidden)]
pub mod release;
pub mod render;
pub mod replay;
#[doc(hidden)]
pub mod report;
#[doc(hidden)]
pub mod rerun;
pub mod reserve;
pub mod resource;
#[doc(hidden)]
pub mod run;
#[doc(hidden)]
pub mod secret;
#[doc(hidden)]
pub mod services;
pub mod shape;
#[doc(hidden)]
pub mod shared_root;
pub mod show;
#[doc(hidden)]
pub mod sign_up;
#[doc(hidden)]
pub mod slurm;
#[doc(hidden)]
pub mod ssh;
#[doc(hidden)]
pub mod storage;
#[doc(hidden)]
pub mod storefront;
pub mod subscribe;
mod support;
mod syntax;
#[doc(hidden)]
pub mod tariff;
#[doc(hidden)]
pub mod tco;
#[doc(hidden)]
pub mod template;
pub mod tenant;
pub mod terminal;
pub mod token;
mod top;
#[doc(hidden)]
pub mod topology;
mod upload;
mod verb;
#[doc(hidden)]
pub mod volume;
#[doc(hidden)]
pub mod wait;
#[doc(hidden)]
pub mod web_console;
pub mod webhook;
pub mod why;
#[doc(hidden)]
pub mod workspace;

use std::ffi::OsString;
use std::process::ExitCode;

use checkpoint::CheckpointCommand;
use error::{CliError, code};
use grammar::Invocation;
use holdfast_client::View;
use services::ServiceCommand;
pub use syntax::{Cli, Command};
use terminal::Console;

/// Runs a valid command line that needs a node's code, and returns its exit code.
pub type NodeCommands<'a> = &'a dyn Fn(&[OsString], &mut Console<'_>) -> Result<u8, CliError>;

/// Arguments for a tool that parses them itself.
#[derive(Debug, Clone, clap::Args)]
pub struct PassthroughArgs {
    /// Arguments to pass through.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGUMENTS")]
    pub arguments: Vec<OsString>,
}

/// Runs the CLI with this process's arguments and standard streams.
pub fn main(node: Option<NodeCommands<'_>>) -> ExitCode {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    ExitCode::from(Console::of_process(|console| run(arguments, node, console)))
}

/// Parses and runs a command, and returns its exit code.
pub fn run(arguments: Vec<OsString>, node: Option<NodeCommands<'_>>, console: &mut Console<'_>) -> u8 {
    if let Some((name, arguments)) = slurm::direct(&arguments) {
        return slurm::run(name, arguments, console);
    }
    // Detect `--json` before parsing, so that usage errors are printed as JSON too.
    console.json = arguments
        .iter()
        .take_while(|argument| *argument != "--")
        .any(|argument| argument == "--json");
    match grammar::parse(arguments).and_then(|invocation| execute(invocation, node, console)) {
        Ok(code) => code,
        Err(CliError::Help(text)) => console.print(&text).map_or(code::IO, |()| code::DONE),
        Err(error) => console.fail(&error),
    }
}

/// Applies the global flags, and runs the command.
fn execute(invocation: Invocation, node: Option<NodeCommands<'_>>, console: &mut Console<'_>) -> Result<u8, CliError> {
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
            match (node_command::name(&other), node) {
                (Some(_), Some(node)) => node(&invocation.arguments, console),
                (Some(name), None) => node_command::without_node(name, other, console),
                (None, _) => verb::run(invocation.spelling, other, &matches, node, console),
            }
        }),
    }
}

fn dispatch(command: Command, node: Option<NodeCommands<'_>>, console: &mut Console<'_>) -> Result<u8, CliError> {
    let done = |result: Result<(), CliError>| result.map(|()| code::DONE);
    match command {
        Command::Logout(args) => done(login::logout(&args, console)),
        Command::Context(command) => done(context::context(command, console)),
        Command::Service(ServiceCommand::Simulate(args)) => done(services::simulate::simulate(&args, console)),
        Command::Run(args) if args.dry_run => done(run::dry_run(&args, console)),
        Command::Tco(args) => done(tco::tco(&args, console)),
        Command::Recipe { command } => done(recipe::recipe(command, console)),
        Command::Fit(args) => done(runtime()?.block_on(fit::fit(*args, console))),
        Command::Experts(command) => done(runtime()?.block_on(experts::experts(command, console))),
        Command::Finetune(args) => runtime()?.block_on(finetune::finetune(*args, console)),
        Command::Slurm(command) => command.run(console),
        Command::Ssh(command) => runtime()?.block_on(command.run(console)),
        Command::Completions { shell } => {
            let mut text = Vec::new();
            let mut root = grammar::documented(&grammar::parser());
            clap_complete::generate(shell, &mut root, "holdfast", &mut text);
            done(console.print(&String::from_utf8_lossy(&text)))
        }
        Command::Help { command } => Ok(run(help::arguments(&command)?, node, console)),
        remote => with_client(console, async |client, console| {
            dispatch_client(remote, client, console).await
        }),
    }
}

fn runtime() -> Result<tokio::runtime::Runtime, CliError> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(CliError::Io)
}

/// Connects to the cluster, runs a command, and saves any node addresses that it discovered.
///
/// # Errors
/// Fails if the credentials are unusable, or as the command does.
pub fn with_client(
    console: &mut Console<'_>,
    command: impl AsyncFnOnce(&holdfast_client::Client, &mut Console<'_>) -> Result<u8, CliError>,
) -> Result<u8, CliError> {
    runtime()?.block_on(async {
        let client = console.client()?;
        let result = command(&client, console).await;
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
        Command::SharedRoot(command) => command.run(client, console).await?,
        Command::Topology(command) => topology::run(command, client, console).await?,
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
        Command::Cluster(command) => cluster::run(command, client, console).await?,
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
