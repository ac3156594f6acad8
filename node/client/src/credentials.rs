//! Where to find a cluster, and as whom: the credentials file and the environment that overrides it.
//!
//! `holdfast init` and `holdfast join` write `<config folder>/holdfast/credentials.toml` (mode 0600), so that the next commands need no
//! flags. The one rule: the token is readable by its owner alone, and is in no text that this file makes besides the file itself.

pub mod context;

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use holdfast_base::bearer::Bearer;
use holdfast_base::document;
use holdfast_base::identity::ca::fingerprint;
use holdfast_base::identity::certificate::cluster_of_authority;
use holdfast_base::identity::pem;
use holdfast_base::identity::secret::Secret;
use holdfast_net::tls::https_client;
use holdfast_proto::id::ClusterId;
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::Deserialize;
use toml::Spanned;

/// Why there are no credentials to use.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// Nothing says where a cluster is.
    #[error(
        "no cluster configured: run `holdfast init` or `holdfast join`, sign in with `holdfast login`, or set \
         HOLDFAST_ADDRESS (host:port), HOLDFAST_TOKEN (from `holdfast token create`) and HOLDFAST_CA (path or contents of `identity/ca.crt` from any \
         node's data directory)"
    )]
    Absent,
    /// There is no home folder to look in.
    #[error("cannot locate credentials: none of HOLDFAST_CONFIG, XDG_CONFIG_HOME and HOME is set")]
    NoFolder,
    /// The file cannot be read, or has a mistake, whose line and key the source names.
    #[error("cannot read {path:?}")]
    Read {
        /// The file.
        path: PathBuf,
        /// What the system said.
        #[source]
        source: io::Error,
    },
    /// The file cannot be written.
    #[error("cannot write {path:?}")]
    Write {
        /// The file.
        path: PathBuf,
        /// What the system said.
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
    /// The token is not one.
    #[error(transparent)]
    Token(#[from] holdfast_base::bearer::BearerError),
    /// The authority's certificate is not one.
    #[error(
        "{from} is not a cluster CA certificate; copy `identity/ca.crt` from a node's data directory again, and pass \
         its path or contents"
    )]
    Authority {
        /// Where it came from.
        from: String,
    },
    /// TLS cannot be set up.
    #[error(transparent)]
    Tls(#[from] holdfast_net::tls::TlsError),
}

/// Where a cluster is, and as whom to speak to it.
#[derive(Debug, Clone)]
pub struct Credentials {
    /// Nodes to try, `host:port`.
    pub addresses: Vec<String>,
    /// Who the bearer is; a machine that only joined has none.
    pub bearer: Option<Bearer>,
    /// Certificate of the cluster's authority.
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

/// What the environment or flags say; anything here overrides the file.
#[derive(Debug, Clone, Default)]
pub struct Overrides {
    /// Nodes to try, with commas.
    pub address: Option<String>,
    /// The access token.
    pub token: Option<Secret<String>>,
    /// Path of the authority's certificate, or the certificate itself in PEM form.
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
    /// When no variable says where a user's configuration is, or a named context does not exist.
    pub fn path(env: &dyn Fn(&str) -> Option<String>) -> Result<PathBuf, CredentialsError> {
        let contexts = context::Contexts::locate(env)?;
        contexts.existing(&contexts.selected(env)?)
    }

    /// Reads the file, where there is one, and puts what overrides it on top.
    ///
    /// # Errors
    /// When what there is cannot be read, or is not enough.
    pub fn find(path: &Path, overrides: &Overrides) -> Result<Self, CredentialsError> {
        let mut found = match (Self::read(path)?, &overrides.authority, &overrides.address) {
            (Some(file), _, _) => file,
            (None, Some(authority), Some(_)) => Self::trusting(authority)?,
            (None, _, _) => return Err(CredentialsError::Absent),
        };
        if let Some(authority) = &overrides.authority {
            let given = Self::trusting(authority)?;
            (found.authority, found.cluster) = (given.authority, given.cluster);
        }
        if let Some(given) = &overrides.address {
            let addresses = given.split(',').map(|address| address.trim().to_owned());
            found.addresses = addresses.filter(|address| !address.is_empty()).collect();
        }
        if let Some(text) = &overrides.token {
            found.bearer = Some(text.expose().parse()?);
        }
        if found.addresses.is_empty() {
            return Err(CredentialsError::Absent);
        }
        Ok(found)
    }

    /// Reads the file; `None` when there is none.
    ///
    /// # Errors
    /// When it is there and cannot be used.
    pub fn read(path: &Path) -> Result<Option<Self>, CredentialsError> {
        let failed = |source| CredentialsError::Read {
            path: path.to_owned(),
            source,
        };
        let mode = match std::fs::metadata(path) {
            Ok(metadata) => metadata.permissions().mode() & 0o777,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(failed(error)),
        };
        if mode & 0o077 != 0 {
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
        let authority = CertificateDer::from_pem_slice(lines.join("\n").as_bytes());
        let authority = authority.map_err(|_| at(&file.ca, "expected a certificate in PEM form"))?;
        let actual = fingerprint(&authority).map_err(|_| at(&file.ca, "the certificate is damaged"))?;
        if !hex::encode(actual).eq_ignore_ascii_case(file.ca_fingerprint.get_ref().trim()) {
            return Err(at(&file.ca_fingerprint, "does not match the certificate in `ca`"));
        }
        let bearer = |token: &Spanned<String>| {
            token
                .get_ref()
                .parse::<Bearer>()
                .map_err(|error| at(token, &error.to_string()))
        };
        Ok(Self {
            bearer: file.token.as_ref().map(bearer).transpose()?,
            addresses: file.addresses.iter().map(|address| address.trim().to_owned()).collect(),
            authority,
            cluster: file.cluster,
        })
    }

    /// Writes the file: under another name first, so that a crash leaves the old one or the new one.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn write(&self, path: &Path) -> Result<(), CredentialsError> {
        let failed = |source| CredentialsError::Write {
            path: path.to_owned(),
            source,
        };
        let text = Secret::new(rendered(self));
        if let Some(folder) = path.parent() {
            std::fs::create_dir_all(folder).map_err(failed)?;
        }
        let draft = path.with_extension(format!("toml.{}", std::process::id()));
        let opened = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&draft);
        let written = opened.and_then(|mut out| out.write_all(text.expose().as_bytes()).and_then(|()| out.sync_all()));
        written.and_then(|()| std::fs::rename(&draft, path)).map_err(|error| {
            // The draft may hold the token; it must not stay behind.
            let _ = std::fs::remove_file(&draft);
            failed(error)
        })
    }

    /// The TLS configuration that trusts this cluster's nodes and nobody else.
    ///
    /// # Errors
    /// When the authority's certificate cannot be used.
    pub fn tls(&self) -> Result<ClientConfig, CredentialsError> {
        Ok(https_client(&self.authority, self.cluster)?)
    }

    /// Credentials without address and token: whom to trust.
    fn trusting(given: &str) -> Result<Self, CredentialsError> {
        let wrong = |from: &str| CredentialsError::Authority { from: from.to_owned() };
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
        let authority = CertificateDer::from_pem_slice(&text).map_err(|_| wrong(from))?;
        let cluster = cluster_of_authority(&authority).map_err(|_| wrong(from))?;
        Ok(Self {
            addresses: Vec::new(),
            bearer: None,
            authority,
            cluster,
        })
    }
}

/// TOML of the file, written by hand: the values are hexadecimal, `host:port` and PEM.
fn rendered(file: &Credentials) -> String {
    let addresses: Vec<String> = file.addresses.iter().map(|address| format!("{address:?}")).collect();
    let token = file
        .bearer
        .as_ref()
        .map(|bearer| format!("token = \"{}\"\n", bearer.reveal().expose()))
        .unwrap_or_default();
    format!(
        "# Whoever can read this file can act as its owner.\ncluster = \"{}\"\naddresses = [{}]\n{token}ca_fingerprint = \"{}\"\nca = '''\n{}'''\n",
        file.cluster,
        addresses.join(", "),
        fingerprint(&file.authority).map(hex::encode).unwrap_or_default(),
        pem(&file.authority)
    )
}
