//! Seeds the checkpoint directory with the uploaded and input files at `--checkpoint-dir`, if the run has no
//! checkpoint.

use std::io;
use std::path::{Path, PathBuf};

use holdfast_executor::launch_config::CHECKPOINTS_DIR;
use holdfast_executor::supervisor::record::WORK_DIR;

use super::RunRequirements;
use crate::oci::{Plan, WORKSPACE};
use crate::preparation::Preparation;
use crate::scratch;
use crate::tree::{Dir, normal};

impl RunRequirements {
    /// Returns the workspace subdirectory that `--checkpoint-dir` refers to, as a relative path, for a workload that
    /// starts in `cwd`.
    pub(super) fn covered_by_checkpoints(&self, cwd: &Path) -> Option<PathBuf> {
        let target = normal(&cwd.join(self.fields.checkpoint_dir.as_ref()?));
        // Inputs also appear below an image's own WORKDIR.
        let mut inputs = self.input_paths().map(|input| normal(&cwd.join(input)));
        let has_input =
            self.is_containerized && inputs.any(|input| input.starts_with(&target) || target.starts_with(&input));
        let covered = target
            .strip_prefix(if has_input { cwd } else { WORKSPACE.as_ref() })
            .ok()?;
        covered.file_name().map(|_| covered.to_owned())
    }

    /// Warns if the checkpoint of `--resume-from` is not at the path where its lease saved it.
    fn warn_of_moved_checkpoint(&self, preparation: &Preparation<'_>) {
        let state = (preparation.context.state)();
        if self.fields.checkpoint_dir.is_none()
            && let Some(source) = self.fields.resume_from
            && let Some(path) = &state.lease_fields(source).checkpoint_dir
        {
            preparation.warn(format!(
                "the checkpoint of {source} is in $HOLDFAST_CHECKPOINT_DIR, and {path} is not protected; \
                 to resume there, add --checkpoint-dir {path}"
            ));
        }
    }

    pub(super) fn seed_checkpoints(&self, preparation: &Preparation<'_>, plan: Option<&Plan>) -> io::Result<()> {
        self.warn_of_moved_checkpoint(preparation);
        // `request.folder` is the run's directory, and `workload.folder` is the requested working directory.
        let (context, run, lease) = (preparation.context, &self.request.folder, self.request.run.lease);
        let cwd = plan.map_or(&self.request.work.requested.workload.folder, |plan| &plan.cwd);
        let work = Dir::open(&run.join(WORK_DIR), plan.and_then(Plan::owner))?;
        // The workload has not started, so no symlink can appear after this check.
        let covered = self.covered_by_checkpoints(cwd.as_deref().unwrap_or(WORKSPACE).as_ref());
        let Some(covered) = covered.filter(|covered| work.descend(covered).is_ok()) else {
            return Ok(());
        };
        let (seed_files, checkpoints) = (run.join(WORK_DIR).join(&covered), run.join(CHECKPOINTS_DIR));
        if seed_files.read_dir()?.next().is_none() {
            return Ok(());
        }
        let is_restored = self.request.work.restore.is_some()
            || (context.state)()
                .checkpoints_of(lease)
                .is_some_and(|set| !set.list.is_empty());
        if is_restored {
            if self.is_first_start {
                let text = format!(
                    "{} holds the checkpoint of --resume-from, not the files given for it",
                    covered.display()
                );
                preparation.warn(text);
            }
            // A restart needs no warning: its checkpoint already has the seed files, unless the job deleted them.
            scratch::discard(context, &seed_files);
        } else {
            // The walk fetches any placeholder, which a checkpoint would take for data.
            work.walk(&covered, &covered, &mut |_, _| Ok(()))?;
            scratch::discard(context, &checkpoints);
            std::fs::rename(seed_files, checkpoints)?;
        }
        work.create(&covered).map(drop)
    }
}
