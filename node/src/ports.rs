//! The ports that follow from a node's configuration.

use crate::config::{Config, MAIN_PORT};

const SSH_PORT: u16 = 7_422;

/// Returns the port that the SSH server tries first.
pub(crate) fn ssh_port(config: &Config, main_port: u16, lease_port: u16) -> u16 {
    // Nodes that share a machine have distinct UDP lease ports. Reusing that number gives each a stable TCP port.
    let default = if main_port == MAIN_PORT { SSH_PORT } else { lease_port };
    config.ssh.port.unwrap_or(default)
}
