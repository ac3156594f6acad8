//! Delivers the outbox at least once: the leader sends a batch, and only then removes it through the log.

use std::time::Duration;

use holdfast_consensus::Outcome;
use holdfast_proto::command::by_node;
use holdfast_proto::customer::CustomerAction;
use lettre::Message;
use tokio::time::{sleep, timeout};

use super::schedule::Schedule;
use super::smtp::{self, Fault, SendError, Session};
use super::{Config, command, is_enabled, is_leader, message, outbox};
use crate::Api;
use crate::read::fresh;

/// How often an idle node polls its copy of the outbox.
const POLL: Duration = Duration::from_secs(1);
/// Time for each reply. A server may scan a message before accepting it, and a timeout then causes a duplicate.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn run(api: Api, config: Config) {
    let mut schedule = Schedule::default();
    loop {
        // Any voter may record deliveries, so a deposed leader still does.
        if record(&api, &mut schedule).await
            && is_due(&api, &mut schedule)
            && deliver(&api, &config, &mut schedule).await
        {
            continue;
        }
        sleep(POLL).await;
    }
}

/// Commits finished deliveries to the log. Returns whether none is left to record.
async fn record(api: &Api, schedule: &mut Schedule) -> bool {
    if !schedule.done.is_empty() {
        let (parts, done) = (
            api.parts(),
            CustomerAction::MailDone(schedule.done.iter().cloned().collect()),
        );
        let proposal = parts.propose.propose(by_node(parts.node, command(done)));
        let outcome = timeout(parts.limits.propose_timeout, proposal).await;
        if matches!(outcome, Ok(Outcome::Applied { .. }))
            || !parts.committed.state().cluster.voters.contains(&parts.node)
        {
            schedule.done.clear();
        }
    }
    schedule.done.is_empty()
}

fn is_due(api: &Api, schedule: &mut Schedule) -> bool {
    let state = api.parts().committed.state();
    if !is_leader(api) || !is_enabled(&state) || outbox(&state).next().is_none() {
        *schedule = Schedule::default();
        api.mail.problem.send_replace(None);
        return false;
    }
    !schedule.next(outbox(&state), api.parts().clock.boot_ms()).is_empty()
}

/// Attempts one batch, and returns whether there was one.
async fn deliver(api: &Api, config: &Config, schedule: &mut Schedule) -> bool {
    // A linearizable read, so that a deposed leader does not repeat its successor's deliveries.
    let Ok(reading) = fresh(api).await else { return false };
    let (state, clock) = (&*reading.state, &api.parts().clock);
    let batch = schedule.next(outbox(state), clock.boot_ms());
    if batch.is_empty() {
        return false;
    }
    let messages = batch
        .iter()
        .map(|(id, mail)| message::of_mail(config, state, id, mail))
        .collect();
    let (node, config) = (api.clone(), config.clone());
    let postpone = |error: SendError| {
        if api.mail.problem.send_replace(Some(error.to_string())) != Some(error.to_string()) {
            tracing::warn!(%error, "email is delayed");
        }
    };
    let results = smtp::detached(move || send_all(&node, &config, messages))
        .await
        .unwrap_or_else(|error| {
            schedule.server_failed(clock.boot_ms());
            postpone(error);
            Vec::new()
        });
    for ((id, mail), result) in batch.into_iter().zip(results) {
        let fault = result.as_ref().err().map(|error| error.fault);
        let is_last = schedule.attempted(id, fault, reading.now.0.saturating_sub(mail.created.0), clock.boot_ms());
        match result {
            Ok(()) => {}
            Err(error) if is_last => tracing::warn!(%error, tenant = %id.tenant, "dropped an undeliverable email"),
            Err(error) => postpone(error),
        }
    }
    true
}

/// Returns the results of the messages that were attempted. Blocks.
fn send_all(
    api: &Api,
    config: &Config,
    messages: Vec<Result<Message, SendError>>,
) -> Result<Vec<Result<(), SendError>>, SendError> {
    let (mut session, mut results) = (Session::open(config, REPLY_TIMEOUT)?, Vec::new());
    for message in messages.into_iter().take_while(|_| is_leader(api)) {
        let result = message.and_then(|message| session.send(&message));
        let is_broken = result.as_ref().is_err_and(|error| error.fault == Fault::Server);
        results.push(result);
        if is_broken {
            break;
        }
    }
    Ok(results)
}
