//! Stores a fill beside its placeholders, and starts it from there. This is a stored format.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};

use holdfast_base::share::{Party, Share};
use holdfast_executor::supervisor::placeholders::table::{
    DIR, FILLER_FILE, Filler, HANDLES_FILE, HEADER_FILE, Handle, STAGES_FILE, Stage,
};
use holdfast_executor::supervisor::record;
use holdfast_proto::checkpoint::Chunk;
use holdfast_proto::frame;
use holdfast_proto::id::{LeaseId, TenantId};
use serde::{Deserialize, Serialize};

use super::queue::Queue;
use super::{FILLS, Fill, MEMORY, Status, admit, all, drive};
use crate::context::Context;
use crate::listing::{Stat, Time};
use crate::lock;
use crate::platform::unless_deleted;
use crate::snapshot::Row;

/// Each placeholder's [`Content`], in rkyv.
const CONTENTS_FILE: &str = "contents";

/// The snapshot that a directory was restored from.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Origin {
    /// Its owner.
    pub tenant: TenantId,
    /// Its volume.
    pub volume: LeaseId,
    /// The lease under which the transfer is listed.
    pub lease: LeaseId,
    pub(crate) root: Chunk,
}

#[derive(Serialize, Deserialize)]
struct Header {
    origin: Origin,
    /// Covers the handles, the contents and the identity of the stages: in a copy of the directory, no handle would match.
    digest: String,
}

/// What a placeholder stands for.
#[derive(Clone, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub(super) struct Content {
    pub(super) bytes: u64,
    pub(super) extents: Box<[(u64, Chunk)]>,
    pub(super) modified: Time,
    /// The file system has allocated its space.
    is_allocated: bool,
    /// Its place among the files that the last start read early.
    rank: Option<u32>,
}

impl Content {
    /// The size up to which a file still stands for this content. `truncate(2)` needs no open, so no supervisor holds it.
    pub(super) fn bytes_in(&self, stat: &Stat) -> u64 {
        match self.is_allocated && stat.disk_bytes == 0 {
            true => 0,
            false => stat.stamp.bytes.min(self.bytes),
        }
    }
}

/// A file without its data.
pub struct Placeholder {
    pub(super) handle: Handle,
    pub(super) content: Content,
}

impl Placeholder {
    /// Describes a file that has a row's size and metadata. `rank` is its place among the files to fetch first.
    pub fn new(file: impl AsFd, row: &Row, rank: Option<u32>) -> io::Result<Self> {
        let stat = Stat::from(rustix::fs::fstat(&file)?);
        let content = Content {
            bytes: stat.stamp.bytes,
            extents: row.extents().into(),
            modified: stat.stamp.modified,
            is_allocated: stat.disk_bytes > 0,
            rank,
        };
        Handle::of(file).map(|handle| Self { handle, content })
    }
}

pub(super) fn path(directory: &Path, name: &str) -> PathBuf {
    directory.join(DIR).join(name)
}

fn digest(handles: &[u8], contents: &[u8], stages: &File) -> io::Result<String> {
    let mut identity = Vec::new();
    Handle::of(stages)?.encode(&mut identity);
    let mut hasher = blake3::Hasher::new();
    Ok(hasher
        .update(handles)
        .update(contents)
        .update(&identity)
        .finalize()
        .to_string())
}

fn damaged() -> io::Error {
    io::Error::new(
        ErrorKind::InvalidData,
        "its list of placeholders is damaged, or was copied",
    )
}

impl Fill {
    /// Records new placeholders and begins to fill them. They become durable with the rest of the directory.
    pub(crate) fn create(
        context: &Arc<Context>,
        directory: &Path,
        origin: Origin,
        placeholders: Vec<Placeholder>,
        memory: Share,
    ) -> io::Result<()> {
        let (mut handles, mut contents) = (Vec::new(), Vec::new());
        for Placeholder { handle, content } in placeholders {
            handle.encode(&mut handles);
            contents.push(content);
        }
        let encoded = rkyv::to_bytes::<rkyv::rancor::Error>(&contents).map_err(io::Error::other)?;
        fs::create_dir(directory.join(DIR))?;
        fs::write(path(directory, HANDLES_FILE), &handles)?;
        fs::write(path(directory, CONTENTS_FILE), &encoded)?;
        fs::write(path(directory, STAGES_FILE), vec![Stage::Empty as u8; contents.len()])?;
        let digest = digest(&handles, &encoded, &File::open(path(directory, STAGES_FILE))?)?;
        drop((handles, contents, encoded));
        record::write_atomic(&directory.join(DIR), HEADER_FILE, &Header { origin, digest })?;
        Self::open(context, directory, Some(memory)).map(drop)
    }

    /// Returns the fill of a directory that has placeholders, and resumes it after a restart. `memory` is that of a new one.
    pub(crate) fn open(
        context: &Arc<Context>,
        directory: &Path,
        memory: Option<Share>,
    ) -> io::Result<Option<Arc<Self>>> {
        static LOADING: Mutex<()> = Mutex::new(());
        let find = || {
            all()
                .into_iter()
                .find(|fill| fill.directory == directory && !fill.is_discarded())
        };
        if !path(directory, HEADER_FILE).try_exists()? {
            return Ok(None);
        }
        if let Some(fill) = find() {
            return Ok(Some(fill));
        }
        let _loading = lock(&LOADING);
        // The fill may have ended meanwhile.
        let (None, Some(header)) = (find(), unless_deleted(fs::read(path(directory, HEADER_FILE)))?) else {
            return Ok(find());
        };
        let header = serde_json::from_slice(&header).map_err(|_| damaged())?;
        let fill = Self::load(context, directory, header, memory).map_err(|error| match error.kind() {
            ErrorKind::NotFound => damaged(),
            _ => error,
        })?;
        let fill = Arc::new(fill);
        lock(&FILLS).push(fill.clone());
        context.runtime.spawn(drive::run(fill.clone()));
        Ok(Some(fill))
    }

    fn load(context: &Arc<Context>, directory: &Path, header: Header, memory: Option<Share>) -> io::Result<Self> {
        let stages_file = File::options()
            .read(true)
            .write(true)
            .open(path(directory, STAGES_FILE))?;
        let (handles, contents) = (
            fs::read(path(directory, HANDLES_FILE))?,
            fs::read(path(directory, CONTENTS_FILE))?,
        );
        if digest(&handles, &contents, &stages_file)? != header.digest {
            return Err(damaged());
        }
        let contents: Vec<Content> = frame::decode_payload(&contents).map_err(|_| damaged())?;
        let pairs = Handle::decode(&handles).zip(contents);
        let placeholders = Vec::from_iter(pairs.map(|(handle, content)| Placeholder { handle, content }));
        let mut positions = Vec::from_iter(placeholders.iter().map(|each| each.handle.inode).zip(0..));
        positions.sort_unstable();
        let (filler, root) = Filler::mount(directory)?;
        let stages = recover_stages(directory, &stages_file, &filler, placeholders.len())?;
        let contents = placeholders.iter().map(|each| &each.content);
        let sizes = |extent: &(u64, Chunk)| extent.1.bytes;
        let mut queue = Queue::new(
            contents
                .clone()
                .map(|content| (content.rank, content.extents.iter().map(sizes))),
        );
        let written = (0..).zip(&stages).filter(|(_, stage)| **stage > Stage::Empty);
        written.for_each(|(position, _)| queue.skip(position));
        let (tenant, extents) = (
            &header.origin.tenant,
            contents.map(|content| content.extents.len() as u64).sum(),
        );
        let has_times = memory.as_ref().map_or_else(OnceLock::new, |_| OnceLock::from(()));
        // A fill that was admitted before a restart must continue.
        let memory = memory.or_else(|| admit(tenant, placeholders.len() as u64, extents));
        let status = Status {
            queue,
            reader: Default::default(),
            stamps: vec![None; stages.len()],
            stages,
            to_release: Default::default(),
            requested_ms: None,
            failure: None,
        };
        Ok(Self {
            context: context.clone(),
            directory: directory.to_owned(),
            root,
            stages_file,
            origin: header.origin,
            placeholders,
            positions,
            status: Mutex::new(status),
            wake: Default::default(),
            writing: Default::default(),
            stripes: std::array::from_fn(|_| Mutex::default()),
            has_times,
            _memory: memory.unwrap_or_else(|| MEMORY.empty(&Party::Node)),
        })
    }

    /// Makes the directory an ordinary one, once every file is released.
    pub(super) fn remove(&self) -> io::Result<()> {
        // By descriptor, because the path may lead to a newer directory.
        let own = PathBuf::from(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&self.root)));
        unless_deleted(fs::remove_file(path(&own, HEADER_FILE)))?;
        File::open(own.join(DIR))?.sync_all()?;
        fs::remove_dir_all(own.join(DIR))
    }
}

/// Reads the stages, takes back those that a reboot has invalidated, and records the new filler.
fn recover_stages(directory: &Path, file: &File, filler: &Filler, count: usize) -> io::Result<Vec<Stage>> {
    let last = record::read::<Filler>(&directory.join(DIR), FILLER_FILE).ok().flatten();
    let mut bytes = vec![0; count];
    file.read_exact_at(&mut bytes, 0).map_err(|error| match error.kind() {
        ErrorKind::UnexpectedEof => damaged(),
        _ => error,
    })?;
    if last.is_none_or(|last| last.boot_id != filler.boot_id) {
        // A deletion may have been undone too.
        let unsynced = bytes
            .iter_mut()
            .filter(|byte| matches!(Stage::of(**byte), Stage::Written | Stage::Deleted));
        unsynced.for_each(|byte| *byte = Stage::Empty as u8);
        file.write_all_at(&bytes, 0)?;
    }
    record::write_atomic(&directory.join(DIR), FILLER_FILE, filler)?;
    Ok(bytes.into_iter().map(Stage::of).collect())
}
