//! Runs a command on one GPU, prints the lease's events, and exits with the command's exit code.
//!
//! It uses the CLI's credentials: `cargo run -p holdfast-client --example lease -- sleep 5`. `holdfast logs` prints the output.

use std::error::Error;
use std::ffi::OsString;
use std::sync::Arc;

use holdfast_base::env::{OsClock, OsEntropy};
use holdfast_client::credentials::{Credentials, Overrides};
use holdfast_client::event::Item;
use holdfast_client::wire::lease::LeaseOrder;
use holdfast_client::wire::options::LeaseOptions;
use holdfast_client::{Client, history};
use holdfast_proto::event::Event;
use holdfast_proto::id::Cursor;

#[tokio::main]
async fn main() {
    let words: Result<Vec<_>, _> = std::env::args_os().skip(1).map(OsString::into_string).collect();
    let outcome = match words {
        Ok(command) if command.first().is_some_and(|program| !program.starts_with('-')) => {
            run(command, &|name| std::env::var(name).ok()).await
        }
        _ => Err("usage: lease PROGRAM [ARGUMENT...], in UTF-8".into()),
    };
    std::process::exit(outcome.unwrap_or_else(|error| {
        eprintln!("lease: {}", holdfast_base::error::chain(&*error));
        1
    }))
}

pub(crate) async fn run(command: Vec<String>, env: &dyn Fn(&str) -> Option<String>) -> Result<i32, Box<dyn Error>> {
    let credentials = Credentials::find(&Credentials::path(env)?, &Overrides::from_env(env))?;
    let client = Client::new(
        credentials.addresses.clone(),
        credentials.tls()?,
        credentials.bearer.as_ref(),
        Arc::new(OsClock),
        Arc::new(OsEntropy),
    )?;

    let mut request = LeaseOrder::new(1, 10 * 60_000, command);
    request.cap_micros = Some(5_000_000);
    let accepted = client.create_lease(&request, &LeaseOptions::default()).await?.body;

    // Start just before the request's log entry, so that no event is missed.
    let after = Cursor {
        index: accepted.index - 1,
        sub: u32::MAX,
    };
    let mut events = client.events(&format!("lease={}", accepted.lease), Some(after));
    loop {
        let Item::Event(event) = events.next().await? else {
            continue;
        };
        println!("{}: {}", accepted.lease, history::sentence(&event.data, &|_| None, ""));
        if let Event::LeaseEnded { exit_code, .. } = event.data {
            return exit_code.ok_or_else(|| "the lease ended before its workload".into());
        }
    }
}
