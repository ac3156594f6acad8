//! Image references, and access to their registries through skopeo with a tenant's credentials.

use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::path::Path;
use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use holdfast_api::backend::JobError;
use serde_json::{Value, json};

use crate::context::{IMAGES_DIR, Parts};
use crate::secret::{REGISTRY_AUTH, Values};
use crate::tool;

/// Time for each of the two requests that pin an image, so that both fit in a client's patience.
const INSPECT_TIMEOUT: &str = "--command-timeout=6s";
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
        return Some(json!({ "auths": serde_json::from_str::<Value>(secret).ok()?.get("auths")?.as_object()? }));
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

/// One image in its registry. All calls block.
pub(crate) struct Registry {
    repository: String,
    version: String,
    verify_tls: bool,
    /// Holds the credentials.
    home: tempfile::TempDir,
}

impl Registry {
    /// With `restricted`, the registry must be one that the egress policy permits.
    pub(crate) fn new(parts: &Parts, text: &str, secrets: &Values, restricted: bool) -> Result<Self, JobError> {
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
        let home = tempfile::Builder::new()
            .prefix(".login-")
            .tempdir_in(parts.runs.join(IMAGES_DIR));
        let home = home.and_then(|home| std::fs::write(home.path().join("auth.json"), auth.to_string()).map(|()| home));
        let is_loopback = name == "localhost" || name.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
        Ok(Self {
            repository: repository.to_owned(),
            version: version.to_owned(),
            verify_tls: !listed && !is_loopback,
            home: home.map_err(|error| JobError::Unavailable(format!("cannot write to the node's disk: {error}")))?,
        })
    }

    fn inspect(&self, version: &str, flags: &[&str]) -> Result<Vec<u8>, JobError> {
        let mut skopeo =
            tool::command("skopeo", self.home.path()).map_err(|error| JobError::Unavailable(error.to_string()))?;
        skopeo
            .args([INSPECT_TIMEOUT, "inspect", "--raw", "--authfile=auth.json"])
            .args(flags);
        skopeo
            .arg(format!("--tls-verify={}", self.verify_tls))
            .arg(format!("docker://{}{version}", self.repository));
        tool::run(&mut skopeo, || Ok(())).map_err(|error| {
            let text = error.to_string();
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

    /// Returns the reference pinned by digest, and the CPU architectures that it exists for.
    pub(crate) fn resolve(&self) -> Result<(String, Vec<String>), JobError> {
        let parse = |json: &[u8]| serde_json::from_slice::<Value>(json).unwrap_or_default();
        let manifest = self.inspect(&self.version, &[])?;
        let digest = format!(
            "@sha256:{}",
            hex::encode(ring::digest::digest(&ring::digest::SHA256, &manifest))
        );
        let platforms = match parse(&manifest)["manifests"].as_array() {
            Some(index) => index.iter().map(|entry| entry["platform"].clone()).collect(),
            None => vec![parse(&self.inspect(&digest, &["--config"])?)],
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

    /// A command that copies the image into the OCI layout `layout` in `directory`.
    pub(crate) fn copy(&self, directory: &Path) -> io::Result<Command> {
        let flags = [
            format!("--src-authfile={}", self.home.path().join("auth.json").display()),
            format!("--src-tls-verify={}", self.verify_tls),
        ];
        copy(
            directory,
            &flags,
            &format!("docker://{}{}", self.repository, self.version),
        )
    }
}

/// A command that copies an image from any source into the OCI layout `layout` in `directory`.
pub(crate) fn copy(directory: &Path, flags: &[String], source: &str) -> io::Result<Command> {
    let mut skopeo = tool::command("skopeo", directory)?;
    skopeo
        .arg("--tmpdir")
        .arg(directory)
        .args(["copy", "--quiet", "--remove-signatures"])
        .args(flags);
    // umoci cannot read zstd.
    skopeo.args([
        "--dest-compress",
        "--dest-compress-format=gzip",
        source,
        "oci:layout:image",
    ]);
    Ok(skopeo)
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
    }
}
