//! The entry point of the processes that the executor starts.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use crate::cgroup::delegation;
use crate::enter;
use crate::isolation;
use crate::supervisor::{fork_server, supervise};

/// The hidden `holdfast supervise` command: `DIRECTORY` supervises a run, a row of dashes forks supervisors on request,
/// `--probe ROOT` prints the available isolation, and `--enter DIRECTORY MODE COMMAND…` runs a command beside a workload.
pub fn supervise_command(arguments: &[OsString]) -> ExitCode {
    if let Err(error) = delegation::enter_assigned() {
        eprintln!("could not enter the delegated cgroup: {error}");
        return ExitCode::FAILURE;
    }
    match arguments {
        [probe, root] if probe == "--probe" => isolation::print_probe(&root.to_string_lossy()),
        [flag, run_dir, mode, argv @ ..] if flag == "--enter" => enter::run(Path::new(run_dir), mode == "tty", argv),
        [dashes] if fork_server::is_placeholder(dashes.as_encoded_bytes()) => fork_server::serve(dashes.len()),
        [run_dir] => supervise(Path::new(run_dir)),
        _ => {
            eprintln!("usage: holdfast supervise DIRECTORY (internal; started by the node)");
            ExitCode::FAILURE
        }
    }
}
