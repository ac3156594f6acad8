//! Follows a service's rollout.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_base::interrupt::Interrupts;
use holdfast_client::Client;

use super::Target;
use crate::command::error::{CliError, code};
use crate::command::interrupt::interrupted;
use crate::command::terminal::Console;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Reports on the instances until the rollout is over, and prints the service's URL.
pub(super) async fn follow(
    target: &Target,
    detach: bool,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<u8, CliError> {
    let (mut interrupts, mut shown, mut problem) = (Interrupts::listen(), BTreeMap::new(), None);
    loop {
        let view = target.get(client).await?;
        for instance in view.instances.iter().filter(|_| !detach) {
            let place = instance.node.iter().map(|node| format!(" on {node}"));
            let line = format!(
                "{} (revision {}) is {}",
                instance.lease, instance.revision, instance.status
            );
            let line = line + &String::from_iter(place.chain(instance.problem.iter().map(|why| format!(": {why}"))));
            if shown.insert(instance.lease, line.clone()).as_ref() != Some(&line) {
                console.note(&line);
            }
        }
        if let Some(why) = view.problem.as_ref().filter(|_| !detach && view.problem != problem)
            && !(view.instances.iter()).any(|one| one.status == "queued" && one.problem.as_ref() == Some(why))
        {
            console.note(why);
        }
        problem.clone_from(&view.problem);
        let has_failed = !detach && matches!(&*view.status, "failed" | "halted" | "stopped" | "deleting");
        if has_failed {
            let serving = view
                .stable_revision
                .filter(|_| view.status == "halted")
                .map(|stable| format!("; revision {stable} keeps serving"));
            console.note(&format!(
                "service {}: {}{}; see `holdfast service logs {0}`",
                view.name,
                view.status,
                serving.unwrap_or_default()
            ));
        }
        if detach || has_failed || matches!(&*view.status, "ready" | "idle") {
            // Only real requests show whether a revision works, so waiting for its probation might never end.
            if let Some(fallback) = view.fallback_revision.filter(|_| !detach && !has_failed) {
                console.note(&format!(
                    "revision {} is on probation: if it fails requests, the service returns to revision {fallback}; \
                     see `holdfast service show {}`",
                    view.revision, view.name
                ));
            }
            if let Some(url) = view.host_url.as_ref().filter(|_| !has_failed && !console.json) {
                console.note(&format!("dedicated host name: {url}"));
            }
            if console.json || !has_failed {
                console.show(&view, |_, view| view.url.clone().unwrap_or_default())?;
            }
            return Ok(if has_failed { code::LEASE_ENDED } else { code::DONE });
        }
        if let Ok(exit_code) = tokio::time::timeout(POLL_INTERVAL, interrupts.next()).await {
            return Err(interrupted(
                exit_code,
                format!("the rollout continues; see `holdfast service show {}`", view.name),
            ));
        }
    }
}
