//! Translates stored text for display.
//!
//! The state machine's sentences are part of the state hash, so they cannot be reworded where they are written. Raw
//! events and a problem's `rejection` member keep them. Text that no table lists is returned unchanged.

mod reasons;
mod rejections;
mod template;
#[cfg(test)]
mod tests;

use holdfast_proto::billing::display::price;
use holdfast_proto::lease::LeaseStatus;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::volume::{VolumeKind, VolumeProblem};

use self::rejections::{ALLOWED, CONFLICTS, FIELDS, MESSAGES, STATES};
use self::template::translate;

/// Stored format: `NodeInUse::holds` starts with this when leases prevent the removal.
const RUNS_LEASES: &str = "runs ";

/// Stored format: `OutOfRange::allowed` when a lease names an unknown secret.
const SECRET_UNSET: &str = "set first, with `holdfast secret set`";
/// Stored format: `OutOfRange::allowed` when an unknown secret is deleted or shared.
const SECRET_UNKNOWN: &str = "one of `holdfast secret list`";

/// Whether the `holds` of a [`Rejection::NodeInUse`], which says what blocks the node's removal, lists leases.
pub fn holds_leases(holds: &str) -> bool {
    holds.starts_with(RUNS_LEASES)
}

/// Translates the stored reason of a lease, service or webhook delivery. Not for reasons that a user typed.
pub fn reason(stored: &str) -> String {
    // A service's reason may quote the rejection of an instance.
    translate(&[reasons::REASONS, MESSAGES], stored)
}

/// Describes a rejection. `currency` is empty if unknown.
///
/// Advice follows the first `; `. The CLI replaces it in quota rejections, and the console drops clauses with commands.
pub fn rejection(stored: &Rejection, currency: &str) -> String {
    let mut shown = stored.clone();
    match &mut shown {
        Rejection::OutOfRange { given, allowed, .. } if allowed.as_str() == SECRET_UNSET => {
            return format!("there is no secret {given}; create it with `holdfast secret set {given}`");
        }
        Rejection::OutOfRange { given, allowed, .. } if allowed.as_str() == SECRET_UNKNOWN => {
            return format!("there is no secret {given}; see `holdfast secret list`");
        }
        Rejection::CannotFit { most: 0, .. } => {
            return "no GPU can ever fit this request; relax the constraints (models, zones, single node, CPU, memory); \
                    see `holdfast gpu list`"
                .to_owned();
        }
        Rejection::OutOfRange { field, given, allowed } => {
            // `given` is the user's own value, except for these two fields.
            if matches!(field.as_str(), "a workspace" | "an instance") {
                *given = translate(&[STATES], given);
            }
            *field = translate(&[FIELDS], field);
            *allowed = translate(&[ALLOWED], allowed);
        }
        Rejection::NodeInUse { holds, next, .. } => {
            *holds = translate(&[STATES], holds);
            *next = translate(&[STATES], next);
        }
        Rejection::LeaseState {
            lease,
            status: LeaseStatus::Ended(_),
            needed,
        } => return format!("{lease} has ended; {}", translate(&[STATES], needed)),
        Rejection::NodeState { needed: text, .. }
        | Rejection::LeaseState { needed: text, .. }
        | Rejection::DeviceConflict { problem: text, .. }
        | Rejection::OriginNotAllowed { who: text, .. } => *text = translate(&[STATES], text),
        Rejection::PlacementConflict { lease, problem } => {
            return format!("cannot place {lease}: {}", conflict(problem));
        }
        Rejection::ReservationConflict { problem } => return conflict(problem),
        Rejection::VolumeConflict { volume, problem }
            if volume.kind == VolumeKind::Workspace && matches!(**problem, VolumeProblem::Started(_)) =>
        {
            return format!("{stored}; run `holdfast workspace stop {}`", volume.name);
        }
        Rejection::SpendQuotaExceeded {
            tenant,
            asked_micros,
            left_micros,
        } => {
            let (rate, left) = (price(*asked_micros, currency), price(*left_micros, currency));
            return format!(
                "{rate} per hour requested, {left} left in the spending limit of tenant {tenant}; release a lease, \
                 request less, or ask an operator for more"
            );
        }
        _ => return translate(&[MESSAGES], &stored.to_string()),
    }
    shown.to_string()
}

fn conflict(problem: &str) -> String {
    translate(&[CONFLICTS], problem)
}
