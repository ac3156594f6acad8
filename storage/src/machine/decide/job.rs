//! Decides a lease's job options, secrets, catalog images and progress reports.

use holdfast_proto::command::CreateLease;
use holdfast_proto::customer::member::{ALL_MEMBER_SECRETS_MAX, MEMBER_SECRETS_MAX, split_secret};
use holdfast_proto::download::{CACHED_MAX, SOURCE_ID_BYTES};
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::id::{Epoch, LeaseId, Name, TenantId};
use holdfast_proto::image::{CATALOG_MAX, VARIANTS_MAX, Variant};
use holdfast_proto::job::{Job, PATHS_MAX, is_mount_point, relative_parts, split_url};
use holdfast_proto::limits::FIRST_SANDBOX_UID;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::setting::{SECRET_BYTES_MAX, SECRETS_MAX, Sealed, Setting, is_variable_name};
use holdfast_proto::tenant::Principal;
use holdfast_proto::time::Span;
use holdfast_proto::version;

use super::super::State;
use super::super::draft::Draft;
use super::attempt::{check_epoch, wrong_state};
use super::{checkpoint, fields, token, validate};

/// Returns an unused sandbox uid. Tenants are never removed, so no uid is reused.
pub(super) fn next_uid(state: &State) -> u32 {
    let tenants = state
        .tenants
        .keys()
        .map(|tenant| state.fields_of(&Entity::Tenant(tenant.clone())));
    tenants
        .filter_map(|fields| fields.uid)
        .max()
        .map_or(FIRST_SANDBOX_UID, |uid| uid.saturating_add(1))
}

fn require(valid: bool, field: &str, given: &str, allowed: &str) -> Result<(), Rejection> {
    validate::text(field, given)?;
    valid
        .then_some(())
        .ok_or_else(|| validate::out_of_range(field, given, allowed))
}

pub(super) fn check_path(path: &str) -> Result<(), Rejection> {
    let valid = !path.is_empty() && relative_parts(path).is_some();
    require(valid, "path", path, "relative to the working directory, without `..`")
}

pub(super) fn check(draft: &Draft, create: &CreateLease, job: &Job) -> Result<(), Rejection> {
    validate::within("number of inputs", job.inputs.len(), 0..=PATHS_MAX)?;
    validate::within("number of outputs", job.outputs.len(), 0..=PATHS_MAX)?;
    validate::within("number of volumes", job.volumes.len(), 0..=PATHS_MAX)?;
    validate::within("number of secrets", job.secrets.len(), 0..=SECRETS_MAX)?;
    if let Some(interval) = job.sync_interval {
        validate::within("sync interval", interval, Span::seconds(1)..=Span::seconds(86_400))?;
    }
    check_secrets(draft, create, job)?;
    let inputs = job.inputs.iter().map(|input| &input.path).chain(&job.bitstream);
    for path in inputs.chain(job.outputs.iter().map(|output| &output.path)) {
        check_path(path)?;
    }
    for url in job.urls() {
        require(split_url(url).is_some(), "URL", url, "s3://BUCKET/KEY")?;
    }
    for volume in &job.volumes {
        validate::text("volume", &volume.source)?;
        require(
            is_mount_point(&volume.target),
            "volume target",
            &volume.target,
            "an absolute path outside /proc, /sys, /dev and /holdfast",
        )?;
    }
    if let Some(image) = &job.image {
        validate::text("image", &image.name)?;
        require(
            image.pinned.is_some() != image.archive.is_some(),
            "image",
            &image.name,
            "pinned or uploaded",
        )?;
    }
    // `folder` is the workload's working directory.
    if let Some(folder) = create
        .workload
        .folder
        .as_ref()
        .filter(|_| job.upload.is_some() || !job.inputs.is_empty())
    {
        return Err(validate::out_of_range(
            "folder",
            folder,
            "absent with an upload or inputs",
        ));
    }
    job.uploads()
        .try_for_each(|shard| checkpoint::check_holders(draft, shard))
}

pub(super) fn check_secrets(draft: &Draft, create: &CreateLease, job: &Job) -> Result<(), Rejection> {
    job.secrets.iter().try_for_each(|name| {
        let known = draft
            .state()
            .secret_for(&create.tenant, draft.owner.as_deref(), name)
            .is_some();
        require(known, "secret", name, "set first, with `holdfast secret set`")
    })
}

/// Checks the Docker-style options: `image_args`, `entrypoint` and outputs in `/workspace`.
pub(super) fn check_entrypoint(create: &CreateLease, fields: &Fields) -> Result<(), Rejection> {
    let has_image = fields.job.as_ref().is_some_and(|job| job.image.is_some());
    let image_args = fields.image_args == Some(true);
    require(
        has_image || !image_args,
        "image_args",
        "true",
        "absent without an image",
    )?;
    let outputs = fields.job.as_ref().map_or(&[][..], |job| &job.outputs);
    let named = fields.workspace_outputs.as_deref().unwrap_or_default();
    validate::within("number of workspace_outputs", named.len(), 0..=outputs.len())?;
    for path in named {
        // Outputs are saved under their relative paths, so one path cannot be in both directories.
        let (in_outputs, in_workspace) = (
            outputs.iter().filter(|output| output.path == *path),
            named.iter().filter(|other| *other == path),
        );
        let allowed = "an output, and not also one in the working directory";
        require(
            in_outputs.count() == in_workspace.count(),
            "an output in /workspace",
            path,
            allowed,
        )?;
    }
    let Some(program) = &fields.entrypoint else {
        return Ok(());
    };
    require(has_image, "entrypoint", program, "absent without an image")?;
    require(!image_args, "entrypoint", program, "absent with image_args")?;
    let has_program = !(program.is_empty() && create.workload.command.is_empty());
    require(
        has_program && !program.contains('\0'),
        "entrypoint",
        program,
        "a program, or empty before a command",
    )
}

pub(super) fn set(draft: &mut Draft, principal: &Principal, setting: &Setting) -> Result<(), Rejection> {
    validate::cluster_version(draft.state().cluster.level, version::JOBS, "this setting")?;
    let mut changed = Fields::default();
    let entity = match setting {
        Setting::Secret { tenant, name, sealed } => {
            check_secret(draft, tenant, name, sealed.as_ref())?;
            changed.secret = Some(Box::new(sealed.clone().unwrap_or_default()));
            Entity::Secret(tenant.clone(), name.clone())
        }
        Setting::Image { name, variants } => {
            check_image(draft.state(), name, variants)?;
            changed.variants = Some(variants.clone());
            Entity::Image(name.clone())
        }
        Setting::Progress { lease, epoch, text } => {
            check_progress(draft, principal, *lease, *epoch)?;
            validate::text("progress", text)?;
            changed.progress = Some(text.clone());
            Entity::Lease(*lease)
        }
        Setting::Hold { tenant, causes } => {
            validate::cluster_version(draft.level(), version::TENANCY, "this setting")?;
            draft.tenant(tenant)?;
            validate::within("number of causes", causes.len(), 0..=2)?;
            // `holds` lists the reasons why the tenant's new leases wait.
            changed.holds = Some(causes.clone());
            Entity::Tenant(tenant.clone())
        }
        Setting::RegistryReached(lease) => {
            validate::cluster_version(draft.level(), version::TENANCY, "this setting")?;
            draft.lease(*lease)?;
            fields::forget_image_nodes(draft, *lease);
            return Ok(());
        }
        Setting::Downloads(node, cached) => {
            validate::cluster_version(draft.level(), version::ACCOUNTING, "this setting")?;
            draft.node(*node)?;
            validate::within("number of downloads", cached.len(), 0..=CACHED_MAX)?;
            for source in cached.keys() {
                validate::within("bytes of a source ID", source.len(), 1..=SOURCE_ID_BYTES)?;
            }
            changed.downloads = Some(cached.clone());
            Entity::Node(*node)
        }
        Setting::Template(name, template) => return super::link::set_template(draft, name, template.as_deref()),
        Setting::SshKey(tenant, name, line) => {
            return super::ssh::set_key(draft, principal, tenant, name, line.as_deref());
        }
        Setting::Standby(lease, epoch, nodes) => return super::failover::set_standby(draft, *lease, *epoch, nodes),
        Setting::Topology(topology) => return super::topology::set(draft, topology),
        Setting::SharedRoot(name, action) => return super::volume::shared::decide_root(draft, name, action),
        Setting::Checks(node, results) => return super::check::report(draft, *node, results),
        Setting::SignIn { token, person } => return token::sign_in(draft, token, person),
        Setting::OwnToken(requested) => return token::create_own(draft, principal, requested, None),
        Setting::RevokeOwn(id) => return token::revoke_own(draft, principal, *id),
        Setting::Fleet(_)
        | Setting::Volume(..)
        | Setting::Customer(_)
        | Setting::Gate(_)
        | Setting::NodeLease(_)
        | Setting::Partition(..)
        | Setting::ReleaseTasks(..)
        | Setting::Reports(..)
        | Setting::Demote { .. } => {
            unreachable!("decide.rs routes these to their own rules")
        }
    };
    fields::set(draft, entity, changed);
    Ok(())
}

fn check_secret(draft: &Draft, tenant: &TenantId, name: &str, sealed: Option<&Sealed>) -> Result<(), Rejection> {
    draft.tenant(tenant)?;
    let (variable, user) = split_secret(name);
    require(
        is_variable_name(variable) && user.is_none_or(|user| draft.state().membership(tenant, user).is_some()),
        "secret",
        name,
        "a variable name such as HF_TOKEN",
    )?;
    let exists = draft.state().secret(tenant, name).is_some();
    let Some(sealed) = sealed else {
        return require(exists, "secret", name, "one of `holdfast secret list`");
    };
    validate::text("key", &sealed.key)?;
    validate::within(
        "bytes of the encrypted secret",
        sealed.data.len(),
        1..=2 * SECRET_BYTES_MAX,
    )?;
    let stored = draft.state().secrets_of(tenant);
    let users = || {
        stored
            .iter()
            .map(|(name, _)| split_secret(name).1)
            .chain((!exists).then_some(user))
    };
    validate::within(
        "number of members' secrets",
        users().flatten().count(),
        0..=ALL_MEMBER_SECRETS_MAX,
    )?;
    let secrets_max = user.map_or(SECRETS_MAX, |_| MEMBER_SECRETS_MAX);
    validate::within(
        "number of secrets",
        users().filter(|other| *other == user).count(),
        0..=secrets_max,
    )
}

fn check_image(state: &State, name: &Name, variants: &[Variant]) -> Result<(), Rejection> {
    validate::name(state.cluster.level, "image", name)?;
    validate::within("number of variants", variants.len(), 0..=VARIANTS_MAX)?;
    for variant in variants {
        let ordered = variant.compute_min.unwrap_or(0) <= variant.compute_max.unwrap_or(u16::MAX);
        require(ordered, "variant", &variant.requirements(), "an ascending range")?;
        require(
            !variant.reference.is_empty(),
            "variant",
            &variant.reference,
            "an image reference",
        )?;
    }
    let others = state.images().filter(|(other, _)| *other != name).count();
    validate::within("number of images", others + 1, 0..=CATALOG_MAX)
}

fn check_progress(draft: &Draft, principal: &Principal, id: LeaseId, epoch: Epoch) -> Result<(), Rejection> {
    let lease = draft.lease(id)?;
    check_epoch(&lease, epoch)?;
    match principal {
        Principal::Node(node) if lease.nodes().all(|member| member != *node) => {
            Err(Rejection::NotAMember { lease: id, node: *node })
        }
        _ if lease.status.is_ended() => Err(wrong_state(&lease, "an ended lease makes no progress")),
        _ => Ok(()),
    }
}
