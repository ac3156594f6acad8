//! Hides the values of a lease's environment variables from readers other than its tenant and operators.
//!
//! It happens on the way out, so it covers events of any age. Read-only and subscriber tokens count as other readers even when
//! they are bound to the tenant, and so does every webhook.

use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::tenant::Role;

use crate::auth::Caller;

const REDACTED: &str = "[redacted]";

/// Returns the event as this reader may see it, if that differs from the event itself.
pub(crate) fn redacted(record: &EventRecord, reader: Option<&Caller>) -> Option<EventRecord> {
    let Event::LeaseRequested(requested) = &record.event else {
        return None;
    };
    let entitled = reader.is_some_and(|reader| match reader.role {
        Role::Operator => true,
        Role::Tenant => reader.tenant.as_ref() == Some(&requested.tenant),
        _ => false,
    });
    if entitled || requested.workload.environment.is_empty() {
        return None;
    }
    let mut requested = requested.clone();
    for (_, value) in &mut requested.workload.environment {
        REDACTED.clone_into(value);
    }
    Some(EventRecord {
        event: Event::LeaseRequested(requested),
        ..record.clone()
    })
}
