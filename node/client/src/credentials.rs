//! The credentials file and the environment variables that override it.
//!
//! `holdfast init` and `holdfast join` write `<config directory>/holdfast/credentials.toml`, so that later commands
//! need no flags. The file has mode 0600, and the token never appears in an error message.

pub mod context;

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use holdfast_base::bearer::BearerToken;
use holdfast_base::identity::ca::fingerprint;
use holdfast_base::identity::certificate::cluster_of_ca;
use holdfast_base::identity::pem;
use holdfast_base::identity::secret::Secret;
use holdfast_base::{document, file};
use holdfast_net::tls::https_client;
use holdfast_proto::id::ClusterId;
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::Deserialize;
use toml::Spanned;

/// An error loading or saving credentials.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// No cluster is configured.
    #[error(
        "no cluster configured: sign in with `holdfast login`, set up a node with `holdfast init` or `holdfast join`, \
         or set HOLDFAST_ADDRESS (host:port), HOLDFAST_TOKEN (from `holdfast token create`) and HOLDFAST_CA (path or contents of `identity/ca.crt` from any \
         node's data directory)"
    )]
    Absent,
    /// The configuration directory cannot be determined.
    #[error("cannot locate credentials: none of HOLDFAST_CONFIG, XDG_CONFIG_HOME and HOME is set")]
    NoFolder,
    /// The file is unreadable or invalid. If it is invalid, the source names the line and key.
    #[error("cannot read {path:?}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The file cannot be written.
    #[error("cannot write {path:?}")]
    Write {
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The file is readable by others.
    #[error("{path:?} is readable by other users (mode {mode:o}); run `chmod 600` on it")]
    Exposed {
        /// The file.
        path: PathBuf,
        /// Its mode.
        mode: u32,
    },
    /// The file is empty.
    #[error("{path:?} is not a credentials file; `holdfast init` writes it")]
    Malformed {
        /// The file.
        path: PathBuf,
    },
    /// The token is malformed.
    #[error(transparent)]
    Token(#[from] holdfast_base::bearer::BearerError),
    /// The CA certificate is invalid.
    #[error(
        "{from} is not a cluster CA certificate; copy `identity/ca.crt` from a node's data directory again, and pass \
         its path or contents"
    )]
    Authority {
        /// The path or variable that supplied it.
        from: String,
    },
    /// TLS cannot be set up.
    #[error(transparent)]
    Tls(#[from] holdfast_net::tls::TlsError),
}

/// A cluster's addresses and CA, and the caller's token.
#[derive(Debug, Clone)]
pub struct Credentials {
    /// Nodes to try, `host:port`.
    pub addresses: Vec<String>,
    /// The access token. `holdfast join` does not store one.
    pub bearer: Option<BearerToken>,
    /// The cluster's CA certificate.
    pub authority: CertificateDer<'static>,
    /// The cluster.
    pub cluster: ClusterId,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    cluster: ClusterId,
    addresses: Vec<String>,
    token: Option<Spanned<String>>,
    ca_fingerprint: Spanned<String>,
    ca: Spanned<String>,
}

/// Values from flags or the environment that override the file.
#[derive(Debug, Clone, Default)]
pub struct Overrides {
    /// Comma-separated node addresses.
    pub address: Option<String>,
    /// The access token.
    pub token: Option<Secret<String>>,
    /// The CA certificate, as a path or inline PEM.
    pub authority: Option<String>,
}

impl Overrides {
    /// Reads `HOLDFAST_ADDRESS`, `HOLDFAST_TOKEN` and `HOLDFAST_CA`. An empty variable counts as unset.
    pub fn from_env(env: &dyn Fn(&str) -> Option<String>) -> Self {
        let set = |name: &str| env(name).filter(|value| !value.is_empty());
        Self {
            address: set("HOLDFAST_ADDRESS"),
            token: set("HOLDFAST_TOKEN").map(Secret::new),
            authority: set("HOLDFAST_CA"),
        }
    }
}

impl Credentials {
    /// Returns the file of the selected [`context`].
    ///
    /// # Errors
    /// If the configuration directory cannot be determined, or the selected context does not exist.
    pub fn path(env: &dyn Fn(&str) -> Option<String>) -> Result<PathBuf, CredentialsError> {
        let contexts = context::Contexts::locate(env)?;
        contexts.existing(&contexts.selected(env)?)
    }

    /// Reads the file, if it exists, and applies the overrides.
    ///
    /// # Errors
    /// If a source is unreadable or invalid, or the CA or the addresses are missing.
    pub fn find(path: &Path, overrides: &Overrides) -> Result<Self, CredentialsError> {
        let mut merged = match (Self::read(path)?, &overrides.authority, &overrides.address) {
            (Some(file), _, _) => file,
            (None, Some(ca), Some(_)) => Self::from_ca(ca)?,
            (None, _, _) => return Err(CredentialsError::Absent),
        };
        if let Some(ca) = &overrides.authority {
            let given = Self::from_ca(ca)?;
            (merged.authority, merged.cluster) = (given.authority, given.cluster);
        }
        if let Some(given) = &overrides.address {
            let addresses = given.split(',').map(|address| address.trim().to_owned());
            merged.addresses = addresses.filter(|address| !address.is_empty()).collect();
        }
        if let Some(text) = &overrides.token {
            merged.bearer = Some(text.expose().parse()?);
        }
        if merged.addresses.is_empty() {
            return Err(CredentialsError::Absent);
        }
        Ok(merged)
    }

    /// Reads the file. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// If it is unreadable, invalid or accessible to other users.
    pub fn read(path: &Path) -> Result<Option<Self>, CredentialsError> {
        let failed = |source| CredentialsError::Read {
            path: path.to_owned(),
            source,
        };
        let mode = match std::fs::metadata(path) {
            Ok(metadata) => file::exposed_mode(&metadata),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(failed(error)),
        };
        if let Some(mode) = mode {
            return Err(CredentialsError::Exposed {
                path: path.to_owned(),
                mode,
            });
        }
        let bytes = Secret::new(std::fs::read(path).map_err(failed)?);
        if bytes.expose().trim_ascii().is_empty() {
            return Err(CredentialsError::Malformed { path: path.to_owned() });
        }
        let parsed = Self::parse(bytes.expose());
        parsed
            .map(Some)
            .map_err(|error| failed(io::Error::new(io::ErrorKind::InvalidData, error)))
    }

    fn parse(bytes: &[u8]) -> Result<Self, document::Error> {
        let text = Secret::new(document::decode(bytes)?);
        let file: File = document::from_toml(bytes).map_err(document::Error::without_value)?;
        let at = |value: &Spanned<String>, what: &str| document::Error::at(text.expose(), value.span().start, what);
        // An editor may have indented the certificate.
        let lines: Vec<&str> = file.ca.get_ref().lines().map(str::trim).collect();
        let ca = CertificateDer::from_pem_slice(lines.join("\n").as_bytes());
        let ca = ca.map_err(|_| at(&file.ca, "expected a certificate in PEM form"))?;
        let actual = fingerprint(&ca).map_err(|_| at(&file.ca, "the certificate is damaged"))?;
        if !hex::encode(actual).eq_ignore_ascii_case(file.ca_fingerprint.get_ref().trim()) {
            return Err(at(&file.ca_fingerprint, "does not match the certificate in `ca`"));
        }
        let bearer = |token: &Spanned<String>| {
            token
                .get_ref()
                .parse::<BearerToken>()
                .map_err(|error| at(token, &error.to_string()))
        };
        Ok(Self {
            bearer: file.token.as_ref().map(bearer).transpose()?,
            addresses: file.addresses.iter().map(|address| address.trim().to_owned()).collect(),
            authority: ca,
            cluster: file.cluster,
        })
    }

    /// Replaces the file atomically.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn write(&self, path: &Path) -> Result<(), CredentialsError> {
        let failed = |source| CredentialsError::Write {
            path: path.to_owned(),
            source,
        };
        let text = Secret::new(to_toml(self));
        if let Some(directory) = path.parent() {
            std::fs::create_dir_all(directory).map_err(failed)?;
        }
        let temporary = path.with_extension(format!("toml.{}", std::process::id()));
        let opened = file::writing(0o600).truncate(true).open(&temporary);
        let written = opened.and_then(|mut out| out.write_all(text.expose().as_bytes()).and_then(|()| out.sync_all()));
        written
            .and_then(|()| std::fs::rename(&temporary, path))
            .map_err(|error| {
                // The temporary file may contain the token.
                let _ = std::fs::remove_file(&temporary);
                failed(error)
            })
    }

    /// Builds a TLS configuration that trusts only this cluster's CA.
    ///
    /// # Errors
    /// If the CA certificate is invalid.
    pub fn tls(&self) -> Result<ClientConfig, CredentialsError> {
        Ok(https_client(&self.authority, self.cluster)?)
    }

    /// Builds credentials with only a CA, given as a path or inline PEM.
    fn from_ca(given: &str) -> Result<Self, CredentialsError> {
        let invalid = |from: &str| CredentialsError::Authority { from: from.to_owned() };
        let (from, text) = match given.contains("-----BEGIN") {
            true => ("HOLDFAST_CA", given.as_bytes().to_vec()),
            false => {
                let read = std::fs::read(given);
                (
                    given,
                    read.map_err(|source| CredentialsError::Read {
                        path: PathBuf::from(given),
                        source,
                    })?,
                )
            }
        };
        let ca = CertificateDer::from_pem_slice(&text).map_err(|_| invalid(from))?;
        let cluster = cluster_of_ca(&ca).map_err(|_| invalid(from))?;
        Ok(Self {
            addresses: Vec::new(),
            bearer: None,
            authority: ca,
            cluster,
        })
    }
}

/// Formats the file. Hexadecimal, `host:port` and PEM values need no TOML serializer.
fn to_toml(file: &Credentials) -> String {
    let addresses: Vec<String> = file.addresses.iter().map(|address| format!("{address:?}")).collect();
    let token = file
        .bearer
        .as_ref()
        .map(|bearer| format!("token = \"{}\"\n", bearer.reveal().expose()))
        .unwrap_or_default();
    format!(
        "# Anyone who can read this file can act as its owner.\ncluster = \"{}\"\naddresses = [{}]\n{token}ca_fingerprint = \"{}\"\nca = '''\n{}'''\n",
        file.cluster,
        addresses.join(", "),
        fingerprint(&file.authority).map(hex::encode).unwrap_or_default(),
        pem(&file.authority)
    )
}
