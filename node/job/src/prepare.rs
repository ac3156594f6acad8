//! Prepares a run, which is one attempt of a lease on one node: populates its directory (`request.folder`) and writes
//! its [`Setup`]. The lease is not billed meanwhile.
//!
//! `request.work` is this rank's spec. Its `requested` is the lease as the tenant submitted it, whose `workload` has
//! the command and environment. [`JobContext`] holds the node's shared dependencies.

mod container;
mod fetch;
mod mounts;
mod own_network;
mod seed;
mod shutdown;
mod submit;
mod template;

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use holdfast_executor::core::PrepareRequest;
use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_executor::supervisor::record::{self, WORK_DIR};
use holdfast_executor::supervisor::setup::{IdMap, SECRETS_FILE, SETUP_FILE, Setup, Stdin};
use holdfast_proto::download::models;
use holdfast_proto::fields::Fields;
use holdfast_proto::id::TenantId;
use holdfast_proto::job::{Job, relative_parts};
use holdfast_proto::lease::LeaseKind;
use holdfast_proto::setting::RETRYING;
use holdfast_proto::slurm::KEY_VARIABLE;
use holdfast_storage::machine::State;

pub(crate) use self::container::runs_as_docker;
use self::fetch::Fetched;
use crate::bucket::Bucket;
use crate::context::{JobContext, printable};
use crate::devices::Devices;
use crate::oci::{self, Plan};
use crate::preparation::Preparation;
use crate::scratch::{is_filled_by_others, quota, storage};
use crate::secret::{self, Values};
use crate::tool::NODE_FAULT;
use crate::tree::Dir;
use crate::{failed, fpga, lease_input, model, mpi, trial, upload, voter};

/// Tries of a first start, whose tenant is probably watching.
const FIRST_TRIES: u32 = 3;
/// How long a restart keeps trying, so that a registry's outage does not end a long job.
const RESTART_RETRY_MS: u64 = 10 * 60_000;

/// A run's requirements, read once from the replicated state.
pub(crate) struct RunRequirements {
    request: PrepareRequest,
    /// The lease's image, upload, inputs, outputs and secrets.
    job: Job,
    /// The user namespace's ID map, if the tenant is sandboxed.
    id_map: Option<IdMap>,
    is_containerized: bool,
    /// The lease has never run.
    is_first_start: bool,
    /// It has a token, a secret environment or Slurm's agent.
    has_own_secrets: bool,
    fields: Fields,
    devices: Arc<Devices>,
}

impl RunRequirements {
    /// `None` for a plain process, which needs no preparation.
    pub(crate) fn of(state: &State, request: &PrepareRequest, devices: Arc<Devices>) -> io::Result<Option<Self>> {
        let lease = state
            .leases
            .get(&request.run.lease)
            .ok_or_else(|| io::Error::other("the lease is unknown"))?;
        let fields = state.lease_fields(lease.id());
        let host_requirements = state.needs_of(lease);
        let is_containerized = state.is_contained(host_requirements);
        let has_models = models(&lease.requested.workload).next().is_some();
        let holder = state.lease_fields(state.holder_of_secrets(lease.id()));
        let has_own_secrets = holder.token.is_some() || holder.sealed_environment.is_some() || fields.slurm.is_some();
        let is_needed = is_containerized
            || has_own_secrets
            || fields.ports.is_some()
            || fields.own_network == Some(true)
            || has_models
            || fields.job.is_some()
            || fields.lease_inputs.is_some()
            || fields.mounts.is_some()
            || lease.requested.kind == LeaseKind::Session;
        Ok(is_needed.then(|| Self {
            request: request.clone(),
            job: fields.job.as_deref().cloned().unwrap_or_default(),
            id_map: state.sandbox_uid(&lease.requested.tenant).map(oci::user::ids_of),
            is_containerized,
            // A lease gets its expiry time when it first starts.
            is_first_start: lease.expires.is_none(),
            has_own_secrets,
            fields: fields.clone(),
            devices,
        }))
    }

    fn tenant(&self) -> &TenantId {
        &self.request.work.requested.tenant
    }

    /// Where its inputs go, relative to the working directory.
    fn input_paths(&self) -> impl Iterator<Item = &String> {
        let from_leases = self
            .fields
            .lease_inputs
            .iter()
            .flatten()
            .map(|input| &input.destination);
        self.job.inputs.iter().map(|input| &input.path).chain(from_leases)
    }

    fn variable(&self, name: &str) -> Option<&String> {
        let environment = &self.request.work.requested.workload.environment;
        environment
            .iter()
            .rfind(|(known, _)| known == name)
            .map(|(_, value)| value)
    }

    /// Prepares the run. Blocks. Failures that the tenant's request can cause are recorded in the setup. A returned
    /// error is a node fault, and reschedules the lease.
    pub(crate) fn prepare(&self, context: &JobContext) -> io::Result<()> {
        let restore_error = self.restore_writable_volumes(context)?;
        let preparation = Preparation::new(
            context,
            self.tenant(),
            self.request.run,
            self.request.work.allocation.rank,
        );
        // If the disk fills up, a restart is always rescheduled. A first start may be too large for any node, so it is
        // rescheduled only if the lease has not failed on this node before, and one of these holds:
        // - It has a workspace or saved image (a root mount), which has fit on a node before.
        // - The disk was nearly full before this preparation began.
        // - Other data has filled the disk.
        let may_fit_elsewhere = self.root_mount().is_some() || crate::scratch::Disk::of(context).is_under_pressure();
        let run = self.request.run;
        let may_reschedule = || {
            !self.is_first_start
                || (!self.has_failed_on_this_node(context) && (may_fit_elsewhere || is_filled_by_others(context, run)))
        };
        let mut tries = 0;
        let populated = loop {
            if let Some(error) = restore_error {
                break Err(error);
            }
            tries += 1;
            preparation.is_disk_full.set(false);
            let populated = self.populate(&preparation);
            let may_retry = if self.is_first_start {
                tries < FIRST_TRIES
            } else {
                context.clock.boot_ms() < preparation.began_ms + RESTART_RETRY_MS
            };
            let is_full = || preparation.is_disk_full.get() || is_out_of_space(context);
            match populated {
                // Another node may do better.
                Err(error) if error.kind() == NODE_FAULT || (is_full() && may_reschedule()) => {
                    return Err(error);
                }
                // Reschedule a service instance rather than fail it: its replacement would be placed here again.
                Err(error)
                    if self.request.work.requested.kind == LeaseKind::Service
                        && is_full()
                        && self.has_no_failed_nodes(context) =>
                {
                    return Err(error);
                }
                // `check(0)` fails if the run is no longer wanted, has timed out or is out of disk space.
                Err(error) if may_retry && !preparation.is_error_permanent.get() && preparation.check(0).is_ok() => {
                    preparation.progress(|| format!("{RETRYING}{error}"))
                }
                populated => break populated,
            }
            // Exponential backoff, from 0.5 s to 16 s.
            std::thread::sleep(Duration::from_millis(250 << tries.min(6)));
        };
        let programmed = match populated {
            Ok(setup) => self.load_bitstream(context, may_reschedule)?.map_or(Ok(setup), Err),
            Err(error) => Err(error),
        };
        let mut setup = programmed.unwrap_or_else(|error| Setup {
            failure: Some(printable(&error.to_string())),
            ..Setup::default()
        });
        preparation.finish(setup.failure.as_deref());
        setup.split_output = self.job.split_output;
        setup.stdin = match self.request.work.requested.kind {
            // A restart has missed part of the input, so it gets none.
            _ if self.job.stdin && self.is_first_start && self.request.work.allocation.rank == 0 => Stdin::Client,
            LeaseKind::Session => Stdin::Held,
            _ => Stdin::Null,
        };
        record::write_atomic(&self.request.folder, SETUP_FILE, &setup)
    }

    /// Programs the run's FPGAs. `Ok(Some(_))` is a failure that ends the lease; `Err` reschedules it, which a full disk
    /// does if `may_reschedule`.
    fn load_bitstream(
        &self,
        context: &JobContext,
        may_reschedule: impl FnOnce() -> bool,
    ) -> io::Result<Option<io::Error>> {
        let Some(path) = &self.job.bitstream else {
            return Ok(None);
        };
        let Err(error) = fpga::program(context, self.request.run, &self.request.work.allocation.devices, path) else {
            return Ok(None);
        };
        let is_full = error.kind() == io::ErrorKind::StorageFull || is_out_of_space(context);
        let described = failed(format!("cannot load bitstream {path}"), &error);
        match error.kind() == NODE_FAULT || (is_full && may_reschedule()) {
            true => Err(described),
            false => Ok(Some(described)),
        }
    }

    /// Makes one try at populating the run's directory: image, mounts, inputs, models and secrets.
    fn populate(&self, preparation: &Preparation<'_>) -> io::Result<Setup> {
        let (context, directory) = (preparation.context, &self.request.folder);
        let mut setup = Setup::default();
        let network = self
            .network(context)
            .inspect_err(|_| preparation.is_error_permanent.set(true))?;
        self.set_process_network(&network, &mut setup)?;
        let has_models = models(&self.request.work.requested.workload).next().is_some();
        if !self.is_containerized
            && self.fields.mounts.is_none()
            && self.fields.ports.is_none()
            && self.fields.lease_inputs.is_none()
            && !self.needs_secrets()
            && !has_models
        {
            return Ok(setup);
        }
        let secrets = match self.needs_secrets() {
            true => voter::fetch_secrets(context, self.request.run.lease).map_err(io::Error::other)?,
            false => Values::new(),
        };
        // If the node's feature probe found no idmapped mounts, a sandbox needs a copy of the image with shifted UIDs.
        let uid_shift = self.id_map.filter(|_| !trial::has_idmapped_mounts(context));
        let Fetched {
            image,
            mut container,
            volumes,
            cache,
        } = self.fetch(preparation, &secrets, network, uid_shift)?;
        if let Some(container) = &mut container {
            (container.idmapped, container.binds) = (uid_shift.is_none(), volumes);
            container.gang_address = self.gang_address(context, container);
            self.plan_submission(context, container, &secrets)?;
        }
        self.seed_checkpoints(preparation, container.as_ref())?;
        let cache_path = if self.is_containerized {
            oci::CACHE.to_owned()
        } else {
            cache.display().to_string()
        };
        let templates = self.template_launcher_argv(preparation, container.as_mut())?;
        if let Some(container) = container {
            self.configure_container(context, container, image.as_ref(), cache, &mut setup)?;
            quota::limit_run(context, directory)?;
        }
        self.add_holdfast_binary(context, &mut setup);
        setup.wrapper.splice(..0, templates);
        self.set_home(&mut setup)?;
        self.add_shutdown(&mut setup)?;
        self.add_submission(context, &mut setup, &secrets)?;
        if self.uses_tenants_cache() {
            setup.defaults.insert("XDG_CACHE_HOME".to_owned(), cache_path.clone());
        }
        setup.overrides.insert("HOLDFAST_CACHE_DIR".to_owned(), cache_path);
        self.write_secrets(secrets).map(|()| setup)
    }

    fn needs_secrets(&self) -> bool {
        self.job != Job::default() || self.has_own_secrets
    }

    fn gang_address(&self, context: &JobContext, plan: &Plan) -> Option<std::net::IpAddr> {
        let members = Some(&self.request.work.members).filter(|all| all.len() > 1 && !plan.network.is_private())?;
        crate::network::own_addresses(&(context.state)(), context.node, members).next()
    }

    /// Whether `XDG_CACHE_HOME`, under which Hugging Face, PyTorch and pip keep downloads, is the tenant's cache. A
    /// workspace keeps them with its own files.
    fn uses_tenants_cache(&self) -> bool {
        self.root_mount().is_none() || models(&self.request.work.requested.workload).next().is_some()
    }

    /// Treats an ambiguous error as a node fault if the lease has not failed on any node yet, so that another node
    /// tries.
    fn reschedule_once(&self, context: &JobContext, error: io::Error) -> io::Error {
        match self.has_no_failed_nodes(context) {
            true => io::Error::new(NODE_FAULT, error),
            false => error,
        }
    }

    fn has_no_failed_nodes(&self, context: &JobContext) -> bool {
        let state = (context.state)();
        state
            .leases
            .get(&self.request.run.lease)
            .is_some_and(|lease| lease.failed_on.is_empty())
    }

    fn write_secrets(&self, mut secrets: Values) -> io::Result<()> {
        let environment = secrets.remove(secret::ENVIRONMENT_VARIABLE);
        let mut exposed: Values = environment.map_or(Ok(Values::new()), |json| serde_json::from_str(&json))?;
        let token = secrets.remove(secret::TOKEN_VARIABLE);
        exposed.extend(token.map(|token| ("HOLDFAST_TOKEN".to_owned(), token)));
        secrets.retain(|name, _| self.job.secrets.contains(name) || name == KEY_VARIABLE);
        exposed.extend(secrets);
        record::write_atomic(&self.request.folder, SECRETS_FILE, &exposed)
    }

    /// A failure stops the start, because the workload would repeat the download on billed time. `variables` are the
    /// image's.
    fn prefetch_models(
        &self,
        preparation: &Preparation<'_>,
        mut variables: Values,
        secrets: &Values,
        cache_path: &Path,
        cache: &Dir,
    ) -> io::Result<()> {
        let workload = &self.request.work.requested.workload;
        // The run's default replaces the image's.
        variables.remove("XDG_CACHE_HOME");
        variables.extend(credentials(secrets.clone(), &workload.environment));
        if workload
            .command
            .iter()
            .any(|word| word.replace('_', "-").starts_with(model::CACHE_FLAG))
        {
            variables.insert(model::CACHE_FLAG.to_owned(), String::new());
        }
        for name in models(workload) {
            let fetched = model::prefetch(preparation, name, &variables, cache);
            storage::invalidate_size(cache_path);
            let what = format!("cannot download {name:.200} before the start");
            match fetched {
                Err(error) if error.kind() == model::LEFT_TO_WORKLOAD && !preparation.has_failed() => {
                    preparation.warn_from_any_rank(format!("{what}, so a download by the workload is billed: {error}"));
                }
                // Another node may reach the hub. A first start that sets `HF_ENDPOINT` fails in the next arm instead,
                // because a mistyped mirror must not count against nodes.
                Err(error)
                    if error.kind() == model::UNREACHABLE
                        && !(self.is_first_start && variables.contains_key("HF_ENDPOINT")) =>
                {
                    return Err(self.reschedule_once(preparation.context, failed(what, &error)));
                }
                fetched => fetched.map_err(|error| failed(what, &error))?,
            }
        }
        Ok(())
    }

    /// Puts `holdfast` on the workload's `PATH`, and wraps an MPI workload in `holdfast mpi-rank`.
    fn add_holdfast_binary(&self, context: &JobContext, setup: &mut Setup) {
        let program = match self.is_containerized {
            true => Path::new(oci::PROGRAMS).join("holdfast"),
            false => context.program.clone(),
        };
        if let (false, None, Some(directory)) = (self.is_containerized, self.variable("PATH"), program.parent()) {
            let path = std::env::var("PATH").unwrap_or_else(|_| oci::DEFAULT_PATH.to_owned());
            setup
                .overrides
                .insert("PATH".to_owned(), format!("{path}:{}", directory.display()));
        }
        if self.job.mpi {
            setup
                .wrapper
                .splice(..0, [program.display().to_string(), mpi::RANK_COMMAND.to_owned()]);
        }
    }

    fn populate_workspace(
        &self,
        preparation: &Preparation<'_>,
        secrets: &Values,
        owner: Option<u32>,
    ) -> io::Result<()> {
        let (context, directory) = (preparation.context, &self.request.folder);
        let run_dir = Dir::open(directory, owner)?;
        let work_dir = crate::scratch::limited(context, self.request.run.lease, run_dir.create(WORK_DIR.as_ref())?);
        let checkpoint_owner = directory.join(CHECKPOINTS_DIR).metadata().ok().map(|found| found.uid());
        if owner.is_some_and(|uid| Some(uid) != checkpoint_owner) {
            // The checkpoint was written as another user, or has no owners.
            run_dir.create(CHECKPOINTS_DIR.as_ref())?.chown_all()?;
        }
        let from_leases = self.fields.lease_inputs.as_deref().unwrap_or_default();
        if let Some(upload) = &self.job.upload {
            upload::fetch_tree(preparation, self.tenant(), upload, &work_dir)?;
            lease_input::clear(preparation, from_leases, &work_dir)?;
        }
        let variables = credentials(secrets.clone(), &self.request.work.requested.workload.environment);
        for input in &self.job.inputs {
            let bucket = Bucket::open(context, &input.url, &variables);
            let downloaded = bucket.and_then(|bucket| bucket.download(preparation, &work_dir, input));
            let admit = |bytes| preparation.check(bytes);
            downloaded
                .and_then(|()| crate::manifest::apply(&work_dir, &input.path, directory, &admit))
                .map_err(|error| failed(format!("cannot download {}", input.url), &error))?;
        }
        // Check the output buckets before billing starts, rather than when the results are due.
        for url in self
            .job
            .urls()
            .skip(self.job.inputs.len())
            .filter(|_| self.is_first_start)
        {
            let checked = Bucket::open(context, url, &variables).and_then(|bucket| bucket.check());
            checked.map_err(|error| failed(format!("cannot use {url}"), &error))?;
        }
        lease_input::fetch(preparation, from_leases, &work_dir)?;
        // Otherwise runc would create the mount point's parents as root.
        if let Some(path) = self
            .fields
            .checkpoint_dir
            .as_deref()
            .filter(|path| self.is_containerized && relative_parts(path).is_some())
        {
            work_dir
                .create(path.as_ref())
                .map_err(|error| failed(format!("cannot use {path} as --checkpoint-dir"), &error))?;
        }
        Ok(())
    }
}

/// Whether the disk is down to the space or inodes reserved for the Raft log.
fn is_out_of_space(context: &JobContext) -> bool {
    context.check_room(0).is_err()
}

/// Merges the variables for a lease's buckets. The lease's environment overrides the tenant's secrets.
pub(crate) fn credentials(mut secrets: Values, environment: &[(String, String)]) -> Values {
    secrets.extend(environment.iter().cloned());
    secrets
}
