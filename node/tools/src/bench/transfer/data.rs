//! Incompressible checkpoints, and the rsync daemon that copies them for comparison.

use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use holdfast_base::env::OsClock;
use tokio::process::Command;

/// Writes noise, which differs for each `seed`, to the ranges of a file. The rest is kept, or is a hole.
pub(in crate::bench) fn fill(path: &Path, seed: u64, ranges: impl IntoIterator<Item = (u64, u64)>) -> io::Result<()> {
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    let file = File::options().create(true).truncate(false).write(true).open(path)?;
    let mut noise = blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof();
    for (offset, bytes) in ranges {
        let mut data = vec![0; bytes as usize];
        noise.fill(&mut data);
        file.write_all_at(&data, offset)?;
    }
    Ok(())
}

/// Flushes the file system, so that no measurement pays for earlier writes.
pub(in crate::bench) fn sync_filesystem(directory: &Path) -> io::Result<()> {
    Ok(rustix::fs::syncfs(File::open(directory)?)?)
}

/// Seconds that rsync takes to copy a directory to a daemon on loopback.
pub(in crate::bench) async fn rsync(source: &Path, options: &[&str]) -> io::Result<f64> {
    let target = tempfile::tempdir_in(source.parent().unwrap_or(source))?;
    let config = target.path().join("rsyncd.conf");
    // A root daemon would otherwise become `nobody`.
    let owner = if rustix::process::geteuid().is_root() {
        "uid = 0\ngid = 0\n"
    } else {
        ""
    };
    fs::write(
        &config,
        format!(
            "use chroot = no\nreverse lookup = no\n{owner}[to]\npath = {}\nread only = no\n",
            target.path().display()
        ),
    )?;
    let address = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
    let mut daemon = Command::new("rsync")
        .args([
            "--daemon",
            "--no-detach",
            "--address=127.0.0.1",
            &format!("--port={}", address.port()),
            "--config",
        ])
        .arg(config)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| {
            io::Error::other(format!(
                "cannot run rsync ({error}); install it with `apt-get install rsync`"
            ))
        })?;
    while TcpStream::connect(address).is_err() && daemon.try_wait()?.is_none() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    sync_filesystem(source)?;
    let began_us = OsClock.boot_us();
    let status = Command::new("rsync")
        .args(options)
        .arg(source)
        .arg(format!("rsync://{address}/to/"))
        .kill_on_drop(true)
        .status()
        .await?;
    status
        .success()
        .then(|| super::seconds_since(began_us))
        .ok_or_else(|| io::Error::other(format!("rsync failed with {status}")))
}
