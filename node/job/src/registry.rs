//! Image references, and access to their registries through skopeo with a tenant's credentials.

use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::path::Path;
use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use holdfast_api::backend::JobError;
use holdfast_proto::id::TenantId;
use serde_json::{Value, json};

use crate::confine::{self, Role};
use crate::context::{IMAGES_DIR, Parts};
use crate::secret::{REGISTRY_AUTH, Values};
use crate::slots::Slots;
use crate::tool;

/// Time for each of the two requests that pin an image, so that both fit in a client's patience.
const INSPECT_TIMEOUT: &str = "--command-timeout=6s";
/// Time for a whole lookup, whatever skopeo does. A node that asks a voter waits a little longer.
const LOOKUP_MS_MAX: u64 = 12_500;
/// Lookups that run at once. Each is a process of some 50 MiB.
static LOOKUPS: Slots = Slots::new(32, 8);
/// How long a lookup waits for its turn. Clients retry after that.
const LOOKUP_WAIT_MS: u64 = 2_000;
/// The credentials, in skopeo's directory.
pub(crate) const AUTH_FILE: &str = "auth.json";
const DEFAULT_HOST: &str = "docker.io";

/// `[host/]repository[:tag][@digest]`.
#[derive(Debug, PartialEq, Eq)]
struct Reference<'a> {
    host: &'a str,
    /// With the host, if one was written.
    repository: &'a str,
    /// `:tag` or `@digest`; a digest wins.
    version: &'a str,
}

impl<'a> Reference<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let text = text.strip_prefix("docker://").unwrap_or(text);
        let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-:/@".contains(&byte);
        let (name, digest) = text.split_at(text.find('@').unwrap_or(text.len()));
        let tag_at = name.rfind(':').filter(|at| !name[*at..].contains('/'));
        let (repository, tag) = name.split_at(tag_at.unwrap_or(name.len()));
        let host = repository.split_once('/').map(|(first, _)| first);
        let host = host
            .filter(|first| first.contains(['.', ':']) || *first == "localhost" || first.contains(char::is_uppercase));
        let valid = text.len() <= 512
            && text.bytes().all(plain)
            && text.starts_with(char::is_alphanumeric)
            && !text.contains("//");
        valid.then_some(Self {
            host: host.unwrap_or(DEFAULT_HOST),
            repository,
            version: if digest.is_empty() { tag } else { digest },
        })
    }
}

/// Reads Docker's `config.json`, or lines of `USER:PASSWORD@HOST`, into the former. Credential helpers are dropped, because they
/// would run on the node with its own identity.
fn auth_file(secret: &str) -> Option<Value> {
    let secret = secret.trim_start_matches('\u{feff}').trim();
    if secret.starts_with('{') {
        return match serde_json::from_str::<Value>(secret).ok()?.get("auths") {
            Some(auths) => Some(json!({ "auths": auths.as_object()? })),
            None => Some(json!({ "auths": {} })),
        };
    }
    let entry = |line: &str| {
        let (login, host) = line.trim().rsplit_once('@').filter(|(login, _)| login.contains(':'))?;
        Some((host.to_owned(), json!({ "auth": BASE64_STANDARD.encode(login) })))
    };
    let auths: Option<serde_json::Map<_, _>> = secret
        .lines()
        .filter(|line| !line.trim().is_empty())
        .map(entry)
        .collect();
    Some(json!({ "auths": auths? }))
}

/// Rejects a Docker configuration whose logins are all in credential helpers.
pub(crate) fn check_secret(secret: &str) -> Result<(), JobError> {
    let config: Value = serde_json::from_str(secret.trim_start_matches('\u{feff}')).unwrap_or_default();
    let mut entries = config["auths"].as_object().into_iter().flat_map(|auths| auths.values());
    let has_login = entries.any(|entry| entry["auth"].as_str().is_some_and(|auth| !auth.is_empty()));
    match has_login || (config["credsStore"].is_null() && config["credHelpers"].is_null()) {
        true => Ok(()),
        false => Err(JobError::Invalid(format!(
            "this Docker configuration holds no password, and nodes run no credential helper; set {REGISTRY_AUTH} to \
             USER:PASSWORD@HOST"
        ))),
    }
}

/// One image in its registry. All calls block.
pub(crate) struct Registry<'a> {
    parts: &'a Parts,
    repository: String,
    version: String,
    verify_tls: bool,
    auth: Value,
}

impl<'a> Registry<'a> {
    /// With `restricted`, the registry must be one that the egress policy permits.
    pub(crate) fn new(parts: &'a Parts, text: &str, secrets: &Values, restricted: bool) -> Result<Self, JobError> {
        let invalid = |why: String| JobError::Invalid(format!("image {text:.200}: {why}"));
        let Reference {
            host,
            repository,
            version,
        } = Reference::parse(text).ok_or_else(|| {
            invalid("expected a catalog name or a reference such as registry.example/team/image:tag".to_owned())
        })?;
        let name = host.split(':').next().unwrap_or(host);
        let listed = parts.config.insecure_registries.iter().any(|listed| listed == host);
        if restricted && !listed && host != DEFAULT_HOST {
            let addresses = (name, 443)
                .to_socket_addrs()
                .map_err(|error| invalid(format!("cannot resolve {name}: {error}")))?;
            if let Some(address) = addresses
                .map(|address| address.ip())
                .find(|ip| !parts.egress.permits(*ip, true))
            {
                return Err(invalid(format!(
                    "{address} is not public; an operator can allow it with `networks` under [webhooks]"
                )));
            }
        }
        let auth = auth_file(secrets.get(REGISTRY_AUTH).map_or("", String::as_str)).ok_or_else(|| {
            invalid(format!(
                "secret {REGISTRY_AUTH} must be USER:PASSWORD@HOST or Docker's config.json"
            ))
        })?;
        let is_loopback = name == "localhost" || name.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
        Ok(Self {
            repository: repository.to_owned(),
            version: version.to_owned(),
            verify_tls: !listed && !is_loopback,
            parts,
            auth,
        })
    }

    /// skopeo with the network and the credentials, confined to `directory`, which must be empty.
    fn skopeo(&self, directory: &Path) -> io::Result<Command> {
        std::fs::write(directory.join(AUTH_FILE), self.auth.to_string())?;
        confine::command(self.parts, Role::Download, "skopeo", directory)
    }

    fn inspect(
        &self,
        version: &str,
        flags: &[&str],
        in_time: impl Fn() -> io::Result<()>,
    ) -> Result<Vec<u8>, JobError> {
        let home = tempfile::Builder::new()
            .prefix(".login-")
            .tempdir_in(self.parts.runs.join(IMAGES_DIR))
            .map_err(|error| JobError::Unavailable(format!("cannot write to the node's disk: {error}")))?;
        let mut skopeo = self
            .skopeo(home.path())
            .map_err(|error| JobError::Unavailable(error.to_string()))?;
        skopeo
            .args([INSPECT_TIMEOUT, "inspect", "--raw", "--authfile", AUTH_FILE])
            .args(flags);
        skopeo
            .arg(format!("--tls-verify={}", self.verify_tls))
            .arg(format!("docker://{}{version}", self.repository));
        tool::run(&mut skopeo, in_time).map_err(|error| {
            let text = error.to_string();
            if error.kind() == tool::NODE_LACKS {
                return JobError::Unavailable(text);
            }
            let advice = match ["unauthorized", "denied"].iter().any(|word| text.contains(word)) {
                true => format!("; a private image needs `holdfast secret set {REGISTRY_AUTH}`"),
                false => String::new(),
            };
            // skopeo begins by blaming the name, whatever went wrong.
            let cause = text
                .split_once("\": ")
                .filter(|_| text.starts_with("Error parsing image name"))
                .map_or(&*text, |(_, cause)| cause);
            JobError::Invalid(format!(
                "cannot find image {}{}: {cause}{advice}",
                self.repository, self.version
            ))
        })
    }

    /// A check that fails once this much time has passed.
    fn within(&self, ms: u64, why: &'static str) -> impl Fn() -> io::Result<()> {
        let (clock, deadline_ms) = (&self.parts.clock, self.parts.clock.boot_ms() + ms);
        move || match clock.boot_ms() < deadline_ms {
            true => Ok(()),
            false => Err(io::Error::other(why)),
        }
    }

    /// Returns the reference pinned by digest, and the CPU architectures that it exists for.
    pub(crate) fn resolve(&self, tenant: &TenantId) -> Result<(String, Vec<String>), JobError> {
        let in_time = self.within(LOOKUP_MS_MAX, "the registry did not respond in time");
        let turn = LOOKUPS.take(
            tenant,
            self.within(LOOKUP_WAIT_MS, "too many image lookups are running; try again"),
        );
        let _turn = turn.map_err(|error| JobError::Busy(error.to_string()))?;
        let parse = |json: &[u8]| serde_json::from_slice::<Value>(json).unwrap_or_default();
        let manifest = self.inspect(&self.version, &[], &in_time)?;
        let digest = format!(
            "@sha256:{}",
            hex::encode(ring::digest::digest(&ring::digest::SHA256, &manifest))
        );
        let platforms = match parse(&manifest)["manifests"].as_array() {
            Some(index) => index.iter().map(|entry| entry["platform"].clone()).collect(),
            None => vec![parse(&self.inspect(&digest, &["--config"], &in_time)?)],
        };
        let linux = platforms.iter().filter(|platform| platform["os"] == "linux");
        let mut architectures: Vec<_> = linux
            .filter_map(|platform| platform["architecture"].as_str())
            .map(|name| format!("{name:.16}"))
            .take(32)
            .collect();
        architectures.dedup();
        match architectures.is_empty() {
            true => Err(JobError::Invalid(format!(
                "{}{} is not a Linux image",
                self.repository, self.version
            ))),
            false => Ok((format!("{}{digest}", self.repository), architectures)),
        }
    }

    /// A command that copies the image into the OCI layout `layout` in `directory`, which must be empty.
    pub(crate) fn copy(&self, directory: &Path) -> io::Result<Command> {
        let flags = [
            format!("--src-authfile={AUTH_FILE}"),
            format!("--src-tls-verify={}", self.verify_tls),
        ];
        let source = format!("docker://{}{}", self.repository, self.version);
        Ok(copy(self.skopeo(directory)?, &flags, &source))
    }
}

/// Makes a confined skopeo copy an image from any source into the OCI layout `layout` in its directory.
pub(crate) fn copy(mut skopeo: Command, flags: &[String], source: &str) -> Command {
    skopeo
        .args(["--tmpdir", confine::DIRECTORY, "copy", "--quiet", "--remove-signatures"])
        .args(flags);
    // umoci cannot read zstd.
    skopeo.args([
        "--dest-compress",
        "--dest-compress-format=gzip",
        source,
        "oci:layout:image",
    ]);
    skopeo
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_split_as_docker_splits_them() {
        for (text, host, repository, version) in [
            ("ubuntu", DEFAULT_HOST, "ubuntu", ""),
            ("docker://team/app:1.2", DEFAULT_HOST, "team/app", ":1.2"),
            ("localhost/app", "localhost", "localhost/app", ""),
            ("Intranet/app", "Intranet", "Intranet/app", ""),
            ("10.0.0.5:5000/a/b", "10.0.0.5:5000", "10.0.0.5:5000/a/b", ""),
            ("r.example/app:1@sha256:ab", "r.example", "r.example/app", "@sha256:ab"),
        ] {
            assert_eq!(
                Reference::parse(text),
                Some(Reference {
                    host,
                    repository,
                    version
                })
            );
        }
        for text in ["", "--help", "/etc/passwd", "a b", "https://r.example/app"] {
            assert_eq!(Reference::parse(text), None, "{text}");
        }
    }

    #[test]
    fn credentials_never_name_a_helper() {
        let expected = json!({ "auths": { "r.example:5000": { "auth": "bWU6cEBzcw==" } } });
        assert_eq!(auth_file("me:p@ss@r.example:5000\r\n").unwrap(), expected);
        let docker =
            json!({ "auths": expected["auths"], "credsStore": "pass", "credHelpers": { "r.example": "ecr-login" } });
        assert_eq!(auth_file(&docker.to_string()).unwrap(), expected);
        assert_eq!(auth_file("just-a-token"), None);
        assert!(check_secret(&docker.to_string()).is_ok() && check_secret("me:pass@r.example").is_ok());
        for helpers_only in [
            r#"{"credHelpers":{"r.example":"gcloud"}}"#,
            r#"{"auths":{},"credsStore":"desktop"}"#,
        ] {
            assert!(check_secret(helpers_only).is_err());
            // One that an earlier release stored must not block public images.
            assert_eq!(auth_file(helpers_only), Some(json!({ "auths": {} })));
        }
    }
}
