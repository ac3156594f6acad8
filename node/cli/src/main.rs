//! The client alone, which ships as `holdfast`.

use std::process::ExitCode;

/// What Linux gives a main thread. Windows gives it 1 MiB, which is too little for the parser of an unoptimised build.
const STACK_BYTES: usize = 8 << 20;

fn main() -> std::io::Result<ExitCode> {
    holdfast_client::release::set_commit(holdfast_commit::commit!());
    let command = std::thread::Builder::new()
        .stack_size(STACK_BYTES)
        .spawn(|| holdfast_cli::command::main(None))?;
    Ok(command.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
}
