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
use tokio::runtime::{Handle, Runtime};
use tokio::sync::watch;

use super::bootstrap::Beginning;
use super::checkpoints::Served;
use super::link::{Link, NodeConsensus};
use super::storage::Storage;
use super::{api, device, genesis, recover, workloads};
use crate::backup;
use crate::cli::daemon::{DaemonError, Ready};
use crate::config::Config;

/// Timeout for committing the gateway's remaining usage at shutdown.
const FLUSH_WITHIN: Duration = Duration::from_secs(3);
/// Threads for requests, the scheduler and transfers: the rest of a large machine belongs to its tenants.
const WORKERS_MAX: usize = 8;

/// Runs the node until a stop signal or a fatal error.
pub(super) fn run(beginning: Beginning, ready: Ready<'_>) -> Result<(), DaemonError> {
    super::logging::history::start(&beginning.folder.part("support"));
    super::logging::init(&beginning.config.log);
    if let Some(url) = &beginning.config.proxy {
        holdfast_net::egress::proxy::Proxy::configure(url, &beginning.config.no_proxy);
    }
    super::disk::make_room(beginning.folder.root());
    let _log_lock = super::raft_directory::place(&beginning.config, beginning.file.node)?;
    crate::cli::service::require_raft_mount(super::raft_directory::external(beginning.folder.root()).as_deref());
    if let Err(error) = holdfast_executor::priority::protect_daemon() {
        tracing::debug!(%error, "cannot lower the daemon's OOM score");
    }
    holdfast_executor::cgroup::protection::offer_memory(u64::from(device::offered_mib(&beginning.config)) << 20);
    beginning.keep()?;
    let consensus = runtime("raft", 1)?;
    let learners = runtime("learners", 1)?;
    let rest = runtime("work", WORKERS_MAX.min(available_parallelism().map_or(1, usize::from)))?;
    let gateway = runtime("gateway", beginning.config.gateway.threads.get().into())?;
    let (node, runs) = (beginning.identity.node, beginning.folder.part("executor"));
    let result = consensus.block_on(live(
        beginning,
        ready,
        rest.handle(),
        gateway.handle(),
        learners.handle(),
    ));
    super::logging::history::finish(result.as_ref().err().map(|error| &*error.reason));
    gateway.shutdown_background();
    learners.shutdown_background();
    rest.shutdown_timeout(Duration::from_secs(2));
    consensus.shutdown_timeout(Duration::from_secs(2));
    if result
        .as_ref()
        .is_err_and(|error| error.reason.contains(departure::REMOVED))
    {
        workloads::kill_all(node, &runs);
        crate::cli::service::prevent_restart();
    }
    result
}

/// Builds a runtime with named threads.
///
/// Raft and its connections get one dedicated thread. A message passes through about six tasks, and waking another
/// thread for each costs more than handling it (a third more CPU on an idle node). Requests, the scheduler, transfers
/// and connections to learners use other runtimes.
fn runtime(name: &str, workers: usize) -> Result<Runtime, DaemonError> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    super::memory::release_when_idle(&mut builder);
    let built = builder.worker_threads(workers).thread_name(name).enable_all().build();
    built.map_err(|error| DaemonError::failed(&error))
}

async fn live(
    beginning: Beginning,
    ready: Ready<'_>,
    rest: &Handle,
    gateway: &Handle,
    learners: &Handle,
) -> Result<(), DaemonError> {
    let config = beginning.config.clone();
    let (clock, entropy): (Arc<dyn Clock>, Arc<dyn Entropy>) = (Arc::new(OsClock), Arc::new(OsEntropy));
    let (stopper, mut stopped) = Stopper::channel();
    let lease_runtime = LeaseRuntime::start().map_err(|error| DaemonError::failed(&error))?;
    let mut storage = Storage::open(&beginning)?;
    tracing::info!(
        applied = (storage.state)().applied.index,
        "loaded the snapshot and Raft log"
    );
    let link = Link::bind(&beginning, &lease_runtime, rest, gateway, learners)?;
    let (keys, host) = (
        beginning.folder.part("identity"),
        beginning.sockets.address.host.clone(),
    );
    let signer = Signer::new(beginning.identity.clone(), keys, host, clock.clone());
    let consensus = link
        .start_consensus(&config, &beginning, &mut storage, &clock, &stopper, &signer)
        .await?;
    holdfast_control::clock::start(&consensus.replica, beginning.folder.part("clock"), beginning.founds);
    let shared = Shared {
        me: beginning.identity.node,
        incarnation: random_incarnation(&*entropy),
        state: storage.state.clone(),
        source: storage.source.clone(),
        propose: consensus.replica.clone(),
        replica: consensus.replica.clone(),
        transport: link.quic.clone(),
        clock,
        entropy,
        stopper,
        host: Default::default(),
    };
    super::priority::follow(&shared, &Handle::current(), lease_runtime.handle(), learners).await;
    link.connect(&beginning, &shared).await?;
    signer.start(&shared);
    tracing::info!("Raft started; probing isolation support and looking for running workloads");
    let operator = match beginning.founds {
        true => Some(genesis::found_cluster(&shared, &beginning).await?),
        false => recover::begin_anew(&shared, &beginning)
            .await?
            .or_else(|| beginning.undelivered_operator()),
    };
    beginning.establish()?;
    let running = {
        let _on_rest = rest.enter();
        Running::start(&config, &beginning, &shared, &storage, &link, &lease_runtime)?
    };
    genesis::wait_member(&shared, &beginning, &mut stopped).await?;
    let devices = running.devices.announce(&config).await;
    if beginning.founds && !config.node.hold_upgrade {
        genesis::wait_latest_version(&shared).await;
    }
    let serving = genesis::serving(&shared, &beginning, operator, devices).await?;
    match ready(&serving) {
        Ok(()) => beginning.operator_delivered(),
        Err(error) => tracing::error!(error = %error.told(), "cannot report node readiness"),
    }
    let mut why = wait_stop(&mut stopped).await;
    if why.is_none() {
        tracing::info!("received a stop signal; shutting down");
        why = prepare_stop(&shared, &running, &mut stopped).await;
    }
    stop(running, link, consensus, shared, storage).await;
    match why {
        None => Ok(()),
        Some(Fatal(reason)) => Err(DaemonError { reason, exit_code: 70 }),
    }
}

/// The components that start once the node belongs to a cluster.
struct Running {
    _incident_log: tokio::task::JoinSet<Option<()>>,
    restarts: Arc<NodeRestarts>,
    worker: Arc<Worker>,
    /// Dropping this stops sampling and inventory reports.
    devices: device::Devices,
    stop_api: watch::Sender<bool>,
    gateway: Arc<super::gateway::NodeGateway>,
}

impl Running {
    fn start(
        config: &Config,
        beginning: &Beginning,
        shared: &Shared,
        storage: &Storage,
        link: &Link,
        lease_runtime: &LeaseRuntime,
    ) -> Result<Self, DaemonError> {
        let devices = device::start(beginning, shared);
        let devices = devices.map_err(|error| DaemonError::failed(&error))?;
        let (keeper, duties) = workloads::start_keeper(shared, lease_runtime, &storage.timings);
        link.router.register(Class::Lease, keeper.clone());
        tokio::spawn(shared.replica.gather_reports(shared.state.clone()));
        let gate = keeper.clone();
        shared
            .replica
            .set_gate(Arc::new(move |envelope| gate.admits(&envelope.command)));
        let (worker, engine, jobs, restarts) =
            workloads::start_executor(shared, beginning, &storage.disk, &keeper, &devices, link)?;
        workloads::start_duties(shared, beginning, duties, &keeper, &worker);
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
            let started = holdfast_tools::modelled_hosts::driver::start(path, shared, &keeper, lease_runtime.handle());
            started.map_err(|error| DaemonError::refused(&*error))?;
        }
        certificate::sync_ca_key(shared, beginning.folder.part("identity").join("ca.key"));
        certificate::keep_previous_key(shared, beginning.folder.part("identity").join("previous-ca.key"));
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
            beginning,
            shared,
            storage,
            &devices,
            link,
            (Served(engine), jobs),
        )?;
        Ok(Self {
            _incident_log: incident::start(shared, &keeper, &worker),
            restarts,
            worker,
            devices,
            stop_api,
            gateway,
        })
    }
}

/// Stops the components in reverse order. Workloads keep running under their supervisors.
async fn stop(running: Running, link: Link, consensus: NodeConsensus, shared: Shared, storage: Storage) {
    // Fails only if the API has already stopped.
    let _ = running.stop_api.send(true);
    drop(running);
    super::logging::shutdown::mute_raft();
    // An error only means that Raft had already stopped.
    let _ = shared.replica.raft().shutdown().await;
    link.quic.close().await;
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
    running: &Running,
    stopped: &mut watch::Receiver<Option<Fatal>>,
) -> Option<Fatal> {
    let requests = async {
        tokio::select! {
            biased;
            () = running.gateway.0.stop() => None,
            why = wait_stop(stopped) => why,
        }
    };
    // Concurrently, because each may take most of the unit's `TimeoutStopSec`.
    let (why, ()) = tokio::join!(requests, super::shutdown::evacuate(shared));
    if why.is_none() {
        let metered = tokio::time::timeout(FLUSH_WITHIN, running.gateway.0.flush());
        let announced = running.restarts.announce(!running.worker.live_runs().is_empty());
        let _ = tokio::join!(announced, incident::announce_stop(shared), metered);
        departure::resign(shared).await;
    }
    why
}
