//! `holdfast-trainer`: the example training job as a standalone binary, like a tenant's workload.

use std::process::ExitCode;

fn main() -> ExitCode {
    holdfast_tools::trainer::main(std::env::args_os())
}
