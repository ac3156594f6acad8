//! Wires a node's components together, starts them in dependency order and stops them in reverse.
//!
//! `init` bootstraps a single-node cluster, `join` joins an existing one, and `serve` loads a node from its data
//! directory. All three then call `node::run`. Readiness is reported only once the node can serve requests. Shutdown
//! stops every component, but workloads keep running under their supervisors.

mod api;
mod bootstrap;
mod checkpoints;
mod damage;
pub mod device;
mod disk;
mod executor;
mod gateway;
mod genesis;
mod https;
mod ids;
mod isolation;
mod jobs;
mod join;
mod logging;
mod memory;
mod metrics;
mod network;
mod node;
mod priority;
mod raft_directory;
mod recover;
mod restore;
mod settings;
mod shutdown;
mod sockets;
mod ssh;
mod storage;
mod support;
mod workloads;

use std::ffi::OsString;

use holdfast_base::join::JoinToken;
#[doc(hidden)]
pub use holdfast_control::{node_lease as lease, scheduler, view};
use holdfast_storage::backup::Backup;
#[doc(hidden)]
pub use holdfast_storage::source::ReadState;
use holdfast_tools::bench;
use holdfast_tools::bench::BenchFlags;
use holdfast_tools::demo::DemoCommand;

use crate::cli::daemon::{Daemon, DaemonError, Origin, Ready, Recovery, StartupSummary};
use crate::cli::error::CliError;
use crate::config::Config;

/// The production implementation of [`Daemon`].
#[derive(Debug, Clone, Copy, Default)]
pub struct RealDaemon;

impl Daemon for RealDaemon {
    fn init(&self, config: Config, ready: Ready<'_>) -> Result<(), DaemonError> {
        let setup = bootstrap::create_cluster(&config)?;
        node::run(setup, ready)
    }

    fn join(&self, config: Config, address: &str, token: JoinToken, ready: Ready<'_>) -> Result<(), DaemonError> {
        let setup = join::join(&config, address, &token)?;
        node::run(setup, ready)
    }

    fn serve(&self, config: Config, ready: Ready<'_>) -> Result<(), DaemonError> {
        let setup = bootstrap::resume(&config)?;
        node::run(setup, ready)
    }

    fn prepare(&self, config: Config, origin: Origin<'_>) -> Result<StartupSummary, DaemonError> {
        let setup = match origin {
            Origin::Init => bootstrap::create_cluster(&config)?,
            Origin::Join(address, token) => join::join(&config, address, token)?,
            Origin::Existing => bootstrap::resume(&config)?,
        };
        disk::release_reserves_if_full(setup.data_dir.root());
        raft_directory::place(&setup.config, setup.file.node)?;
        setup.save_settings()?;
        Ok(StartupSummary {
            cluster: setup.identity.cluster,
            node: setup.identity.node,
            authority: setup.identity.ca_certificate().clone(),
            address: setup.sockets.address.to_string(),
            role: setup.role,
            devices: 0,
            operator: setup.bootstraps.then(|| setup.operator_token()).transpose()?,
            join_line: None,
        })
    }

    fn restore(&self, config: Config, backup: Backup, adopt: bool, ready: Ready<'_>) -> Result<(), DaemonError> {
        let setup = restore::create_cluster(&config, &backup, adopt)?;
        node::run(setup, ready)
    }

    fn recover(&self, config: Config, dry_run: bool) -> Result<Recovery, DaemonError> {
        recover::recover(&config, dry_run)
    }

    fn demo(&self, arguments: &[OsString], json: bool) -> Result<u8, CliError> {
        let flags: ToolArgs<DemoCommand> = parse_flags("holdfast demo", arguments)?;
        Ok(with_runtime(flags.flags.run(json || flags.json)))
    }

    fn bench(&self, arguments: &[OsString], json: bool) -> Result<u8, CliError> {
        let flags: ToolArgs<BenchFlags> = parse_flags("holdfast bench", arguments)?;
        Ok(with_runtime(bench::run(flags.flags, json || flags.json)))
    }
}

#[derive(Debug, clap::Parser)]
struct ToolArgs<T: clap::Args> {
    #[command(flatten)]
    flags: T,
    /// Print results and errors as JSON.
    #[arg(long, global = true)]
    json: bool,
}

/// Parses the arguments of a bundled tool, mapping clap's errors to [`CliError::Usage`] or [`CliError::Help`].
fn parse_flags<T: clap::Parser>(name: &str, arguments: &[OsString]) -> Result<T, CliError> {
    let named = std::iter::once(OsString::from(name)).chain(arguments.iter().cloned());
    T::try_parse_from(named).map_err(|error| match error.use_stderr() {
        true => CliError::Usage(error.to_string().trim_end().to_owned()),
        false => CliError::Help(error.to_string()),
    })
}

fn with_runtime(future: impl Future<Output = u8>) -> u8 {
    match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime.block_on(future),
        Err(error) => {
            eprintln!("holdfast: cannot start the runtime: {error}");
            1
        }
    }
}

/// Runs a future on a temporary runtime, before the node's runtimes exist.
fn block_on<T>(future: impl Future<Output = T>) -> Result<T, DaemonError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    Ok(runtime.map_err(|error| DaemonError::failed(&error))?.block_on(future))
}
