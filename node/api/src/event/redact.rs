//! Hides the values of a lease's environment and matrix variables from readers other than its tenant and operators.
//!
//! Events are redacted when read, so those of any age are covered. Read-only and subscriber tokens get redacted values
//! even when they are bound to the tenant, and so does every webhook.

use holdfast_client::wire::lease::LeaseView;
use holdfast_client::wire::workspace::WorkspaceStart;
use holdfast_proto::array::MatrixAxis;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{Digest, TenantId};
use holdfast_proto::tenant::Role;
use holdfast_proto::workload::Workload;

use crate::auth::Caller;
use crate::volume::Defaults;

pub(crate) const REDACTED: &str = "[redacted]";

/// Returns the event as this reader may see it, if that differs from the event itself.
pub(crate) fn redacted(record: &EventRecord, reader: Option<&Caller>) -> Option<EventRecord> {
    let (tenant, workload) = match &record.event {
        Event::LeaseRequested(requested) => (&requested.tenant, &requested.workload),
        Event::ServiceConfigured(configured) => (
            &configured.service.tenant,
            &configured.revision.as_ref()?.template.lease.workload,
        ),
        Event::FieldsSet(set) if let Entity::Volume(name) = &set.entity => {
            let is_hidden = !reader.is_some_and(|reader| is_entitled(reader, &name.tenant));
            let mut defaults = Defaults::of(
                set.fields
                    .volume
                    .as_ref()
                    .filter(|volume| is_hidden && !volume.request.is_empty())?,
            );
            redact_start(&mut defaults.start);
            let (mut record, mut set) = (record.clone(), set.clone());
            set.fields.volume.as_mut()?.request = defaults.encode();
            record.event = Event::FieldsSet(set);
            return Some(record);
        }
        // The event names no tenant, but only its tenant's tokens and the cluster's own receive it.
        Event::FieldsSet(set) if set.fields.array.is_some() && !reader.is_some_and(runs_workloads) => {
            let (mut record, mut set) = (record.clone(), set.clone());
            redact_matrix(&mut set.fields.array.as_mut()?.matrix);
            record.event = Event::FieldsSet(set);
            return Some(record);
        }
        _ => return None,
    };
    if reader.is_some_and(|reader| is_entitled(reader, tenant)) || workload.environment.is_empty() {
        return None;
    }
    let mut record = record.clone();
    redact(match &mut record.event {
        Event::LeaseRequested(requested) => &mut requested.workload,
        Event::ServiceConfigured(configured) => &mut configured.revision.as_mut()?.template.lease.workload,
        _ => return None,
    });
    Some(record)
}

/// Whether a reader may see the values of a tenant's environment variables.
pub(crate) fn is_entitled(reader: &Caller, tenant: &TenantId) -> bool {
    // A member is shown only workloads in which they could open a shell.
    runs_workloads(reader) && reader.sees_common(tenant)
}

fn runs_workloads(reader: &Caller) -> bool {
    matches!(reader.role, Role::Operator | Role::Tenant | Role::Member)
}

pub(crate) fn redacted_view(mut view: LeaseView, reader: &Caller) -> LeaseView {
    if let Some(array) = view.array.as_mut().filter(|_| !is_entitled(reader, &view.tenant)) {
        redact_matrix(&mut array.matrix);
    }
    view
}

fn redact_matrix(matrix: &mut [MatrixAxis]) {
    matrix.iter_mut().for_each(|axis| axis.values.fill(REDACTED.to_owned()));
}

pub(crate) fn redact(workload: &mut Workload) {
    for (_, value) in &mut workload.environment {
        REDACTED.clone_into(value);
    }
}

pub(crate) fn redact_start(start: &mut WorkspaceStart) {
    if let Some(serde_json::Value::Object(variables)) = start.0.get_mut("environment") {
        variables.values_mut().for_each(|value| *value = REDACTED.into());
    }
}

/// Like [`redacted`], and also blanks digests, salts and ciphertexts, which only a copy of the state needs.
pub(crate) fn without_secrets(record: &EventRecord, reader: Option<&Caller>) -> EventRecord {
    let mut record = redacted(record, reader).unwrap_or_else(|| record.clone());
    let blank = Digest::default();
    match &mut record.event {
        Event::JoinTokenCreated(token) => token.secret = blank,
        Event::AccessTokenCreated(token) => token.secret = blank,
        Event::WebhookCreated(hook) | Event::WebhookRotated(hook) => (hook.salt, hook.secret) = (blank, blank),
        Event::ServiceKeyChanged(changed) => changed.key.iter_mut().for_each(|key| key.secret = blank),
        Event::FieldsSet(set) => {
            for retired in set.fields.retired_secrets.iter_mut().flatten() {
                (retired.salt, retired.secret) = (blank, blank);
            }
            // Empty data means that the secret was removed.
            let fields = &mut set.fields;
            let token = fields.token.as_mut().map(|token| {
                token.digest = blank;
                &mut token.sealed
            });
            let all = [
                fields.secret.as_deref_mut(),
                fields.sealed_environment.as_deref_mut(),
                token,
            ];
            for sealed in all.into_iter().flatten().filter(|sealed| !sealed.data.is_empty()) {
                (sealed.key, sealed.data) = (String::new(), REDACTED.to_owned());
            }
        }
        _ => {}
    }
    record
}
