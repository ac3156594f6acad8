//! Fetches a run's image, its files and its models at the same time.
//!
//! Files and models need only two facts of the image: who owns them, and its `ENV`, which may name a hub or a cache.
//! Those are usually known long before the layers have arrived.

use std::io;
use std::path::PathBuf;
use std::sync::mpsc::{Sender, channel};

use holdfast_executor::supervisor::setup::IdMap;
use holdfast_proto::download::models;

use super::RunRequirements;
use crate::image::{self, UnpackedImage};
use crate::network::Network;
use crate::oci::config::Config;
use crate::oci::{Bind, Plan};
use crate::preparation::Preparation;
use crate::scratch::storage;
use crate::secret::Values;
use crate::tree::Dir;
use crate::{failed, oci};

pub(super) struct Fetched {
    pub(super) image: Option<UnpackedImage>,
    pub(super) container: Option<Plan>,
    pub(super) volumes: Vec<Bind>,
    pub(super) cache: PathBuf,
}

/// The owner of a run's files, and its image's `ENV`.
type Facts = (Option<u32>, Values);

impl RunRequirements {
    pub(super) fn fetch(
        &self,
        preparation: &Preparation<'_>,
        secrets: &Values,
        network: Network,
        uid_shift: Option<IdMap>,
    ) -> io::Result<Fetched> {
        let (sender, facts) = channel();
        let image = move || self.fetch_image(preparation, secrets, network, uid_shift, &sender);
        let files = || {
            // Without the facts, the image has failed.
            let fetched = facts
                .recv()
                .ok()
                .map(|facts| self.fetch_files(preparation, secrets, facts));
            fetched.transpose()
        };
        let both = preparation.in_parallel(image, files);
        let ((image, container), files) = preparation.take_failure(both)?;
        match files.filter(|(owner, ..)| *owner == container.as_ref().and_then(Plan::owner)) {
            Some((_, volumes, cache)) => Ok(Fetched {
                image,
                container,
                volumes,
                cache,
            }),
            // The next try finds the image in the cache, and so makes no assumption.
            None => Err(io::Error::other("the image's /etc/passwd gives its USER another uid")),
        }
    }

    /// Pulls the image and plans the container. Sends the facts as soon as they are known, and perhaps again.
    fn fetch_image(
        &self,
        preparation: &Preparation<'_>,
        secrets: &Values,
        network: Network,
        uid_shift: Option<IdMap>,
        facts: &Sender<Facts>,
    ) -> io::Result<(Option<UnpackedImage>, Option<Plan>)> {
        let workload = &self.request.work.requested.workload;
        let (as_docker, has_models) = (
            super::runs_as_docker(workload, &self.fields),
            models(workload).next().is_some(),
        );
        let preview = |config| {
            let config = Config::of(config);
            if let Some(uid) = if as_docker { config.uid_without_files() } else { Some(0) } {
                drop(facts.send((oci::user::owner(self.id_map, uid), config.environment())));
            }
        };
        // Asking for the configuration costs a request, which a registry may count towards a limit.
        let has_downloads = has_models || self.input_paths().next().is_some();
        let pull = |image| {
            if !as_docker && !has_models {
                preview(serde_json::Value::Null);
            }
            let preview = (has_models || (as_docker && has_downloads)).then_some(&preview as image::Preview<'_>);
            image::ensure(preparation, image, secrets, uid_shift, preview).map_err(|error| {
                io::Error::new(
                    error.kind(),
                    failed(format!("cannot pull image {}", image.name), &error),
                )
            })
        };
        let image = self.job.image.as_ref().map(pull).transpose()?;
        let plan = || self.plan_container(preparation.context, image.as_ref(), network);
        let container = self.is_containerized.then(plan).transpose();
        let container = container.inspect_err(|_| preparation.is_error_permanent.set(true))?;
        let environment = image.as_ref().map(|image| image.config.environment());
        drop(facts.send((
            container.as_ref().and_then(Plan::owner),
            environment.unwrap_or_default(),
        )));
        Ok((image, container))
    }

    /// Returns the owner that the files got, the mounts of volumes, and the tenant's cache.
    fn fetch_files(
        &self,
        preparation: &Preparation<'_>,
        secrets: &Values,
        (owner, environment): Facts,
    ) -> io::Result<(Option<u32>, Vec<Bind>, PathBuf)> {
        let (context, directory) = (preparation.context, &self.request.folder);
        // First, because it empties the run's directory, where a tenant with a small quota has its cache.
        let volumes = self.mount(preparation, owner)?;
        let cache = storage::pin_cache(context, directory, self.tenant(), &preparation.scope, owner)?;
        let models = || self.prefetch_models(preparation, environment, secrets, &cache, &Dir::open(&cache, owner)?);
        let inputs = || match self.root_mount().is_none_or(|root| !root.writable) {
            true => self.populate_workspace(preparation, secrets, owner),
            false => Ok(()),
        };
        preparation.in_parallel(models, inputs)?;
        Ok((owner, volumes, cache))
    }
}
