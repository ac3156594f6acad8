//! Finds the tenant that fills a full disk, for `cluster status`.

use std::sync::Mutex;

use super::{Disk, pressure, storage, unsaved};
use crate::context::{JobContext, size};
use crate::lock;

/// Measuring reads every directory.
const MEASURE_EVERY_MS: u64 = 30_000;

/// While the disk is full: when it was last measured, and the result.
static FILLER: Mutex<Option<(u64, Option<String>)>> = Mutex::new(None);

/// Describes the tenant that uses most of the disk, if that is full and the tenant uses much of it.
pub(crate) fn describe() -> Option<String> {
    lock(&FILLER).clone()?.1
}

/// Blocks.
pub(super) fn update(context: &JobContext, is_full: bool) {
    let now_ms = context.clock.boot_ms();
    let last = lock(&FILLER)
        .clone()
        .filter(|(at_ms, _)| now_ms < at_ms + MEASURE_EVERY_MS);
    let measured = is_full.then(|| last.unwrap_or_else(|| (now_ms, measure(context))));
    *lock(&FILLER) = measured;
}

fn measure(context: &JobContext) -> Option<String> {
    let (state, running) = ((context.state)(), pressure::running_usage(context));
    let usage = state.tenants.keys().map(|tenant| {
        let (files, stored) = (
            storage::tenant_usage(context, tenant, false),
            context.engine.stored_bytes(tenant),
        );
        let bytes = stored + files.total() - files.unused_upload_bytes + running.get(tenant).unwrap_or(&0);
        (bytes, tenant)
    });
    let (bytes, tenant) = usage
        .max()
        .filter(|(bytes, _)| *bytes >= Disk::of(context).hard_threshold())?;
    let copies = unsaved::copies(context, &state, Some(tenant));
    let copy = copies
        .first()
        .map(|(volume, bytes)| format!(", with {} unsaved in {}", size(*bytes), volume.name));
    Some(format!(
        "tenant {tenant} uses {}{}",
        size(bytes),
        copy.unwrap_or_default()
    ))
}
