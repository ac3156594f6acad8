//! The daemon's only way to the content of a run's files.

use std::fs::{File, Metadata};
use std::io;

use holdfast_executor::assignment::RunKey;

use crate::context::JobContext;
use crate::tree::Entry;

/// Called for each entry of a walk over a run's files.
pub(crate) type VisitRun<'a, 'b> = dyn FnMut(Entry, RunFile<'a>) -> io::Result<()> + 'b;

/// An entry that a walk has found.
pub(crate) struct RunFile<'a> {
    pub(super) context: &'a JobContext,
    pub(super) run: RunKey,
    /// An `O_PATH` descriptor, unless it is a regular file.
    pub(super) file: File,
}

impl RunFile<'_> {
    pub(crate) fn metadata(&self) -> io::Result<Metadata> {
        self.file.metadata()
    }

    /// Returns a regular file for reading. Call it only if the content is needed. Blocks.
    pub(crate) fn open(&self) -> io::Result<&File> {
        let (context, found) = (self.context, self.metadata()?);
        let filled = context
            .runtime
            .block_on(context.engine.fill_placeholder(self.run, &found));
        filled.map_err(|error| crate::failed("cannot fetch a restored file".to_owned(), &error))?;
        crate::tree::fetch(&self.file).map(|()| &self.file)
    }
}
