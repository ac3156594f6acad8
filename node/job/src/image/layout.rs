//! An image's compressed layers in an OCI layout, which is what nodes copy from each other.

use std::cell::Cell;
use std::io::{self, Read};

use super::staging::Staging;
use crate::context::JobContext;
use crate::download::{self, Source, Watch};
use crate::registry::Registry;
use crate::scratch;
use crate::tree::{Dir, Entry};

const LAYOUT_DIR: &str = "layout";
const MEASURE_EVERY_MS: u64 = 1_000;

pub(super) struct Layout<'a> {
    pub(super) context: &'a JobContext,
    pub(super) registry: Registry<'a>,
    pub(super) staging: &'a Staging<'a>,
    /// Reports progress, and fails once the pull must stop.
    pub(super) check: &'a dyn Fn() -> io::Result<()>,
}

impl Source for Layout<'_> {
    const IS_IMAGE: bool = true;

    fn download(&self, watch: &Watch<'_>) -> io::Result<Option<Vec<Entry>>> {
        let (work, next_ms) = (&self.staging.work, Cell::new(0));
        self.staging.reset_rate();
        self.staging.is_copied.set(false);
        let copied = self.registry.copy(work, &|| {
            if self.context.clock.boot_ms() >= next_ms.get() {
                watch(scratch::usage(work))?;
                next_ms.set(self.context.clock.boot_ms() + MEASURE_EVERY_MS);
            }
            (self.check)().and_then(|()| self.staging.check_rate())
        });
        // umoci must see neither the credentials nor the leftovers of an abandoned download.
        let mut leftovers = scratch::children(work);
        leftovers.retain(|path| copied.is_err() || !path.ends_with(LAYOUT_DIR));
        scratch::delete(&leftovers);
        copied?;
        let mut entries = Vec::new();
        Dir::open(work, None)?.walk(LAYOUT_DIR.as_ref(), LAYOUT_DIR.as_ref(), &mut |found, file| {
            entries.extend(file.map(|_| download::entry(found.path, found.kind)));
            Ok(())
        })?;
        Ok(Some(entries))
    }

    fn write(&self, entry: Entry, content: &mut dyn Read) -> io::Result<()> {
        self.staging.is_copied.set(true);
        self.staging.remaining_bytes(download::bytes_of(&entry))?;
        Dir::open(&self.staging.work, None)?.write(&entry, content)?;
        self.staging.check()
    }

    fn open(&self, entry: &Entry) -> io::Result<impl Read> {
        self.staging.open(&entry.path)
    }
}
