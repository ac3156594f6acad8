//! An isolated network for fault injection: a bridge, and a network namespace per node. Each link can be partitioned in
//! one or both directions.
//!
//! Requires root, `ip`, `nft` and `nsenter`. Link and namespace names contain this process's pid, and all are removed
//! on drop.

pub(crate) mod wan;

use std::io::Write as _;
use std::process::{Command, Stdio};

/// A failure to create or change the network.
#[derive(Debug, thiserror::Error)]
pub enum LabError {
    /// Creating network namespaces requires root.
    #[error("network namespaces need root")]
    NotRoot,
    /// A program is not installed.
    #[error("`{program}` is missing; install it with `apt-get install {package}`")]
    Missing {
        /// The program.
        program: &'static str,
        /// The Debian package that provides it.
        package: &'static str,
    },
    /// A program failed.
    #[error("`{command}` failed: {text}")]
    Failed {
        /// The command and its arguments.
        command: String,
        /// Its stderr, or the I/O error.
        text: String,
    },
}

/// The direction in which a node's traffic is dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cut {
    /// The node can neither send nor receive.
    Both,
    /// The node can send but not receive.
    Inbound,
    /// The node can receive but not send.
    Outbound,
}

/// A bridge that connects one network namespace per node.
#[derive(Debug)]
pub struct Lab {
    /// The prefix of all link and namespace names.
    tag: String,
    subnet: u8,
    nodes: usize,
}

impl Lab {
    /// Creates a network with `nodes` namespaces.
    ///
    /// # Errors
    /// [`LabError`] if a prerequisite is missing or setup fails. A partial setup is removed.
    pub fn create(nodes: usize) -> Result<Self, LabError> {
        if !rustix::process::geteuid().is_root() {
            return Err(LabError::NotRoot);
        }
        for (program, package) in [("ip", "iproute2"), ("nft", "nftables"), ("nsenter", "util-linux")] {
            if Command::new(program)
                .arg("--version")
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .status()
                .is_err()
            {
                return Err(LabError::Missing { program, package });
            }
        }
        let pid = std::process::id();
        let lab = Self {
            tag: format!("hf{pid}"),
            subnet: u8::try_from(pid % 250).unwrap_or_default(),
            nodes,
        };
        let (tag, host) = (&lab.tag, lab.host_address());
        let mut batch = format!("link add {tag}b type bridge\naddr add {host}/24 dev {tag}b\nlink set {tag}b up\n");
        for node in 0..nodes {
            let address = lab.address(node);
            batch += &format!(
                "netns add {tag}n{node}\nlink add {tag}v{node} type veth peer name eth0 netns {tag}n{node}\n\
                 link set {tag}v{node} master {tag}b up\n-n {tag}n{node} addr add {address}/24 dev eth0\n\
                 -n {tag}n{node} link set eth0 up\n-n {tag}n{node} link set lo up\n"
            );
        }
        // `ip -batch` does not accept `-n` on a line, so run the lines separately.
        for line in batch.lines() {
            run("ip", &line.split(' ').collect::<Vec<_>>(), None)?;
        }
        Ok(lab)
    }

    /// The address of this machine on the bridge.
    fn host_address(&self) -> String {
        format!("10.213.{}.1", self.subnet)
    }

    /// The address of a node on the bridge.
    #[must_use]
    pub fn address(&self, node: usize) -> String {
        format!("10.213.{}.{}", self.subnet, 10 + node)
    }

    /// Returns the command prefix that runs a program in a node's network namespace. Mounts, including cgroups, are
    /// unchanged.
    #[must_use]
    pub fn enter(&self, node: usize) -> [String; 2] {
        ["nsenter".to_owned(), format!("--net=/run/netns/{}n{node}", self.tag)]
    }

    /// Partitions a node from both its peers and clients.
    ///
    /// # Errors
    /// [`LabError::Failed`] if `ip` or `nft` fails.
    pub fn cut(&self, node: usize, cut: Cut) -> Result<(), LabError> {
        if cut == Cut::Both {
            return run("ip", &["link", "set", &format!("{}v{node}", self.tag), "down"], None);
        }
        self.drop_packets(node, cut, |_| String::new())
    }

    /// Partitions a node from its peers only. Clients on this machine can still reach it.
    ///
    /// # Errors
    /// As for [`Lab::cut`].
    pub fn partition_from_peers(&self, node: usize, cut: Cut) -> Result<(), LabError> {
        let host = self.host_address();
        self.drop_packets(node, cut, |peer| format!("ip {peer} != {host} "))
    }

    /// Randomly drops `percent` of the packets that a node sends and receives.
    ///
    /// # Errors
    /// As for [`Lab::cut`].
    pub fn add_packet_loss(&self, node: usize, percent: u8) -> Result<(), LabError> {
        self.drop_packets(node, Cut::Both, |_| format!("numgen random mod 100 < {percent} "))
    }

    /// Installs nftables drop rules in a node's namespace. The closure builds the match expression from the selector of
    /// the peer's address, `saddr` or `daddr`.
    fn drop_packets(&self, node: usize, cut: Cut, matcher: impl Fn(&str) -> String) -> Result<(), LabError> {
        let directions = [
            (Cut::Inbound, "input", "iifname", "saddr"),
            (Cut::Outbound, "output", "oifname", "daddr"),
        ];
        let chains = directions
            .into_iter()
            .filter(|(direction, ..)| cut == Cut::Both || cut == *direction)
            .map(|(_, hook, link, peer)| {
                format!(
                    " chain {hook}_drops {{\n  type filter hook {hook} priority 0; policy accept;\n  {link} \"eth0\" {}drop\n }}\n",
                    matcher(peer)
                )
            });
        let rules = format!("table inet cut {{\n{}}}\n", chains.collect::<String>());
        let enter = self.enter(node);
        run(&enter[0], &[&enter[1], "nft", "-f", "-"], Some(&rules))
    }

    /// Removes all partitions and packet loss from a node's link.
    ///
    /// # Errors
    /// [`LabError::Failed`] if `ip` or `nft` fails.
    pub fn heal(&self, node: usize) -> Result<(), LabError> {
        let enter = self.enter(node);
        run("ip", &["link", "set", &format!("{}v{node}", self.tag), "up"], None)?;
        run(
            &enter[0],
            &[&enter[1], "nft", "-f", "-"],
            Some("table inet cut\ndelete table inet cut\n"),
        )
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        // Ignore errors: after a partial setup, some of these do not exist.
        for node in 0..self.nodes {
            let _ = run("ip", &["link", "del", &format!("{}v{node}", self.tag)], None);
            let _ = run("ip", &["netns", "del", &format!("{}n{node}", self.tag)], None);
        }
        let _ = run("ip", &["link", "del", &format!("{}b", self.tag)], None);
    }
}

fn run(program: &str, arguments: &[&str], input: Option<&str>) -> Result<(), LabError> {
    let failed = |text: String| LabError::Failed {
        command: format!("{program} {}", arguments.join(" ")),
        text,
    };
    let mut command = Command::new(program);
    command
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| failed(error.to_string()))?;
    if let (Some(mut stdin), Some(input)) = (child.stdin.take(), input) {
        stdin
            .write_all(input.as_bytes())
            .map_err(|error| failed(error.to_string()))?;
    }
    let output = child.wait_with_output().map_err(|error| failed(error.to_string()))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(failed(String::from_utf8_lossy(&output.stderr).trim().to_owned())),
    }
}

released_names!(local::lab);
