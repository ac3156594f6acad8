//! Runs a Slurm job inside its lease, with the tenant's rights.
//!
//! Each rank starts as an agent (`rank`). The agents exchange their ports, and each writes a file (`job`) by which `srun` finds
//! them. Rank 0 runs the `script` and grants steps (`step`), and every agent runs the tasks that `srun` sends it (`task`). A client
//! outside the job reaches it through `exec`, with the verbs of `remote`, and has a `session` that outlives that connection.

mod job;
mod message;
mod rank;
mod remote;
mod script;
mod session;
mod srun;
mod state;
mod step;
mod task;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use self::job::Job;
pub use self::srun::srun;
use crate::Error;
use crate::launch::verb;

/// Runs `holdfast slurm agent VERB`, and returns its exit code.
pub fn main(words: &[String]) -> Result<u8, Error> {
    match Vec::from_iter(words.iter().map(String::as_str))[..] {
        ["run", ..] => rank::run(),
        [verb::ATTACH, name, mode] => remote::attach(name, mode == verb::RESUME),
        [verb::SIGNAL, signal, scope] => remote::signal(signal, scope),
        [verb::ENTER, name] => remote::enter(name),
        _ => Err(Error::usage("this command is internal")),
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Prints a line of `srun` in one write, because many of them may share a file. That may be a closed pipe.
fn say(text: std::fmt::Arguments<'_>) {
    let _ = std::io::Write::write_all(&mut std::io::stderr(), format!("srun: {text}\n").as_bytes());
}

/// Returns standard input, without the buffer that the CLI has locked.
fn stdin() -> std::io::Result<std::fs::File> {
    std::os::fd::AsFd::as_fd(&std::io::stdin())
        .try_clone_to_owned()
        .map(Into::into)
}

/// Calls `handle` in a thread of its own for each of these signals. Children start with the default actions.
fn on_signals(signals: &[i32], handle: impl FnMut(i32) + Send + 'static) -> std::io::Result<()> {
    let mut signals = signal_hook::iterator::Signals::new(signals)?;
    std::thread::Builder::new()
        .spawn(move || signals.forever().for_each(handle))
        .map(drop)
}

/// Lets this process have a connection for each of many tasks. Its children inherit the limit.
fn raise_file_limit() {
    use rustix::process::{Resource, getrlimit, setrlimit};

    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    // Small jobs do not need it.
    let _ = setrlimit(Resource::Nofile, limit);
}
