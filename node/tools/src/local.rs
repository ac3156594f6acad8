//! A local cluster: real node processes on loopback, with their data in a temporary directory.
//!
//! Nodes are started and queried through the CLI. Dropping the cluster kills all its processes and deletes its files.
//! The calling process becomes a child subreaper so that it can find supervisors, which outlive their daemons by
//! design.

pub mod lab;
mod ports;
mod processes;

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use holdfast_base::env::{Clock, Entropy, OsClock, OsEntropy};
use holdfast_client::Client;
use holdfast_client::credentials::{Credentials, Overrides};
use holdfast_client::lane::Lane;
use holdfast_executor::procfs;
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use self::lab::{Cut, Lab, LabError};
use self::processes::{adopt_orphans, kill, kill_cluster, send};

/// Generous, because test machines may be busy.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for a daemon to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// A failed operation on a local cluster.
#[derive(Debug, thiserror::Error)]
pub enum LocalError {
    /// A file system or process operation failed.
    #[error("cannot {what}")]
    Os {
        /// The operation.
        what: String,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// A command exited with an error.
    #[error("`holdfast {command}` exited with {code}: {text}")]
    Command {
        /// The arguments.
        command: String,
        /// Its exit code, or the signal that ended it.
        code: String,
        /// Its stdout and stderr.
        text: String,
    },
    /// A command printed invalid JSON.
    #[error("`holdfast {command}` printed no JSON: {text}")]
    Output {
        /// The arguments.
        command: String,
        /// Its stdout.
        text: String,
    },
    /// A node did not become ready.
    #[error("node {label} did not become ready: {text}")]
    NotReady {
        /// The node.
        label: String,
        /// Its error, or the tail of its log.
        text: String,
    },
}

/// The configuration of a local node.
#[derive(Debug, Clone)]
pub struct LocalSpec {
    /// Name of the node and of its data directory.
    pub label: String,
    /// Failure domain.
    pub zone: String,
    /// Simulated devices, for example `8xa100`; empty to discover GPUs.
    pub simulate: String,
    /// Optional configuration file.
    pub config: Option<PathBuf>,
    /// Optional file that lists modelled hosts.
    pub model_hosts: Option<PathBuf>,
}

impl LocalSpec {
    /// Describes a node named `label` in `zone`, with the simulated devices `simulate`.
    #[must_use]
    pub fn new(label: &str, zone: &str, simulate: &str) -> Self {
        Self {
            label: label.to_owned(),
            zone: zone.to_owned(),
            simulate: simulate.to_owned(),
            config: None,
            model_hosts: None,
        }
    }
}

impl LocalSpec {
    fn config_arguments(&self) -> impl Iterator<Item = String> {
        let file = self.config.iter();
        file.flat_map(|file| ["--config".to_owned(), file.to_string_lossy().into_owned()])
    }
}

/// One node process.
#[derive(Debug)]
pub struct LocalNode {
    /// Its configuration.
    pub spec: LocalSpec,
    /// Its data directory.
    pub data: PathBuf,
    /// Its node ID.
    pub id: String,
    /// Host and port of its API.
    pub address: String,
    child: Option<Child>,
}

impl LocalNode {
    /// The daemon's pid while it runs.
    #[must_use]
    pub fn pid(&self) -> Option<i32> {
        self.child
            .as_ref()
            .and_then(Child::id)
            .and_then(|pid| i32::try_from(pid).ok())
    }
}

/// Real nodes on loopback, and the temporary directory that holds their files.
#[derive(Debug)]
pub struct LocalCluster {
    scratch: TempDir,
    program: PathBuf,
    nodes: Vec<LocalNode>,
    last_token: String,
    lab: Option<Lab>,
}

impl LocalCluster {
    /// Starts a node for each of `specs`. The first bootstraps the cluster and the others join it.
    ///
    /// # Errors
    /// [`LocalError`] if a node cannot be started. Nodes already started are killed.
    pub async fn start(program: &Path, specs: &[LocalSpec]) -> Result<Self, LocalError> {
        Self::start_in(program, specs, None).await
    }

    /// Like [`LocalCluster::start`], with each node in its own namespace of `lab`, a network for fault injection.
    ///
    /// # Errors
    /// As for [`LocalCluster::start`].
    pub async fn start_in(program: &Path, specs: &[LocalSpec], lab: Option<Lab>) -> Result<Self, LocalError> {
        adopt_orphans();
        let scratch = tempfile::Builder::new()
            .prefix("holdfast-local-")
            .tempdir()
            .map_err(os("create a temporary directory"))?;
        let mut cluster = Self {
            scratch,
            program: program.to_owned(),
            nodes: Vec::new(),
            last_token: String::new(),
            lab,
        };
        for spec in specs {
            cluster.add(spec).await?;
        }
        Ok(cluster)
    }

    /// Starts one more node.
    ///
    /// # Errors
    /// [`LocalError`] when it cannot be started or admitted.
    pub async fn add(&mut self, spec: &LocalSpec) -> Result<&LocalNode, LocalError> {
        let through = self.nodes.iter().position(|node| node.child.is_some());
        self.add_through(spec, through).await
    }

    /// Starts one more node, which joins through the node at index `through`.
    ///
    /// # Errors
    /// As for [`LocalCluster::add`].
    pub async fn add_through(&mut self, spec: &LocalSpec, through: Option<usize>) -> Result<&LocalNode, LocalError> {
        let first = self.nodes.is_empty();
        let mut arguments: Vec<String> = Vec::new();
        if first {
            arguments.push("init".to_owned());
        } else {
            let token = self.json(&["token", "create"]).await?;
            let token = token["token"].as_str().unwrap_or_default().to_owned();
            let peer = through.map(|index| self.nodes[index].address.clone());
            self.last_token.clone_from(&token);
            arguments.extend(["join".to_owned(), peer.unwrap_or_default(), "--token".to_owned(), token]);
        }
        let data = self.path().join(&spec.label);
        for (flag, value) in [
            ("--name", &spec.label),
            ("--zone", &spec.zone),
            ("--simulate", &spec.simulate),
        ] {
            if !value.is_empty() {
                arguments.extend([flag.to_owned(), value.clone()]);
            }
        }
        if let Some(hosts) = &spec.model_hosts {
            arguments.extend(["--model-hosts".to_owned(), hosts.to_string_lossy().into_owned()]);
        }
        let index = self.nodes.len();
        let host = self
            .lab
            .as_ref()
            .map_or_else(|| "127.0.0.1".to_owned(), |lab| lab.address(index));
        let ports = ["--port", "--lease-port", "--bulk-port"]
            .into_iter()
            .flat_map(|flag| [flag.to_owned(), ports::free().to_string()]);
        arguments.extend(["--bind".to_owned(), host]);
        arguments.extend(spec.config_arguments());
        arguments.extend(ports);
        let (child, ready) = self.launch(index, &spec.label, &data, &arguments).await?;
        let text = |key: &str| ready[key].as_str().unwrap_or_default().to_owned();
        let node = LocalNode {
            spec: spec.clone(),
            data,
            id: text("node"),
            address: text("address"),
            child: Some(child),
        };
        self.nodes.push(node);
        Ok(&self.nodes[self.nodes.len() - 1])
    }

    /// Restarts a killed node with its existing data.
    ///
    /// # Errors
    /// [`LocalError`] if it does not become ready.
    pub async fn restart(&mut self, index: usize) -> Result<(), LocalError> {
        self.restart_with(index, &[]).await
    }

    /// Like [`LocalCluster::restart`], with extra flags for `holdfast serve`.
    ///
    /// # Errors
    /// As for [`LocalCluster::restart`].
    pub async fn restart_with(&mut self, index: usize, flags: &[&str]) -> Result<(), LocalError> {
        let (label, data) = (self.nodes[index].spec.label.clone(), self.nodes[index].data.clone());
        let mut arguments = vec!["serve".to_owned()];
        arguments.extend(self.nodes[index].spec.config_arguments());
        arguments.extend(flags.iter().map(|flag| (*flag).to_owned()));
        let (child, ready) = self.launch(index, &label, &data, &arguments).await?;
        let node = &mut self.nodes[index];
        node.child = Some(child);
        ready["address"]
            .as_str()
            .unwrap_or_default()
            .clone_into(&mut node.address);
        Ok(())
    }

    /// The cluster's temporary directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.scratch.path()
    }

    /// The program that the nodes run.
    #[must_use]
    pub fn program(&self) -> &Path {
        &self.program
    }

    /// The nodes, in start order.
    #[must_use]
    pub fn nodes(&self) -> &[LocalNode] {
        &self.nodes
    }

    /// The join token that the last node was admitted with.
    #[must_use]
    pub fn last_token(&self) -> &str {
        &self.last_token
    }

    /// Returns the index of node `id` in [`LocalCluster::nodes`].
    #[must_use]
    pub fn index_of(&self, id: &str) -> Option<usize> {
        self.nodes.iter().position(|node| node.id == id)
    }

    /// Builds a `holdfast` command that targets the running nodes with the operator's credentials.
    #[must_use]
    pub fn command<I: AsRef<OsStr>>(&self, arguments: &[I]) -> Command {
        self.configure_command(Command::new(&self.program), arguments)
    }

    fn configure_command<I: AsRef<OsStr>>(&self, mut command: Command, arguments: &[I]) -> Command {
        command
            .args(arguments)
            .env("HOLDFAST_CONFIG", self.config())
            .env_remove("HOLDFAST_CONTEXT")
            .stdin(Stdio::null());
        if let Some(addresses) = self.addresses() {
            command.env("HOLDFAST_ADDRESS", addresses);
        }
        command.process_group(0).kill_on_drop(true);
        command
    }

    /// The file with the operator's credentials.
    #[must_use]
    pub fn credentials(&self) -> PathBuf {
        self.config().join("credentials.toml")
    }

    fn config(&self) -> PathBuf {
        self.path().join("config")
    }

    /// The comma-separated addresses of the running nodes.
    pub(crate) fn addresses(&self) -> Option<String> {
        let running = self.nodes.iter().filter(|node| node.child.is_some());
        let addresses: Vec<&str> = running.map(|node| node.address.as_str()).collect();
        (!addresses.is_empty()).then(|| addresses.join(","))
    }

    /// A client of this cluster with the operator's credentials.
    ///
    /// # Errors
    /// The credentials cannot be loaded.
    pub fn client(&self) -> Result<Client, String> {
        client_at(&self.credentials(), self.addresses(), OsClock, OsEntropy)
    }

    /// The cluster's isolated network for fault injection, if any.
    #[must_use]
    pub fn lab(&self) -> Option<&Lab> {
        self.lab.as_ref()
    }

    /// Partitions a node.
    ///
    /// # Errors
    /// [`LabError`] if the cluster has no isolated network or the link cannot be changed.
    pub fn cut(&self, index: usize, cut: Cut) -> Result<(), LabError> {
        self.lab
            .as_ref()
            .map_or(Err(LabError::NotRoot), |lab| lab.cut(index, cut))
    }

    /// Heals a node's partition.
    ///
    /// # Errors
    /// As for [`LocalCluster::cut`].
    pub fn heal(&self, index: usize) -> Result<(), LabError> {
        self.lab.as_ref().map_or(Err(LabError::NotRoot), |lab| lab.heal(index))
    }

    /// Runs a command with `--json` and parses its output.
    ///
    /// # Errors
    /// [`LocalError`] if it fails or prints invalid JSON.
    pub async fn json(&self, arguments: &[&str]) -> Result<Value, LocalError> {
        let mut all = vec!["--json"];
        all.extend(arguments);
        let output = self.command(&all).output().await.map_err(os("run holdfast"))?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        if !output.status.success() {
            let text = format!("{text}{}", String::from_utf8_lossy(&output.stderr));
            return Err(LocalError::Command {
                command: arguments.join(" "),
                code: output.status.to_string(),
                text,
            });
        }
        // Events are printed as JSON lines. Join them into an array.
        let is_list = arguments.first() == Some(&"events");
        let text = if is_list {
            format!("[{}]", text.trim_end().replace('\n', ","))
        } else {
            text
        };
        serde_json::from_str(&text).map_err(|_| LocalError::Output {
            command: arguments.join(" "),
            text,
        })
    }

    /// Fetches a node's `/metrics`. Returns an empty string on failure.
    pub async fn metrics(&self, address: &str) -> String {
        let client = client_at(
            &self.config().join("credentials.toml"),
            Some(address.to_owned()),
            OsClock,
            OsEntropy,
        );
        match client {
            Ok(client) => client.text("/metrics").await.unwrap_or_default(),
            Err(_) => String::new(),
        }
    }

    /// Kills a node's daemon with SIGKILL. Its supervisors and workloads keep running.
    pub async fn kill_daemon(&mut self, index: usize) {
        if let Some(mut child) = self.nodes[index].child.take() {
            // An error means that it has already exited.
            let _ = child.start_kill();
            let _ = child.wait().await;
        }
    }

    /// Stops all daemons with SIGTERM and waits for them, so that they can write exit-time output such as profiles.
    pub async fn stop(mut self) {
        for pid in self.nodes.iter().filter_map(LocalNode::pid) {
            send(pid, Signal::TERM);
        }
        for child in self.nodes.iter_mut().filter_map(|node| node.child.as_mut()) {
            // A daemon that times out is killed on drop.
            let _ = tokio::time::timeout(STOP_TIMEOUT, child.wait()).await;
        }
    }

    /// Takes the exit status of a daemon that exited on its own. Returns `None` if it is running or was already reaped.
    pub fn ended(&mut self, index: usize) -> Option<ExitStatus> {
        let child = &mut self.nodes[index].child;
        let status = child.as_mut()?.try_wait().ok()??;
        *child = None;
        Some(status)
    }

    /// Kills a node's daemon, supervisors and workloads, as a power loss would.
    pub async fn kill_all(&mut self, index: usize) {
        let daemon = self.nodes[index].pid();
        // Kill the daemon first, so that it cannot report the death of its supervisors.
        if let Some(pid) = daemon {
            kill(pid);
        }
        for pid in self.supervisors(index) {
            let descendants = procfs::descendants(pid).unwrap_or_default();
            kill(pid);
            descendants.into_keys().for_each(kill);
        }
        self.kill_daemon(index).await;
    }

    /// The pids of a node's running supervisors.
    #[must_use]
    pub fn supervisors(&self, index: usize) -> Vec<i32> {
        let data = self.nodes[index].data.to_string_lossy().into_owned();
        let of_node = |pid: &i32| {
            let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let arguments: Vec<_> = line.split(|byte| *byte == 0).map(String::from_utf8_lossy).collect();
            arguments.iter().any(|argument| argument == "supervise")
                && arguments.iter().any(|argument| argument.starts_with(&data))
        };
        let own_pid = i32::try_from(std::process::id()).unwrap_or_default();
        procfs::descendants(own_pid)
            .unwrap_or_default()
            .into_keys()
            .filter(of_node)
            .collect()
    }

    /// Spawns a daemon and returns it with its readiness message, the first JSON line on its stdout.
    async fn launch(
        &self,
        index: usize,
        label: &str,
        data: &Path,
        arguments: &[String],
    ) -> Result<(Child, Value), LocalError> {
        let log_path = self.path().join(format!("{label}.log"));
        let log = fs::File::options()
            .create(true)
            .append(true)
            .open(&log_path)
            .map_err(os("open a node's log"))?;
        let mut command = match &self.lab {
            None => self.command(arguments),
            Some(lab) => {
                let [enter, network] = lab.enter(index);
                let mut inner = vec![network, self.program.to_string_lossy().into_owned()];
                inner.extend(arguments.iter().cloned());
                self.configure_command(Command::new(enter), &inner)
            }
        };
        command
            .arg("--json")
            .arg("--data")
            .arg(data)
            .stdout(Stdio::piped())
            .stderr(log);
        let mut child = command.spawn().map_err(os("start a node"))?;
        let failed = || {
            let text = fs::read_to_string(&log_path).unwrap_or_default();
            let tail_start = text.char_indices().rev().nth(2000).map_or(0, |(at, _)| at);
            LocalError::NotReady {
                label: label.to_owned(),
                text: text[tail_start..].to_owned(),
            }
        };
        let mut lines = BufReader::new(child.stdout.take().ok_or_else(failed)?).lines();
        let line = tokio::time::timeout(READY_TIMEOUT, lines.next_line())
            .await
            .ok()
            .and_then(Result::ok)
            .flatten();
        let ready = line
            .and_then(|line| serde_json::from_str::<Value>(&line).ok())
            .ok_or_else(failed)?;
        if ready["address"].as_str().is_none() {
            let (label, text) = (label.to_owned(), ready["error"]["message"].to_string());
            return Err(LocalError::NotReady { label, text });
        }
        Ok((child, ready))
    }
}

impl Drop for LocalCluster {
    /// Kills all processes before the directory is deleted.
    fn drop(&mut self) {
        self.end();
    }
}

impl LocalCluster {
    /// Kills all the cluster's processes and removes their cgroups. The directory remains until the cluster is dropped.
    pub fn end(&mut self) {
        for node in &mut self.nodes {
            node.child.take().as_mut().map(Child::start_kill);
        }
        kill_cluster(self.scratch.path());
    }
}

/// Builds an HTTP client from a credentials file. `address` overrides the file's addresses.
///
/// # Errors
/// The credentials cannot be loaded.
pub(crate) fn client_at(
    path: &Path,
    address: Option<String>,
    clock: impl Clock,
    entropy: impl Entropy,
) -> Result<Client, String> {
    let overrides = Overrides {
        address,
        ..Overrides::default()
    };
    let credentials = Credentials::find(path, &overrides).map_err(|error| error.to_string())?;
    let tls = credentials.tls().map_err(|error| error.to_string())?;
    Client::new(
        credentials.addresses,
        tls,
        credentials.bearer.as_ref(),
        Arc::new(clock),
        Arc::new(entropy),
    )
    .map_err(|error| error.to_string())
}

/// Builds a QUIC client from a credentials file. `address` overrides the file's addresses.
pub(crate) fn lane_at(path: &Path, address: Option<String>) -> Result<Lane, String> {
    let overrides = Overrides {
        address,
        ..Overrides::default()
    };
    let credentials = Credentials::find(path, &overrides).map_err(|error| error.to_string())?;
    Lane::open(&credentials, Arc::new(OsClock), Arc::new(OsEntropy)).map_err(|error| error.to_string())
}

fn os(what: &str) -> impl FnOnce(io::Error) -> LocalError {
    let what = what.to_owned();
    move |source| LocalError::Os { what, source }
}
