//! `holdfast gpu-check`: runs a small kernel on each visible GPU, and verifies its result and the GPU's UUID.
//!
//! It needs only the driver. A driver call can hang or crash, so callers run it as a child process with a timeout.

mod context;
mod driver;
mod report;

use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;
use std::{env, thread};

use clap::Parser;
use holdfast_proto::id::DeviceId;

use self::context::{COPY_BYTES, Context, KERNEL_BYTES};
use self::driver::Driver;
use self::report::Error;
pub use self::report::{GpuReport, HostCopy, PeerCopy, Report};

/// The hidden subcommand that runs [`main`].
pub const COMMAND: &str = "gpu-check";
/// The exit code on a host with neither a usable `libcuda` nor NVIDIA's kernel driver. A failure exits with 1.
pub const NO_LIBRARY: u8 = 69;
const KERNEL_DRIVER: &str = "/proc/driver/nvidia/version";
const EXIT_USAGE: u8 = 64;
const HOLD_INTERVAL: Duration = Duration::from_millis(200);

/// Run a test kernel on the GPUs in CUDA_VISIBLE_DEVICES
#[derive(Parser)]
#[command(bin_name = "holdfast gpu-check")]
struct Flags {
    /// Also measure and verify host and peer copies.
    #[arg(long)]
    copies: bool,
    /// Keep the contexts, and repeat the kernel until it fails.
    #[arg(long)]
    hold: bool,
    /// Unset CUDA_VISIBLE_DEVICES first, to show that a container hides the other GPUs.
    #[arg(long)]
    isolated: bool,
}

/// Prints a [`Report`].
///
/// # Safety
/// It changes the environment, so the process must have only one thread.
pub unsafe fn main() -> ExitCode {
    let flags = match Flags::try_parse_from(env::args_os().skip(1)) {
        Ok(flags) => flags,
        Err(error) => {
            drop(error.print());
            return ExitCode::from(if error.use_stderr() { EXIT_USAGE } else { 0 });
        }
    };
    let uuids = |name| -> Option<Vec<DeviceId>> {
        env::var(name)
            .ok()?
            .split(',')
            .map(|id| id.trim().parse().ok())
            .collect()
    };
    let expected: Vec<DeviceId> = uuids("CUDA_VISIBLE_DEVICES")
        .or_else(|| uuids("HOLDFAST_DEVICES"))
        .unwrap_or_default();
    // SAFETY: there is no other thread.
    unsafe {
        // Otherwise the driver saves the compiled kernel in ~/.nv.
        env::set_var("CUDA_CACHE_DISABLE", "1");
        if flags.isolated {
            env::remove_var("CUDA_VISIBLE_DEVICES");
        }
    }
    match check(&flags, &expected) {
        Ok(passed) => ExitCode::from(u8::from(!passed)),
        Err(error) => {
            let gpus = expected.iter().map(|uuid| gpu_report(*uuid, Err(&error))).collect();
            print(&Report {
                problem: Some(error.to_string()),
                gpus,
            });
            ExitCode::from(
                if matches!(error, Error::Library(_)) && !Path::new(KERNEL_DRIVER).exists() {
                    NO_LIBRARY
                } else {
                    1
                },
            )
        }
    }
}

/// Returns whether all GPUs passed. Any GPU may be visible if none is `expected`.
fn check(flags: &Flags, expected: &[DeviceId]) -> Result<bool, Error> {
    let driver = Driver::load()?;
    let bytes = if flags.copies { COPY_BYTES } else { KERNEL_BYTES };
    let mut gpus = Vec::new();
    for (device, uuid) in driver.devices()? {
        // An unexpected GPU may be another lease's, so it gets no context.
        let context = match expected.is_empty() || expected.contains(&DeviceId(uuid)) {
            true => Context::open(driver, device, bytes),
            false => Err(Error::Unexpected),
        };
        match context {
            Err(error @ Error::Library(_)) => return Err(error),
            context => gpus.push((DeviceId(uuid), context)),
        }
    }
    if gpus.is_empty() {
        return Err(Error::NoDevice);
    }
    for uuid in expected {
        if gpus.iter().all(|(visible, _)| visible != uuid) {
            gpus.push((*uuid, Err(Error::Invisible)));
        }
    }
    loop {
        let report = test(&mut gpus, flags.copies);
        if !print(&report) || !report.passed() || !flags.hold {
            return Ok(report.passed());
        }
        thread::sleep(HOLD_INTERVAL);
    }
}

fn test(gpus: &mut [(DeviceId, Result<Context, Error>)], copies: bool) -> Report {
    let mut report = Report::default();
    for (uuid, context) in gpus.iter_mut() {
        if let Ok(Err(error)) = context.as_mut().map(Context::run_kernel) {
            *context = Err(error);
        }
        report.gpus.push(gpu_report(*uuid, context.as_ref()));
    }
    let mut corrupted = Vec::new();
    for (from, gpu) in report.gpus.iter_mut().enumerate().filter(|_| copies) {
        if let Ok(context) = &mut gpus[from].1 {
            let copy = context.copy_with_host();
            gpu.corrupts = copy.as_ref().is_err_and(Error::is_corruption);
            gpu.host = Some(copy.map_err(|error| error.to_string()));
        }
        for to in 0..gpus.len() {
            if let Ok([(_, Ok(context)), (uuid, Ok(peer))]) = gpus.get_disjoint_mut([from, to]) {
                let copy = context.copy_to(peer);
                corrupted.extend(copy.as_ref().is_err_and(Error::is_corruption).then_some([from, to]));
                gpu.peers.push((*uuid, copy.map_err(|error| error.to_string())));
            }
        }
    }
    blame_peers(&mut report.gpus, &corrupted);
    report
}

/// Blames one end of each corrupted copy, so that no two remaining GPUs corrupt each other's data.
fn blame_peers(gpus: &mut [GpuReport], corrupted: &[[usize; 2]]) {
    let failures = |gpu| corrupted.iter().filter(|pair| pair.contains(&gpu)).count();
    for &[from, to] in corrupted {
        if !gpus[from].corrupts && !gpus[to].corrupts {
            gpus[if failures(to) > failures(from) { to } else { from }].corrupts = true;
        }
    }
}

fn gpu_report(uuid: DeviceId, context: Result<&Context, &Error>) -> GpuReport {
    GpuReport {
        uuid,
        problem: context.err().map(Error::to_string),
        corrupts: context.is_err_and(Error::is_corruption),
        dma_buf: context.is_ok_and(Context::supports_dma_buf),
        ..GpuReport::default()
    }
}

/// Returns whether the report was written.
fn print(report: &Report) -> bool {
    serde_json::to_string(report).is_ok_and(|line| writeln!(io::stdout(), "{line}").is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gpu_that_corrupted_copies_have_in_common_is_blamed() {
        // The corrupted copies as `[from, to]`, and which of the three GPUs are blamed.
        for (corrupted, blamed) in [
            (&[[1, 0], [1, 2]][..], [false, true, false]),
            (&[[0, 1], [2, 1]], [false, true, false]),
            (&[[0, 1], [0, 2], [1, 0], [1, 2], [2, 0], [2, 1]], [true, true, false]),
        ] {
            let mut gpus: [GpuReport; 3] = Default::default();
            blame_peers(&mut gpus, corrupted);
            assert_eq!(gpus.map(|gpu| gpu.corrupts), blamed);
        }
    }
}
