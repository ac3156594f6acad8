//! Copies a snapshot to a mirror: the new packs, then the manifest, and then it deletes what no manifest needs. All calls block.
//!
//! Not every server has conditional writes, so nothing here relies on them. A stale node can only add objects of an old generation,
//! and delete what no later generation can refer to.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::sync::Arc;

use futures_util::StreamExt as _;
use holdfast_checkpoint::snapshot::{self, Row, Snapshot};
use holdfast_proto::checkpoint::Chunk;
use holdfast_proto::id::LeaseId;
use holdfast_proto::job::{CHUNK_BYTES, FileEntry};
use holdfast_proto::volume::VolumeName;
use holdfast_storage::machine::State;
use holdfast_storage::machine::volume::VolumeRef;

use super::format::{
    MANIFESTS, Manifest, ManifestName, Owner, PACKS, PackName, VERSION, chunk_of, packed_bytes, short_digest,
};
use super::plan;
use super::remote::{Permit, Remote, Tables, admit_check};
use crate::bucket::{Writer, in_parallel};
use crate::context::JobContext;
use crate::secret;
use crate::volume::into_io;
use crate::volume_files::{self, download};

fn owner_of(context: &JobContext, state: &State, volume: VolumeRef<'_>) -> io::Result<Owner> {
    // Clusters restored from one backup can share their ID, but not their CA. Each restore increments the `era`.
    let mut identity = std::fs::read(context.data.join("identity").join("ca.crt"))?;
    identity.extend(state.cluster.era.0.to_be_bytes());
    Ok(Owner {
        cluster: short_digest(&identity) as u64,
        volume: volume.record.index,
    })
}

fn prefix_in_use(url: &str) -> io::Error {
    io::Error::other(format!(
        "{url} holds the mirror of another volume or cluster; restore it with `--from {url}`, or choose another prefix"
    ))
}

/// A volume continues another's mirror only if it has the newest copy as a snapshot, as it does after a restore.
fn check_successor(state: &State, volume: VolumeRef<'_>, newest: &Manifest, url: &str) -> io::Result<()> {
    let has_it = volume
        .files
        .shards()
        .any(|shard| shard.root == newest.root && state.is_stored(shard));
    (has_it && newest.kind == volume.name.kind)
        .then_some(())
        .ok_or_else(|| prefix_in_use(url))
}

/// Fails unless a volume, which need not exist yet, can be mirrored to `url`.
pub(crate) fn check(context: &JobContext, name: &VolumeName, user: Option<&str>, url: &str) -> io::Result<()> {
    let _slot = admit_check(&name.tenant)?;
    let state = (context.state)();
    let remote = Remote::open(context, secret::Owner::new(&state, &name.tenant, user), url)?;
    if let Some(newest) = remote.manifests()?.pop() {
        let volume = state.volume(name).map_err(|_| prefix_in_use(url))?;
        if newest.owner != owner_of(context, &state, volume)? {
            check_successor(&state, volume, &remote.manifest(newest)?, url)?;
        }
    }
    remote.0.dialect().map(drop)
}

/// Returns a manifest's packs. A damaged manifest of this volume counts as empty, so that the next copy repairs the
/// mirror.
fn packs_of(remote: &Remote, name: ManifestName, owner: Owner) -> io::Result<Vec<PackName>> {
    match remote.manifest(name) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData && name.owner == owner => Ok(Vec::new()),
        manifest => Ok(manifest?.packs),
    }
}

/// Returns the root that a restore of the current snapshot gets. Its own root also covers a layer that readers omit.
fn restored_root(context: &JobContext, volume: VolumeRef<'_>, snapshot: &Snapshot) -> io::Result<Chunk> {
    if !volume.status.head.is_some_and(|id| volume.omits_layer(id)) {
        return Ok(snapshot.shard.root);
    }
    let writer = context.engine.write_bundle(&volume.name.tenant).map_err(into_io)?;
    Ok(writer.finish_snapshot(&snapshot.rows).map_err(into_io)?.shard.root)
}

/// The snapshot to copy.
struct Source<'a> {
    context: &'a JobContext,
    volume: VolumeRef<'a>,
    snapshot: Arc<Snapshot>,
    manifest: Manifest,
    /// The encoded lists.
    lists: BTreeMap<Chunk, Vec<u8>>,
    archive: Vec<Chunk>,
}

impl<'a> Source<'a> {
    fn read(context: &'a JobContext, volume: VolumeRef<'a>) -> io::Result<Self> {
        let snapshot = volume_files::open(context, volume, volume.status.head)?.ok_or(io::ErrorKind::NotFound)?;
        let (mut image, mut entries, mut lists) = (volume.image(), Vec::<FileEntry>::new(), BTreeMap::new());
        let mut add = |list: Vec<u8>| {
            let chunks: Vec<_> = list.chunks(CHUNK_BYTES).map(chunk_of).collect();
            lists.extend(chunks.iter().copied().zip(list.chunks(CHUNK_BYTES).map(<[u8]>::to_vec)));
            chunks
        };
        let rows = snapshot::encode(&snapshot.rows).map(|segment| segment.map(&mut add));
        let (rows, mut archive) = (rows.collect::<Result<_, _>>().map_err(into_io)?, Vec::new());
        if let Some(shard) = image.as_mut().and_then(|image| image.archive.as_mut()) {
            let bundle = context.runtime.block_on(context.engine.read_bundle(
                volume.id(),
                &volume.name.tenant,
                shard.clone(),
            ));
            let mut bundle = bundle.map_err(|error| crate::failed("cannot read its image", &error))?;
            entries = std::mem::take(&mut bundle.entries);
            // With no entries left, this only marks the transfer as complete.
            context.runtime.block_on(bundle.into_data().1.count());
            archive = add(serde_json::to_vec(&entries)?);
            shard.holders.clear();
        }
        let manifest = Manifest {
            version: VERSION,
            kind: volume.name.kind,
            saved_ms: volume.status.saved,
            root: restored_root(context, volume, &snapshot)?,
            image,
            request: volume.record.request.clone(),
            rows,
            archive,
            packs: Vec::new(),
        };
        let archive = entries.into_iter().flat_map(|entry| entry.chunks).collect();
        Ok(Self {
            context,
            volume,
            snapshot,
            manifest,
            lists,
            archive,
        })
    }

    /// Reduces `tables` to the reused packs, and returns the new ones. File lists get separate packs, which a restore
    /// reads first.
    fn plan(&self, tables: &mut Tables) -> io::Result<Vec<Vec<Chunk>>> {
        let lists = self
            .manifest
            .rows
            .iter()
            .flatten()
            .chain(&self.manifest.archive)
            .copied();
        let files = self
            .snapshot
            .rows
            .iter()
            .flat_map(Row::extents)
            .map(|(_, chunk)| *chunk);
        let data = self.archive.iter().copied().chain(files);
        let mut wanted = lists.clone().chain(data.clone()).collect();
        plan::reuse(tables, &mut wanted);
        if let Some(shard) = self.volume.image().and_then(|image| image.archive)
            && self.archive.iter().any(|chunk| wanted.contains(chunk))
        {
            let fetched = self
                .context
                .engine
                .fetch_snapshot(self.volume.id(), &self.volume.name.tenant, &shard);
            self.context.runtime.block_on(fetched).map_err(into_io)?;
        }
        let mut packs = plan::group_into_packs(lists.filter(|chunk| wanted.remove(chunk)));
        packs.extend(plan::group_into_packs(data.filter(|chunk| wanted.remove(chunk))));
        Ok(packs)
    }

    fn upload(
        &self,
        remote: &Remote,
        writer: &Writer<'_>,
        packs: Vec<(&PackName, &Vec<Chunk>)>,
        permit: Permit<'_>,
    ) -> io::Result<()> {
        // Pin the chunks, because the snapshot may be deleted during a long upload.
        let pin = self
            .context
            .engine
            .write_bundle(&self.volume.name.tenant)
            .map_err(into_io)?;
        for chunk in packs.iter().flat_map(|(_, chunks)| *chunks) {
            pin.keep(*chunk);
        }
        let upload = move |name: PackName, chunks: &[Chunk]| {
            let mut start = PackName::of(name.generation, chunks).1;
            start.extend(chunks.iter().filter_map(|chunk| self.lists.get(chunk)).flatten());
            let stored: Vec<_> = chunks
                .iter()
                .copied()
                .filter(|chunk| !self.lists.contains_key(chunk))
                .collect();
            assert!(
                stored.is_empty() || stored.len() == chunks.len(),
                "pack {name} mixes lists and data"
            );
            let mut content = start
                .as_slice()
                .chain(download::read(self.context, &self.snapshot, stored));
            writer
                .put(&remote.key(PACKS, name)?, &mut content, packed_bytes(chunks), permit)
                .map(drop)
        };
        in_parallel(|pool| {
            packs
                .into_iter()
                .try_for_each(|(name, chunks)| pool.spawn(move || upload(*name, chunks)))
        })
    }
}

fn permit(context: &JobContext, id: LeaseId, url: &str) -> io::Result<()> {
    let is_set = (context.state)()
        .volume_by_id(id)
        .is_some_and(|volume| volume.record.mirror.as_deref() == Some(url));
    (is_set && (context.permitted)())
        .then_some(())
        .ok_or_else(|| io::Error::other("the copy was interrupted"))
}

/// Copies the volume's current snapshot to `url`. `tables` caches pack tables between copies.
pub(super) fn run(
    context: &JobContext,
    state: &State,
    volume: VolumeRef<'_>,
    url: &str,
    tables: &mut Tables,
) -> io::Result<()> {
    let (remote, owner) = (
        Remote::open(context, secret::Owner::of_volume(state, volume.name), url)?,
        owner_of(context, state, volume)?,
    );
    let (newest, index) = (remote.manifests()?.pop(), state.applied.index);
    let concurrent_write = || io::Error::other("another node or cluster wrote to the mirror meanwhile");
    let base = match newest {
        Some(newest) if newest.owner != owner => {
            let manifest = remote.manifest(newest)?;
            check_successor(state, volume, &manifest, url).map(|()| manifest.packs)?
        }
        Some(newest) if newest.index > index => return Err(concurrent_write()),
        Some(newest) => packs_of(&remote, newest, owner)?,
        None => Vec::new(),
    };
    let (permit, generation) = (
        &|| permit(context, volume.id(), url),
        newest.map_or(1, |newest| newest.generation + 1),
    );
    let (mut source, present) = (Source::read(context, volume)?, remote.packs()?);
    remote.load(
        tables,
        base.into_iter().filter(|name| present.contains(name)).collect(),
        permit,
    )?;
    let new = source.plan(tables)?;
    tables.extend(
        new.into_iter()
            .map(|chunks| (PackName::of(generation, &chunks).0, chunks)),
    );
    source.manifest.packs = tables.keys().copied().collect();
    let json = serde_json::to_vec(&source.manifest)?;
    let name = ManifestName {
        generation,
        index,
        owner,
        digest: short_digest(&json),
    };
    // A copy that exceeds a restore's limits must not replace one that does not.
    Manifest::decode(name, &json)?;
    let writer = remote.0.writer(remote.0.dialect()?)?;
    source.upload(
        &remote,
        &writer,
        tables.iter().filter(|(name, _)| !present.contains(name)).collect(),
        permit,
    )?;
    source.snapshot.finish();
    if remote.manifests()?.pop() != newest {
        return Err(concurrent_write());
    }
    writer.put(&remote.key(MANIFESTS, name)?, &mut &json[..], json.len() as u64, permit)?;
    let names = remote.manifests()?;
    if names.last() != Some(&name) {
        return Err(concurrent_write());
    }
    // The copy is complete even if the bucket allows no deletion.
    if let Err(error) = collect_garbage(&remote, &names, name, present, permit) {
        tracing::warn!(volume = %volume.name, %error, "cannot delete a mirror's old objects");
    }
    Ok(())
}

/// Garbage-collects old manifests and unreferenced packs. `names` must have been listed after `own` was written.
fn collect_garbage(
    remote: &Remote,
    names: &[ManifestName],
    own: ManifestName,
    mut packs: BTreeSet<PackName>,
    permit: Permit<'_>,
) -> io::Result<()> {
    let (kept, old) = plan::retain(names, own.generation);
    packs.retain(|pack| pack.generation < own.generation);
    for name in kept {
        for pack in permit().and_then(|()| packs_of(remote, name, own.owner))? {
            packs.remove(&pack);
        }
    }
    let remove = move |key: io::Result<_>| permit().and_then(|()| remote.0.remove(&key?));
    old.iter().try_for_each(|name| remove(remote.key(MANIFESTS, name)))?;
    in_parallel(|pool| {
        packs
            .into_iter()
            .try_for_each(|name| pool.spawn(move || remove(remote.key(PACKS, name))))
    })
}
