//! Runs the test's leases, and ends each of them whatever its outcome.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use holdfast_base::env::Clock;
use holdfast_client::wire::account::{StatusOrder, TenantStatusList};
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::lease::{LeaseOrder, LeaseView, NODE_SHARE};
use holdfast_client::wire::node::{GpuList, GpuView, GradeOrder, NodeList, NodeView};
use holdfast_client::wire::options::LeaseOptions;
use holdfast_client::wire::token::TenantView;
use holdfast_client::{Client, ClientError};
use holdfast_device::cuda;
use holdfast_proto::billing::account::Status;
use holdfast_proto::device::Grade;
use holdfast_proto::id::{DeviceId, LeaseId};
use holdfast_proto::image::Image;
use holdfast_proto::lease::EndReason;
use holdfast_proto::limits::LEASE_DURATION_MS_MIN;
use holdfast_proto::time::Span;
use reqwest::Method;
use serde::Serialize;
use serde_json::json;

use crate::doctor::Check;

/// Owns the sandboxed leases. Tenants cannot be deleted, so every run reopens and closes the same one.
const SANDBOX_TENANT: &str = "holdfast-doctor";
/// The test tenant's storage quota. The unusual value distinguishes it from a real tenant of the same name, whose data
/// would be deleted if the test closed it.
const SANDBOX_STORAGE_BYTES: u64 = 61 << 20;
const POLL: Duration = Duration::from_millis(200);
/// A lease on idle GPUs that is still queued after this long is waiting for something else.
const QUEUED_MS_MAX: u64 = 10_000;
const START_MS_MAX: u64 = 60_000;
const PULL_MS_MAX: u64 = 15 * 60_000;
const END_MS_MAX: u64 = 30_000;
/// Keeps any `--timeout` within the limits of a lease.
const TIMEOUT_MAX: Duration = Duration::from_hours(24);

/// Why a test did not pass.
#[derive(Debug)]
pub(super) enum Failure {
    Skipped(String),
    Failed(String),
    /// A request to the cluster failed, which says nothing about the GPUs.
    Request(ClientError),
}

impl Failure {
    pub(super) fn skipped(reason: impl Into<String>) -> Self {
        Self::Skipped(reason.into())
    }

    pub(super) fn failed(reason: impl Into<String>) -> Self {
        Self::Failed(reason.into())
    }

    pub(super) fn check(&self, name: &'static str, fix: &str) -> Check {
        match self {
            Self::Skipped(reason) => Check::skipped(name, reason),
            Self::Failed(reason) => Check::error(name, reason, fix),
            Self::Request(error) => Check::error(
                name,
                error.to_string(),
                "resolve this, and repeat the test with an operator's credentials",
            ),
        }
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        Self::Request(error)
    }
}

/// A lease and the output of all its ranks.
pub(super) struct Output {
    pub(super) lease: LeaseView,
    pub(super) text: String,
}

impl Output {
    /// Describes a lease that ended without a result.
    pub(super) fn failure(&self) -> Failure {
        let last = self.text.trim().lines().last().or(self.lease.progress.as_deref());
        let end = self
            .lease
            .exit_code
            .map_or("was stopped".to_owned(), |code| format!("exited with {code}"));
        Failure::Failed(format!("{} {end}: {:.400}", self.lease.id, last.unwrap_or("no output")))
    }
}

pub(super) struct Runner<'a> {
    client: Client,
    /// Path of the `holdfast` executable for unsandboxed leases.
    program: PathBuf,
    is_default_sandboxed: bool,
    /// Millicores to request per GPU, overriding the default.
    pub(super) cpu_milli: Option<u32>,
    timeout_ms: u64,
    clock: &'a dyn Clock,
    interrupted: &'a Cell<bool>,
    has_opened_tenant: Cell<bool>,
    cleanup_errors: RefCell<Vec<Check>>,
}

pub(super) fn index(gpu: &GpuView) -> Option<u32> {
    gpu.details.as_ref()?.index
}

pub(super) fn is_mig(gpu: &GpuView) -> bool {
    gpu.details.as_ref().is_some_and(|details| details.mig_parent.is_some())
}

pub(super) fn is_idle(gpu: &GpuView) -> bool {
    gpu.grade == Grade::Healthy && !gpu.leased && gpu.parts.is_empty()
}

pub(super) fn name(gpu: &GpuView) -> String {
    index(gpu).map_or_else(|| gpu.id.to_string(), |index| format!("GPU {index}"))
}

/// Puts a lease into a sandbox, if the node can run one.
pub(super) fn sandbox(request: &mut LeaseOrder, node: &NodeView, image: Option<&str>) -> Result<(), Failure> {
    if let Some(containers) = node.host.as_ref().and_then(|host| host.containers.as_ref())
        && let Some(problem) = containers
            .sandbox_problem
            .as_ref()
            .or(image.and(containers.image_problem.as_ref()))
    {
        return Err(Failure::skipped(problem));
    }
    request.tenant = Some(SANDBOX_TENANT.parse().expect("the name is valid"));
    request.job.image = image.map(|name| Image {
        name: name.to_owned(),
        ..Image::default()
    });
    Ok(())
}

async fn tenant(client: &Client, name: &str) -> Result<Option<TenantView>, ClientError> {
    let tenants = client.get::<TenantStatusList>("/v1/tenants").await?.body.tenants;
    Ok(tenants
        .into_iter()
        .map(|listed| listed.tenant)
        .find(|view| view.tenant.as_str() == name))
}

impl<'a> Runner<'a> {
    pub(super) async fn new(
        client: Client,
        program: PathBuf,
        timeout: Duration,
        clock: &'a dyn Clock,
        interrupted: &'a Cell<bool>,
    ) -> Result<Self, Failure> {
        Ok(Self {
            is_default_sandboxed: tenant(&client, "default")
                .await?
                .is_some_and(|default| !default.trusted),
            client,
            program,
            cpu_milli: None,
            timeout_ms: timeout.min(TIMEOUT_MAX).as_millis() as u64,
            clock,
            interrupted,
            has_opened_tenant: Cell::default(),
            cleanup_errors: RefCell::default(),
        })
    }

    pub(super) async fn gpus(&self) -> Result<Vec<GpuView>, Failure> {
        self.check_interrupt()?;
        Ok(self.client.get::<GpuList>("/v1/gpus").await?.body.gpus)
    }

    pub(super) async fn nodes(&self) -> Result<Vec<NodeView>, Failure> {
        Ok(self.client.get::<NodeList>("/v1/nodes").await?.body.nodes)
    }

    /// Returns those of `gpus` that are still idle: at least one, and either whole GPUs or one MIG instance, as CUDA
    /// requires.
    pub(super) async fn idle<'g>(&self, gpus: &[&'g GpuView]) -> Result<Vec<&'g GpuView>, Failure> {
        let current = self.gpus().await?;
        let idle = gpus
            .iter()
            .copied()
            .filter(|gpu| current.iter().any(|now| now.id == gpu.id && is_idle(now)));
        let (instances, whole): (Vec<_>, Vec<_>) = idle.partition(|gpu| is_mig(gpu));
        match instances.last() {
            _ if !whole.is_empty() => Ok(whole),
            Some(instance) => Ok(vec![instance]),
            None => Err(Failure::skipped("no tested GPU is still idle and healthy")),
        }
    }

    /// Builds a lease request for exactly these GPUs. The lease expires after the timeout.
    pub(super) fn request(&self, gpus: &[&GpuView]) -> LeaseOrder {
        LeaseOrder {
            label: "holdfast-doctor".parse().ok(),
            device_ids: gpus.iter().map(|gpu| gpu.id).collect(),
            // List the models explicitly, so that a rejection reports a model that has no price.
            models: BTreeSet::from_iter(gpus.iter().map(|gpu| gpu.model.clone()))
                .into_iter()
                .collect(),
            cpu_milli_per_device: self.cpu_milli.unwrap_or(NODE_SHARE),
            same_model: false,
            single_node: true,
            priority: 0,
            grace_ms: 0,
            ..LeaseOrder::new(
                gpus.len() as u32,
                self.timeout_ms.max(LEASE_DURATION_MS_MIN),
                Vec::new(),
            )
        }
    }

    pub(super) fn is_sandboxed(&self, request: &LeaseOrder) -> bool {
        request.tenant.is_some() || self.is_default_sandboxed
    }

    /// Sets a lease request's command to `holdfast gpu-check`.
    pub(super) fn gpu_check(&self, mut request: LeaseOrder, flag: Option<&str>) -> LeaseOrder {
        let program = match self.is_sandboxed(&request) {
            true => "/holdfast/bin/holdfast".into(),
            false => self.program.to_string_lossy(),
        };
        request.command = [&*program, cuda::COMMAND]
            .into_iter()
            .chain(flag)
            .map(str::to_owned)
            .collect();
        request
    }

    /// Quarantines a GPU that has corrupted data, because a later check might not reproduce the fault.
    pub(super) async fn quarantine(&self, gpu: DeviceId, lease: LeaseId) -> Result<(), Failure> {
        let request = GradeOrder {
            grade: Grade::Quarantined,
            reason: format!("it corrupted data in `doctor --gpu`; see `holdfast logs {lease}`"),
        };
        let path = format!("/v1/gpus/{gpu}/grade");
        self.client.command::<Applied>(Method::POST, &path, &request).await?;
        Ok(())
    }

    /// Runs a lease to its end.
    pub(super) async fn run(&self, request: LeaseOrder) -> Result<Output, Failure> {
        self.with_lease(request, async |lease| {
            while self.poll(lease).await?.end_reason.is_none() {}
            self.output(lease).await
        })
        .await
    }

    /// Starts a lease, calls `test`, and releases the lease.
    pub(super) async fn with_lease<T>(
        &self,
        mut request: LeaseOrder,
        test: impl AsyncFnOnce(LeaseId) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        self.check_interrupt()?;
        let start_ms = if request.job.image.is_some() {
            PULL_MS_MAX
        } else {
            START_MS_MAX
        };
        // The start deadline and the duration ensure that the lease ends even if this process is killed.
        request.start_by_ms = Some(self.clock.wall_ms() + start_ms + END_MS_MAX);
        let lease = self.create(&request).await?;
        let result = match self.await_start(lease, &request.device_ids, start_ms).await {
            Ok(()) => test(lease).await,
            Err(failure) => Err(failure),
        };
        if let Err(failure) = self.release(lease).await {
            let fix = format!("run `holdfast release {lease}`, and check `dmesg` for a process that cannot be killed");
            self.cleanup_errors.borrow_mut().push(failure.check("cleanup", &fix));
        }
        result
    }

    async fn create(&self, request: &LeaseOrder) -> Result<LeaseId, Failure> {
        let mut options = LeaseOptions::default();
        options.unbilled = Some(true);
        if request.tenant.is_some() {
            self.open_tenant().await?;
        }
        let mut created = self.client.create_lease(request, &options).await;
        if request.tenant.is_some() && matches!(created, Err(ClientError::Refused { .. })) {
            // A run on another node may just have closed the tenant.
            self.open_tenant().await?;
            created = self.client.create_lease(request, &options).await;
        }
        Ok(created?.body.lease)
    }

    async fn await_start(&self, lease: LeaseId, devices: &[DeviceId], limit_ms: u64) -> Result<(), Failure> {
        let began_ms = self.clock.boot_ms();
        let view = loop {
            let view = self.poll(lease).await?;
            if view.expires_ms.is_some() || view.end_reason.is_some() {
                return Ok(());
            }
            let is_queued = matches!(view.status.as_str(), "pending" | "migrating");
            if self.clock.boot_ms() - began_ms > if is_queued { QUEUED_MS_MAX } else { limit_ms } {
                break view;
            }
        };
        self.check_health(devices).await?;
        let reason = format!(
            "{lease} did not start: {}",
            view.waits_because.or(view.progress).unwrap_or(view.status)
        );
        // A lease that was never placed says nothing about the machine.
        Err(if view.epoch == 0 {
            Failure::Skipped(reason)
        } else {
            Failure::Failed(reason)
        })
    }

    pub(super) async fn check_health(&self, devices: &[DeviceId]) -> Result<(), Failure> {
        let gpus = self.gpus().await?;
        if let Some(gpu) = gpus
            .iter()
            .find(|gpu| devices.contains(&gpu.id) && gpu.grade != Grade::Healthy)
        {
            return Err(Failure::Failed(format!(
                "{} is no longer healthy: {}",
                name(gpu),
                gpu.reason
            )));
        }
        Ok(())
    }

    /// Waits a moment and returns the lease, unless it has timed out.
    pub(super) async fn poll(&self, lease: LeaseId) -> Result<LeaseView, Failure> {
        tokio::time::sleep(POLL).await;
        self.check_interrupt()?;
        let view = self.view(lease).await?;
        if view.end_reason == Some(EndReason::Expired) {
            return Err(Failure::Failed(format!(
                "{lease} timed out after {}",
                Span(view.duration_ms)
            )));
        }
        Ok(view)
    }

    pub(super) async fn output(&self, id: LeaseId) -> Result<Output, Failure> {
        let (lease, mut log, mut text) = (self.view(id).await?, self.client.log(id, false), String::new());
        while let Some(line) = log.next().await? {
            text += &line.text;
        }
        Ok(Output { lease, text })
    }

    fn check_interrupt(&self) -> Result<(), Failure> {
        match self.interrupted.get() {
            true => Err(Failure::skipped("interrupted")),
            false => Ok(()),
        }
    }

    async fn view(&self, lease: LeaseId) -> Result<LeaseView, ClientError> {
        Ok(self.client.get(&format!("/v1/leases/{lease}")).await?.body)
    }

    async fn release(&self, lease: LeaseId) -> Result<(), Failure> {
        let (path, deadline_ms) = (format!("/v1/leases/{lease}"), self.clock.boot_ms() + END_MS_MAX);
        while self.clock.boot_ms() < deadline_ms {
            let view = self.view(lease).await?;
            if view.status == "ended" {
                return Ok(());
            }
            if view.end_reason.is_none() {
                // The release is rejected if the lease has just ended. The next poll shows the outcome.
                drop(self.client.command::<Applied>(Method::DELETE, &path, &json!({})).await);
            }
            tokio::time::sleep(POLL).await;
        }
        Err(Failure::Failed(format!(
            "{lease} has not ended after {}",
            Span(END_MS_MAX)
        )))
    }

    async fn open_tenant(&self) -> Result<(), Failure> {
        let known = tenant(&self.client, SANDBOX_TENANT).await?;
        if known.is_some_and(|known| known.storage_bytes_max != Some(SANDBOX_STORAGE_BYTES)) {
            return Err(Failure::Skipped(format!(
                "tenant {SANDBOX_TENANT} exists, and was not created by this test"
            )));
        }
        self.set_tenant(
            "",
            json!({ "trusted": false, "devices_max": null, "storage_bytes_max": SANDBOX_STORAGE_BYTES }),
        )
        .await?;
        self.has_opened_tenant.set(true);
        Ok(self
            .set_tenant("/status", StatusOrder { status: Status::Active })
            .await?)
    }

    async fn set_tenant(&self, resource: &str, body: impl Serialize) -> Result<(), ClientError> {
        let path = format!("/v1/tenants/{SANDBOX_TENANT}{resource}");
        self.client
            .command::<Applied>(Method::PUT, &path, &body)
            .await
            .map(drop)
    }

    /// Closes the tenant, and reports whatever could not be cleaned up.
    pub(super) async fn finish(self) -> Vec<Check> {
        let mut errors = self.cleanup_errors.take();
        if self.has_opened_tenant.get()
            && let Err(error) = self.set_tenant("/status", StatusOrder { status: Status::Closed }).await
        {
            let fix = format!("unless another node is being tested, run `holdfast tenant delete {SANDBOX_TENANT}`");
            errors.push(Check::warning(
                "cleanup",
                format!("cannot close the test's tenant: {error}"),
                fix,
            ));
        }
        errors
    }
}
