//! Polls a workspace, and prints what it is waiting for.

use std::time::Duration;

use holdfast_client::Client;
use holdfast_client::wire::workspace::{VolumeState, VolumeView};

use super::{KIND, is_stopping};
use crate::command::error::CliError;
use crate::command::terminal::Console;
use crate::command::volume::{Target, show};

/// How long to wait before printing any status.
const STATUS_DELAY_MS: u64 = 1_000;
/// How long to tolerate a save failure. It may come from a periodic save, and the final save may still succeed.
const RETRY_MS: u64 = 3_000;

fn status(view: &VolumeView) -> String {
    let phase = match view.state {
        VolumeState::Queued => "Waiting".to_owned(),
        VolumeState::Frozen => format!("Waiting: node {} is unreachable", show::node(view)),
        VolumeState::Stopping => return "Stopping".to_owned(),
        VolumeState::Saving | VolumeState::Unsaved => "Saving its files".to_owned(),
        _ => format!("Starting on {}", show::node(view)),
    };
    show::activity(view)
        .iter()
        .fold(phase, |phase, detail| format!("{phase}: {detail}"))
}

pub(super) async fn until(
    target: &Target,
    mut is_done: impl FnMut(&VolumeView) -> bool,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<VolumeView, CliError> {
    let (started_ms, mut printed) = (console.clock.boot_ms(), String::new());
    loop {
        let view = target.view(KIND, client).await?;
        if is_done(&view) {
            return Ok(view);
        }
        let (waited_ms, line) = (console.clock.boot_ms().saturating_sub(started_ms), status(&view));
        if waited_ms >= STATUS_DELAY_MS && line != printed {
            console.note(&line);
            printed = line;
        }
        // Polling adds at most 5 % to a long wait.
        tokio::time::sleep(Duration::from_millis((waited_ms / 20).clamp(20, 1_000))).await;
    }
}

/// Waits until the stop at this log index has saved every file, or cannot.
pub(super) async fn saved(
    target: &Target,
    index: u64,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<VolumeView, CliError> {
    let (clock, mut failing_since) = (console.clock.clone(), None);
    let is_done = |view: &VolumeView| match view.state {
        _ if view.last_lease.is_some_and(|lease| lease.index > index) => true,
        VolumeState::Unsaved => clock.boot_ms() >= *failing_since.get_or_insert(clock.boot_ms()) + RETRY_MS,
        _ => !is_stopping(view),
    };
    until(target, is_done, client, console).await
}
