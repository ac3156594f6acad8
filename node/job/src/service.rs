//! The crate's entry points for the executor and the HTTP API.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_base::share::Party;
use holdfast_checkpoint::volume::Volumes;
use holdfast_client::job_backend::listing::Selection;
use holdfast_client::job_backend::{
    self, Archive, FromNodes, JobError, JobFuture, MirrorCopy, PinnedImage, VolumePath,
};
use holdfast_client::wire::job::{Frame, UploadStatus};
use holdfast_client::wire::storage::{NodeFiles, NodeStorage};
use holdfast_client::wire::workspace::FillView;
use holdfast_executor::assignment::RunKey;
use holdfast_executor::core::PrepareRequest;
use holdfast_proto::checkpoint::Shard;
use holdfast_proto::command::Command;
use holdfast_proto::fields::Fields;
use holdfast_proto::host::HostReport;
use holdfast_proto::id::{Epoch, LeaseId, NodeId, TenantId};
use holdfast_proto::job::FileEntry;
use holdfast_proto::placement::Exit;
use holdfast_proto::setting::Sealed;
use holdfast_proto::volume::shared::SharedRoot;
use holdfast_proto::volume::{NewSnapshot, VolumeName};
use holdfast_storage::machine::State;
use tokio::sync::mpsc::{Receiver, Sender};
use tokio::sync::{Notify, watch};

use crate::access::{self, Commands};
use crate::admission::Work;
use crate::context::JobContext;
use crate::devices::Devices;
use crate::oci::image_files;
use crate::output::OutputSaver;
use crate::paths::{self, Paths};
use crate::prepare::RunRequirements;
use crate::scratch::{self, storage};
use crate::shared::{self, SharedVolume};
use crate::standby::{self, Standby};
use crate::upload::{self, Uploads};
use crate::voter::{self, Request, Server};
use crate::{files, fpga, lock, mirror, mount_check, probe, trial, volume, volume_files};

/// The exit code of a workload that succeeded but whose outputs could not be saved: `EX_IOERR`.
const EXIT_OUTPUTS_LOST: i32 = 74;

/// Prepares, serves and cleans up after the workloads of one node.
pub struct Jobs {
    context: Arc<JobContext>,
    savers: Mutex<BTreeMap<RunKey, Arc<OutputSaver>>>,
    uploads: Uploads,
    standby: Standby,
    commands: Commands,
    devices: Arc<Devices>,
    paths: Arc<Paths>,
    /// Makes the probe repeat its trials.
    launch_failed: Arc<Notify>,
}

impl Jobs {
    /// Starts the background tasks. `server` begins to serve other nodes, and `host` receives the node's container
    /// support.
    pub fn start(context: JobContext, server: &Server, host: watch::Sender<HostReport>) -> io::Result<Arc<Self>> {
        if !(100..=86_400_000).contains(&context.config.snapshot_interval_ms) {
            return Err(io::Error::other(
                "workloads.snapshot_interval_ms must be from 100 to 86400000",
            ));
        }
        scratch::open(&context)?;
        volume::fill::resume(&context)?;
        let context = server.0.get_or_init(|| Arc::new(context)).clone();
        if let Err(error) = crate::api_socket::serve(&context) {
            tracing::warn!(%error, "sandboxes cannot reach the API on a loopback address");
        }
        let jobs = Self::new(context.clone(), host.subscribe());
        let (weak_context, report) = (Arc::downgrade(&context), host.clone());
        std::thread::Builder::new()
            .name("scratch-collect".to_owned())
            .spawn(move || scratch::collect(&weak_context, &report))?;
        for (name, task) in [
            ("scratch-watch", scratch::watch as fn(&_)),
            ("device-reset", fpga::sweep),
            ("fill-watch", volume::fill::watch),
            ("volume-standby", volume::standby::keep),
            ("registry-watch", crate::registry_watch::watch),
        ] {
            let context = Arc::downgrade(&context);
            std::thread::Builder::new()
                .name(name.to_owned())
                .spawn(move || task(&context))?;
        }
        crate::download_cache::start(&context)?;
        context.runtime.spawn(standby::run(Arc::downgrade(&context)));
        context.runtime.spawn(mirror::run(Arc::downgrade(&context)));
        context.runtime.spawn(shared::keeper::run(Arc::downgrade(&context)));
        let weak_context = Arc::downgrade(&context);
        context.engine.on_shortage(move |tenant, bytes| {
            // The engine looks at the disk again, and reports what it finds.
            let _ = weak_context
                .upgrade()
                .map(|context| scratch::ensure_store_space(&context, tenant, bytes));
        });
        let weak_context = Arc::downgrade(&context);
        context.engine.on_pressure(move |is_enough| {
            if let Some(context) = weak_context.upgrade() {
                scratch::evict_caches(&context, is_enough);
            }
        });
        let weak_context = Arc::downgrade(&context);
        let is_node_fault = move |run| {
            weak_context
                .upgrade()
                .is_some_and(|context| scratch::is_disk_to_blame(&context, run))
        };
        context.engine.on_failure(is_node_fault);
        context
            .runtime
            .spawn(paths::run(context.clone(), jobs.paths.clone(), host.clone()));
        context.runtime.spawn(probe::run(
            context.clone(),
            jobs.devices.clone(),
            jobs.paths.clone(),
            host,
            jobs.launch_failed.clone(),
        ));
        Ok(jobs)
    }

    /// Serves requests without the tasks of [`Self::start`], which probe the host, evict files and update mirrors.
    #[doc(hidden)]
    pub fn new(context: Arc<JobContext>, host: watch::Receiver<HostReport>) -> Arc<Self> {
        let (local, interval_ms) = (
            volume::Local(Arc::downgrade(&context)),
            context.config.snapshot_interval_ms,
        );
        let volumes = || Volumes::start(context.engine.clone(), Arc::new(local), interval_ms);
        context.working_copies.get_or_init(volumes);
        Arc::new(Self {
            context,
            savers: Mutex::default(),
            uploads: Uploads::default(),
            standby: Standby::default(),
            commands: Commands::default(),
            devices: Arc::new(Devices::new(host)),
            paths: Arc::default(),
            launch_failed: Arc::default(),
        })
    }

    /// Prepares a run, after its checkpoint has been restored. An error counts against the node.
    pub async fn prepare(&self, request: &PrepareRequest) -> Result<(), String> {
        let requirements = RunRequirements::of(&(self.context.state)(), request, self.devices.clone());
        let (work, request) = (Work::Preparation(request.run.lease), request.clone());
        let paths = self.paths.clone();
        let prepare = move |context: &JobContext| {
            paths.check(context, &request)?;
            fpga::claim(context, request.run, &request.work.allocation.devices)?;
            requirements?.map_or(Ok(()), |requirements| requirements.prepare(context))?;
            crate::defaults::write(&(context.state)(), &request)
        };
        let prepared = self.context.blocking(work, prepare).await;
        prepared.map_err(|error| format!("cannot prepare the workload: {error}"))
    }

    /// Runs blocking work, and reports any error to the tenant as an invalid request.
    fn serve<T: Send + 'static>(
        self: Arc<Self>,
        work: Work,
        task: impl FnOnce(&JobContext) -> io::Result<T> + Send + 'static,
    ) -> JobFuture<T> {
        Box::pin(async move {
            self.context
                .blocking(work, task)
                .await
                .map_err(|error| JobError::Invalid(error.to_string()))
        })
    }

    /// Whether a node's drain must wait for its logs to be copied. The first call starts the copy.
    pub fn hand_over_logs(&self, node: NodeId) -> bool {
        voter::logs::hand_over(&self.context, node)
    }

    /// Reconciles volumes, standby pulls and output uploads with the state and this node's runs.
    pub fn follow(&self, state: &State, runs: &[RunKey]) {
        self.context.volumes().follow(state);
        self.standby.follow(&self.context, state);
        let mut savers = lock(&self.savers);
        savers.retain(|_, saver| saver.is_current(state));
        for run in runs {
            if !savers.contains_key(run) {
                savers.extend(OutputSaver::start(&self.context, state, *run).map(|saver| (*run, saver)));
            }
        }
    }

    /// Returns the executor's report once it may be proposed: for an exit, after the run's outputs and volumes are saved.
    ///
    /// If a node fault kept the container from starting, its exit is reported as a failed launch or a restart.
    pub fn hold(&self, report: Command) -> BoxFuture<'static, Command> {
        let (mut report, fields) = match report {
            Command::Extended(extended) => (extended.base, extended.fields),
            base => (base, Fields::default()),
        };
        let Command::ReportExited {
            lease, epoch, attempt, ..
        } = report
        else {
            return Box::pin(std::future::ready(report.with_fields(fields)));
        };
        let run = RunKey { lease, epoch, attempt };
        let saver = lock(&self.savers).get(&run).cloned();
        let (context, launch_failed) = (self.context.clone(), self.launch_failed.clone());
        Box::pin(async move {
            if image_files::has_private_caches(&context.directory(run)) {
                // Not awaited: the tenant decides how long it takes, and the GPUs are no longer billed.
                context.spawn(Work::Save(lease), move |context| {
                    if let Err(error) = image_files::share_caches(context, &context.directory(run)) {
                        tracing::info!(%lease, %error, "cannot keep a job's downloads in its tenant's cache");
                    }
                });
            }
            if let Command::ReportExited { exit, .. } = &mut report {
                // After a failure or a run that left no exit record (`Vanished`), check whether the node is at fault.
                if matches!(exit, Exit::Code(1..) | Exit::Vanished | Exit::LaunchFailed(_))
                    && let Some(fault) = context
                        .blocking(Work::Own, move |context| trial::node_fault(context, run))
                        .await
                {
                    *exit = fault;
                }
                // Like a reboot, this restarts the workload without a retry. A node that lacks the mount then gives it up.
                if matches!(exit, Exit::Code(1..) | Exit::Signal(_))
                    && context
                        .blocking(Work::Own, move |context| {
                            volume::fill::has_starved(&context.directory(run)) || mount_check::is_to_blame(context, run)
                        })
                        .await
                {
                    *exit = Exit::Vanished;
                }
                if matches!(exit, Exit::LaunchFailed(_)) {
                    launch_failed.notify_one();
                }
                if let Some(saver) = saver.filter(|_| exit.implies_started() || *exit == Exit::Stopped)
                    && !saver.finish().await
                    && exit.is_success()
                {
                    *exit = Exit::Code(EXIT_OUTPUTS_LOST);
                }
                if !context.volumes().finish(run).await && exit.is_success() {
                    *exit = Exit::Code(EXIT_OUTPUTS_LOST);
                }
            }
            report.with_fields(fields)
        })
    }
}

impl job_backend::Jobs for Jobs {
    fn seal(self: Arc<Self>, tenant: TenantId, name: String, value: String) -> JobFuture<Sealed> {
        let request = Request::Seal { tenant, name, value };
        Box::pin(async move {
            self.context
                .blocking(request.work(), move |context| voter::call_any(context, &request))
                .await
        })
    }

    fn resolve(
        self: Arc<Self>,
        tenant: TenantId,
        user: Option<String>,
        reference: String,
        from_catalog: bool,
    ) -> JobFuture<PinnedImage> {
        let request = Request::Resolve {
            tenant,
            reference,
            from_catalog,
            in_full: true,
            user,
        };
        Box::pin(async move {
            self.context
                .blocking(request.work(), move |context| voter::call_any(context, &request))
                .await
        })
    }

    fn has_image(self: Arc<Self>, tenant: TenantId, pinned: String) -> FromNodes<bool> {
        Box::pin(voter::call_all(self.context.clone(), Request::HasImage(tenant, pinned)))
    }

    fn node_storage(self: Arc<Self>, tenant: TenantId) -> FromNodes<NodeStorage> {
        Box::pin(voter::call_all(self.context.clone(), Request::Storage(tenant)))
    }

    fn delete_files(self: Arc<Self>, tenant: TenantId, files: NodeFiles, lease: Option<LeaseId>) -> FromNodes<bool> {
        Box::pin(voter::call_all(
            self.context.clone(),
            Request::Delete(tenant, files, lease),
        ))
    }

    fn disk_filler(self: Arc<Self>, node: NodeId) -> BoxFuture<'static, Option<String>> {
        Box::pin(async move {
            if node == self.context.node {
                return scratch::filler::describe();
            }
            let response = voter::call(&self.context, node, 0, &Request::DiskFiller).await;
            response.ok()?.as_str().map(crate::context::printable)
        })
    }

    fn fill(self: Arc<Self>, node: NodeId, volume: LeaseId) -> JobFuture<Option<FillView>> {
        Box::pin(async move {
            if node == self.context.node {
                return Ok(voter::fill_view(volume));
            }
            let response = voter::call(&self.context, node, 0, &Request::Fill(volume)).await?;
            serde_json::from_value(response).map_err(|error| JobError::Unavailable(error.to_string()))
        })
    }

    fn create_shared_root(self: Arc<Self>, root: SharedRoot, may_be_local: bool) -> JobFuture<()> {
        Box::pin(shared::create_root(self.context.clone(), root, may_be_local))
    }

    fn logs_copied(&self, node: NodeId) -> bool {
        voter::logs::are_copied(&self.context, node)
    }

    fn log_holder(&self, origin: NodeId, lease: LeaseId, epoch: Epoch) -> BoxFuture<'static, Option<NodeId>> {
        Box::pin(voter::logs::holder(self.context.clone(), origin, lease, epoch))
    }

    fn upload_bytes(self: Arc<Self>, tenant: TenantId, upload: Shard) -> JobFuture<u64> {
        Box::pin(async move { self.uploads.size(&self.context, &tenant, &upload).await })
    }

    fn stage(self: Arc<Self>, tenant: TenantId, entries: Vec<FileEntry>) -> JobFuture<UploadStatus> {
        Box::pin(async move { self.uploads.stage(&self.context, tenant, entries).await })
    }

    fn receive(self: Arc<Self>, tenant: TenantId, chunks: Bytes) -> JobFuture<()> {
        let work = Work::Request(Party::Tenant(tenant.clone()));
        let store = move |context: &JobContext| {
            storage::check_quota(context, &tenant, "upload", chunks.len() as u64)?;
            let stored = context
                .engine
                .write_bundle(&tenant)
                .and_then(|bundle| bundle.receive(&chunks));
            stored.map_err(upload::not_stored)
        };
        Box::pin(async move { self.context.blocking(work, store).await })
    }

    fn connect(self: Arc<Self>, lease: LeaseId, input: Receiver<Frame>, output: Sender<Frame>) -> JobFuture<u8> {
        Box::pin(async move {
            let served = access::connect(&self.context, &self.commands, lease, input, output).await;
            served.map_err(|error| JobError::Invalid(error.to_string()))
        })
    }

    fn read_volume(self: Arc<Self>, path: VolumePath) -> JobFuture<Archive> {
        Box::pin(files::download::streamed(
            self.context.clone(),
            path.volume,
            move |context, out| match SharedVolume::find(context, path.volume)? {
                Some(shared) => shared.download(context, &path.path, out),
                None => volume_files::download::write(context, &path, out),
            },
        ))
    }

    fn write_volume(
        self: Arc<Self>,
        volume: LeaseId,
        bytes: u64,
        input: Receiver<Frame>,
        output: Sender<Frame>,
    ) -> JobFuture<()> {
        if let Ok(Some(shared)) = SharedVolume::find(&self.context, volume) {
            let work = Work::Transfer(self.context.party_of(volume));
            return self.serve(work, move |context| shared.upload(context, volume, input));
        }
        let work = Work::Import(self.context.party_of(volume));
        self.serve(work, move |context| {
            volume_files::upload::run(context, volume, bytes, input, &output)
        })
    }

    fn check_mirror(self: Arc<Self>, volume: VolumeName, user: Option<String>, url: String) -> JobFuture<()> {
        let work = Work::Request(Party::of(&volume.tenant, user.as_deref()));
        self.serve(work, move |context| {
            mirror::check(context, &volume, user.as_deref(), &url)
        })
    }

    fn describe_mirror(self: Arc<Self>, tenant: TenantId, user: Option<String>, url: String) -> JobFuture<MirrorCopy> {
        let work = Work::Request(Party::of(&tenant, user.as_deref()));
        self.serve(work, move |context| {
            mirror::restore::describe(context, &tenant, user.as_deref(), &url)
        })
    }

    fn fetch_mirror(
        self: Arc<Self>,
        volume: VolumeName,
        user: Option<String>,
        url: String,
        progress: Sender<Frame>,
    ) -> JobFuture<(NewSnapshot, Option<Shard>)> {
        let work = Work::Import(Party::of(&volume.tenant, user.as_deref()));
        self.serve(work, move |context| {
            mirror::restore::fetch(context, &volume, user.as_deref(), &url, &progress)
        })
    }

    fn scratch(self: Arc<Self>, lease: LeaseId, path: String, selection: Selection) -> JobFuture<Archive> {
        Box::pin(files::download::scratch(self.context.clone(), lease, path, selection))
    }

    fn output(
        self: Arc<Self>,
        lease: LeaseId,
        tenant: TenantId,
        shard: Shard,
        path: String,
        selection: Selection,
    ) -> JobFuture<Archive> {
        Box::pin(files::download::output(
            self.context.clone(),
            lease,
            tenant,
            shard,
            path,
            selection,
        ))
    }
}
