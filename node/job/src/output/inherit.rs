//! Completes an ended run's outputs with the files that the rank saved before a restart.
//!
//! This happens at the end of the run, because scripts expect to create their output directory themselves.

use std::io;
use std::path::{Path, PathBuf};

use holdfast_proto::job::Output;

use super::OutputSaver;
use crate::{failed, files, upload};

impl OutputSaver {
    pub(super) fn inherit(&self, outputs: &[&Output]) -> io::Result<()> {
        let (context, lease, state) = (&self.context, self.run.lease, (self.context.state)());
        let earlier = state
            .checkpoints_of(lease)
            .and_then(|set| set.outputs.iter().find(|shard| shard.rank == self.rank));
        let Some(earlier) = earlier.cloned() else { return Ok(()) };
        let (mut locations, mut exists) = (Vec::new(), false);
        for output in outputs {
            let found = files::output_paths(context, self.run, &self.path_of(output))?
                .into_iter()
                .next();
            exists |= found.is_some();
            locations.push((self.base(output), found.unwrap_or_else(|| self.path_of(output))));
        }
        // This attempt wrote no outputs, so the earlier ones stay in place.
        if !exists {
            return Ok(());
        }
        let location_of = |path: &Path| -> Option<PathBuf> {
            locations
                .iter()
                .find_map(|(base, location)| Some(Path::new(location).join(path.strip_prefix(base).ok()?)))
        };
        let resolve_missing = files::missing_path_resolver(context, self.run)?;
        let bundle = context
            .runtime
            .block_on(context.engine.read_bundle(lease, &self.requested.tenant, earlier));
        upload::read(
            context,
            bundle.map_err(|error| failed("cannot read them", &error))?,
            |mut entry, content| {
                self.permit()?;
                // The high mode bits mark uploaded or restored files. This attempt started with those too, so a missing
                // one was deleted on purpose.
                let is_written = entry.mode >> 16 == 0;
                let Some((root, path)) = location_of(&entry.path)
                    .filter(|_| is_written)
                    .and_then(|path| resolve_missing(&path))
                else {
                    return Ok(());
                };
                if let crate::tree::Kind::File(bytes) = entry.kind {
                    context.check_room(bytes)?;
                }
                entry.path = path;
                root.write(&entry, content)
            },
        )
    }
}
