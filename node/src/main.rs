//! The `holdfast` binary: the CLI, the daemon, and the helper processes that it spawns.

use std::process::ExitCode;

use holdfast_device::{cuda, nvml};
use holdfast_job::{confine, mpi, remote_process};
use holdfast_node::{boot, cli};
use holdfast_tools::trainer;

/// A committed write makes hundreds of small allocations, which take 25 % of its CPU time with the system allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    holdfast_client::release::set_commit(holdfast_commit::commit!());
    #[cfg(feature = "planted")]
    plant();
    // Otherwise libibverbs fails to destroy the objects of a removed adapter, and the binding panics.
    #[cfg(feature = "rdma")]
    // SAFETY: no other thread exists yet.
    unsafe {
        std::env::set_var("RDMAV_ALLOW_DISASSOC_DESTROY", "1");
    }
    let mut arguments = std::env::args_os();
    let is_link = arguments
        .next()
        .is_some_and(|program| holdfast_proto::slurm::command_of(&program).is_some());
    let first = arguments.next().unwrap_or_default();
    match first.to_str().filter(|_| !is_link) {
        // The supervisor forks, so it must be dispatched before any thread starts.
        Some("supervise") => holdfast_executor::command::supervise_command(&arguments.collect::<Vec<_>>()),
        Some(holdfast_ssh::tool::COMMAND) => holdfast_ssh::tool::main(&arguments.collect::<Vec<_>>()),
        Some(confine::COMMAND) => confine::main(&arguments.collect::<Vec<_>>()),
        Some(remote_process::COMMAND) => remote_process::main(&arguments.collect::<Vec<_>>()),
        // The demo's workload.
        Some("trainer") => trainer::main(std::iter::once(first).chain(arguments)),
        Some(mpi::RANK_COMMAND) => mpi::rank_main(&arguments.collect::<Vec<_>>()),
        Some(mpi::LAUNCH_COMMAND) => mpi::launch_main(&arguments.collect::<Vec<_>>()),
        Some(nvml::PROBE_COMMAND) => nvml::probe_main(),
        // SAFETY: no other thread exists yet.
        Some(cuda::COMMAND) => unsafe { cuda::main() },
        _ => cli::main(&boot::RealDaemon),
    }
}

/// Enables the injected bug that the environment names. Exits on an unknown name, so that a test cannot run without its
/// bug.
#[cfg(feature = "planted")]
fn plant() {
    use holdfast_storage::planted::{PlantedBug, VARIABLE, plant};

    if let Ok(name) = std::env::var(VARIABLE) {
        let Some(named) = PlantedBug::named(&name) else {
            eprintln!("holdfast: {VARIABLE}={name} is not a known injected bug");
            std::process::exit(64);
        };
        plant(Some(named));
    }
}
