//! Sets up TLS for the API and the console.

use std::sync::Arc;

use holdfast_base::error::chain;
use holdfast_base::identity::Identity;
use holdfast_net::tls::custom::CustomCertificate;
use holdfast_net::tls::https_server;
use rustls::ServerConfig;

use crate::cli::daemon::DaemonError;
use crate::cli::error::code;
use crate::config::HttpsConfig;

/// Reads the operator's certificate, if one is configured.
pub(super) fn load(config: &HttpsConfig) -> Result<Option<Arc<CustomCertificate>>, DaemonError> {
    let loaded = match (&config.certificate, &config.key) {
        (None, None) => return Ok(None),
        (Some(certificate), Some(key)) => CustomCertificate::load(certificate, key).map_err(|error| chain(&error)),
        _ => Err("set both `certificate` and `key`".to_owned()),
    };
    loaded.map(Some).map_err(|why| DaemonError {
        reason: format!("invalid [https] configuration: {why}"),
        exit_code: code::CONFIG,
    })
}

/// Builds the server's TLS configuration, and starts watching the files of `custom` for changes.
pub(super) fn start(
    identity: &Identity,
    custom: Option<&Arc<CustomCertificate>>,
    host: &str,
) -> Result<ServerConfig, DaemonError> {
    let mut tls = https_server(identity).map_err(|error| DaemonError::failed(&error))?;
    if let Some(custom) = custom {
        for name in [host, "localhost"].into_iter().filter(|name| custom.covers(name)) {
            tracing::warn!(
                "{name} is this node's own name and keeps the cluster's certificate; give browsers another name"
            );
        }
        tls.cert_resolver = custom.clone().beside(identity);
        tokio::spawn(custom.clone().follow());
    }
    Ok(tls)
}
