//! The hidden command that serves SFTP, SCP and sockets on its standard streams.
//!
//! It is an ordinary process of the workload, so it checks no path or address: the kernel applies the user's permissions.

mod listen;
mod scp;
mod sftp;

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::ExitCode;

pub use holdfast_client::wire::ssh::TOOL_COMMAND as COMMAND;

const BUFFER_BYTES: usize = 64 << 10;

/// Runs `sftp`, `scp ARGUMENTS…`, `tcp HOST PORT`, `unix PATH` or `listen [PATH]`.
pub fn main(arguments: &[OsString]) -> ExitCode {
    run(arguments).unwrap_or_else(|error| {
        // One write, so that a listener's failure is one frame.
        drop(io::stderr().write_all(format!("holdfast: {error}\n").as_bytes()));
        ExitCode::FAILURE
    })
}

fn run(arguments: &[OsString]) -> io::Result<ExitCode> {
    // Bypass `Stdout`, whose line buffering would scan binary data for newlines.
    let output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let input = BufReader::with_capacity(BUFFER_BYTES, io::stdin());
    match arguments {
        [tool] if tool == "sftp" => sftp::serve(input, output)?,
        [tool, rest @ ..] if tool == "scp" => return scp::serve(rest, input, output),
        [tool, host, port] if tool == "tcp" => {
            let port: u16 = port.to_string_lossy().parse().map_err(io::Error::other)?;
            let socket = TcpStream::connect((&*host.to_string_lossy(), port))?;
            socket.set_nodelay(true)?;
            relay(socket.into(), output)?;
        }
        [tool, path] if tool == "unix" => relay(UnixStream::connect(path)?.into(), output)?,
        [tool] if tool == "listen" => listen::serve(None)?,
        [tool, path] if tool == "listen" => listen::serve(Some(path.as_ref()))?,
        _ => return Err(io::Error::other("this command is internal; nodes start it")),
    }
    Ok(ExitCode::SUCCESS)
}

/// Writes a zero byte to signal that the socket is connected, then copies both ways until the peer closes it.
fn relay(socket: OwnedFd, mut output: File) -> io::Result<()> {
    let (from, to) = (File::from(socket.try_clone()?), UnixStream::from(socket));
    output.write_all(&[0])?;
    std::thread::Builder::new().spawn(move || copy(io::stdin(), &to).and_then(|()| to.shutdown(Shutdown::Write)))?;
    copy(from, output)
}

/// `io::copy` would use splice(2), which locks a pipe against its reader while it waits for the socket.
fn copy(mut from: impl Read, mut to: impl Write) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    while let count @ 1.. = from.read(&mut buffer)? {
        to.write_all(&buffer[..count])?;
    }
    Ok(())
}
