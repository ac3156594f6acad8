//! Lets a working copy be saved during its fill. The new snapshot borrows the chunks of untouched files from an earlier one,
//! whose holders then store it in this node's place.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::sync::PoisonError;
use std::time::Duration;

use holdfast_executor::supervisor::placeholders::table::{Handle, Stage};
use holdfast_proto::checkpoint::{Chunk, Shard};
use rustix::fs::OFlags;

use super::Fill;
use crate::bundle::Writer;
use crate::context::is_ready;
use crate::error::{Error, Result};
use crate::fetch::Fetcher;
use crate::listing::{Listing, Stat};
use crate::lock;

const UNREACHABLE: &str = "some of its files have not been fetched yet, and no node that has them is reachable";
/// Longer than a tick of the clock that stamps files.
const TICK: Duration = Duration::from_millis(11);

impl Fill {
    /// Lets a writer refer to the chunks of an earlier snapshot. It gets none if no snapshot is stored any more.
    pub async fn lend_to(&self, writer: &mut Writer) -> Result<()> {
        let (context, origin, state) = (&self.context, &self.origin, self.context.state());
        let volume = state.volume_by_id(origin.volume).ok_or(Error::Fenced)?;
        let is_reachable = |shard: &&Shard| shard.holders.iter().any(|node| is_ready(&state, *node));
        let unreachable = || Error::Read(io::Error::other(UNREACHABLE));
        let sources = self.sources(&state);
        let candidates = match volume.status.dirty.is_some_and(|copy| copy.node == context.node) {
            // The head's holders have the earlier changes too.
            true if !sources.is_empty() => vec![sources.into_iter().rfind(is_reachable).ok_or_else(unreachable)?],
            _ if sources.first().is_some_and(|shard| shard.root == origin.root) => vec![sources[0]],
            // Any snapshot may lack what has been changed in another copy.
            _ => Vec::from_iter(volume.files.shards().filter(|shard| state.is_stored(shard))),
        };
        let fetcher = Fetcher::new(context, origin.lease, &origin.tenant, "replicate")
            .await?
            .unlisted();
        let mut least_lacking = usize::MAX;
        for shard in candidates {
            let shard = Some(shard).filter(is_reachable).ok_or_else(unreachable)?;
            let (mut files, ..) = fetcher.tree(shard).await?;
            let chunks = BTreeSet::from_iter(files.pop().into_iter().flat_map(|data| data.chunks));
            let needed = self.placeholders.iter().flat_map(|each| &each.content.extents);
            let lacking = needed.filter(|(_, chunk)| !chunks.contains(chunk)).count();
            if lacking < least_lacking {
                (least_lacking, writer.borrowed, writer.lenders) = (lacking, chunks, shard.holders.clone());
                writer
                    .lenders
                    .retain(|node| *node != context.node && is_ready(&state, *node));
            }
        }
        Ok(())
    }

    /// Runs a listing while no write disturbs a file's time.
    pub fn hold_still<T>(&self, list: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        self.restore_times()?;
        let _alone = self.writing.write().unwrap_or_else(PoisonError::into_inner);
        // Otherwise the last writes would look like changes during the listing.
        std::thread::sleep(TICK);
        list()
    }

    /// The directory, on a mount that is faster to read from.
    pub fn root(&self) -> io::Result<File> {
        self.root.try_clone()
    }

    /// Returns the paths of the placeholders whose data is neither here nor in a snapshot that a writer has borrowed from.
    pub fn lost<'a>(&self, writer: &Writer, listing: &'a Listing) -> io::Result<Vec<&'a [u8]>> {
        let mut inodes = BTreeSet::new();
        for (position, placeholder) in (0..).zip(&self.placeholders) {
            if self.stage(position) == Stage::Empty
                && !placeholder.content.extents.iter().all(|(_, chunk)| writer.keep(*chunk))
                && let Some(file) = placeholder.handle.open(&self.root, OFlags::PATH)?
                && placeholder.content.bytes_in(&rustix::fs::fstat(file)?.into()) > 0
            {
                inodes.insert(placeholder.handle.inode);
            }
        }
        let entries = listing.entries.iter();
        Ok(Vec::from_iter(
            entries
                .filter(|entry| inodes.contains(&entry.stat.stamp.inode))
                .map(|entry| &entry.path[..]),
        ))
    }

    /// Returns the extents of a file that still has the restored content. Otherwise waits until the file can be read like any other.
    pub(crate) fn extents_of(
        &self,
        file: &File,
        listed: &Stat,
        writer: &Writer,
    ) -> io::Result<Option<&[(u64, Chunk)]>> {
        let Some(position) = self.position_of(listed.stamp.inode) else {
            return Ok(None);
        };
        if Handle::of(file)? != *self.handle(position) {
            return Ok(None);
        }
        let (content, now) = (
            &self.placeholders[position as usize].content,
            Stat::from(rustix::fs::fstat(file)?),
        );
        let is_untouched = {
            let status = lock(&self.status);
            status.stages[position as usize] != Stage::Released || status.stamps[position as usize] == Some(now.stamp)
        };
        let is_whole = listed.stamp.bytes == content.bytes && content.bytes_in(listed) == content.bytes;
        if is_untouched && is_whole && content.extents.iter().all(|(_, chunk)| writer.keep(*chunk)) {
            return Ok(Some(&content.extents));
        }
        // The new snapshot may lack the restored chunks, so a power cut must not make them necessary again.
        self.wait(position, Stage::Released).map(|()| None)
    }
}
