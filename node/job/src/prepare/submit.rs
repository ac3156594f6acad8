//! Gives a workload what it needs to submit jobs: the way to the API, and Slurm's commands. For a job that those have
//! submitted, it also starts the agent that runs the script.

use std::fs::{self, Permissions};
use std::io::{self, Read};
use std::net::{Ipv4Addr, ToSocketAddrs};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use holdfast_executor::supervisor::setup::Setup;
use holdfast_proto::id::NodeId;
use holdfast_proto::slurm::{self, SlurmRank};
use holdfast_storage::machine::State;

use super::RunRequirements;
use crate::context::{JobContext, PUBLIC_DIR};
use crate::network;
use crate::oci::{self, Bind, Plan};
use crate::{api_socket, secret};

const CA_FILE: &str = "ca.crt";
const PROGRAMS_DIR: &str = "slurm";

fn write_public(path: &Path, text: &[u8], mode: u32) -> io::Result<()> {
    fs::write(path, text).and_then(|()| fs::set_permissions(path, Permissions::from_mode(mode)))
}

/// Whether a root has the real Bash, and not a link or a script that stands in for it.
fn has_bash(root: &Path) -> bool {
    let check = || {
        let (real, mut magic) = (root.join("bin/bash").canonicalize()?, [0; 4]);
        if real.starts_with(root.canonicalize()?) && real.ends_with("bash") && real.is_file() {
            fs::File::open(real)?.read_exact(&mut magic)?;
        }
        io::Result::Ok(&magic == b"\x7fELF")
    };
    check().unwrap_or(false)
}

fn quoted(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Returns the address of a node's API, as an IP address where possible: a sandbox may know the name as a rank's.
fn api_address(state: &State, node: NodeId) -> Option<String> {
    let address = &state.nodes.get(&node)?.spec.address;
    let resolved = network::resolve(address).ok().and_then(|all| all.first().copied());
    Some(resolved.map_or_else(
        || format!("{}:{}", address.host, address.main_port),
        |found| found.to_string(),
    ))
}

impl RunRequirements {
    /// Returns a path of the run's public directory as the workload sees it.
    fn public_path(&self, name: &str) -> PathBuf {
        match self.is_containerized {
            true => Path::new("/holdfast").join(name),
            false => self.request.folder.join(PUBLIC_DIR).join(name),
        }
    }

    /// Mounts the API's socket if it is needed, and gives the ranks of a Slurm job their nodes' names.
    pub(super) fn plan_submission(
        &self,
        context: &JobContext,
        plan: &mut Plan,
        secrets: &secret::Values,
    ) -> io::Result<()> {
        if secrets.contains_key(secret::TOKEN_VARIABLE)
            && plan.network.is_private()
            && api_socket::loopback_address(context).is_some()
        {
            fs::create_dir_all(self.request.folder.join(PUBLIC_DIR).join(api_socket::DIRECTORY))?;
            let (source, target) = (
                context.runs.join(api_socket::DIRECTORY),
                self.public_path(api_socket::DIRECTORY),
            );
            plan.binds.push(Bind::new(source, target, false));
        }
        if self.fields.slurm.is_some() {
            let state = (context.state)();
            let nodes = self
                .request
                .work
                .members
                .iter()
                .filter_map(|node| state.nodes.get(node));
            let named = nodes.map(|node| {
                let found = network::resolve(&node.spec.address).unwrap_or_default();
                (node.spec.label.to_string(), found.first().map(|address| address.ip()))
            });
            plan.node_names = named.collect();
        }
        Ok(())
    }

    /// Call it once the setup has its container and `PATH`.
    pub(super) fn add_submission(
        &self,
        context: &JobContext,
        setup: &mut Setup,
        secrets: &secret::Values,
    ) -> io::Result<()> {
        let has_token = secrets.contains_key(secret::TOKEN_VARIABLE);
        let is_workspace = self.root_mount().is_some_and(|root| root.writable);
        if !(has_token || self.fields.slurm.is_some() || (is_workspace && self.is_containerized)) {
            return Ok(());
        }
        let public = self.request.folder.join(PUBLIC_DIR);
        let program = match self.is_containerized {
            true => oci::tools::program(&self.request.folder),
            false => vec![context.program.display().to_string()],
        };
        self.add_commands(&program, setup)?;
        if has_token {
            write_public(
                &public.join(CA_FILE),
                &fs::read(context.data.join("identity").join(CA_FILE))?,
                0o644,
            )?;
            let state = (context.state)();
            let mut nodes = state.cluster.voters.clone();
            nodes.sort_by_key(|node| *node != context.node);
            let addresses = Vec::from_iter(nodes.into_iter().filter_map(|node| api_address(&state, node)));
            let mut set = |name: &str, value| setup.defaults.insert(name.to_owned(), value);
            set("HOLDFAST_ADDRESS", addresses.join(","));
            set("HOLDFAST_CA", self.public_path(CA_FILE).display().to_string());
            if public.join(api_socket::DIRECTORY).exists() {
                let socket = self.public_path(api_socket::DIRECTORY).join(api_socket::SOCKET);
                set(holdfast_client::SOCKET_VARIABLE, socket.display().to_string());
            }
        }
        match self.fields.slurm {
            Some(_) => self.add_agent(context, program, setup),
            None => Ok(()),
        }
    }

    /// Puts the commands at the end of `PATH`, behind any real Slurm. The agent puts them first.
    fn add_commands(&self, program: &[String], setup: &mut Setup) -> io::Result<()> {
        let public = self.request.folder.join(PUBLIC_DIR);
        let directory = public.join(PROGRAMS_DIR);
        fs::create_dir_all(&directory).and_then(|()| fs::set_permissions(&directory, Permissions::from_mode(0o755)))?;
        let program = Vec::from_iter(program.iter().map(|word| quoted(word))).join(" ");
        // Other shells drop exported Bash functions, such as `module`. With -p, Bash only passes them on.
        let image = setup
            .container
            .as_ref()
            .and_then(|container| container.image.as_deref());
        let shell = if has_bash(image.unwrap_or("/".as_ref())) {
            "/bin/bash -p"
        } else {
            "/bin/sh"
        };
        let commands = slurm::COMMANDS.map(|name| (name, name));
        for (name, verb) in commands.into_iter().chain([(slurm::AGENT_PROGRAM, slurm::AGENT)]) {
            let script = format!("#!{shell}\nexec {program} slurm {verb} \"$@\"\n");
            write_public(&directory.join(name), script.as_bytes(), 0o755)?;
            if self.is_containerized && name == verb {
                write_public(&public.join("bin").join(name), script.as_bytes(), 0o755)?;
            }
        }
        let programs = self.public_path(PROGRAMS_DIR).display().to_string();
        if let Some(path) = setup.overrides.get_mut("PATH").filter(|_| !self.is_containerized) {
            *path = format!("{path}:{programs}");
        }
        setup.overrides.insert(slurm::PROGRAMS_VARIABLE.to_owned(), programs);
        Ok(())
    }

    fn add_agent(&self, context: &JobContext, program: Vec<String>, setup: &mut Setup) -> io::Result<()> {
        let state = (context.state)();
        let found = state
            .nodes
            .get(&context.node)
            .zip(state.leases.get(&self.request.run.lease));
        let (node, lease) = found.ok_or_else(|| io::Error::other("the lease is unknown"))?;
        let label = node.spec.label.as_str();
        // Only a container has a hosts file of its own.
        let is_known = self.is_containerized
            || nix::unistd::gethostname().is_ok_and(|own| own == label)
            || (label, 0).to_socket_addrs().is_ok();
        // Nodes on one machine would have the same address, but each loopback address leads there.
        let address = match node.spec.address.host.parse() {
            Ok(Ipv4Addr::LOCALHOST) => {
                Ipv4Addr::from_bits(Ipv4Addr::LOCALHOST.to_bits() + self.request.work.allocation.rank).to_string()
            }
            _ => node.spec.address.host.clone(),
        };
        let rank = SlurmRank {
            node: if is_known { label.to_owned() } else { address },
            cores: (self.request.work.allocation.cpu_milli / 1_000).max(1),
            restarts: self.fields.starts.unwrap_or(0),
            duration_ms: lease.duration.0,
        };
        let directory = match self.is_containerized {
            true => PathBuf::from("/tmp/.holdfast-slurm"),
            false => self.request.folder.join(PROGRAMS_DIR),
        };
        setup.overrides.extend([
            (slurm::RANK_VARIABLE.to_owned(), serde_json::to_string(&rank)?),
            (slurm::DIRECTORY_VARIABLE.to_owned(), directory.display().to_string()),
        ]);
        // The lease's command only names the script, and the agent ignores it.
        let verbs = ["slurm", slurm::AGENT, "run"].map(str::to_owned);
        setup.wrapper.extend(program.into_iter().chain(verbs));
        Ok(())
    }
}
