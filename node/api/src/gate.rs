//! Validates the options that hold a lease out of the queue (gate it): an array, dependencies, and waiting for quota.

use axum::http::StatusCode;
use holdfast_client::wire::options::{LeaseOptions, Options};
use holdfast_client::wire::problem::code;
use holdfast_proto::array::ArraySpec;
use holdfast_proto::fields::Fields;
use holdfast_proto::gate::{DEPENDENCIES_MAX, GateFailure, GateProblem};
use holdfast_proto::id::{LeaseId, RequestId, TenantId};
use holdfast_proto::lease::EndReason;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::Timestamp;
use holdfast_proto::version::ARRAYS;
use holdfast_storage::machine::State;

use crate::auth::Caller;
use crate::problem::Failure;
use crate::read::fresh;
use crate::{Api, volume};

/// Returns the fields of all options, with the array parsed and the dependencies resolved.
pub(crate) async fn admit(
    api: &Api,
    caller: &Caller,
    request: Option<RequestId>,
    tenant: &TenantId,
    options: &LeaseOptions,
) -> Result<Fields, Failure> {
    let mut fields = parse(options)?;
    if !fields.is_gated() {
        return Ok(fields);
    }
    let state = fresh(api).await?.state;
    if state.cluster.level < ARRAYS {
        let detail = format!(
            "arrays, dependencies and waiting for quota require cluster version {ARRAYS}, but the cluster is at {}; \
             upgrade every node first",
            state.cluster.level
        );
        return Err(Failure::new(StatusCode::CONFLICT, code::LEVEL_TOO_LOW, detail));
    }
    // A retry gets its first response, whatever has become of its dependencies.
    if request.is_none_or(|request| volume::outcome(&state, caller, request).is_none()) {
        resolve(api, caller, &state, tenant, &mut fields).await?;
    }
    Ok(fields)
}

fn parse(options: &LeaseOptions) -> Result<Fields, Failure> {
    let (mut fields, matrix) = (options.fields(), options.matrix.clone().unwrap_or_default());
    if options.array.is_some() || !matrix.is_empty() {
        let spec = ArraySpec::parse(options.array.as_deref().unwrap_or_default(), matrix);
        let invalid = |error| {
            Failure::new(
                StatusCode::UNPROCESSABLE_ENTITY,
                "array-invalid",
                format!("invalid array: {error}"),
            )
        };
        fields.array = Some(Box::new(spec.map_err(invalid)?));
    }
    fields.begin = options.begin_ms.map(Timestamp);
    fields.after_failure.take_if(|ids| ids.is_empty());
    if let Some(ids) = &fields.after_failure {
        fields.after_any.get_or_insert_default().extend(ids);
    }
    // Drop empty options, so that they do not require a newer cluster version.
    fields.after.take_if(|ids| ids.is_empty());
    fields.after_any.take_if(|ids| ids.is_empty());
    fields.lease_inputs.take_if(|inputs| inputs.is_empty());
    fields.wait_for_quota.take_if(|waits| !*waits);
    Ok(fields)
}

/// Checks that the caller may see each dependency, and resolves the archived ones.
pub(crate) async fn resolve(
    api: &Api,
    caller: &Caller,
    state: &State,
    tenant: &TenantId,
    fields: &mut Fields,
) -> Result<(), Failure> {
    let all = Vec::from_iter(fields.dependencies());
    if all.len() > DEPENDENCIES_MAX {
        let detail = format!(
            "number of dependencies is {}; it must be at most {DEPENDENCIES_MAX}",
            all.len()
        );
        return Err(Failure::new(StatusCode::UNPROCESSABLE_ENTITY, "out-of-range", detail));
    }
    for lease in all {
        let unknown = || Failure::rejected(Rejection::LeaseUnknown { lease }, None);
        let is_visible = |owner: &TenantId| owner == tenant && caller.sees_lease(state, tenant, lease);
        let recorded = state.enclosing_array(lease).map(|array| &array.template.requested);
        if let Some(requested_lease) = recorded.or_else(|| Some(&*state.leases.get(&lease)?.requested)) {
            is_visible(&requested_lease.tenant).then_some(()).ok_or_else(unknown)?;
            continue;
        }
        let has_files = state.checkpoints_of(lease).is_some_and(|set| is_visible(&set.tenant));
        let is_in = |ids: &Option<Vec<LeaseId>>| ids.iter().flatten().any(|id| *id == lease);
        let ended = api.parts().committed.ended_lease(lease).await?;
        // A dependency's files can outlive the record of how it ended. The state machine then treats the dependency as
        // ended, but not as succeeded.
        if has_files && ended.is_none() && !is_in(&fields.after) {
            continue;
        }
        let ended = ended.filter(|ended| is_visible(&ended.tenant)).ok_or_else(unknown)?;
        // A dependency must have succeeded unless it is in `after_any` and not in `after`.
        let is_unmet = match ended.reason {
            EndReason::Completed => is_in(&fields.after_failure),
            _ => is_in(&fields.after) || !is_in(&fields.after_any),
        };
        if is_unmet {
            let (label, reason) = (ended.label, ended.reason);
            let detail = format!(
                "the lease could never start: {}",
                GateFailure::Dependency { lease, label, reason }
            );
            return Err(Failure::new(StatusCode::CONFLICT, "dependency-failed", detail));
        }
        if let Some(input) = fields
            .lease_inputs
            .iter()
            .flatten()
            .find(|input| input.lease == lease && !has_files)
        {
            let path = input.path.chars().take(200).collect();
            return Err(Failure::rejected(GateProblem::NoOutput { lease, path }.into(), None));
        }
        for ids in fields
            .after
            .iter_mut()
            .chain(&mut fields.after_failure)
            .chain(fields.after_any.as_mut().filter(|_| !has_files))
        {
            ids.retain(|id| *id != lease);
        }
        // Still wait for quota, as the dropped dependency implied.
        fields.wait_for_quota = Some(true);
    }
    Ok(())
}
