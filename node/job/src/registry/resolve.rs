//! Pins an image reference to a digest, minimizing the requests that count towards the registry's pull limit.

use std::io;
use std::sync::Arc;
use std::sync::LazyLock;

use holdfast_base::share::{Party, Pool};
use holdfast_client::job_backend::{JobError, PinnedImage};
use holdfast_net::egress::EgressPolicy;
use serde_json::Value;

use super::head::{self, Head};
use super::{AUTH_FILE, DEFAULT_HOST, HUB_HOSTS, Registry, Source, tags};
use crate::context::IMAGES_DIR;
use crate::oci::config::{Config, architecture};
use crate::secret::{Owner, REGISTRY_AUTH};
use crate::tool;

/// Timeout of each of the two requests that pin an image, so that both fit in a client's timeout.
const INSPECT_TIMEOUT: &str = "--command-timeout=6s";
/// Timeout of a whole lookup, whatever skopeo does. A node that forwards it to a Raft voter waits a little longer.
const LOOKUP_MS_MAX: u64 = 12_500;
/// Limits concurrent lookups. Each is a process of about 50 MiB.
static LOOKUPS: LazyLock<Pool> = LazyLock::new(|| Pool::new("image lookups", 36, 8));
/// How long a lookup waits for a free slot. Clients retry after that.
const LOOKUP_WAIT_MS: u64 = 2_000;
/// Backoff for a registry that is down, or whose digest lookups count as pulls.
const BACKOFF_MS: u64 = 30_000;
/// Maximum length kept of `NVIDIA_REQUIRE_CUDA`. NVIDIA's own images stay below it.
const REQUIREMENT_CHARS_MAX: usize = 4_096;

type Check<'a> = &'a dyn Fn() -> io::Result<()>;

impl Registry<'_> {
    /// Resolves the reference. During a registry outage, returns the last known digest.
    pub(crate) fn resolve(&self, owner: Owner<'_>) -> Result<PinnedImage, JobError> {
        let restricted = self.sources.iter().any(|source| source.restricted);
        let key = format!("{}{} {} {restricted}", self.repository, self.version, self.auth);
        let (key, now_ms) = (blake3::hash(key.as_bytes()).to_hex(), self.context.clock.wall_ms());
        // Public images are also cached per tenant, where other tenants' lookups cannot evict them.
        let is_public = self.auth["auths"].as_object().is_none_or(serde_json::Map::is_empty);
        let owners: Vec<_> = is_public
            .then_some(None)
            .into_iter()
            .chain([Some(owner.tenant)])
            .collect();
        let known = owners.iter().find_map(|owner| tags::find(self.context, *owner, &key));
        let is_in_backoff = |known: &&tags::Entry| (now_ms..=now_ms + BACKOFF_MS).contains(&known.until_ms);
        if let Some(known) = known.as_ref().filter(is_in_backoff) {
            return Ok(known.pinned.clone());
        }
        let known = known.map(|known| known.pinned);
        let (head, pinned) = self.query(owner, known.clone())?;
        let is_down = matches!(head, Head::Unknown | Head::Failing(_));
        let entry = pinned.as_ref().ok().map(|pinned| tags::Entry {
            key: key.to_string(),
            pinned: pinned.clone(),
            until_ms: if is_down {
                self.context.clock.wall_ms() + BACKOFF_MS
            } else {
                0
            },
        });
        if entry.is_some() || (head == Head::Denied && known.is_some()) {
            owners
                .iter()
                .for_each(|owner| tags::store(self.context, *owner, &key, entry.clone()));
        }
        pinned
    }

    fn query(
        &self,
        owner: Owner<'_>,
        known: Option<PinnedImage>,
    ) -> Result<(Head, Result<PinnedImage, JobError>), JobError> {
        let check_deadline = self.deadline_check(LOOKUP_MS_MAX, "the registry did not respond in time");
        let slot = LOOKUPS.block(
            &Party::Tenant(owner.tenant.clone()),
            self.deadline_check(LOOKUP_WAIT_MS, "too many image lookups are running; try again"),
        );
        let _slot = slot.map_err(|error| JobError::Busy(error.to_string()))?;
        let (head, look_up) = (self.head(), || {
            self.first_success(|source| self.look_up(source, &check_deadline))
        });
        let last = || {
            let last = known.clone().or_else(|| self.pinned_by_a_lease(owner));
            last.map(|last| PinnedImage { is_stale: true, ..last })
        };
        let failing =
            |why: String| JobError::Busy(format!("the registry of {}{} {why}", self.repository, self.version));
        let pinned = match (&head, &known) {
            (Head::Digest(digest), Some(known)) if known.reference.ends_with(&format!("@{digest}")) => {
                match known.is_stale {
                    false => Ok(known.clone()),
                    // A stale entry may come from a lease, which does not record all of the image's metadata.
                    true => look_up().or_else(|_| Ok(known.clone())),
                }
            }
            (Head::Digest(_), _) => look_up().map_err(|error| match error {
                JobError::NotFound(why) => failing(format!("has the image, but may be over its pull limit: {why}")),
                other => other,
            }),
            (Head::Failing(status), _) => {
                look_up().or_else(|_| last().ok_or_else(|| failing(format!("responds {status}; try again later"))))
            }
            (Head::Unknown, _) => look_up().or_else(|error| last().ok_or(error)),
            (Head::Denied, _) => look_up(),
        };
        Ok((head, pinned))
    }

    /// Returns the digest that the owner's newest lease of this image uses. Another Raft voter may have resolved it.
    fn pinned_by_a_lease(&self, owner: Owner<'_>) -> Option<PinnedImage> {
        let (state, wanted) = ((self.context.state)(), format!("{}{}", self.repository, self.version));
        let login = |user: Option<&str>| state.credential_for(owner.tenant, user, REGISTRY_AUTH);
        let member = owner.user.filter(|user| state.is_restricted(owner.tenant, user));
        // An outage must not give anyone an image that was pulled with another user's registry credentials.
        let own = state.leases.values().filter(|lease| {
            let user = state.owner_of(lease.id().index);
            lease.requested.tenant == *owner.tenant
                && (member.is_none() || member == user)
                && login(user) == login(owner.user)
        });
        let images = own.filter_map(|lease| state.job_of(lease.id())?.image.as_ref());
        let named = images.filter(|image| {
            let name = image.variant.as_ref().map_or(&image.name, |variant| &variant.reference);
            *name == wanted || image.pinned.as_ref() == Some(&wanted)
        });
        let image = named.last()?;
        Some(PinnedImage {
            reference: image.pinned.clone()?,
            architectures: image.architectures.clone(),
            ..PinnedImage::default()
        })
    }

    /// Sends a HEAD request for the manifest. Falls back to the next source if a mirror lacks the image or is down.
    fn head(&self) -> Head {
        let version = self.version.get(1..).unwrap_or("latest");
        let result = self.first_success(|source| {
            let host = if source.host == DEFAULT_HOST {
                HUB_HOSTS[2]
            } else {
                &source.host
            };
            let anywhere = ["0.0.0.0/0", "::/0"].iter().flat_map(|all| all.parse()).collect();
            let request = head::Request {
                egress: if source.restricted {
                    self.context.egress.clone()
                } else {
                    Arc::new(EgressPolicy { networks: anywhere })
                },
                location: format!("{host}/v2/{}/manifests/{version}", source.path),
                verify_tls: source.verify_tls,
                login: self.login(source),
            };
            match self.context.runtime.block_on(request.send()) {
                found @ Head::Digest(_) => Ok(found),
                other => Err(other),
            }
        });
        result.unwrap_or_else(|other| other)
    }

    /// The credentials for a source. Docker writes its hosts with or without a scheme and a path.
    fn login(&self, source: &Source) -> Option<String> {
        let is_for_it = |(key, _): &(&String, &Value)| {
            let host = key
                .rsplit("://")
                .next()
                .and_then(|rest| rest.split('/').next())
                .unwrap_or_default();
            host == source.host || (source.host == DEFAULT_HOST && HUB_HOSTS.contains(&host))
        };
        let (_, entry) = self.auth["auths"].as_object()?.iter().find(is_for_it)?;
        entry["auth"].as_str().map(str::to_owned)
    }

    /// A check that fails once this much time has passed.
    fn deadline_check(&self, ms: u64, why: &'static str) -> impl Fn() -> io::Result<()> {
        let (clock, deadline_ms) = (&self.context.clock, self.context.clock.boot_ms() + ms);
        move || match clock.boot_ms() < deadline_ms {
            true => Ok(()),
            false => Err(io::Error::other(why)),
        }
    }

    fn look_up(&self, source: &Source, check_deadline: Check<'_>) -> Result<PinnedImage, JobError> {
        let parse = |json: &[u8]| serde_json::from_slice::<Value>(json).unwrap_or_default();
        let manifest = self.inspect(source, &self.version, &[], check_deadline)?;
        let digest = format!(
            "@sha256:{}",
            hex::encode(ring::digest::digest(&ring::digest::SHA256, &manifest))
        );
        let architectures_of = |platforms: Vec<&Value>| {
            let linux = platforms.into_iter().filter(|platform| platform["os"] == "linux");
            let names = linux.filter_map(|platform| platform["architecture"].as_str());
            let mut names: Vec<_> = names.map(|name| format!("{name:.16}")).take(32).collect();
            names.dedup();
            names
        };
        let config_for = |architecture: &str| {
            let flags = ["--config", &format!("--override-arch={architecture}")];
            self.inspect(source, &digest, &flags, check_deadline)
                .map(|config| parse(&config))
        };
        let (architectures, config) = match parse(&manifest)["manifests"].as_array() {
            Some(index) => {
                let all = architectures_of(index.iter().map(|entry| &entry["platform"]).collect());
                let chosen = all.iter().find(|name| *name == architecture()).or(all.first());
                // The config only guides placement, so ignore a failure: the pull may still succeed.
                let config = chosen.and_then(|name| config_for(name).ok());
                (all, config.unwrap_or_default())
            }
            None => config_for(architecture()).map(|config| (architectures_of(vec![&config]), config))?,
        };
        if architectures.is_empty() {
            return Err(JobError::Invalid(format!(
                "{}{} is not a Linux image",
                self.repository, self.version
            )));
        }
        let requirement = Config::of(config).environment().remove("NVIDIA_REQUIRE_CUDA");
        Ok(PinnedImage {
            reference: format!("{}{digest}", self.repository),
            architectures,
            require_cuda: requirement.map(|text| format!("{text:.REQUIREMENT_CHARS_MAX$}")),
            is_stale: false,
        })
    }

    /// Returns the configuration of the image for this node, which a pull gets only after the layers.
    pub(crate) fn config(&self, check: Check<'_>) -> Option<Value> {
        let config = self.first_success(|source| self.inspect(source, &self.version, &["--config"], check));
        serde_json::from_slice(&config.ok()?).ok()
    }

    fn inspect(
        &self,
        source: &Source,
        version: &str,
        flags: &[&str],
        check_deadline: Check<'_>,
    ) -> Result<Vec<u8>, JobError> {
        let home = tempfile::Builder::new()
            .prefix(".login-")
            .tempdir_in(self.context.runs.join(IMAGES_DIR))
            .map_err(|error| JobError::Unavailable(format!("cannot write to the node's disk: {error}")))?;
        let mut skopeo = self
            .skopeo(home.path())
            .map_err(|error| JobError::Unavailable(error.to_string()))?;
        skopeo
            .args([INSPECT_TIMEOUT, "inspect", "--raw", "--authfile", AUTH_FILE])
            .args(flags);
        skopeo
            .arg(format!("--tls-verify={}", source.verify_tls))
            .arg(format!("docker://{}/{}{version}", source.host, source.path));
        source.run(self.context, &mut skopeo, check_deadline).map_err(|error| {
            let text = error.to_string();
            if error.kind() == tool::NODE_FAULT {
                return JobError::Unavailable(text);
            }
            let advice = match ["unauthorized", "denied"].iter().any(|word| text.contains(word)) {
                true if self.login(source).is_some() => format!("; the registry rejected the login in {REGISTRY_AUTH}"),
                true => format!("; a private image needs `holdfast secret set {REGISTRY_AUTH}`"),
                false => String::new(),
            };
            // skopeo reports every failure as a name parsing error, so strip that prefix.
            let cause = text
                .split_once("\": ")
                .filter(|_| text.starts_with("Error parsing image name"))
                .map_or(&*text, |(_, cause)| cause);
            JobError::NotFound(format!(
                "cannot find image {}{}: {cause}{advice}",
                self.repository, self.version
            ))
        })
    }
}
