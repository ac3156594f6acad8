//! The source of an upload: a local path, or a download that is passed on as it arrives.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use holdfast_base::archive;
use holdfast_base::tree::{Dir, append, entry_of, local_path, top_name};
use holdfast_client::Client;
use holdfast_client::wire::job::CopyReport;

use super::{TRAILER_BYTES_MAX, is_contents};
use crate::command::error::CliError;

pub(super) struct Source {
    origin: Origin,
    /// The top-level name in the archive.
    pub(super) top: PathBuf,
    pub(super) destination: String,
}

enum Origin {
    Local {
        parent: Dir,
        name: PathBuf,
    },
    /// It has a client of its own, because a full pipe blocks the download's thread.
    Remote {
        client: Box<Client>,
        url: String,
    },
}

impl Source {
    fn new(origin: Origin, typed: &str, name: &Path, destination: &str) -> Self {
        let (top, destination) = match is_contents(typed) {
            true => (".".into(), format!("{destination}/")),
            false => (name.to_owned(), destination.to_owned()),
        };
        Self {
            origin,
            top,
            destination,
        }
    }

    pub(super) fn local(local: &str, destination: &str) -> Result<Self, CliError> {
        let source = Path::new(local).canonicalize().map_err(CliError::at(local.as_ref()))?;
        let origin = Origin::Local {
            parent: Dir::open(source.parent().unwrap_or(&source), None).map_err(CliError::Io)?,
            name: source.file_name().unwrap_or_default().into(),
        };
        let name = Path::new(local).file_name().map_or(top_name(&source), Path::new);
        Ok(Self::new(origin, local, name, destination))
    }

    /// `url` serves the archive of the remote `path`.
    pub(super) fn remote(client: Client, url: String, path: &str, destination: &str) -> Self {
        let (client, name) = (Box::new(client), local_path(path.as_bytes()));
        Self::new(Origin::Remote { client, url }, path, top_name(&name), destination)
    }

    /// Returns the bytes to send and the bytes to store, unless the source is remote. The second excludes sparse holes
    /// and counts hard-linked files once. Blocks.
    pub(super) fn measure(&self) -> io::Result<Option<(u64, u64)>> {
        let Origin::Local { parent, name } = &self.origin else {
            return Ok(None);
        };
        let (mut sent, mut stored) = (0, 0);
        #[cfg(unix)]
        let mut linked = std::collections::BTreeSet::new();
        parent.walk(name, &self.top, &mut |_, file| {
            let Some(file) = file.map(|file| file.metadata()).transpose()? else {
                return Ok(());
            };
            sent += file.len();
            cfg_select! {
                unix => {
                    use std::os::unix::fs::MetadataExt;
                    if file.nlink() == 1 || linked.insert((file.dev(), file.ino())) {
                        stored += file.len().min(file.blocks() * 512);
                    }
                }
                _ => { stored += file.len(); }
            }
            Ok(())
        })?;
        Ok(Some((sent, stored)))
    }

    /// Writes a tar archive, and returns what a remote source reports as missing. Blocks.
    pub(super) fn pack(self, out: impl Write) -> Result<Option<CopyReport>, CliError> {
        let (client, url) = match self.origin {
            Origin::Local { parent, name } => {
                return parent.pack(&name, &self.top, out).map(|()| None).map_err(CliError::Io);
            }
            Origin::Remote { client, url } => (client, url),
        };
        let (reader, mut writer) = io::pipe().map_err(CliError::Io)?;
        let fetching = std::thread::spawn(move || {
            let mut is_abandoned = false;
            let on_chunk = |chunk: &[u8]| writer.write_all(chunk).inspect_err(|_| is_abandoned = true);
            let fetched = crate::command::runtime()?.block_on(client.fetch(&url, on_chunk));
            if is_abandoned {
                Ok(())
            } else {
                fetched.map_err(CliError::from)
            }
        });
        let passed = pass_on(reader, &self.top, out);
        // An archive that was cut between two files looks complete, so only the download's result tells.
        if !passed
            .as_ref()
            .is_err_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
        {
            fetching
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        }
        passed.map_err(CliError::Io)
    }
}

/// Copies an archive with its top-level entry renamed to `top`, and returns the report that follows it.
fn pass_on(mut from: impl Read, top: &Path, out: impl Write) -> io::Result<Option<CopyReport>> {
    let mut builder = tar::Builder::new(Output(Some(out)));
    let copied = archive::members(&mut from, |member| {
        let mut member = member?;
        append(&mut builder, &entry_of(&member, Some(top))?, &mut member)
    });
    // The builder's end marker would complete a half-sent file with zeros.
    copied.inspect_err(|_| builder.get_mut().0 = None)?;
    builder.into_inner()?.flush()?;
    let mut trailer = Vec::new();
    from.take(TRAILER_BYTES_MAX).read_to_end(&mut trailer)?;
    Ok(CopyReport::from_trailer(&trailer))
}

/// A writer that can be closed early.
struct Output<W>(Option<W>);

impl<W: Write> Write for Output<W> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.0.as_mut().ok_or(io::ErrorKind::BrokenPipe)?.write(data)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.as_mut().map_or(Ok(()), Write::flush)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_base::tree::{Entry, Kind};

    use super::*;

    #[test]
    fn an_archive_is_renamed_and_a_cut_file_stays_cut() {
        let entry = Entry {
            path: "out/model.pt".into(),
            mode: 0o600,
            modified_s: 7,
            kind: Kind::File(2_048),
        };
        let mut builder = tar::Builder::new(Vec::new());
        append(&mut builder, &entry, &mut io::repeat(1)).unwrap();
        let (whole, mut passed, mut entries) = (builder.into_inner().unwrap(), Vec::new(), Vec::new());
        pass_on(&whole[..], "results".as_ref(), &mut passed).unwrap();
        archive::members(&passed[..], |member| {
            entry_of(&member?, None).map(|entry| entries.push(entry))
        })
        .unwrap();
        let path = "results/model.pt".into();
        assert_eq!(entries, [Entry { path, ..entry }]);

        let mut passed = Vec::new();
        pass_on(&whole[..2_500], "results".as_ref(), &mut passed).unwrap_err();
        assert_eq!(passed.len(), 2_500);
    }
}
