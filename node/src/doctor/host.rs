//! Operating system checks: cgroups, locked memory, disk and clock.

use std::path::Path;
use std::{fs, io};

use holdfast_executor::isolation;
use holdfast_executor::isolation::Isolation;
use nix::libc;
use rustix::fs::{Access, access, statvfs};
use rustix::thread::{CapabilitySet, Pid, capabilities};

use super::Check;

const GIB: u64 = 1 << 30;
/// Room for the first log segments and the node's emergency reserve.
const DISK_MIN: u64 = GIB;
/// The default event retention alone can use this much.
const DISK_RECOMMENDED: u64 = 10 * GIB;

/// Runs the node's start-up probe as the calling user.
pub(crate) fn cgroups() -> Check {
    let root = format!("holdfast-doctor-{}", std::process::id());
    check_cgroups(std::env::current_exe().and_then(|program| isolation::report(&program, &root)))
}

fn check_cgroups(probed: io::Result<Isolation>) -> Check {
    let fix = "run the node as root, or delegate the cpu, memory and pids controllers to its user";
    match probed {
        Ok(report) if report.unenforced_limits().is_empty() && report.missing.is_empty() => {
            Check::ok("cgroups", report.summary())
        }
        Ok(report) => Check::warning(
            "cgroups",
            [vec![report.summary()], report.missing].concat().join("; "),
            fix,
        ),
        Err(error) => Check::error("cgroups", format!("cannot run a test process: {error}").trim(), fix),
    }
}

/// Checks the limit of the running node, or else of this process.
pub(crate) fn memlock(node: Option<u32>, has_rdma: bool) -> Check {
    let limits = fs::read_to_string(format!("/proc/{}/limits", node.unwrap_or_else(std::process::id)));
    let owner = if node.is_some() {
        "the running node"
    } else {
        "this shell"
    };
    let privileges = capabilities(node.and_then(|pid| Pid::from_raw(pid.cast_signed())));
    if privileges.is_ok_and(|sets| sets.effective.contains(CapabilitySet::SYS_RESOURCE)) {
        return Check::ok(
            "memlock",
            format!("unlimited for workloads; {owner} may raise the limit"),
        );
    }
    check_memlock(&limits.unwrap_or_default(), owner, has_rdma)
}

fn check_memlock(limits: &str, owner: &str, has_rdma: bool) -> Check {
    // Workloads get the hard limit, which is the second column.
    let hard = limits
        .lines()
        .find_map(|line| line.strip_prefix("Max locked memory")?.split_whitespace().nth(1));
    if hard == Some("unlimited") {
        return Check::ok("memlock", format!("unlimited for {owner}"));
    }
    let fix = "set LimitMEMLOCK=infinity in the node's systemd unit, or memlock in /etc/security/limits.conf";
    match hard
        .and_then(|bytes| bytes.parse::<u64>().ok())
        .map(|bytes| bytes / 1024)
    {
        Some(kib) if has_rdma => Check::warning("memlock", format!("{kib} KiB for {owner}; RDMA needs unlimited"), fix),
        Some(kib) => Check::ok("memlock", format!("{kib} KiB for {owner}; sufficient without RDMA")),
        None => Check::warning("memlock", format!("cannot read the limit of {owner}"), fix),
    }
}

pub(crate) fn disk(data: &Path) -> Check {
    check_disk(data, writable_bytes(data))
}

/// Free space in the data directory, or in the directory where it would be created.
fn writable_bytes(data: &Path) -> io::Result<u64> {
    let data = std::path::absolute(data)?;
    let existing = data.ancestors().find(|path| path.exists());
    let directory = existing
        .filter(|path| path.is_dir())
        .ok_or(io::ErrorKind::NotADirectory)?;
    access(directory, Access::WRITE_OK | Access::EXEC_OK)?;
    let stats = statvfs(directory)?;
    Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
}

fn check_disk(data: &Path, free: io::Result<u64>) -> Check {
    let detail = |free: u64| format!("{:.1} GiB free for {}", free as f64 / GIB as f64, data.display());
    let fix = format!(
        "keep at least {} GiB free, or choose another --data",
        DISK_RECOMMENDED / GIB
    );
    match free {
        Ok(free) if free < DISK_MIN => Check::error("disk", detail(free), fix),
        Ok(free) if free < DISK_RECOMMENDED => Check::warning("disk", detail(free), fix),
        Ok(free) => Check::ok("disk", detail(free)),
        Err(error) => Check::error(
            "disk",
            format!("cannot write to {}: {error}", data.display()),
            "run as the node's user, or choose another --data",
        ),
    }
}

/// Asks the kernel whether an NTP client keeps the clock synchronized.
pub(crate) fn clock() -> Check {
    // SAFETY: `timex` holds only integers, so zeros are valid. With `modes` zero the call changes nothing.
    check_clock(unsafe { libc::adjtimex(&mut std::mem::zeroed()) })
}

fn check_clock(state: libc::c_int) -> Check {
    match state {
        -1 => Check::warning("clock", "cannot read the NTP state", "check it with `timedatectl`"),
        libc::TIME_ERROR => Check::warning("clock", "not synchronized", "enable NTP: `timedatectl set-ntp true`"),
        _ => Check::ok("clock", "synchronized"),
    }
}

#[cfg(test)]
mod tests {
    use holdfast_executor::supervisor::record::Namespace;
    use serde_json::json;

    use super::super::Status;
    use super::super::tests::assert_check;
    use super::*;

    #[test]
    fn unenforced_limits_are_named() {
        let probed = |cpu: bool, missing: &[&str]| {
            let found =
                json!({"namespace": Namespace::Pid, "memory": true, "cpu": cpu, "pids": true, "missing": missing});
            Ok(serde_json::from_value(found).unwrap())
        };
        for (probed, status, detail) in [
            (probed(true, &[]), Status::Ok, "memory+cpu+pids"),
            (probed(false, &["cpu: denied"]), Status::Warning, "cpu: denied"),
            (probed(true, &["swap: absent"]), Status::Warning, "swap: absent"),
            (Err(io::Error::other("no fork")), Status::Error, "no fork"),
        ] {
            assert_check(&check_cgroups(probed), status, detail);
        }
    }

    #[test]
    fn rdma_needs_unlimited_memlock() {
        for (columns, has_rdma, status, detail) in [
            ("65536 unlimited bytes", true, Status::Ok, "unlimited for"),
            ("65536 8388608 bytes", true, Status::Warning, "8192 KiB"),
            ("65536 8388608 bytes", false, Status::Ok, "8192 KiB"),
            ("", false, Status::Warning, "cannot read"),
        ] {
            let limits = format!("Max open files  1024 4096 files\nMax locked memory  {columns}\n");
            assert_check(&check_memlock(&limits, "this shell", has_rdma), status, detail);
        }
    }

    #[test]
    fn the_data_directory_needs_space() {
        for (free, status, detail) in [
            (GIB / 2, Status::Error, "0.5 GiB"),
            (GIB, Status::Warning, "1.0 GiB"),
            (10 * GIB, Status::Ok, "10.0 GiB"),
        ] {
            assert_check(&check_disk(Path::new("data"), Ok(free)), status, detail);
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        assert_check(&disk(&file.path().join("data")), Status::Error, "not a directory");
    }

    #[test]
    fn the_clock_must_be_synchronized() {
        for (state, status, detail) in [
            (libc::TIME_OK, Status::Ok, "synchronized"),
            (libc::TIME_INS, Status::Ok, "synchronized"),
            (libc::TIME_ERROR, Status::Warning, "not synchronized"),
            (-1, Status::Warning, "cannot read"),
        ] {
            assert_check(&check_clock(state), status, detail);
        }
    }
}
