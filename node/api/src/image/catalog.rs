//! The built-in images, and which variant fits a request. Pure.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::condition::{self, Condition};
use holdfast_proto::fields::Fields;
use holdfast_proto::id::{Name, NodeId, TenantId};
use holdfast_proto::image::{Image, Variant, Version};
use holdfast_proto::job::Job;
use holdfast_proto::label::has_all;
use holdfast_proto::lease::ResourceRequest;
use holdfast_proto::node::NodeRole;
use holdfast_storage::machine::{HostNeeds, State, Unfit};

/// Name, reference, minimum and maximum compute capability, and minimum CUDA version. Versions are multiplied by ten.
type Row = (&'static str, &'static str, u16, u16, u16);

/// Images for amd64 only and without libibverbs, best first. They are preferred, being smaller.
const SLIM: [Row; 5] = [
    ("pytorch", "pytorch/pytorch:2.8.0-cuda12.8-cudnn9-runtime", 70, 120, 128),
    ("pytorch", "pytorch/pytorch:2.6.0-cuda12.4-cudnn9-runtime", 50, 90, 124),
    ("pytorch", "pytorch/pytorch:2.7.1-cuda11.8-cudnn9-runtime", 50, 90, 118),
    // Later tags need cuDNN 9 but contain 8.9, so they fall back to the CPU.
    ("tensorflow", "tensorflow/tensorflow:2.17.0-gpu", 60, 90, 123),
    ("tensorflow", "tensorflow/tensorflow:2.14.0-gpu", 60, 90, 118),
];

/// Images with libibverbs and its providers, best first.
const WITH_VERBS: [Row; 8] = [
    ("pytorch", "nvcr.io/nvidia/pytorch:25.10-py3", 75, 121, 130),
    ("pytorch", "nvcr.io/nvidia/pytorch:25.03-py3", 75, 120, 128),
    ("pytorch", "nvcr.io/nvidia/pytorch:24.05-py3", 70, 90, 124),
    ("pytorch", "nvcr.io/nvidia/pytorch:23.10-py3", 70, 90, 122),
    ("tensorflow", "nvcr.io/nvidia/tensorflow:24.05-tf2-py3", 70, 90, 124),
    ("vllm", "vllm/vllm-openai:v0.35.0", 75, 121, 130),
    ("vllm", "vllm/vllm-openai:v0.10.2", 70, 120, 128),
    ("vllm", "vllm/vllm-openai:v0.8.5", 70, 90, 124),
];

/// Compares references, because `image add` copies the built-in variants into the operator's entry.
fn is_slim(variant: &Variant) -> bool {
    SLIM.iter().any(|(_, reference, ..)| *reference == variant.reference)
}

/// Returns the catalog: the built-in images with the operator's overrides.
pub(super) fn of(state: &State) -> BTreeMap<Name, Vec<Variant>> {
    let mut catalog: BTreeMap<Name, Vec<Variant>> = BTreeMap::new();
    for (name, reference, compute_min, compute_max, cuda_min) in SLIM.into_iter().chain(WITH_VERBS) {
        let variants = catalog
            .entry(name.parse().expect("built-in names are valid"))
            .or_default();
        variants.push(Variant {
            reference: reference.to_owned(),
            compute_min: Some(compute_min),
            compute_max: Some(compute_max),
            cuda_min: Some(cuda_min),
        });
    }
    catalog.extend(state.images().map(|(name, variants)| (name.clone(), variants.to_vec())));
    catalog.retain(|_, variants| !variants.is_empty());
    catalog
}

/// A lease request, evaluated against an idle cluster.
#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    pub(super) state: &'a State,
    pub(super) tenant: &'a TenantId,
    pub(super) resources: &'a ResourceRequest,
    pub(super) conditions: &'a [Condition],
    pub(super) fields: &'a Fields,
}

/// A node that cannot run containers at all can be repaired, so a lease waits for it rather than being rejected.
fn is_mismatch(why: &Unfit) -> bool {
    matches!(
        why,
        Unfit::Architecture(_) | Unfit::Variant | Unfit::Volume(_) | Unfit::Driver(_) | Unfit::Uncached
    )
}

impl Request<'_> {
    /// Returns the most devices that the request could get on these nodes. For a CPU-only request, returns 1 if any
    /// node is eligible.
    fn most_on(&self, nodes: &[NodeId]) -> u32 {
        if self.resources.is_cpu_only() {
            let (zones, labels) = (&self.resources.zones, condition::labels(self.conditions));
            let mut specs = nodes.iter().filter_map(|node| Some(&self.state.nodes.get(node)?.spec));
            return u32::from(specs.any(|spec| {
                spec.role != NodeRole::Witness
                    && (zones.is_empty() || zones.contains(&spec.zone))
                    && has_all(self.state.labels_of(spec.node), labels)
            }));
        }
        self.state.most_on(nodes, self.resources, self.conditions)
    }

    /// Returns the nodes whose devices match the request, each with the reason, if any, why it cannot run the job.
    pub(super) fn candidates(&self, job: &Job) -> Vec<(NodeId, Option<Unfit>)> {
        let needs = HostNeeds {
            tenant: self.tenant,
            request: self.resources,
            job: Some(job),
            fields: self.fields,
        };
        let nodes = self
            .state
            .present_nodes()
            .map(|node| node.spec.node)
            .filter(|node| self.most_on(&[*node]) > 0);
        // A mount comes back, so a lease waits for it.
        let failing = |node| {
            self.state
                .failing_mount(node, self.tenant, self.fields)
                .map(Unfit::Volume)
        };
        let unfit = |node| {
            self.state
                .unfit(node, needs)
                .filter(|why| failing(node).as_ref() != Some(why))
        };
        nodes.map(|node| (node, unfit(node))).collect()
    }

    /// Whether the request fits without the nodes that `excludes` matches. Also true if it would not fit even with
    /// them, because the state machine rejects that case.
    fn fits(&self, job: &Job, excludes: fn(&Unfit) -> bool) -> bool {
        let candidates = self.candidates(job);
        let all: Vec<_> = candidates.iter().map(|(node, _)| *node).collect();
        let eligible = candidates.iter().filter(|(_, why)| !why.as_ref().is_some_and(excludes));
        let eligible: Vec<_> = eligible.map(|(node, _)| *node).collect();
        let devices_needed = self.resources.devices_min.max(1);
        self.most_on(&eligible) >= devices_needed || self.most_on(&all) < devices_needed
    }

    /// Fails with one node's reason if too few nodes could ever run the job.
    pub(super) fn check(&self, job: &Job) -> Result<(), String> {
        let mut unfit = self
            .candidates(job)
            .into_iter()
            .filter_map(|(node, why)| Some((node, why.filter(is_mismatch)?)));
        match unfit
            .next()
            .and_then(|(node, why)| Some((self.state.nodes.get(&node)?, why)))
        {
            Some((node, why)) if !self.fits(job, is_mismatch) => Err(format!("node {} {why}", node.spec.label)),
            _ => Ok(()),
        }
    }

    /// Returns the first variant that enough nodes can run now or, failing that, once they are repaired.
    fn best<'v>(&self, variants: &'v [Variant], job: &Job) -> Option<&'v Variant> {
        let first = |requests: &[&Request<'_>], excludes: fn(&Unfit) -> bool| {
            variants.iter().find(|variant| {
                let image = Some(Image {
                    variant: Some((*variant).clone()),
                    architectures: Vec::from_iter(is_slim(variant).then(|| "amd64".to_owned())),
                    ..Image::default()
                });
                let job = Job { image, ..job.clone() };
                requests.iter().all(|request| request.fits(&job, excludes))
            })
        };
        // A workspace keeps its image, so one that is created without GPUs prefers a variant that the cluster's GPUs can run.
        let gpu_compatible = self.resources.is_cpu_only().then(|| {
            let resources = &ResourceRequest {
                devices_min: 1,
                devices_max: 1,
                ..self.resources.clone()
            };
            first(&[self, &Request { resources, ..*self }], is_mismatch)
        });
        gpu_compatible
            .flatten()
            .or_else(|| first(&[self], |_| true))
            .or_else(|| first(&[self], is_mismatch))
    }

    /// The best variant that fits, or `None` if the name is not in the catalog. The error names what would fit.
    pub(super) fn variant(&self, name: &str, job: &Job, rdma: bool) -> Result<Option<Variant>, String> {
        let mut catalog = of(self.state);
        for variants in catalog.values_mut().filter(|_| rdma) {
            variants.retain(|variant| !is_slim(variant));
        }
        let Some((_, variants)) = catalog
            .iter()
            .find(|(known, _)| known.as_str().eq_ignore_ascii_case(name))
        else {
            return Ok(None);
        };
        if variants.is_empty() {
            return Err(format!(
                "image {name} has no variant with libibverbs, which --rdma needs; use an image that has it"
            ));
        }
        if let Some(variant) = self.best(variants, job) {
            return Ok(Some(variant.clone()));
        }
        let name = if rdma {
            &format!("{name} with libibverbs, which --rdma needs,")
        } else {
            name
        };
        let candidates: BTreeSet<_> = self.candidates(job).into_iter().map(|(node, _)| node).collect();
        let (mut requested, mut fitting) = (BTreeSet::new(), BTreeSet::new());
        for slot in self.state.devices.values() {
            let (model, capability) = (&slot.device.model, slot.device.compute_capability);
            let cuda = self
                .state
                .host_of(slot.node)
                .and_then(|host| host.cuda_version.as_deref());
            let containers = self.state.host_of(slot.node).and_then(|host| host.containers.as_ref());
            let other_cpu = containers.map(|host| &host.architecture).filter(|cpu| *cpu != "amd64");
            if variants
                .iter()
                .filter(|variant| other_cpu.is_none() || !is_slim(variant))
                .any(|variant| variant.fits_gpu(capability) && variant.fits_driver(cuda))
            {
                fitting.insert(model.to_string());
            } else if candidates.contains(&slot.node) {
                let driver = cuda.map(|version| format!(", CUDA {version}")).unwrap_or_default();
                let cpu = other_cpu.map(|cpu| format!(", {cpu}")).unwrap_or_default();
                requested.insert(format!(
                    "{model} (compute capability {}{driver}{cpu})",
                    Version(capability)
                ));
            }
        }
        let others = catalog
            .iter()
            .filter(|(_, variants)| self.best(variants, job).is_some());
        Err(format!(
            "image {name} does not run on {}: it needs {}. GPUs here that it runs on: {}. Images that fit this request: {}",
            list(requested, ", "),
            list(variants.iter().map(Variant::requirements), "; or "),
            list(fitting, ", "),
            list(others.map(|(name, _)| name.to_string()), ", "),
        ))
    }
}

fn list(items: impl IntoIterator<Item = String>, separator: &str) -> String {
    let items: Vec<_> = items.into_iter().collect();
    if items.is_empty() {
        "none".to_owned()
    } else {
        items.join(separator)
    }
}
