//! The remote side of the legacy SCP protocol, which OpenSSH used until 9.0.
//!
//! The sender writes records: `T` for times, `C` for a file, `D` and `E` around a directory. The receiver responds to each with a
//! zero byte, or with 1 and an error message.

use std::ffi::{OsStr, OsString};
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, BufRead, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::process::ExitCode;

use super::sftp::set_times;

/// Ample for a file name or an error with a path.
const LINE_BYTES_MAX: u64 = 8 << 10;

struct Scp<R> {
    input: R,
    output: File,
    flags: Vec<u8>,
    has_failed: bool,
}

pub(super) fn serve(mut arguments: &[OsString], input: impl BufRead, output: File) -> io::Result<ExitCode> {
    let mut flags = Vec::new();
    while let [first, rest @ ..] = arguments
        && let [b'-', letters @ ..] = first.as_bytes()
        && !flags.contains(&b'-')
    {
        flags.extend(letters);
        arguments = rest;
    }
    let mut scp = Scp {
        input,
        output,
        flags,
        has_failed: false,
    };
    match arguments {
        [target] if scp.has(b'd') && scp.has(b't') && !Path::new(target).is_dir() => {
            scp.respond(target.as_ref(), Err(io::ErrorKind::NotADirectory.into()))?;
        }
        [target] if scp.has(b't') => scp.receive(target.as_ref())?,
        _ if scp.has(b't') => return Err(io::Error::other("scp: ambiguous target")),
        sources if scp.has(b'f') => {
            scp.is_accepted()?;
            sources.iter().try_for_each(|source| scp.send(source.as_ref()))?;
        }
        _ => return Err(io::Error::other("scp is not installed in this image")),
    }
    Ok(u8::from(scp.has_failed).into())
}

fn malformed() -> io::Error {
    io::Error::other("scp: malformed record")
}

fn number(field: Option<&[u8]>, radix: u32) -> io::Result<u64> {
    let parsed = field.and_then(|field| u64::from_str_radix(str::from_utf8(field).ok()?, radix).ok());
    parsed.ok_or_else(malformed)
}

impl<R: BufRead> Scp<R> {
    fn has(&self, flag: u8) -> bool {
        self.flags.contains(&flag)
    }

    /// Reads a line without its newline. Returns an empty line at the end of input.
    fn line(&mut self) -> io::Result<Vec<u8>> {
        let mut line = Vec::new();
        (&mut self.input).take(LINE_BYTES_MAX).read_until(b'\n', &mut line)?;
        line.pop()
            .is_none_or(|last| last == b'\n')
            .then_some(line)
            .ok_or_else(malformed)
    }

    /// Reads the peer's acknowledgement, and returns whether it reports success.
    fn is_accepted(&mut self) -> io::Result<bool> {
        let mut status = [0];
        self.input.read_exact(&mut status)?;
        if status != [0] {
            self.has_failed = true;
            self.line()?;
        }
        Ok(status == [0])
    }

    fn respond(&mut self, path: &Path, outcome: io::Result<()>) -> io::Result<()> {
        let Err(error) = outcome else {
            return self.output.write_all(&[0]);
        };
        self.has_failed = true;
        writeln!(
            self.output,
            "\x01scp: {}: {error}",
            path.to_string_lossy().replace('\n', "?")
        )
    }

    fn send_record(&mut self, head: &str, name: &OsStr) -> io::Result<bool> {
        self.output
            .write_all(&[head.as_bytes(), name.as_bytes(), b"\n"].concat())?;
        self.is_accepted()
    }

    fn send(&mut self, path: &Path) -> io::Result<()> {
        let name = path.file_name().unwrap_or(".".as_ref());
        let opened = fs::metadata(path).and_then(|stat| match stat.is_file() || (stat.is_dir() && self.has(b'r')) {
            _ if name.as_bytes().contains(&b'\n') => Err(io::Error::other("its name has a line break")),
            true => Ok((File::open(path)?, stat)),
            false => Err(io::Error::other("not a regular file")),
        });
        let (file, stat) = match opened {
            Ok(opened) => opened,
            Err(error) => return self.respond(path, Err(error)),
        };
        if self.has(b'p') {
            self.send_record(
                &format!("T{} 0 {} 0", stat.mtime().max(0), stat.atime().max(0)),
                "".as_ref(),
            )?;
        }
        let (kind, size) = if stat.is_dir() { ('D', 0) } else { ('C', stat.len()) };
        if !self.send_record(&format!("{kind}{:04o} {size} ", stat.mode() & 0o7777), name)? {
            return Ok(());
        }
        if stat.is_dir() {
            fs::read_dir(path)?.try_for_each(|entry| self.send(&entry?.path()))?;
            return self.send_record("E", "".as_ref()).map(drop);
        }
        let missing = size - io::copy(&mut file.take(size), &mut self.output)?;
        io::copy(&mut io::repeat(0).take(missing), &mut self.output)?;
        self.respond(
            path,
            (missing == 0)
                .then_some(())
                .ok_or_else(|| io::Error::other("it shrank during the copy")),
        )?;
        self.is_accepted().map(drop)
    }

    /// Receives into a directory, or as `target`, until `E` or the end of input.
    fn receive(&mut self, target: &Path) -> io::Result<()> {
        let mut times = None;
        self.respond(target, Ok(()))?;
        loop {
            match &self.line()?[..] {
                [] | [b'E'] => return Ok(()),
                // The sender reports an error (1) or a fatal error (2).
                [1 | 2, ..] => self.has_failed = true,
                [b'T', record @ ..] => {
                    let field = |at| number(record.split(|byte| *byte == b' ').nth(at), 10).map(u64::cast_signed);
                    times = Some((field(2)?, field(0)?));
                    self.respond(target, Ok(()))?;
                }
                [kind @ (b'C' | b'D'), record @ ..] => {
                    let mut fields = record.splitn(3, |byte| *byte == b' ');
                    let (mode, size) = ((number(fields.next(), 8)? & 0o7777) as u32, number(fields.next(), 10)?);
                    let name = fields.next().filter(|name| !name.contains(&b'/') && *name != b"..");
                    let name = OsStr::from_bytes(name.ok_or_else(malformed)?);
                    let path = if target.is_dir() {
                        target.join(name)
                    } else {
                        target.to_owned()
                    };
                    let mut stored = if *kind == b'D' {
                        self.receive_directory(&path, mode)
                    } else {
                        self.receive_file(&path, mode, size)
                    };
                    if let Some(times) = times.take() {
                        stored = stored.and_then(|()| set_times(&path, times));
                    }
                    if self.has(b'p') {
                        stored = stored.and_then(|()| fs::set_permissions(&path, Permissions::from_mode(mode)));
                    }
                    self.respond(&path, stored)?;
                }
                _ => return Err(malformed()),
            }
        }
    }

    fn receive_directory(&mut self, path: &Path, mode: u32) -> io::Result<()> {
        if !path.is_dir() {
            DirBuilder::new().mode(mode | 0o700).create(path)?;
        }
        self.receive(path)
    }

    fn receive_file(&mut self, path: &Path, mode: u32, size: u64) -> io::Result<()> {
        // Truncated afterwards, in case the source is the same file.
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(mode)
            .open(path)?;
        self.respond(path, Ok(()))?;
        let mut data = (&mut self.input).take(size);
        let written = super::copy(&mut data, &file);
        // After a failed write, the rest of the file still precedes the next record.
        super::copy(data, io::sink())?;
        self.is_accepted()?;
        written?;
        if file.metadata()?.is_file() {
            file.set_len(size)
        } else {
            Ok(())
        }
    }
}
