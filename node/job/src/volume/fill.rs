//! Decides whether a run starts before its volumes' data is here, and restarts one whose data does not come.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Weak;
use std::time::Duration;

use holdfast_checkpoint::snapshot::fill;
use holdfast_checkpoint::volume::VOLUMES_DIR;
use holdfast_executor::assignment::RunKey;
use holdfast_executor::enter;
use holdfast_executor::supervisor::placeholders;
use holdfast_proto::id::LeaseId;
use holdfast_proto::version;
use holdfast_proto::volume::VolumeKind;

use crate::context::{JobContext, size};
use crate::preparation::Preparation;
use crate::scratch;

/// In a run: it was killed because its data did not arrive.
const STARVED_FILE: &str = "starved";
const POLL: Duration = Duration::from_millis(50);
const WATCH_EVERY: Duration = Duration::from_secs(1);

/// Whether a run's supervisor can hold the opens of placeholders in a directory of a volume.
pub(super) fn is_supported(preparation: &Preparation<'_>, volume: LeaseId, directory: &Path) -> bool {
    let state = (preparation.context.state)();
    let has_image = state
        .job_of(preparation.run.lease)
        .is_some_and(|job| job.image.is_some());
    let is_root = state
        .volume_by_id(volume)
        .is_none_or(|volume| volume.name.kind != VolumeKind::Volume);
    let runs = state.leases_on(preparation.context.node).len();
    // An earlier release would take placeholders for data.
    state.cluster.level >= version::RELEASE_0_4 && placeholders::has_tables(directory, runs, has_image && is_root)
}

/// Waits while a directory's data does not arrive, or until all has if the run cannot have placeholders. Blocks.
pub(crate) fn await_start(preparation: &Preparation<'_>, directory: &Path) -> io::Result<()> {
    let (context, run) = (preparation.context, preparation.run);
    let Some(fill) = context.engine.fill_of(directory)? else {
        return Ok(());
    };
    let may_start = fill.origin().lease == run.lease || is_supported(preparation, fill.origin().volume, directory);
    loop {
        match fill.progress() {
            Some(fill::Progress { error: Some(error), .. }) => {
                preparation.progress(|| format!("Waiting for its files: {error}"));
                preparation.check(0)?;
            }
            _ if may_start || context.engine.fill_of(directory)?.is_none() => return Ok(()),
            Some(progress) => super::report_progress(preparation, progress.done_bytes, progress.total_bytes)?,
            None => preparation.check(0)?,
        }
        std::thread::sleep(POLL);
    }
}

/// Resumes the fills of an earlier daemon. Call it before any run's files are read.
pub(crate) fn resume(context: &JobContext) -> io::Result<()> {
    fill::listen(&context.runs)?;
    let mut directories = scratch::children(&context.runs.join(VOLUMES_DIR));
    directories.retain(|directory| super::is_complete(directory));
    directories.extend(context.runs_on_disk().into_iter().map(|run| context.directory(run)));
    for directory in directories {
        if let Err(error) = context.engine.fill_of(&directory) {
            tracing::warn!(%error, directory = %directory.display(), "cannot resume fetching restored files");
        }
    }
    Ok(())
}

/// Whether a run ended because its data did not arrive, which is no fault of its tenant.
pub(crate) fn has_starved(run: &Path) -> bool {
    run.join(STARVED_FILE).exists()
}

/// Kills the runs that wait for data which no node supplies. They restart, and wait for it unbilled. Ends with the node.
pub(crate) fn watch(context: &Weak<JobContext>) {
    let mut permitted_ms = 0;
    while let Some(context) = context.upgrade() {
        // While this node is cut off, its workloads are frozen, and may continue.
        if !(context.permitted)() {
            permitted_ms = context.clock.boot_ms();
        }
        for (fill, error) in fill::all()
            .iter()
            .filter_map(|fill| Some((fill, fill.starvation(permitted_ms)?)))
        {
            let pins = scratch::pins(&context).into_iter().flatten();
            let mounting = pins
                .filter(|(_, pinned)| pinned == fill.directory())
                .map(|(run, _)| run);
            let is_own = |run: &RunKey| context.directory(*run) == fill.directory();
            let left = size(fill.progress().map_or(0, |left| left.total_bytes - left.done_bytes));
            for run in mounting.chain(context.runs_on_disk().into_iter().filter(is_own)) {
                let directory = context.directory(run);
                if enter::is_running(&directory) && fs::write(directory.join(STARVED_FILE), "").is_ok() {
                    let reason = format!("restarting, because {left} of its files cannot be fetched: {error}");
                    let killed = enter::kill(&directory, &reason);
                    tracing::warn!(%run, ?killed, "{reason}");
                }
            }
        }
        drop(context);
        std::thread::sleep(WATCH_EVERY);
    }
}
