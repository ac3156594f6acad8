//! Runs a node from startup to shutdown.
//!
//! Components start in dependency order: storage, network, Raft, devices, the node lease, the executor and finally the
//! API. A fatal error, such as a disk failure or a newer incarnation taking over, is reported once and stops the node.

use std::sync::Arc;
use std::thread::available_parallelism;
use std::time::Duration;

use holdfast_base::env::{Clock, Entropy, OsClock, OsEntropy};
use holdfast_base::identity::random_incarnation;
use holdfast_consensus::nodelease::thread::LeaseRuntime;
use holdfast_control::certificate::Signer;
use holdfast_control::context::{Fatal, NodeRestarts, Shared, Stopper};
use holdfast_control::{certificate, departure, host, incident, retention, scheduler};
use holdfast_executor::worker::Worker;
use holdfast_net::Class;
use holdfast_proto::label::Label;
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::runtime::{Handle, Runtime};
use tokio::sync::watch;

use super::bootstrap::NodeSetup;
use super::checkpoints::CheckpointBackend;
use super::network::{Network, NodeConsensus};
use super::storage::Storage;
use super::{api, device, genesis, recover, workloads};
use crate::backup;
use crate::cli::daemon::{DaemonError, Ready};
use crate::config::Config;

/// Timeout for committing the gateway's remaining usage at shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// Threads for requests, the scheduler and transfers: the rest of a large machine belongs to its tenants.
const WORKERS_MAX: usize = 8;
/// As in the systemd unit.
const OPEN_FILES: u64 = 1 << 19;

/// Runs the node until a stop signal or a fatal error.
pub(super) fn run(setup: NodeSetup, ready: Ready<'_>) -> Result<(), DaemonError> {
    super::logging::history::start(&setup.data_dir.part("support"));
    super::logging::init(&setup.config.log);
    if let Some(url) = &setup.config.proxy {
        holdfast_net::egress::proxy::Proxy::configure(url, &setup.config.no_proxy);
    }
    raise_open_file_limit();
    super::disk::release_reserves_if_full(setup.data_dir.root());
    let _log_lock = super::raft_directory::place(&setup.config, setup.file.node)?;
    crate::cli::systemd::require_raft_mount(super::raft_directory::external(setup.data_dir.root()).as_deref());
    if let Err(error) = holdfast_executor::priority::protect_daemon() {
        tracing::debug!(%error, "cannot lower the daemon's OOM score");
    }
    holdfast_executor::cgroup::protection::offer_memory(u64::from(device::offered_mib(&setup.config)) << 20);
    setup.save_settings()?;
    let consensus = runtime("raft", 1)?;
    let learners = runtime("learners", 1)?;
    let general = runtime("work", WORKERS_MAX.min(available_parallelism().map_or(1, usize::from)))?;
    let gateway = runtime("gateway", setup.config.gateway.threads.get().into())?;
    let (node, runs) = (setup.identity.node, setup.data_dir.part("executor"));
    let data = setup.data_dir.root().to_owned();
    let result = consensus.block_on(serve(
        setup,
        ready,
        general.handle(),
        gateway.handle(),
        learners.handle(),
    ));
    let result = result.map_err(|error| super::damage::advise(error, &data));
    super::logging::history::finish(result.as_ref().err().map(|error| &*error.reason));
    gateway.shutdown_background();
    learners.shutdown_background();
    general.shutdown_timeout(Duration::from_secs(2));
    consensus.shutdown_timeout(Duration::from_secs(2));
    holdfast_job::forget_handling(&runs);
    if result
        .as_ref()
        .is_err_and(|error| error.reason.contains(departure::REMOVED))
    {
        workloads::kill_all(node, &runs);
        crate::cli::systemd::prevent_restart();
    }
    result
}

/// Tenants' shares of connections derive from this limit, and a shell's default of 1,024 is less than one class needs.
fn raise_open_file_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit
        .current
        .map(|soft| soft.max(OPEN_FILES.min(limit.maximum.unwrap_or(u64::MAX))));
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(%error, "cannot raise the daemon's open-file limit");
    }
}

/// Tenants' shares of all kinds of work add up to about 850 threads. The rest is for the daemon's own.
const BLOCKING_THREADS_MAX: usize = 1_536;

/// Builds a runtime with named threads.
///
/// Raft and its connections get one dedicated thread. A message passes through about six tasks, and waking another
/// thread for each costs more than handling it (a third more CPU on an idle node). Requests, the scheduler, transfers
/// and connections to learners use other runtimes.
fn runtime(name: &str, workers: usize) -> Result<Runtime, DaemonError> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    super::memory::release_when_idle(&mut builder);
    let built = builder
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .worker_threads(workers)
        .thread_name(name)
        .enable_all()
        .build();
    built.map_err(|error| DaemonError::failed(&error))
}

async fn serve(
    setup: NodeSetup,
    ready: Ready<'_>,
    general: &Handle,
    gateway: &Handle,
    learners: &Handle,
) -> Result<(), DaemonError> {
    let config = setup.config.clone();
    let (clock, entropy): (Arc<dyn Clock>, Arc<dyn Entropy>) = (Arc::new(OsClock), Arc::new(OsEntropy));
    let (stopper, mut stopped) = Stopper::channel();
    let lease_runtime = LeaseRuntime::start().map_err(|error| DaemonError::failed(&error))?;
    let mut storage = Storage::open(&setup)?;
    tracing::info!(
        applied = (storage.state)().applied.index,
        "loaded the snapshot and Raft log"
    );
    let network = Network::bind(&setup, &lease_runtime, general, gateway, learners)?;
    let (keys, host) = (setup.data_dir.part("identity"), setup.sockets.address.host.clone());
    let signer = Signer::new(setup.identity.clone(), keys, host, clock.clone());
    let consensus = network
        .start_consensus(&config, &setup, &mut storage, &clock, &stopper, &signer)
        .await?;
    holdfast_control::clock::start(&consensus.replica, setup.data_dir.part("clock"), setup.bootstraps);
    let shared = Shared {
        me: setup.identity.node,
        incarnation: random_incarnation(&*entropy),
        state: storage.state.clone(),
        source: storage.source.clone(),
        propose: consensus.replica.clone(),
        replica: consensus.replica.clone(),
        transport: network.quic.clone(),
        clock,
        entropy,
        stopper,
        host: Default::default(),
    };
    super::priority::follow(&shared, &Handle::current(), lease_runtime.handle(), learners).await;
    network.connect(&setup, &shared).await?;
    signer.start(&shared);
    tracing::info!("Raft started; probing isolation support and looking for running workloads");
    let operator = match setup.bootstraps {
        true => Some(genesis::init_cluster(&shared, &setup).await?),
        false => recover::start_new_era(&shared, &setup)
            .await?
            .or_else(|| setup.undelivered_operator()),
    };
    setup.mark_established()?;
    let components = {
        let _on_general = general.enter();
        Components::start(&config, &setup, &shared, &storage, &network, &lease_runtime)?
    };
    genesis::wait_registered(&shared, &setup, &mut stopped).await?;
    let data = setup.data_dir.root().to_owned();
    general.spawn(super::damage::follow(shared.state.clone(), shared.me, data));
    let devices = components.devices.announce(&config).await;
    if setup.bootstraps && !config.node.hold_upgrade {
        genesis::wait_latest_version(&shared).await;
    }
    let summary = genesis::startup_summary(&shared, &setup, operator, devices).await?;
    match ready(&summary) {
        Ok(()) => setup.operator_delivered(),
        Err(error) => tracing::error!(error = %error.message(), "the node is running, but its setup is incomplete"),
    }
    let mut failure = wait_stop(&mut stopped).await;
    if failure.is_none() {
        tracing::info!("received a stop signal; shutting down");
        failure = prepare_stop(&shared, &components, &mut stopped).await;
    }
    stop(components, network, consensus, shared, storage).await;
    match failure {
        None => Ok(()),
        Some(Fatal(reason)) => Err(DaemonError { reason, exit_code: 70 }),
    }
}

/// The components that start once the node belongs to a cluster.
struct Components {
    _incident_log: tokio::task::JoinSet<Option<()>>,
    restarts: Arc<NodeRestarts>,
    worker: Arc<Worker>,
    /// Dropping this stops sampling and inventory reports.
    devices: device::Devices,
    stop_api: watch::Sender<bool>,
    gateway: Arc<super::gateway::NodeGateway>,
}

impl Components {
    fn start(
        config: &Config,
        setup: &NodeSetup,
        shared: &Shared,
        storage: &Storage,
        network: &Network,
        lease_runtime: &LeaseRuntime,
    ) -> Result<Self, DaemonError> {
        let devices = device::start(setup, shared);
        let devices = devices.map_err(|error| DaemonError::failed(&error))?;
        let (lease_driver, actions) = workloads::start_lease_driver(shared, lease_runtime, &storage.timings);
        network.router.register(Class::Lease, lease_driver.clone());
        tokio::spawn(shared.replica.gather_reports(shared.state.clone()));
        // The node lease driver is the admission check for proposed commands.
        let gate = lease_driver.clone();
        shared
            .replica
            .set_gate(Arc::new(move |envelope| gate.admits(&envelope.command)));
        let (worker, engine, jobs, restarts) =
            workloads::start_executor(shared, setup, &storage.disk, &lease_driver, &devices, network)?;
        workloads::start_lease_actions(shared, setup, actions, &lease_driver, &worker);
        device::report(config, &devices, shared);
        let labels = config.node.labels.clone().unwrap_or_default().into_iter();
        let takes_backups = config.backup.is_scheduled();
        shared.host.send_modify(|host| host.takes_backups = takes_backups);
        host::report(labels.map(|(key, value)| Label { key, value }).collect(), shared);
        let logs = Arc::downgrade(&jobs);
        scheduler::start_with(shared, move |node| {
            logs.upgrade().is_none_or(|jobs| jobs.hand_over_logs(node))
        });
        if let Some(path) = &config.devices.model_hosts {
            let started =
                holdfast_tools::modelled_hosts::driver::start(path, shared, &lease_driver, lease_runtime.handle());
            started.map_err(|error| DaemonError::rejected(&*error))?;
        }
        certificate::sync_ca_key(shared, setup.data_dir.part("identity").join("ca.key"));
        certificate::keep_previous_key(shared, setup.data_dir.part("identity").join("previous-ca.key"));
        tokio::spawn(retention::run_with_telemetry(
            storage.events.clone(),
            shared.state.clone(),
            (config.events.retention_days, config.events.retention_mib),
            (config.events.telemetry_days, config.events.telemetry_mib),
        ));
        let source = backup::Source {
            me: shared.me,
            state: shared.state.clone(),
            linearize: shared.replica.clone(),
            standing: shared.replica.clone(),
        };
        tokio::spawn(backup::run(config.backup.clone(), source, storage.backups.clone()));
        let (stop_api, gateway) = api::start(
            config,
            setup,
            shared,
            storage,
            &devices,
            network,
            (CheckpointBackend(engine), jobs),
        )?;
        Ok(Self {
            _incident_log: incident::start(shared, &lease_driver, &worker),
            restarts,
            worker,
            devices,
            stop_api,
            gateway,
        })
    }
}

/// Stops the components in reverse order. Workloads keep running under their supervisors.
async fn stop(components: Components, network: Network, consensus: NodeConsensus, shared: Shared, storage: Storage) {
    // Fails only if the API has already stopped.
    let _ = components.stop_api.send(true);
    drop(components);
    super::logging::shutdown::mute_raft();
    // An error only means that Raft had already stopped.
    let _ = shared.replica.raft().shutdown().await;
    network.quic.close().await;
    drop((consensus, shared));
    let Storage { log, log_thread, .. } = storage;
    drop((log, log_thread));
}

async fn wait_stop(stopped: &mut watch::Receiver<Option<Fatal>>) -> Option<Fatal> {
    use tokio::signal::unix::{SignalKind, signal};
    let (Ok(mut interrupt), Ok(mut terminate)) = (signal(SignalKind::interrupt()), signal(SignalKind::terminate()))
    else {
        return stopped
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|fatal| fatal.clone());
    };
    tokio::select! {
        fatal = stopped.wait_for(Option::is_some) => fatal.ok().and_then(|fatal| fatal.clone()),
        _ = interrupt.recv() => None,
        _ = terminate.recv() => None,
    }
}

/// Finishes what a planned stop would interrupt. Another signal, or a fatal error, ends the wait for open requests.
async fn prepare_stop(
    shared: &Shared,
    components: &Components,
    stopped: &mut watch::Receiver<Option<Fatal>>,
) -> Option<Fatal> {
    let requests = async {
        tokio::select! {
            biased;
            () = components.gateway.0.stop() => None,
            failure = wait_stop(stopped) => failure,
        }
    };
    // Concurrently, because each may take most of the unit's `TimeoutStopSec`.
    let (failure, ()) = tokio::join!(requests, super::shutdown::evacuate(shared));
    if failure.is_none() {
        let usage_flushed = tokio::time::timeout(FLUSH_TIMEOUT, components.gateway.0.flush());
        let was_idle = components.worker.live_runs().is_empty();
        let announced = components.restarts.announce(!was_idle);
        let _ = tokio::join!(announced, incident::announce_stop(shared), usage_flushed);
        departure::resign(shared).await;
        // The steps above can take seconds, during which the executor still launches workloads.
        if was_idle && !components.worker.live_runs().is_empty() {
            components.restarts.protect_workloads().await;
        }
    }
    failure
}
