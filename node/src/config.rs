//! The node's configuration: one TOML file, every key with a default.
//!
//! Read once at the start by `init`, `join` and `serve`; flags and environment override it. The one rule: a key that is not known is
//! refused, so that a misspelt one cannot be silently ignored.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_api::Limits;
use holdfast_consensus::config::Profile;
use holdfast_device::declared::Declaration;
use holdfast_proto::id::Name;
use ipnet::IpNet;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

/// Port of HTTPS (TCP) and of Raft, control, snapshots and events (UDP).
pub const MAIN_PORT: u16 = 7_400;
/// UDP port of node-lease renewals.
pub const LEASE_PORT: u16 = 7_401;
/// UDP port of bulk transfers.
pub const BULK_PORT: u16 = 7_402;
/// Failure domain of a node for which none is named.
pub const ZONE: &str = "a";

/// Everything that can be configured.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Folder of everything that the node remembers.
    pub data: PathBuf,
    /// The HTTP proxy of image pulls, buckets, backups, webhooks, payments and sign-in.
    pub proxy: Option<holdfast_net::egress::proxy::ProxyUrl>,
    /// Hosts, domains and networks that are reached without it.
    pub no_proxy: Vec<String>,
    /// The node itself.
    pub node: NodeConfig,
    /// Devices.
    pub devices: DeviceConfig,
    /// Scratch space, volumes, registries and CDI.
    pub workloads: holdfast_job::Config,
    /// The RDMA fabric.
    pub rdma: RdmaConfig,
    /// The HTTP interface.
    pub api: ApiConfig,
    /// The operator's own certificate for it.
    pub https: HttpsConfig,
    /// What each tenant may use of it.
    pub tenant_limits: holdfast_api::TenantLimits,
    /// The gateway in front of services.
    pub gateway: holdfast_gateway::Config,
    /// SSH access to leases.
    pub ssh: holdfast_ssh::Config,
    /// Single sign-on.
    pub oidc: holdfast_api::sign_in::Config,
    /// Online payments.
    pub payments: holdfast_api::payment::Config,
    /// The SMTP server, on voters.
    pub email: Option<holdfast_api::mail::Config>,
    /// The event log.
    pub events: EventConfig,
    /// Disk space that is allocated in advance.
    pub storage: StorageConfig,
    /// Coolant, optics and link errors.
    pub sensors: holdfast_control::sensors::Config,
    /// The commands of rolling maintenance.
    pub maintenance: holdfast_control::maintenance::Config,
    /// Active checks of idle GPUs.
    pub checks: holdfast_control::check::Config,
    /// Scheduled backups.
    pub backup: crate::backup::Config,
    /// Webhooks.
    pub webhooks: WebhookConfig,
    /// What the daemon writes about itself.
    pub log: LogConfig,
    /// Timing between nodes.
    pub timing: Timing,
}

/// The node itself. What is absent is what the node was made with; at first, what is told here.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeConfig {
    /// Label for people: the host's name. A node keeps it.
    pub label: Option<Name>,
    /// Failure domain: [`ZONE`]. A node keeps it.
    pub zone: Option<Name>,
    /// What leases may ask for of this node beyond zone and devices: nothing.
    pub labels: Option<BTreeMap<Name, Name>>,
    /// Address to listen on: all of them.
    pub bind: Option<IpAddr>,
    /// Host name or address under which others reach this node: found out.
    pub host: Option<String>,
    /// Port of HTTPS and Raft: [`MAIN_PORT`].
    pub port: Option<u16>,
    /// Port of node-lease renewals: [`LEASE_PORT`].
    pub lease_port: Option<u16>,
    /// Port of bulk transfers: [`BULK_PORT`].
    pub bulk_port: Option<u16>,
    /// An operator may have this daemon killed through the interface, to see what the cluster survives: no.
    pub drills: Option<bool>,
    /// Where other nodes answer now, when all of them came back under new addresses: `host:port`.
    pub peers: Vec<String>,
    /// Say that this build knows no newer rules than those in force, so that the cluster takes up none and can go back.
    pub hold_upgrade: bool,
}

/// Devices.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DeviceConfig {
    /// Simulate devices, such as `8xh100`; real ones are looked for when absent.
    pub simulate: Option<String>,
    /// File of faults to inject into the simulated devices.
    pub simulate_script: Option<PathBuf>,
    /// Devices that no probe finds, such as FPGAs.
    pub declared: Vec<Declaration>,
    /// Commands that program and reset declared devices.
    pub commands: Vec<holdfast_job::boards::Commands>,
    /// Names or paths of programs that may use GPUs outside leases.
    pub allowed_programs: Vec<PathBuf>,
    /// Offer GPUs whose NVLinks are down.
    pub ignore_nvlinks: bool,
    /// CPU for tenants, in thousandths of a core; all of it when absent.
    pub cpu_milli: Option<u32>,
    /// Memory for tenants, in MiB; all but a reserve when absent.
    pub memory_mib: Option<u32>,
    /// Carry models of the hosts in this file: for measurements, so no file can ask for it.
    #[serde(skip)]
    pub model_hosts: Option<PathBuf>,
}

/// The RDMA fabric.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RdmaConfig {
    /// Its name; by default the zone and the link layer.
    pub fabric: Option<Name>,
    /// Checkpoints may cross it unencrypted.
    pub trusted: bool,
    /// Its adapters; by default the fastest.
    pub devices: Vec<String>,
}

/// The HTTP interface.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ApiConfig {
    /// Requests served at once.
    pub in_flight_max: usize,
    /// Event and log streams open at once.
    pub streams_max: usize,
    /// Time for a client to send its request's head, in milliseconds.
    pub header_timeout_ms: u64,
    /// Time for a request to be answered, in milliseconds.
    pub request_timeout_ms: u64,
}

/// The operator's own HTTPS certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HttpsConfig {
    /// PEM file with the certificate, followed by its intermediates.
    pub certificate: Option<PathBuf>,
    /// PEM file with its private key.
    pub key: Option<PathBuf>,
}

/// The event log.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EventConfig {
    /// Days that events are kept.
    pub retention_days: u32,
    /// Most bytes of events that are kept, in MiB.
    pub retention_mib: u64,
    /// Days that telemetry is kept, if fewer.
    pub telemetry_days: Option<u32>,
    /// Only this much of the newest events keeps its telemetry, in MiB.
    pub telemetry_mib: Option<u64>,
}

/// Disk space that is allocated in advance: four segments and the reserve.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StorageConfig {
    /// Size of new files of the Raft log and the event log, in MiB.
    #[serde(deserialize_with = "segment_mib")]
    pub segment_mib: u32,
    /// Space that is freed for a start on a full disk, in MiB; three segments when absent.
    pub reserve_mib: Option<u32>,
    /// The directory into which the Raft log moves at the next start; when absent, it stays where it is.
    #[serde(deserialize_with = "absolute_path")]
    pub raft_directory: Option<PathBuf>,
}

impl Default for StorageConfig {
    fn default() -> Self {
        Self {
            segment_mib: 64,
            reserve_mib: None,
            raft_directory: None,
        }
    }
}

fn absolute_path<'a, D: Deserializer<'a>>(deserializer: D) -> Result<Option<PathBuf>, D::Error> {
    let path = PathBuf::deserialize(deserializer)?;
    match path.is_absolute() {
        true => Ok(Some(path)),
        false => Err(D::Error::custom("expected an absolute path")),
    }
}

/// The largest log entry must fit into a segment.
fn segment_mib<'a, D: Deserializer<'a>>(deserializer: D) -> Result<u32, D::Error> {
    let mib = u32::deserialize(deserializer)?;
    (8..=1_024)
        .contains(&mib)
        .then_some(mib)
        .ok_or_else(|| D::Error::custom("expected 8 to 1024"))
}

/// Webhooks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct WebhookConfig {
    /// Networks that webhooks may reach beside the public internet, and in clear, such as `10.0.0.0/8`.
    #[serde(deserialize_with = "networks")]
    pub networks: Vec<IpNet>,
}

fn networks<'a, D: Deserializer<'a>>(deserializer: D) -> Result<Vec<IpNet>, D::Error> {
    let read = |text: String| {
        let network = text
            .parse::<IpNet>()
            .or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
        network.map_err(|_| D::Error::custom(format!("`{text}` is not a CIDR network such as 10.0.0.0/8")))
    };
    Vec::<String>::deserialize(deserializer)?
        .into_iter()
        .map(read)
        .collect()
}

/// What the daemon writes about itself.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogConfig {
    /// Filter, as `RUST_LOG` takes it.
    pub filter: String,
    /// Write JSON instead of text.
    pub json: bool,
}

/// Timing between nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Timing {
    /// Voters in one metro.
    #[default]
    Metro,
    /// Voters far apart.
    Wan,
}

impl Timing {
    /// The same, as consensus calls it.
    #[must_use]
    pub fn profile(self) -> Profile {
        match self {
            Self::Metro => Profile::Metro,
            Self::Wan => Profile::Wan,
        }
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            data: PathBuf::from("/var/lib/holdfast"),
            proxy: None,
            no_proxy: Vec::new(),
            node: NodeConfig::default(),
            devices: DeviceConfig::default(),
            storage: StorageConfig::default(),
            sensors: Default::default(),
            maintenance: Default::default(),
            checks: Default::default(),
            workloads: holdfast_job::Config::default(),
            rdma: RdmaConfig::default(),
            api: ApiConfig::default(),
            https: HttpsConfig::default(),
            tenant_limits: holdfast_api::TenantLimits::default(),
            gateway: holdfast_gateway::Config::default(),
            ssh: holdfast_ssh::Config::default(),
            oidc: holdfast_api::sign_in::Config::default(),
            payments: holdfast_api::payment::Config::default(),
            email: None,
            events: EventConfig::default(),
            backup: crate::backup::Config::default(),
            webhooks: WebhookConfig::default(),
            log: LogConfig::default(),
            timing: Timing::default(),
        }
    }
}

impl Default for ApiConfig {
    fn default() -> Self {
        let limits = Limits::default();
        let ms = |span: Duration| u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
        Self {
            in_flight_max: limits.in_flight_max,
            streams_max: limits.streams_max,
            header_timeout_ms: ms(limits.header_timeout),
            request_timeout_ms: ms(limits.request_timeout),
        }
    }
}

impl Default for EventConfig {
    fn default() -> Self {
        Self {
            retention_days: 30,
            retention_mib: 10 * 1_024,
            telemetry_days: None,
            telemetry_mib: None,
        }
    }
}

impl Default for LogConfig {
    fn default() -> Self {
        Self {
            // At `warn` a node that is down would be told of several times a second.
            filter: "info,openraft=error".to_owned(),
            json: false,
        }
    }
}

/// Why a configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read the configuration {path:?}")]
    Read {
        /// The file.
        path: PathBuf,
        /// What the system said.
        #[source]
        source: io::Error,
    },
    /// The file is not a configuration.
    #[error("invalid configuration {path:?} at line {line}: {what}")]
    Parse {
        /// The file.
        path: PathBuf,
        /// Where, from 1 on.
        line: usize,
        /// What is wrong there.
        what: String,
    },
}

impl Config {
    /// Reads the file; `None` gives the defaults.
    ///
    /// # Errors
    /// When the file cannot be read, or holds what is not known.
    pub fn read(path: Option<&Path>) -> Result<Self, ConfigError> {
        let Some(path) = path else { return Ok(Self::default()) };
        let text = std::fs::read(path).map_err(|source| ConfigError::Read {
            path: path.to_owned(),
            source,
        })?;
        holdfast_base::document::from_toml(&text).map_err(|error| ConfigError::Parse {
            path: path.to_owned(),
            line: error.line,
            what: error.detail(),
        })
    }

    /// Limits of the HTTP interface.
    pub fn limits(&self) -> Limits {
        Limits {
            in_flight_max: self.api.in_flight_max,
            streams_max: self.api.streams_max,
            header_timeout: Duration::from_millis(self.api.header_timeout_ms),
            request_timeout: Duration::from_millis(self.api.request_timeout_ms),
            ..Limits::default()
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn an_empty_file_is_every_default() {
        assert_eq!(toml::from_str::<Config>("").unwrap(), Config::default());
    }

    #[test]
    fn the_sample_that_is_shipped_names_every_key_with_its_default() {
        let sample = include_str!("../../deploy/holdfast.toml");
        assert_eq!(toml::from_str::<Config>(sample).unwrap(), Config::default());
        // Keys without a default stand there behind a `#`.
        let all: String = sample
            .lines()
            .map(|line| {
                line.strip_prefix("# ")
                    .filter(|key| key.contains(" = "))
                    .unwrap_or(line)
            })
            .flat_map(|line| [line, "\n"])
            .collect();
        let config: Config = toml::from_str(&all).unwrap();
        let node = &config.node;
        assert!(node.label.is_some() && node.host.is_some() && node.labels.is_some());
        assert_eq!(node.zone, Some(ZONE.parse().unwrap()));
        assert_eq!(
            (node.port, node.lease_port, node.bulk_port),
            (Some(MAIN_PORT), Some(LEASE_PORT), Some(BULK_PORT))
        );
        assert!(config.devices.simulate.is_some() && config.devices.memory_mib.is_some());
    }

    #[test]
    fn a_key_that_is_not_known_is_refused_by_its_name() {
        for text in [
            "datta = \"/x\"",
            "[node]\nzome = \"b\"",
            "[node]\nbind = \"999.1.1.1\"",
            "[node]\nzone = \"a b\"",
            "[apo]",
            "[log]\nfilter = 3",
            "timing = \"fast\"",
            "[backup]\ndestination = \"relative/path\"",
            "[backup]\ndestination = \"gs://bucket\"",
            "[backup]\ninterval = \"0s\"",
            "[backup]\nkeep = 0",
            "[webhooks]\nnetworks = [\"10.0.0.0/40\"]",
        ] {
            assert!(toml::from_str::<Config>(text).is_err(), "{text}");
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "[node]\nzome = \"b\"").unwrap();
        let error = Config::read(Some(file.path())).unwrap_err().to_string();
        assert!(
            error.contains("line 2: unknown field `zome`, expected one of"),
            "{error}"
        );
        assert!(!error.contains('\n'), "{error}");
        for unquoted in ["cuda = 12.4", "机房 = \"北京\""] {
            std::fs::write(file.path(), format!("[node.labels]\n{unquoted}")).unwrap();
            let error = Config::read(Some(file.path())).unwrap_err().to_string();
            assert!(error.ends_with("put it in double quotes"), "{error}");
        }
    }

    #[test]
    fn what_is_set_is_taken() {
        let config: Config =
            toml::from_str("data = \"/d\"\ntiming = \"wan\"\n[node]\nport = 1\n[api]\nstreams_max = 2").unwrap();
        assert_eq!(
            (config.data.as_path(), config.timing, config.node.port),
            (Path::new("/d"), Timing::Wan, Some(1))
        );
        assert_eq!(config.limits().streams_max, 2);
    }
}
