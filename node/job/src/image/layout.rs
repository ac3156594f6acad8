//! An image's compressed layers in an OCI layout, which is what nodes copy from each other.

use std::cell::Cell;
use std::io::{self, Read};

use super::Preview;
use super::staging::{LAYOUT_DIR, Staging};
use crate::context::JobContext;
use crate::download::{self, Source, Watch};
use crate::registry::Registry;
use crate::scratch;
use crate::tree::{Dir, Entry};

/// More than a usual manifest or configuration.
const SMALL_BYTES_MAX: u64 = 1 << 20;
const MEASURE_EVERY_MS: u64 = 1_000;

pub(super) struct Layout<'a> {
    pub(super) context: &'a JobContext,
    pub(super) registry: Registry<'a>,
    pub(super) staging: &'a Staging<'a>,
    /// Reports progress, and fails once the pull must stop.
    pub(super) check: &'a (dyn Fn() -> io::Result<()> + Sync),
    pub(super) preview: Option<Preview<'a>>,
}

impl Source for Layout<'_> {
    const IS_IMAGE: bool = true;

    fn download(&self, watch: &Watch<'_>) -> io::Result<Option<Vec<Entry>>> {
        let (work, next_ms) = (&self.staging.work, Cell::new(0));
        self.staging.reset_rate();
        self.staging.is_copied.set(false);
        let check = || {
            if self.context.clock.boot_ms() >= next_ms.get() {
                watch(scratch::usage(work))?;
                next_ms.set(self.context.clock.boot_ms() + MEASURE_EVERY_MS);
            }
            (self.check)().and_then(|()| self.staging.check_rate())
        };
        let copied = std::thread::scope(|scope| {
            if let Some(preview) = self.preview {
                let look_up = move || self.registry.config(self.check).map(preview);
                std::thread::Builder::new().spawn_scoped(scope, look_up)?;
            }
            self.registry.copy(work, &check)
        });
        // Only a complete layout stays: neither the credentials, nor the leftovers of an abandoned download.
        let mut leftovers = scratch::children(work);
        leftovers.retain(|path| copied.is_err() || !path.ends_with(LAYOUT_DIR));
        scratch::delete(&leftovers);
        copied?;
        let mut entries = Vec::new();
        Dir::open(work, None)?.walk(LAYOUT_DIR.as_ref(), LAYOUT_DIR.as_ref(), &mut |found, file| {
            entries.extend(file.map(|_| download::entry(found.path, found.kind)));
            Ok(())
        })?;
        // Another node then gets the configuration first, and the layer that takes longest to unpack next.
        entries.sort_by_key(|entry| match download::bytes_of(entry) {
            ..=SMALL_BYTES_MAX => 0,
            bytes => u64::MAX - bytes,
        });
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
