//! Image references, and access to their registries through skopeo with a tenant's credentials.

mod egress;
mod head;
mod resolve;
mod tags;

use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::path::Path;
use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use holdfast_base::tool::Tool;
use holdfast_client::job_backend::JobError;
use holdfast_net::egress::proxy::Proxy;
use serde_json::{Value, json};

use crate::confine::{self, Role};
use crate::context::JobContext;
use crate::secret::{REGISTRY_AUTH, Values};
use crate::{scratch, tool};

/// The credentials, in skopeo's directory.
const AUTH_FILE: &str = "auth.json";
const DEFAULT_HOST: &str = "docker.io";
/// The names of Docker Hub; the last is that of its API.
const HUB_HOSTS: [&str; 3] = [DEFAULT_HOST, "index.docker.io", "registry-1.docker.io"];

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

    /// The registry, and the repository there. Docker Hub has several names, and keeps official images under `library`.
    fn location(&self) -> (&'a str, String) {
        let path = self
            .repository
            .strip_prefix(self.host)
            .and_then(|rest| rest.strip_prefix('/'));
        let path = path.unwrap_or(self.repository);
        match HUB_HOSTS.contains(&self.host) {
            true if !path.contains('/') => (DEFAULT_HOST, format!("library/{path}")),
            true => (DEFAULT_HOST, path.to_owned()),
            false => (self.host, path.to_owned()),
        }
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

/// Rejects a value that every pull would fail on, and a Docker configuration whose logins are all in credential helpers.
pub(crate) fn check_secret(secret: &str) -> Result<(), JobError> {
    if auth_file(secret).is_none() {
        let text = format!("{REGISTRY_AUTH} must be USER:PASSWORD@HOST or Docker's config.json");
        return Err(JobError::Invalid(text));
    }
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

fn not_public(address: IpAddr) -> String {
    format!("{address} is not public; an operator can allow it with `networks` under [webhooks]")
}

/// A registry or a mirror of it.
#[derive(Debug, Clone)]
struct Source {
    host: String,
    /// The repository there, without the host.
    path: String,
    verify_tls: bool,
    /// A sandboxed tenant chose this host, so the egress policy applies.
    restricted: bool,
    /// Set for a mirror that a sandboxed tenant uses. The mirror is exempt from the egress policy, but URLs in its
    /// untrusted manifests are not.
    restricts_other_hosts: bool,
}

impl Source {
    fn new(context: &JobContext, host: &str, path: String, restricted: bool) -> Self {
        let name = host.split(':').next().unwrap_or(host);
        let listed = context.config.insecure_registries.iter().any(|listed| listed == host);
        let is_loopback = name == "localhost" || name.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
        Self {
            host: host.to_owned(),
            path,
            verify_tls: !listed && !is_loopback,
            restricted: restricted && !listed,
            restricts_other_hosts: false,
        }
    }

    /// Rejects a host that the egress policy forbids. One that cannot be resolved may be down, or known only to a proxy.
    fn check(&self, context: &JobContext) -> Result<(), String> {
        let name = self.host.split(':').next().unwrap_or(&self.host);
        let is_checked = self.restricted && self.host != DEFAULT_HOST;
        let found = is_checked
            .then(|| (name, 443).to_socket_addrs())
            .into_iter()
            .flatten()
            .flatten();
        let mut forbidden = found
            .map(|address| address.ip())
            .filter(|ip| !context.egress.permits(*ip, true));
        forbidden.next().map_or(Ok(()), |address| Err(not_public(address)))
    }

    fn run(
        &self,
        context: &JobContext,
        skopeo: &mut Command,
        check: impl Fn() -> io::Result<()>,
    ) -> io::Result<Vec<u8>> {
        // A registry on loopback is the operator's own, and Go sends no request for it to a proxy.
        if ((self.restricted && self.verify_tls) || self.restricts_other_hosts) && !Proxy::is_left_to_skopeo() {
            return egress::run(context, self.restricts_other_hosts.then_some(&self.host), skopeo, check);
        }
        tool::run(
            skopeo.envs(Proxy::current().into_iter().flat_map(Proxy::variables)),
            check,
        )
    }
}

/// One image in its registry. All calls block.
pub(crate) struct Registry<'a> {
    context: &'a JobContext,
    /// The repository as the user wrote it.
    repository: String,
    version: String,
    /// The operator's mirrors, and last the registry itself.
    sources: Vec<Source>,
    auth: Value,
}

impl<'a> Registry<'a> {
    /// With `restricted`, the registry must be one that the egress policy permits.
    pub(crate) fn new(
        context: &'a JobContext,
        text: &str,
        secrets: &Values,
        restricted: bool,
    ) -> Result<Self, JobError> {
        let invalid = |why: String| JobError::Invalid(format!("image {text:.200}: {why}"));
        let reference = Reference::parse(text).ok_or_else(|| {
            invalid("expected a catalog name or a reference such as registry.example/team/image:tag".to_owned())
        })?;
        let (host, path) = reference.location();
        let origin = Source::new(context, host, path.clone(), restricted);
        origin.check(context).map_err(invalid)?;
        let mirrors = context
            .config
            .registry_mirrors
            .get(host)
            .into_iter()
            .flatten()
            .map(|mirror| {
                let mirror = mirror
                    .split_once("://")
                    .map_or(&**mirror, |(_, rest)| rest)
                    .trim_end_matches('/');
                let whole = format!("{mirror}/{path}");
                let (host, path) = whole.split_once('/').unwrap_or_default();
                Source {
                    restricts_other_hosts: restricted,
                    ..Source::new(context, host, path.to_owned(), false)
                }
            });
        let auth = auth_file(secrets.get(REGISTRY_AUTH).map_or("", String::as_str)).ok_or_else(|| {
            invalid(format!(
                "secret {REGISTRY_AUTH} must be USER:PASSWORD@HOST or Docker's config.json"
            ))
        })?;
        Ok(Self {
            repository: reference.repository.to_owned(),
            version: reference.version.to_owned(),
            sources: mirrors.chain([origin]).collect(),
            context,
            auth,
        })
    }

    /// skopeo with the network and the credentials, confined to `directory`, which must be empty.
    fn skopeo(&self, directory: &Path) -> io::Result<Command> {
        std::fs::write(directory.join(AUTH_FILE), self.auth.to_string())?;
        confine::command(self.context, Role::Download, Tool::Skopeo, directory)
    }

    /// Returns the first success among the sources, or else the registry's own error.
    fn first_success<T, E>(&self, attempt: impl Fn(&Source) -> Result<T, E>) -> Result<T, E> {
        let (first, others) = (&self.sources[0], &self.sources[1..]);
        others
            .iter()
            .fold(attempt(first), |result, source| result.or_else(|_| attempt(source)))
    }

    /// Copies the image into the OCI layout `layout` in `directory`, which must be empty.
    pub(crate) fn copy(&self, directory: &Path, check: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
        self.first_success(|source| {
            // Files left by an earlier source are as untrusted as its input.
            scratch::children(directory)
                .iter()
                .for_each(|path| scratch::discard(self.context, path));
            let flags = [
                format!("--src-authfile={AUTH_FILE}"),
                format!("--src-tls-verify={}", source.verify_tls),
            ];
            let from = format!("docker://{}/{}{}", source.host, source.path, self.version);
            source
                .run(self.context, &mut copy(self.skopeo(directory)?, &flags, &from), check)
                .map(drop)
        })
    }
}

/// Makes a confined skopeo copy an image from any source into the OCI layout `layout` in its directory.
pub(crate) fn copy(mut skopeo: Command, flags: &[String], source: &str) -> Command {
    skopeo
        .args(["--tmpdir", confine::DIRECTORY, "copy", "--quiet", "--remove-signatures"])
        .args(flags);
    // Nodes copy these layers from each other, and unpack only gzip.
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
        for (text, host, path) in [
            ("ubuntu:24.04", DEFAULT_HOST, "library/ubuntu"),
            ("index.docker.io/ubuntu", DEFAULT_HOST, "library/ubuntu"),
            ("team/app", DEFAULT_HOST, "team/app"),
            ("r.example:5000/app", "r.example:5000", "app"),
        ] {
            assert_eq!(Reference::parse(text).unwrap().location(), (host, path.to_owned()));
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
        assert!(check_secret("alice:password").is_err() && check_secret(r#"{"auths":"#).is_err());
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
