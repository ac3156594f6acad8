//! Events of workspaces, volumes and saved images as text.

use holdfast_proto::event::Event;
use holdfast_proto::fields::Fields;
use holdfast_proto::volume::{PERIODIC, VolumeName};

/// Whether an event only records a periodic save or measurement of a volume. Human-readable lists omit these.
#[doc(hidden)]
pub fn is_periodic_save(event: &Event) -> bool {
    let Event::FieldsSet(set) = event else { return false };
    match (&set.fields.volume_status, &set.fields.checkpoints) {
        (Some(status), _) if status.measured_bytes.is_some() => status.warning.is_none() && status.bytes_max.is_none(),
        (Some(status), _) => set.fields.volume.is_none() && status.dirty.is_some() && status.failure.is_none(),
        (None, Some(files)) => {
            set.fields.snapshots_of.is_some() && files.list.last().is_some_and(|last| last.name == PERIODIC)
        }
        (None, None) => false,
    }
}

pub(super) fn describe(name: &VolumeName, fields: &Fields) -> String {
    let change = match (&fields.volume, &fields.volume_status, &fields.checkpoints) {
        (Some(record), ..) if record.deleted && record.renamed.is_some() => "was renamed".to_owned(),
        (Some(record), ..) if record.deleted => "was deleted".to_owned(),
        (Some(_), Some(_), _) => "has this name from now on".to_owned(),
        (Some(_), ..) => "was configured".to_owned(),
        (_, Some(status), _) if let Some(bytes) = status.measured_bytes => {
            let warning = status.warning.as_ref().map(|warning| format!("; {warning}"));
            format!("takes {} MiB{}", bytes.div_ceil(1 << 20), warning.unwrap_or_default())
        }
        (_, Some(status), _) => match (&status.failure, status.dirty, status.rollback) {
            (Some(why), ..) => format!("cannot be saved: {why}"),
            (_, Some(copy), _) => format!("is written by {}, and saved as of {}", copy.lease, status.saved),
            (.., Some(lost)) if lost.files_from == status.saved => {
                let what = status.rollback_cause.as_ref().map_or("node", |_| "unsaved changes");
                format!("lost its {what}; its files are from {}", lost.files_from)
            }
            _ => "has no unsaved changes".to_owned(),
        },
        (.., Some(files)) => match files.list.last() {
            Some(last) => format!(
                "has snapshot {} ({}) and {} earlier",
                last.id,
                last.name,
                files.list.len() - 1
            ),
            None => "has no snapshots".to_owned(),
        },
        _ => "was changed".to_owned(),
    };
    format!("{name} of {} {change}", name.tenant)
}
