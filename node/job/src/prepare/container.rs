//! Chooses a run's container: its user, command, mounts, devices, network and variables.
//!
//! `request.work` is the rank's spec, `request.folder` is the run's directory, and `workload.folder` is the requested
//! working directory.

use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_executor::supervisor::record::{self, WORK_DIR};
use holdfast_executor::supervisor::setup::{IdMap, Setup};
use holdfast_proto::fields::Fields;
use holdfast_proto::job::is_mount_point;
use holdfast_proto::workload::Workload;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::Node;

use super::RunRequirements;
use crate::context::JobContext;
use crate::devices::EDITS_FILE;
use crate::image::UnpackedImage;
use crate::network::{self, Network};
use crate::oci::{self, Bind, Plan};
use crate::scratch;
use crate::secret::Values;
use crate::tree::{Dir, normal};

/// Whether a lease runs its image as Docker would: with its entrypoint, as its user, in its directory.
pub(crate) fn runs_as_docker(workload: &Workload, fields: &Fields) -> bool {
    // No program's name begins with a dash, so such a command is arguments.
    let has_command = workload
        .command
        .first()
        .is_some_and(|program| !program.starts_with('-'));
    !has_command || fields.entrypoint.is_some() || fields.image_args == Some(true)
}

impl RunRequirements {
    /// The image, if the lease [`runs_as_docker`].
    fn as_docker<'a>(&self, image: Option<&'a UnpackedImage>) -> Option<&'a UnpackedImage> {
        image.filter(|_| runs_as_docker(&self.request.work.requested.workload, &self.fields))
    }

    /// Plans the container except for its mounts, which need the run's files, and its devices, which are verified after
    /// the downloads.
    pub(super) fn plan_container(
        &self,
        context: &JobContext,
        image: Option<&UnpackedImage>,
        network: Network,
    ) -> io::Result<Plan> {
        let (state, work, docker) = ((context.state)(), &self.request.work, self.as_docker(image));
        let cwd = work.requested.workload.folder.clone();
        if cwd.is_some() && self.id_map.is_some() {
            return Err(io::Error::other("a sandboxed tenant cannot use --folder"));
        }
        let mut user = docker
            .map(|image| image.config.user(&image.root))
            .transpose()?
            .unwrap_or_default();
        let exists = |id: &u32| self.id_map.is_none_or(|ids| ids.on_host(*id).is_some());
        user.groups.retain(exists);
        if !exists(&user.uid) || !exists(&user.gid) {
            let (uid, gid, last) = (user.uid, user.gid, IdMap::COUNT - 1);
            return Err(io::Error::other(format!(
                "the image's USER is {uid}:{gid}, but a sandbox has ids up to {last}"
            )));
        }
        // Run as non-root: the host's files are read-only anyway, and programs such as sshd expect root to have more
        // privileges.
        if let Some(ids) = self.id_map.filter(|ids| image.is_none() && ids.base.is_some()) {
            (user.uid, user.gid) = (ids.root, ids.root);
            let home = self.shared_home().map_or(oci::WORKSPACE, String::as_str);
            user.account = Some((self.tenant().to_string(), home.to_owned()));
        }
        Ok(Plan {
            directory: self.request.folder.clone(),
            ids: self.id_map,
            user,
            image: image.map(|image| image.root.clone()),
            network,
            name: self.request.run.lease.to_string(),
            attempt: format!("{:?} {}", state.cluster.id, self.request.run),
            cwd: cwd.or(docker.map(|image| image.config.directory(&image.root)).transpose()?),
            stop_signal: docker.and_then(|image| image.config.stop_signal()),
            memory_mib: work.allocation.memory_mib,
            ..Plan::default()
        })
    }

    /// Returns the network of a run that needs no ports of its own.
    pub(super) fn default_network(&self, state: &State) -> io::Result<Network> {
        let (members, rank) = (&self.request.work.members, self.request.work.allocation.rank);
        let resolve = |node: &Node| network::resolve(&node.spec.address);
        if self.id_map.is_none() {
            return Ok(Network::Host);
        }
        if self.fields.private_network == Some(true) {
            let nodes = members.iter().filter_map(|member| state.nodes.get(member));
            let hosts = network::one_family(&nodes.map(|node| resolve(node)).collect::<io::Result<Vec<_>>>()?)?;
            return Ok(Network::Private { rank, hosts });
        }
        if members.len() == 1 && (self.fields.rdma != Some(true) || self.fields.whole_nodes == Some(false)) {
            let hosts = Vec::new();
            return Ok(Network::Private { rank, hosts });
        }
        // RoCE needs the host's interfaces. A lease that predates private networks may share its nodes, which the
        // filter does not support.
        if self.fields.whole_nodes.is_none() {
            return Ok(Network::Host);
        }
        let others = state.present_nodes().filter(|node| !members.contains(&node.spec.node));
        let mut others: Vec<_> = others.flat_map(|node| resolve(node).unwrap_or_default()).collect();
        let own = members
            .iter()
            .filter_map(|member| resolve(state.nodes.get(member)?).ok());
        let own: Vec<_> = own.flatten().map(|address| address.ip()).collect();
        others.retain(|other| !own.contains(&other.ip()));
        Ok(Network::Filtered { others })
    }

    /// Completes the plan, and writes the container into the setup.
    pub(super) fn configure_container(
        &self,
        context: &JobContext,
        mut plan: Plan,
        image: Option<&UnpackedImage>,
        cache: PathBuf,
        setup: &mut Setup,
    ) -> io::Result<()> {
        let (leased, has_rdma) = (&self.request.work.allocation.devices, self.fields.rdma == Some(true));
        let imex_channel = (context.state)().imex_channel(self.request.run.lease);
        plan.devices = self.devices.of_run(context, leased, has_rdma, imex_channel)?;
        record::write_atomic(&self.request.folder, EDITS_FILE, &plan.devices)?;
        let volumes;
        (plan.pinned, volumes) = self.pin(context)?;
        plan.file_bytes_max = volumes
            .iter()
            .all(|bind| !bind.writable)
            .then(|| scratch::file_bytes_max(context));
        let cwd = Path::new(plan.cwd.as_deref().unwrap_or(oci::WORKSPACE));
        let (inputs, checkpoints) = (self.inputs(cwd)?, self.checkpoints(cwd)?);
        plan.binds = [
            vec![Bind::new(cache, oci::CACHE, true)],
            plan.binds,
            volumes,
            inputs,
            checkpoints,
        ]
        .concat();
        // Other volumes may be mounted inside it.
        (plan.binds).sort_by_key(|bind| self.shared_home().is_none_or(|home| bind.target != Path::new(home)));
        let environment = image.map(|image| image.config.environment());
        let docker = self.as_docker(image);
        if let Some(image) = docker {
            let command = &self.request.work.requested.workload.command;
            setup.wrapper = image
                .config
                .command_prefix(self.fields.entrypoint.as_deref(), command)?;
        }
        setup.overrides = self.overrides(&plan, environment.as_ref(), docker.is_some());
        setup.defaults = environment.unwrap_or_default();
        self.plan_home(&mut plan, image, setup);
        // Docker sets it, and shells do not export theirs.
        setup
            .defaults
            .extend(plan.hostname().map(|name| ("HOSTNAME".to_owned(), name)));
        let devices = plan.devices.env.iter().filter_map(|entry| entry.split_once('='));
        let interfaces = plan
            .network
            .gang()
            .into_iter()
            .flat_map(|_| holdfast_proto::job::INTERFACE_VARIABLES);
        let variables = devices.chain(interfaces.map(|name| (name, network::INTERFACE)));
        setup
            .defaults
            .extend(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
        if plan.ids.is_some() {
            // PyTorch fails for a uid without a name.
            let name = plan.user.account.as_ref().map(|(name, _)| name.clone());
            let name = name.unwrap_or_else(|| {
                if plan.user.uid == 0 {
                    "root".to_owned()
                } else {
                    plan.user.uid.to_string()
                }
            });
            setup.defaults.entry("USER".to_owned()).or_insert(name);
        }
        setup.container = Some(plan.build(&context.host())?);
        Ok(())
    }

    /// Gives the container one home directory, and keeps the image's settings and caches reachable from it.
    fn plan_home(&self, plan: &mut Plan, image: Option<&UnpackedImage>, setup: &Setup) {
        let root = self.root_mount();
        (plan.has_saved_layer, plan.saves_layer) = (root.is_some(), root.is_some_and(|root| root.writable));
        let home = self.variable("HOME").or(setup.overrides.get("HOME"));
        let fits_passwd = |home: &&String| {
            home.starts_with('/') && home.len() < nix::libc::PATH_MAX as usize && !home.contains([':', '\n'])
        };
        plan.home = Some(
            home.filter(fits_passwd)
                .map_or(oci::WORKSPACE, String::as_str)
                .to_owned(),
        );
        let Some(image) = image else { return };
        let of_image = image.config.home(&image.root);
        let cache = setup.defaults.get("XDG_CACHE_HOME").map(PathBuf::from);
        let cache = cache.or_else(|| Some(of_image.as_ref()?.join(".cache")));
        plan.image_cache = cache.filter(|_| self.uses_tenants_cache());
        // A saved image has a workspace's files, whatever its command.
        plan.image_home = of_image.filter(|_| root.is_some() || plan.home.as_deref() == Some(oci::WORKSPACE));
    }

    /// Shows the inputs in an image's own `WORKDIR` too, because their paths are relative to the working directory.
    fn inputs(&self, cwd: &Path) -> io::Result<Vec<Bind>> {
        let work = self.request.folder.join(WORK_DIR);
        let elsewhere = self.input_paths().filter(|_| cwd != Path::new(oci::WORKSPACE));
        let seeded = self.covered_by_checkpoints(cwd).map(|covered| cwd.join(covered));
        let elsewhere = elsewhere.filter(|input| {
            !seeded
                .as_ref()
                .is_some_and(|seeded| cwd.join(input).starts_with(seeded))
        });
        let binds = elsewhere.map(|input| {
            let (root, path) = (Dir::open(&work, None)?, Path::new(input));
            // The upload may have put a symlink there.
            root.descend(path).map(drop).or_else(|_| root.read(path).map(drop))?;
            // A path that is too long would fail only at the start, where the node is blamed.
            work.join(path).metadata()?;
            let target = normal(&cwd.join(path));
            match is_mount_point(&target.to_string_lossy()) {
                true => Ok(Bind::new(
                    work.join(path).components().collect::<PathBuf>(),
                    target,
                    true,
                )),
                false => Err(io::Error::other(format!("an input cannot be at {}", target.display()))),
            }
        });
        binds.collect()
    }

    fn checkpoints(&self, cwd: &Path) -> io::Result<Vec<Bind>> {
        let Some(path) = &self.fields.checkpoint_dir else {
            return Ok(Vec::new());
        };
        let target = cwd.join(path);
        if cwd.starts_with(&target) {
            return Err(io::Error::other(format!(
                "--checkpoint-dir {path} contains the working directory; name a subdirectory"
            )));
        }
        if self.id_map.is_some() && !is_mount_point(&target.to_string_lossy()) {
            return Err(io::Error::other(format!(
                "--checkpoint-dir {path} must be outside /proc, /sys, /dev and /holdfast, without `..`"
            )));
        }
        Ok(vec![Bind::new(self.request.folder.join(CHECKPOINTS_DIR), target, true)])
    }

    /// Replaces the host's paths and addresses in the executor's variables, unless the tenant has set them.
    fn overrides(&self, plan: &Plan, image: Option<&Values>, as_docker: bool) -> Values {
        let on_host = std::env::var("PATH").ok();
        let path = image
            .map_or(on_host.as_ref(), |image| image.get("PATH"))
            .map_or(oci::DEFAULT_PATH, String::as_str);
        let account = plan.user.account.as_ref().map(|(_, home)| home);
        let home = image
            .and_then(|image| image.get("HOME"))
            .or(account)
            .filter(|_| as_docker);
        let own_files = self.shared_home().map_or(oci::WORKSPACE, String::as_str);
        let home = self.shared_home().or(home).map_or(own_files, String::as_str);
        let mut overrides = vec![
            ("HOME", home.to_owned()),
            ("PATH", format!("{path}:{own_files}/.local/bin:{}", oci::PROGRAMS)),
        ];
        overrides.retain(|(name, _)| self.variable(name).is_none());
        overrides.push(("HOLDFAST_CHECKPOINT_DIR", oci::CHECKPOINTS.to_owned()));
        overrides
            .into_iter()
            .map(|(name, value)| (name.to_owned(), value))
            .chain(self.leader_variables(&plan.network))
            .collect()
    }

    /// Returns the variables that point to rank 0 on a private network. Empty with host networking.
    pub(super) fn leader_variables(&self, network: &Network) -> Values {
        if !network.is_private() {
            return Values::new();
        }
        let leader = network.gang().map_or(Ipv4Addr::LOCALHOST, |_| network::address_of(0));
        ["MASTER_ADDR", "PET_MASTER_ADDR"]
            .into_iter()
            .filter(|name| self.variable("MASTER_ADDR").or(self.variable(name)).is_none())
            .chain(["HOLDFAST_LEADER_HOST"])
            .map(|name| (name.to_owned(), leader.to_string()))
            .collect()
    }
}
