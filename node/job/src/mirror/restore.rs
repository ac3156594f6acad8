//! Turns a copy in a mirror into a replicated snapshot. All calls block.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Mutex;

use holdfast_checkpoint::snapshot::{self, ROW_BYTES_MAX, ROWS_MAX, Row};
use holdfast_client::job_backend::MirrorCopy;
use holdfast_client::wire::job::Frame;
use holdfast_proto::checkpoint::{Chunk, Shard};
use holdfast_proto::id::TenantId;
use holdfast_proto::job::{FileEntry, UPLOAD_BYTES_MAX};
use holdfast_proto::volume::{NewSnapshot, VolumeName};
use holdfast_storage::machine::volume::VolumeRef;
use tokio::sync::mpsc::Sender;

use super::format::{
    MANIFESTS, Manifest, ManifestName, PACK_BYTES_MAX, PACKS, PackName, chunk_of, damaged, packed_bytes,
};
use super::remote::{Permit, Remote, Tables, admit_check};
use crate::bucket::in_parallel;
use crate::context::{JobContext, size};
use crate::lock;
use crate::secret::Owner;
use crate::volume::into_io;
use crate::volume_files::{admit, admit_list};

/// Ample for the chunks of the largest upload.
const ARCHIVE_LIST_BYTES_MAX: u64 = 4 << 20;
/// Memory growth factor when decoding a file list with many short attributes.
const LIST_GROWTH: u64 = 6;
/// Progress is reported at every 64 MiB.
const PROGRESS_SHIFT: u32 = 26;

/// Opens the newest copy below a prefix, or the one whose manifest `url` names. Also returns the URL of that manifest.
fn open(
    context: &JobContext,
    tenant: &TenantId,
    user: Option<&str>,
    url: &str,
) -> io::Result<(Remote, Manifest, String)> {
    let named = url
        .rsplit_once(&format!("/{MANIFESTS}/"))
        .and_then(|(prefix, name)| Some((prefix, ManifestName::parse(name)?)));
    let prefix = named.map_or(url.trim_end_matches('/'), |(prefix, _)| prefix);
    let owner = Owner::new(&(context.state)(), tenant, user);
    let remote = Remote::open(context, owner, prefix)?;
    let name = match named {
        Some((_, name)) => name,
        None => remote
            .manifests()?
            .pop()
            .ok_or_else(|| io::Error::other(format!("{url} holds no complete mirror")))?,
    };
    remote
        .manifest(name)
        .map(|manifest| (remote, manifest, format!("{prefix}/{MANIFESTS}/{name}")))
}

pub(crate) fn describe(
    context: &JobContext,
    tenant: &TenantId,
    user: Option<&str>,
    url: &str,
) -> io::Result<MirrorCopy> {
    let _slot = admit_check(tenant)?;
    let (
        _,
        Manifest {
            kind,
            image,
            request,
            saved_ms,
            ..
        },
        url,
    ) = open(context, tenant, user, url)?;
    Ok(MirrorCopy {
        url,
        kind,
        image,
        request,
        saved: saved_ms,
    })
}

struct Reader<'a> {
    remote: Remote,
    tables: Tables,
    permit: Permit<'a>,
}

impl Reader<'_> {
    /// Passes each of the chunks to `visit` once, verified and in any order.
    fn read(
        &self,
        mut wanted: BTreeSet<Chunk>,
        visit: impl FnMut(Chunk, &[u8]) -> io::Result<()> + Send,
    ) -> io::Result<()> {
        let packs = self
            .tables
            .iter()
            .map(|(name, table)| (*name, Vec::from_iter(table.iter().map(|chunk| wanted.remove(chunk)))));
        let packs: Vec<_> = packs.filter(|(_, used)| used.contains(&true)).collect();
        if let Some(chunk) = wanted.first() {
            return Err(damaged(format!("no intact pack has chunk {}", chunk.digest)));
        }
        let visit = &Mutex::new(visit);
        let read = move |name: PackName, used: Vec<bool>| {
            let get = || {
                self.remote
                    .0
                    .get_up_to(&self.remote.key(PACKS, name)?, PACK_BYTES_MAX as usize)
            };
            let pack = get().or_else(|_| get())?;
            let mut rest = pack.get(name.table_bytes()..).unwrap_or_default();
            for (chunk, is_used) in self.tables[&name].iter().zip(used) {
                match rest.split_off(..chunk.bytes as usize) {
                    Some(_) if !is_used => {}
                    Some(data) if chunk_of(data) == *chunk => lock(visit)(*chunk, data)?,
                    _ => return Err(damaged(format!("{PACKS}/{name} does not match its digests"))),
                }
            }
            Ok(())
        };
        in_parallel(|pool| {
            packs
                .into_iter()
                .try_for_each(|(name, used)| (self.permit)().and_then(|()| pool.spawn(move || read(name, used))))
        })
    }

    /// Returns the snapshot's rows, and the entries of its image archive.
    fn lists(&self, manifest: &Manifest) -> io::Result<(Vec<Row>, Vec<FileEntry>)> {
        if packed_bytes(manifest.rows.iter().flatten()) > ROW_BYTES_MAX
            || packed_bytes(&manifest.archive) > ARCHIVE_LIST_BYTES_MAX
        {
            return Err(damaged("its file list is too large"));
        }
        let (mut data, mut rows) = (BTreeMap::new(), Vec::new());
        self.read(
            manifest
                .rows
                .iter()
                .flatten()
                .chain(&manifest.archive)
                .copied()
                .collect(),
            |chunk, content| {
                data.insert(chunk, content.to_vec());
                Ok(())
            },
        )?;
        let joined = |chunks: &[Chunk]| Vec::from_iter(chunks.iter().map(|chunk| &data[chunk][..])).concat();
        let mut decoded_bytes = 0;
        for segment in manifest.rows.iter().map(|chunks| joined(chunks)) {
            decoded_bytes += snapshot::decoded_bytes(&segment).map_err(damaged)?;
            if decoded_bytes > 2 * ROW_BYTES_MAX {
                return Err(damaged("its file list is too large"));
            }
            rows.extend(snapshot::decode(&segment).map_err(damaged)?);
            if rows.len() > ROWS_MAX {
                return Err(damaged(format!("it has more than {ROWS_MAX} entries")));
            }
        }
        snapshot::validate(&rows).map_err(damaged)?;
        if let Some(row) = rows.iter().find(|row| !crate::volume_files::is_restorable(row)) {
            return Err(damaged(format!(
                "no volume can have the entry {:.200}",
                row.path.escape_ascii().to_string()
            )));
        }
        if manifest.image.as_ref().is_none_or(|image| image.archive.is_none()) {
            return Ok((rows, Vec::new()));
        }
        let entries = serde_json::from_slice::<Vec<FileEntry>>(&joined(&manifest.archive)).ok();
        let entries =
            entries.filter(|entries| (1..=UPLOAD_BYTES_MAX).contains(&entries.iter().map(FileEntry::bytes).sum()));
        Ok((
            rows,
            entries.ok_or_else(|| damaged("its image archive is malformed or too large"))?,
        ))
    }
}

/// Returns the snapshot and the image archive for a volume, which need not exist yet. Closing `progress` cancels it.
pub(crate) fn fetch(
    context: &JobContext,
    name: &VolumeName,
    user: Option<&str>,
    url: &str,
    progress: &Sender<Frame>,
) -> io::Result<(NewSnapshot, Option<Shard>)> {
    let (state, tenant, engine) = ((context.state)(), &name.tenant, &context.engine);
    let permit = &|| {
        (!progress.is_closed())
            .then_some(())
            .ok_or(io::ErrorKind::BrokenPipe.into())
    };
    let (remote, manifest, _) = open(context, tenant, user, url)?;
    let table_bytes: u64 = manifest.packs.iter().map(|pack| pack.table_bytes() as u64).sum();
    let _memory = admit_list(
        tenant,
        table_bytes + LIST_GROWTH * packed_bytes(manifest.rows.iter().flatten()),
    )?;
    let mut tables = Tables::new();
    remote.load(&mut tables, manifest.packs.iter().copied().collect(), permit)?;
    let reader = Reader { remote, tables, permit };
    let (rows, entries) = reader.lists(&manifest)?;
    let files = rows.iter().flat_map(Row::extents).map(|(_, chunk)| chunk);
    let mut wanted: BTreeSet<_> = files
        .chain(entries.iter().flat_map(|entry| &entry.chunks))
        .copied()
        .collect();
    let (volume, mut writer) = (state.volume(name).ok(), engine.write_bundle(tenant).map_err(into_io)?);
    let head = volume.and_then(VolumeRef::head).filter(|head| state.is_stored(head));
    let cost = packed_bytes(&wanted) + holdfast_checkpoint::snapshot::cost_of(&rows).overhead_bytes();
    let added_bytes_min = cost.saturating_sub(head.map_or(0, |head| head.bytes));
    wanted.retain(|chunk| !writer.keep(*chunk));
    let (bytes, mut done) = (packed_bytes(&wanted), 0);
    admit(context, tenant, added_bytes_min, bytes)?;
    reader.read(wanted, |chunk, data| {
        let before = done >> PROGRESS_SHIFT;
        done += u64::from(chunk.bytes);
        if done >> PROGRESS_SHIFT > before {
            // A slow client misses some of these.
            let _ = progress.try_send(Frame::Stderr(
                format!("Restoring: {} of {}", size(done), size(bytes)).into(),
            ));
        }
        writer.add_chunk(data).map(drop).map_err(into_io)
    })?;
    let id = volume.map(VolumeRef::id);
    let written = writer.finish_snapshot(&rows).map_err(into_io)?;
    let replicate = |shard| {
        let copy = permit().map(|()| engine.replicate_bundle(id, tenant, shard))?;
        context.runtime.block_on(copy).map_err(into_io)
    };
    let shared = id.zip(head).and_then(|(id, head)| {
        context
            .runtime
            .block_on(engine.shared_bytes(id, tenant, &written, head))
            .ok()
    });
    let parent = volume.and_then(|volume| volume.status.head);
    let snapshot = NewSnapshot {
        shard: replicate(written.shard.clone())?,
        parent,
        shared_bytes: shared.unwrap_or(0),
    };
    if entries.is_empty() {
        return Ok((snapshot, None));
    }
    let archive = engine
        .write_bundle(tenant)
        .and_then(|writer| writer.finish(&entries))
        .map_err(into_io)?;
    Ok((
        snapshot,
        Some(replicate(
            archive.map_err(|_| damaged("its image archive is incomplete"))?,
        )?),
    ))
}
