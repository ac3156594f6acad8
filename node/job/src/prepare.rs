//! Fills a run's directory before its launch, and writes its [`Setup`]. The lease is not billed meanwhile.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_executor::core::PrepareOrder;
use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_executor::supervisor::record::{self, WORK_DIR};
use holdfast_executor::supervisor::setup::{SECRETS_FILE, SETUP_FILE, Setup, Stdin};
use holdfast_proto::id::TenantId;
use holdfast_proto::job::{Job, is_mount_point, relative_parts};
use holdfast_proto::lease::LeaseKind;
use holdfast_storage::machine::State;

use crate::bucket::Bucket;
use crate::cdi::{Edits, Specs};
use crate::context::{CACHES_DIR, Parts, USED_LINKS, printable};
use crate::oci::{self, Bind, Plan};
use crate::preparation::Preparation;
use crate::secret::Values;
use crate::tool::NODE_LACKS;
use crate::tree::Dir;
use crate::{failed, fpga, image, mpi, scratch, upload, voter};

/// Tries of a first start, whose tenant is probably watching.
const FIRST_TRIES: u32 = 3;
/// How long a restart keeps trying, so that a registry's outage does not end a long job.
const RESTART_PATIENCE_MS: u64 = 10 * 60_000;

/// What the log says of a run, read once.
pub(crate) struct Wanted {
    order: PrepareOrder,
    job: Job,
    uid: Option<u32>,
    contained: bool,
    /// The lease has never run.
    first: bool,
    checkpoint_dir: Option<String>,
    rdma: bool,
}

impl Wanted {
    /// `None` for a plain process, which needs no preparation.
    pub(crate) fn of(state: &State, order: &PrepareOrder) -> io::Result<Option<Self>> {
        let lease = state
            .leases
            .get(&order.run.lease)
            .ok_or_else(|| io::Error::other("the lease is unknown"))?;
        let (fields, contained) = (
            state.lease_fields(lease.id()),
            state.is_contained(state.needs_of(lease)),
        );
        let is_needed = contained || fields.job.is_some() || lease.requested.kind == LeaseKind::Session;
        Ok(is_needed.then(|| Self {
            order: order.clone(),
            job: fields.job.as_deref().cloned().unwrap_or_default(),
            uid: state.sandbox_uid(&lease.requested.tenant),
            contained,
            first: lease.expires.is_none(),
            checkpoint_dir: fields.checkpoint_dir.clone(),
            rdma: fields.rdma == Some(true),
        }))
    }

    fn tenant(&self) -> &TenantId {
        &self.order.work.requested.tenant
    }

    fn variable(&self, name: &str) -> Option<&String> {
        let environment = &self.order.work.requested.workload.environment;
        environment
            .iter()
            .rfind(|(known, _)| known == name)
            .map(|(_, value)| value)
    }

    /// Blocks. Whatever a tenant's request can cause goes into the setup; an error is the node's, and moves the lease.
    pub(crate) fn prepare(&self, parts: &Parts) -> io::Result<()> {
        let preparation = Preparation::new(parts, self.order.run, self.order.work.allocation.rank);
        let mut tries = 0;
        let filled = loop {
            tries += 1;
            let filled = self.fill(&preparation);
            let patient = if self.first {
                tries < FIRST_TRIES
            } else {
                parts.clock.boot_ms() < preparation.began_ms + RESTART_PATIENCE_MS
            };
            match filled {
                // Another node may do better. A first start that fills the disk may just be too large.
                Err(error) if error.kind() == NODE_LACKS || (preparation.is_disk_full.get() && !self.first) => {
                    return Err(error);
                }
                Err(error) if patient && !preparation.is_final.get() && preparation.check(0).is_ok() => {
                    preparation.progress(|| format!("Retrying: {error}"))
                }
                filled => break filled,
            }
            std::thread::sleep(Duration::from_millis(250 << tries.min(6)));
        };
        let programmed = filled.and_then(|setup| {
            let load = |path: &String| {
                fpga::program(parts, self.order.run, &self.order.work.allocation.devices, path)
                    .map_err(|error| failed(format!("cannot load bitstream {path}"), &error))
            };
            self.job.bitstream.iter().try_for_each(load).map(|()| setup)
        });
        let mut setup = programmed.unwrap_or_else(|error| Setup {
            failure: Some(printable(&error.to_string())),
            ..Setup::default()
        });
        if setup.failure.is_some() || preparation.has_reported() {
            parts.report(self.order.run, setup.failure.as_deref().unwrap_or_default());
        }
        setup.split_output = self.job.split_output;
        setup.stdin = match self.order.work.requested.kind {
            // A restart has missed part of the input, so it gets none.
            _ if self.job.stdin && self.first && self.order.work.allocation.rank == 0 => Stdin::Client,
            LeaseKind::Session => Stdin::Held,
            _ => Stdin::Null,
        };
        record::write_atomic(&self.order.folder, SETUP_FILE, &setup)
    }

    fn fill(&self, preparation: &Preparation<'_>) -> io::Result<Setup> {
        let (parts, directory) = (preparation.parts, &self.order.folder);
        let mut setup = Setup::default();
        if !self.contained && self.job == Job::default() {
            return Ok(setup);
        }
        let secrets = match self.job == Job::default() {
            true => Values::new(),
            false => voter::reveal(parts, self.order.run.lease).map_err(io::Error::other)?,
        };
        let image = self.job.image.as_ref().map(|image| {
            image::ensure(preparation, self.tenant(), image, &secrets).map_err(|error| {
                io::Error::new(
                    error.kind(),
                    failed(format!("cannot pull image {}", image.name), &error),
                )
            })
        });
        let image = image.transpose()?;
        self.fill_workspace(preparation, &secrets)?;
        let cache = format!("{}.{}", self.tenant(), self.uid.unwrap_or(0));
        let cache_path = parts.runs.join(CACHES_DIR).join(&cache);
        scratch::claim(&cache_path, &directory.join(USED_LINKS[1]))?;
        Dir::open(&parts.runs.join(CACHES_DIR), self.uid)?.create(cache.as_ref())?;
        let seen_cache = if self.contained {
            oci::CACHE.to_owned()
        } else {
            cache_path.display().to_string()
        };
        if self.contained {
            let (root, environment) = image.map(|image| (image.root, image.environment)).unzip();
            let plan = self.plan(parts, root, cache_path)?;
            setup.overrides = self.overrides(&plan, environment.as_ref());
            setup.defaults = environment.unwrap_or_default();
            let variables = plan.devices.env.iter().filter_map(|entry| entry.split_once('='));
            setup
                .defaults
                .extend(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
            setup
                .defaults
                .extend(self.uid.map(|_| ("USER".to_owned(), plan.user.clone())));
            setup.container = Some(plan.build(parts)?);
        }
        self.add_program(parts, &mut setup);
        // Hugging Face, PyTorch and pip all keep their downloads below this.
        setup.defaults.insert("XDG_CACHE_HOME".to_owned(), seen_cache.clone());
        setup.overrides.insert("HOLDFAST_CACHE_DIR".to_owned(), seen_cache);
        let shown: Values = secrets
            .into_iter()
            .filter(|(name, _)| self.job.secrets.contains(name) || name == mpi::KEY_VARIABLE)
            .collect();
        record::write_atomic(directory, SECRETS_FILE, &shown).map(|()| setup)
    }

    /// Lets the workload call `holdfast`, and starts it through that if it uses MPI.
    fn add_program(&self, parts: &Parts, setup: &mut Setup) {
        let program = match self.contained {
            true => Path::new(oci::PROGRAMS).join("holdfast"),
            false => parts.program.clone(),
        };
        if let (false, None, Some(directory)) = (self.contained, self.variable("PATH"), program.parent()) {
            let path = std::env::var("PATH").unwrap_or_else(|_| oci::DEFAULT_PATH.to_owned());
            setup
                .overrides
                .insert("PATH".to_owned(), format!("{path}:{}", directory.display()));
        }
        if self.job.mpi {
            setup.wrapper = vec![program.display().to_string(), mpi::RANK_COMMAND.to_owned()];
        }
    }

    fn fill_workspace(&self, preparation: &Preparation<'_>, secrets: &Values) -> io::Result<()> {
        let (parts, directory) = (preparation.parts, &self.order.folder);
        // An earlier try may have left some of it.
        scratch::discard(parts, &directory.join(WORK_DIR));
        let run = Dir::open(directory, self.uid)?;
        let work = run.create(WORK_DIR.as_ref())?;
        if self.uid.is_some() {
            // The restore has given the files to the sandbox's user, but not their directories.
            let checkpoints = Path::new(CHECKPOINTS_DIR);
            run.walk(checkpoints, checkpoints, &mut |entry, file| {
                file.map_or_else(|| run.create(&entry.path).map(drop), |_| Ok(()))
            })?;
        }
        if let Some(upload) = &self.job.upload {
            upload::fetch_tree(preparation, self.tenant(), upload, &work)?;
        }
        let variables = credentials(secrets.clone(), &self.order.work.requested.workload.environment);
        for input in &self.job.inputs {
            let bucket = Bucket::open(parts, &input.url, &variables);
            let downloaded = bucket.and_then(|bucket| bucket.download(preparation, &work, &input.path));
            downloaded.map_err(|error| failed(format!("cannot download {}", input.url), &error))?;
        }
        // Before any charge, rather than when the results are due.
        for url in self.job.urls().skip(self.job.inputs.len()).filter(|_| self.first) {
            let checked = Bucket::open(parts, url, &variables).and_then(|bucket| bucket.check());
            checked.map_err(|error| failed(format!("cannot use {url}"), &error))?;
        }
        // runc would create the mount point's parents for root.
        if let Some(path) = self
            .checkpoint_dir
            .as_deref()
            .filter(|path| self.contained && relative_parts(path).is_some())
        {
            work.create(path.as_ref())
                .map_err(|error| failed(format!("cannot use {path} as --checkpoint-dir"), &error))?;
        }
        Ok(())
    }

    fn plan(&self, parts: &Parts, image: Option<PathBuf>, cache: PathBuf) -> io::Result<Plan> {
        let (state, work) = ((parts.state)(), &self.order.work);
        let cwd = work.requested.workload.folder.clone();
        // runc creates and enters the directory as root, so a sandboxed tenant must not choose it.
        if cwd.is_some() && self.uid.is_some() {
            return Err(io::Error::other("a sandboxed tenant cannot use --folder"));
        }
        let mut binds = vec![Bind::new(cache, oci::CACHE, true)];
        let containers = state.host_of(parts.node).and_then(|host| host.containers.as_ref());
        for volume in &self.job.volumes {
            let shared = containers.and_then(|containers| containers.shares(self.tenant(), volume));
            let shared = shared
                .ok_or_else(|| io::Error::new(NODE_LACKS, format!("this node no longer shares {}", volume.source)))?;
            binds.push(Bind::new(
                &shared.path,
                &volume.target,
                volume.writable.unwrap_or(shared.writable),
            ));
        }
        let file_bytes_max = binds[1..]
            .iter()
            .all(|bind| !bind.writable)
            .then(|| scratch::file_bytes_max(parts));
        if let Some(path) = &self.checkpoint_dir {
            let target = Path::new(cwd.as_deref().unwrap_or(oci::WORKSPACE)).join(path);
            if Path::new(cwd.as_deref().unwrap_or(oci::WORKSPACE)).starts_with(&target) {
                return Err(io::Error::other(format!(
                    "--checkpoint-dir {path} contains the working directory; name a subdirectory"
                )));
            }
            if self.uid.is_some() && !is_mount_point(&target.to_string_lossy()) {
                return Err(io::Error::other(format!(
                    "--checkpoint-dir {path} must be outside /proc, /sys, /dev and /holdfast, without `..`"
                )));
            }
            binds.push(Bind::new(self.order.folder.join(CHECKPOINTS_DIR), target, true));
        }
        // The ranks of a gang must reach each other, and RoCE needs the host's interfaces.
        let is_private = self.uid.is_some() && work.members.len() == 1 && !self.rdma;
        Ok(Plan {
            directory: self.order.folder.clone(),
            uid: self.uid,
            user: self.tenant().to_string(),
            image,
            hostname: is_private.then(|| self.order.run.lease.to_string()),
            cwd,
            binds,
            devices: self.devices(parts, &state)?,
            memory_mib: work.allocation.memory_mib,
            file_bytes_max,
        })
    }

    fn devices(&self, parts: &Parts, state: &State) -> io::Result<Edits> {
        let (specs, mut edits) = (Specs::load(&parts.config.cdi_directories), Edits::default());
        let mut require = |name: &str| match specs.add(name, &mut edits) {
            true => Ok(()),
            false => Err(io::Error::new(
                NODE_LACKS,
                format!("no CDI spec on this node names {name}"),
            )),
        };
        let ports = state
            .fabric_of(parts.node)
            .filter(|_| self.rdma)
            .into_iter()
            .flat_map(|fabric| &fabric.ports);
        ports
            .map(|port| &port.device)
            .try_for_each(|adapter| require(adapter))?;
        let inventory = state.nodes.get(&parts.node).and_then(|node| node.inventory.as_ref());
        for id in &self.order.work.allocation.devices {
            // A simulated or declared device has a node only if the operator wrote a spec for it.
            let index = inventory
                .filter(|known| known.simulated)
                .and_then(|known| known.devices.iter().position(|device| device.id == *id));
            match (state.gpu_details(*id), index) {
                (Some(gpu), _) => require(&gpu.uuid())?,
                (None, Some(index)) => {
                    drop(require(&id.to_string()).or_else(|_| require(&format!("holdfast.local/simulated={index}"))))
                }
                (None, None) => drop(require(&id.to_string())),
            }
        }
        Ok(edits)
    }

    /// Replaces the host's paths and addresses in the executor's variables, unless the tenant has set them.
    fn overrides(&self, plan: &Plan, image: Option<&Values>) -> Values {
        let on_host = std::env::var("PATH").ok();
        let path = image
            .map_or(on_host.as_ref(), |image| image.get("PATH"))
            .map_or(oci::DEFAULT_PATH, String::as_str);
        let mut overrides = vec![
            ("HOME", oci::WORKSPACE.to_owned()),
            (
                "PATH",
                format!("{path}:{}/.local/bin:{}", oci::WORKSPACE, oci::PROGRAMS),
            ),
        ];
        if plan.hostname.is_some() && self.variable("MASTER_ADDR").is_none() {
            overrides.extend(["MASTER_ADDR", "PET_MASTER_ADDR"].map(|name| (name, "127.0.0.1".to_owned())));
        }
        overrides.retain(|(name, _)| self.variable(name).is_none());
        overrides.push(("HOLDFAST_CHECKPOINT_DIR", oci::CHECKPOINTS.to_owned()));
        overrides.extend(
            plan.hostname
                .as_ref()
                .map(|_| ("HOLDFAST_LEADER_HOST", "127.0.0.1".to_owned())),
        );
        overrides
            .into_iter()
            .map(|(name, value)| (name.to_owned(), value))
            .collect()
    }
}

/// The variables for a lease's buckets: its own environment before its tenant's secrets.
pub(crate) fn credentials(mut secrets: Values, environment: &[(String, String)]) -> Values {
    secrets.extend(environment.iter().cloned());
    secrets
}
