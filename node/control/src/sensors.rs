//! Polls the machine's sensors, and hands their readings to the telemetry.

use std::path::PathBuf;
use std::time::Duration;

use holdfast_base::tool::Tool;
use holdfast_device::sensors::{Ambient, rdma_interfaces};
use holdfast_device::telemetry::task::SharedTelemetry;
use serde::Deserialize;
use tokio::process::Command;

use crate::script;

/// Reading an optical module takes its slow bus for up to a second.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// The `[sensors]` table of the node's configuration.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// A shell command that prints `coolant_c`, `optical_rx_dbm` or `link_errors` as `NAME=VALUE` lines.
    pub command: Option<String>,
    /// Interfaces for `ethtool -m`; those of the RDMA adapters when absent.
    pub interfaces: Option<Vec<String>>,
    /// Where sysfs is mounted.
    pub sysfs: PathBuf,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            command: None,
            interfaces: None,
            sysfs: "/sys".into(),
        }
    }
}

/// Runs until it is dropped.
pub async fn poll(config: Config, telemetry: SharedTelemetry) {
    let mut last_failure = None;
    loop {
        let sysfs = config.sysfs.clone();
        let reading = tokio::task::spawn_blocking(move || (Ambient::of_sysfs(&sysfs), rdma_interfaces(&sysfs)));
        let (mut ambient, found) = reading.await.unwrap_or_default();
        for interface in config.interfaces.as_ref().unwrap_or(&found) {
            let mut ethtool = Command::from(Tool::Ethtool.command());
            ethtool.args(["-m", interface]);
            ambient.add_module(&script::run(ethtool, COMMAND_TIMEOUT).await.1);
        }
        if let Some(command) = &config.command {
            let (failure, output) = script::run(script::shell(command), COMMAND_TIMEOUT).await;
            match &failure {
                None => ambient.add_report(&output),
                Some(why) if failure != last_failure => {
                    tracing::warn!(
                        why = why.to_string(),
                        "the sensor command failed; its readings are unknown"
                    )
                }
                Some(_) => {}
            }
            last_failure = failure;
        }
        telemetry.lock().ambient = ambient;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
