//! Node configuration: one TOML file in which every key is optional.
//!
//! It is read once at startup; flags and environment variables override it. Unknown keys are rejected, so that a typo
//! is never silently ignored.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_api::Limits;
pub use holdfast_cli::command::node_error::ConfigError;
use holdfast_consensus::config::Profile;
use holdfast_device::declared::Declaration;
use holdfast_device::selection::{Selection, Variable};
use holdfast_proto::id::{Name, NodeId};
use ipnet::IpNet;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

/// Port of HTTPS (TCP) and of Raft, control, snapshots and events (UDP).
pub const MAIN_PORT: u16 = 7_400;
/// UDP port of node-lease renewals.
pub const LEASE_PORT: u16 = 7_401;
/// UDP port of bulk transfers.
pub const BULK_PORT: u16 = 7_402;
/// The default zone (failure domain).
pub const ZONE: &str = "a";

/// The contents of `holdfast.toml`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The data directory.
    pub data: PathBuf,
    /// The HTTP proxy of image pulls, buckets, backups, webhooks, payments and sign-in.
    pub proxy: Option<holdfast_net::egress::proxy::ProxyUrl>,
    /// Hosts, domains and networks that bypass the proxy.
    pub no_proxy: Vec<String>,
    /// The node's name, zone and addresses.
    pub node: NodeConfig,
    /// Devices.
    #[serde(deserialize_with = "checked_devices")]
    pub devices: DeviceConfig,
    /// Scratch space, volumes, registries and CDI.
    pub workloads: holdfast_job::Config,
    /// The RDMA fabric.
    pub rdma: RdmaConfig,
    /// HTTP API limits.
    pub api: ApiConfig,
    /// A custom certificate for the HTTP API.
    pub https: HttpsConfig,
    /// Per-tenant API limits.
    pub tenant_limits: holdfast_api::TenantLimits,
    /// The gateway in front of services.
    pub gateway: holdfast_gateway::Config,
    /// SSH access to leases.
    pub ssh: holdfast_ssh::Config,
    /// Single sign-on.
    pub oidc: holdfast_api::sign_in::Config,
    /// Online payments.
    pub payments: holdfast_api::payment::Config,
    /// Where renters get the client.
    pub client: holdfast_api::storefront::download::Config,
    /// The SMTP server, on voters.
    pub email: Option<holdfast_api::mail::Config>,
    /// The event log.
    pub events: EventConfig,
    /// Disk preallocation and the Raft log's location.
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
    /// Daemon logging.
    pub log: LogConfig,
    /// The timeout profile.
    pub timing: Timing,
}

/// The `[node]` section. An omitted optional key keeps the node's stored value; the defaults apply to a new node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeConfig {
    /// Display name, fixed when the node is created. Defaults to the host name.
    pub label: Option<Name>,
    /// Failure domain, fixed when the node is created. Defaults to [`ZONE`].
    pub zone: Option<Name>,
    /// Labels by which leases can select this node.
    pub labels: Option<BTreeMap<Name, Name>>,
    /// Listen address. Defaults to all interfaces.
    pub bind: Option<IpAddr>,
    /// Host name or address advertised to other nodes. Detected by default.
    pub host: Option<String>,
    /// Port for HTTPS and Raft. Defaults to [`MAIN_PORT`].
    pub port: Option<u16>,
    /// Port for node-lease renewals. Defaults to [`LEASE_PORT`].
    pub lease_port: Option<u16>,
    /// Port for bulk transfers. Defaults to [`BULK_PORT`].
    pub bulk_port: Option<u16>,
    /// Lets an operator kill this daemon through the HTTP API, for failover drills. Off by default.
    pub drills: Option<bool>,
    /// Current `host:port` addresses of other nodes, needed if every node's address has changed.
    pub peers: Vec<String>,
    /// Advertises the current cluster version as this node's maximum, which pins the version and allows a rollback.
    pub hold_upgrade: bool,
}

/// The `[devices]` section.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DeviceConfig {
    /// Devices to simulate, such as `8xh100`. If absent, real devices are discovered.
    pub simulate: Option<String>,
    /// File of faults to inject into the simulated devices.
    pub simulate_script: Option<PathBuf>,
    /// Devices that cannot be discovered, such as FPGAs.
    pub declared: Vec<Declaration>,
    /// Commands that program and reset declared devices.
    pub commands: Vec<holdfast_job::boards::Commands>,
    /// Variables that select declared devices.
    pub variables: Vec<Variable>,
    /// Names or paths of programs that may use GPUs outside leases.
    pub allowed_programs: Vec<PathBuf>,
    /// Offer GPUs whose NVLinks are down.
    pub ignore_nvlinks: bool,
    /// CPU for tenants, in thousandths of a core; all of it when absent.
    pub cpu_milli: Option<u32>,
    /// Memory for tenants, in MiB; all but a reserve when absent.
    pub memory_mib: Option<u32>,
    /// A file of modelled hosts for this daemon to simulate. For benchmarks only, so the configuration file cannot set
    /// it.
    #[serde(skip)]
    pub model_hosts: Option<PathBuf>,
}

/// Rejects variables that do not match the declared devices, before the node creates or joins a cluster.
fn checked_devices<'de, D: Deserializer<'de>>(deserializer: D) -> Result<DeviceConfig, D::Error> {
    let devices = DeviceConfig::deserialize(deserializer)?;
    Selection::new(NodeId(0), &devices.declared, &devices.variables).map_err(D::Error::custom)?;
    Ok(devices)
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

/// HTTP API limits.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ApiConfig {
    /// Maximum concurrent requests.
    pub in_flight_max: usize,
    /// Maximum concurrent event and log streams.
    pub streams_max: usize,
    /// Timeout for receiving a request's headers, in milliseconds.
    pub header_timeout_ms: u64,
    /// Timeout for handling a request, in milliseconds.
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

/// Event log retention.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EventConfig {
    /// Maximum age of events, in days.
    pub retention_days: u32,
    /// Maximum size of the event log, in MiB.
    pub retention_mib: u64,
    /// Maximum age of telemetry events, in days, if shorter.
    pub telemetry_days: Option<u32>,
    /// Telemetry is retained only within this many MiB of the newest events.
    pub telemetry_mib: Option<u64>,
}

/// The `[storage]` section. Four segments and the reserve are preallocated.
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
    /// Networks, such as `10.0.0.0/8`, that webhooks may reach in addition to the public internet. Plain HTTP is
    /// allowed there.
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

/// Daemon logging.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogConfig {
    /// A filter in `RUST_LOG` syntax.
    pub filter: String,
    /// Write JSON instead of text.
    pub json: bool,
}

/// The timeout profile, chosen by the latency between voters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Timing {
    /// Voters are in one metropolitan area.
    #[default]
    Metro,
    /// Voters communicate over a wide-area network.
    Wan,
}

impl Timing {
    /// Returns the corresponding consensus profile.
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
            client: Default::default(),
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
            // At `warn`, openraft logs an unreachable node several times a second.
            filter: "info,openraft=error".to_owned(),
            json: false,
        }
    }
}

impl Config {
    /// Reads the file; `None` gives the defaults.
    ///
    /// # Errors
    /// If the file is unreadable or invalid.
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

    /// Returns the HTTP API limits.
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
    fn an_empty_file_gives_the_defaults() {
        assert_eq!(toml::from_str::<Config>("").unwrap(), Config::default());
    }

    #[test]
    fn the_sample_file_matches_the_defaults() {
        let sample = include_str!("../../deploy/holdfast.toml");
        assert_eq!(toml::from_str::<Config>(sample).unwrap(), Config::default());
        // Keys without a default are commented out in the sample.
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
    fn unknown_keys_and_invalid_values_are_rejected() {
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
    fn explicit_values_override_the_defaults() {
        let config: Config =
            toml::from_str("data = \"/d\"\ntiming = \"wan\"\n[node]\nport = 1\n[api]\nstreams_max = 2").unwrap();
        assert_eq!(
            (config.data.as_path(), config.timing, config.node.port),
            (Path::new("/d"), Timing::Wan, Some(1))
        );
        assert_eq!(config.limits().streams_max, 2);
    }
}
