//! The status lines of an attached lease: a job without problems gets three. `holdfast why` has the full history.

use std::collections::BTreeSet;

use holdfast_client::Client;
use holdfast_client::history::{checkpoint_label, describe_exit, end_sentence, memory_advice, wording};
use holdfast_client::wire::checkpoint::CheckpointList;
use holdfast_client::wire::lease::LeaseView;
use holdfast_client::wire::node::GpuList;
use holdfast_proto::billing::account::Cause;
use holdfast_proto::billing::display;
use holdfast_proto::event::Event;
use holdfast_proto::id::{LeaseId, Name};
use holdfast_proto::lease::EndReason;
use holdfast_proto::placement::{Allocation, Exit};

use crate::command::event::Labels;
use crate::command::{render, resource};

/// Maximum nodes named in a status line; the rest are only counted.
const NODES_NAMED_MAX: usize = 4;

pub(super) struct Status {
    lease: LeaseId,
    labels: Labels,
    /// The lease as of its latest placement.
    view: Option<LeaseView>,
    /// A description of that placement.
    placement: String,
    /// The `Running on` line has been printed for the current attempt.
    announced: bool,
    launched: bool,
    /// A stop notice is in force.
    has_stop_notice: bool,
    /// The lease was cancelled before it could be queued, for example because a dependency failed.
    cancelled_before_queued: bool,
    /// The lease is frozen and has a failover delay, so it may still resume in place.
    may_resume: bool,
    /// The line that announces the failover, held back until the failover happens.
    failover: Option<String>,
    /// Causes of failure, kept for the next status line so that they follow the output.
    failures: Vec<String>,
}

impl Status {
    pub(super) fn new(lease: LeaseId) -> Self {
        Self {
            lease,
            labels: Labels::of_nodes(Vec::new()),
            view: None,
            placement: String::new(),
            announced: false,
            launched: false,
            has_stop_notice: false,
            cancelled_before_queued: false,
            may_resume: false,
            failover: None,
            failures: Vec::new(),
        }
    }

    /// Whether the workload may have written output.
    pub(super) fn launched(&self) -> bool {
        self.launched
    }

    /// The lines to print for an event.
    pub(super) async fn lines(&mut self, event: &Event, client: &Client) -> Vec<String> {
        if let Event::PlacementCommitted {
            allocations,
            micros_per_hour,
            restore,
            ..
        } = event
        {
            self.has_stop_notice = false;
            let path = format!("/v1/leases/{}?consistency=stale", self.lease);
            let (labels, view) = tokio::join!(Labels::fetch(client), client.get(&path));
            (self.labels, self.view) = (labels, view.ok().map(|view| view.body));
            let models = self.models(allocations, client).await;
            self.placement = self.describe(allocations, &models, *micros_per_hour);
            if let Some(restore) = restore {
                let path = format!("/v1/leases/{}/checkpoints?consistency=stale", self.lease);
                let list: Option<CheckpointList> = client.get(&path).await.ok().map(|list| list.body);
                let mut checkpoints = list
                    .iter()
                    .flat_map(|list| &list.checkpoints)
                    .map(|view| &view.checkpoint);
                let name = checkpoints
                    .find(|one| (one.step, one.manifest) == (restore.step, restore.manifest))
                    .map(|one| one.name.as_str());
                self.placement += &format!(", resuming from {}", checkpoint_label(name, restore.step));
            }
        }
        let line = self.line(event);
        match self.delay_failover(event, line) {
            Some(line) => self.failures.drain(..).chain([line]).collect(),
            None => Vec::new(),
        }
    }

    /// Holds back the rescheduling line: a lease waiting for a lost node is logged as migrating, but may still resume
    /// in place.
    fn delay_failover(&mut self, event: &Event, line: Option<String>) -> Option<String> {
        match event {
            Event::LeaseFrozen { .. } => {
                self.may_resume = self.view.as_ref().is_some_and(|view| view.failover_after_ms.is_some());
            }
            Event::LeaseMigrating { .. } if self.may_resume => {
                self.failover = line;
                return None;
            }
            Event::LeaseThawed { .. } => (self.may_resume, self.failover) = (false, None),
            Event::AttemptEnded { .. } | Event::PlacementCommitted { .. } => {
                self.may_resume = false;
                return self.failover.take();
            }
            _ => {}
        }
        line
    }

    fn line(&mut self, event: &Event) -> Option<String> {
        match event {
            Event::LeaseRequested(_) => Some(format!("Submitted {}", self.lease)),
            Event::PlacementDeferred { reason, .. } => Some(format!("Waiting: {reason}")),
            Event::PlacementCommitted { .. } | Event::StartAccepted { .. } => {
                self.announced = false;
                None
            }
            Event::AllocationStarted { .. } if !self.announced => {
                (self.announced, self.launched) = (true, true);
                Some(format!("Running on {}", self.placement))
            }
            Event::AllocationExited { node, exit, .. } => {
                self.launched = true;
                let members = self.view.as_ref().map_or(&[][..], |view| &view.members);
                // The summary has the exit code; for a gang it also matters which rank failed.
                let in_summary = matches!(exit, Exit::Code(code) if *code == 0 || members.len() == 1);
                if !in_summary && !matches!(exit, Exit::Stopped | Exit::NotStarted) {
                    let (node, advice) = (self.labels.of(*node), memory_advice(event, members));
                    self.failures
                        .push(format!("The workload on {node} {}{advice}", describe_exit(exit)));
                }
                None
            }
            Event::LeaseFrozen { node, .. } => Some(format!(
                "Paused: {} is unreachable; billing is suspended",
                self.labels.of(*node)
            )),
            // The workload may not have survived the outage.
            Event::LeaseThawed { node, .. } => Some(format!("Reconnected: {} is reachable", self.labels.of(*node))),
            Event::FieldsSet(set) if let Some(notice) = set.fields.notice => {
                self.has_stop_notice = notice.cause.is_some();
                Some(format!("Notice: {}", self.labels.describe(event)))
            }
            // The reason would be `capped` or `released`; the summary has the real one.
            Event::LeaseEnding {
                reason: EndReason::Capped | EndReason::Released,
                ..
            } if self.has_stop_notice => Some("Stopping the workload".to_owned()),
            Event::FieldsSet(set) if set.fields.gate_failure.is_some() => {
                self.cancelled_before_queued = true;
                None
            }
            // The event's text is about the start deadline; the summary has the real cause.
            Event::LeaseEnding { .. } if self.cancelled_before_queued => None,
            // A failed preparation is in the output too, where `logs` finds it.
            Event::FieldsSet(set) if let Some(text) = &set.fields.progress => {
                Some(text.clone()).filter(|text| text.starts_with(char::is_uppercase))
            }
            Event::FieldsSet(set) if let Some(stall) = &set.fields.stall => stall
                .since
                .is_none()
                .then(|| "The job is making progress again".to_owned()),
            Event::FieldsSet(set) => set
                .fields
                .retries_used
                .map(|used| format!("The workload failed; starting retry {used}")),
            Event::HealthWarned(warning) => Some(format!("Warning: {}", warning.text)),
            Event::LeaseMigrating { reason, .. } => Some(format!("Rescheduling: {}", wording::reason(reason))),
            Event::LeaseEnding {
                reason: EndReason::Completed | EndReason::Failed,
                ..
            }
            | Event::PlacementAbandoned { .. }
            | Event::LeaseConditioned { .. }
            | Event::AllocationPrepared { .. }
            | Event::AllocationStarted { .. }
            | Event::LeaseActivated { .. }
            | Event::CheckpointCommitted { .. }
            | Event::LeaseCharged(_)
            | Event::AttemptEnded { .. }
            | Event::AllocationEnded { .. }
            | Event::LeaseEnded { .. } => None,
            other => Some(format!("{}: {}", self.lease, self.labels.describe(other))),
        }
    }

    /// The last lines: causes of failure, then the outcome and the cost. `cause` is set if billing ended the lease.
    pub(super) fn summary(mut self, view: &LeaseView, cause: Option<Cause>) -> Vec<String> {
        let outcome = match view.end_reason {
            _ if cause.is_some() => "was stopped",
            Some(reason @ (EndReason::Completed | EndReason::Failed | EndReason::Released)) => end_sentence(reason),
            Some(EndReason::Expired) => "expired",
            Some(EndReason::Preempted) => "was preempted",
            Some(EndReason::Capped) => "reached its cost cap",
            Some(EndReason::NotStarted) if view.ended_because.is_some() => "was cancelled",
            Some(EndReason::NotStarted) => "missed its start deadline",
            None => "ended",
        };
        let started_ms = view
            .expires_ms
            .map(|expires_ms| expires_ms.saturating_sub(view.duration_ms));
        let after = render::duration(
            view.since_ms
                .saturating_sub(started_ms.unwrap_or(0).max(view.requested_ms)),
        );
        let code = view
            .exit_code
            .map(|code| format!("exit code {code}, "))
            .unwrap_or_default();
        let cost = in_currency(&display::rounded(view.charged_micros, &view.currency), &view.currency);
        let cause = cause.map(|cause| cause.to_string()).or(view.ended_because.clone());
        let cause = cause.map(|cause| format!(": {cause}")).unwrap_or_default();
        self.failures
            .push(format!("{} {outcome} after {after} ({code}{cost}){cause}", self.lease));
        self.failures
    }

    /// The models of a placement. The GPU list is fetched only when the request leaves a choice.
    async fn models(&self, allocations: &[Allocation], client: &Client) -> BTreeSet<Name> {
        if let Some([model]) = self.view.as_ref().map(|view| view.models.as_slice()) {
            return BTreeSet::from([model.clone()]);
        }
        let granted: BTreeSet<_> = allocations.iter().flat_map(|member| &member.devices).collect();
        let listed = client.get::<GpuList>("/v1/gpus?consistency=stale").await;
        let gpus = listed.into_iter().flat_map(|listed| listed.body.gpus);
        gpus.filter(|gpu| granted.contains(&gpu.id))
            .map(|gpu| gpu.model)
            .collect()
    }

    /// Formats a placement, such as `gpu1 (8 × H100, $23.20/h)`.
    fn describe(&self, allocations: &[Allocation], models: &BTreeSet<Name>, micros_per_hour: u64) -> String {
        let named = allocations
            .iter()
            .take(NODES_NAMED_MAX)
            .map(|member| self.labels.of(member.node));
        let mut nodes = named.collect::<Vec<_>>().join(", ");
        if allocations.len() > NODES_NAMED_MAX {
            nodes += &format!(" and {} more", allocations.len() - NODES_NAMED_MAX);
        }
        let gpus: usize = allocations.iter().map(|member| member.devices.len()).sum();
        let share = self.view.as_ref().and_then(|view| view.share_milli);
        let count = share.map_or_else(|| gpus.to_string(), resource::percent);
        let models = models
            .iter()
            .map(Name::as_str)
            .collect::<Vec<_>>()
            .join("/")
            .to_uppercase();
        let models = if models.is_empty() { "GPU" } else { &models };
        let currency = self.view.as_ref().map_or("", |view| &view.currency);
        let rate = in_currency(&display::exact(micros_per_hour, currency), currency);
        match gpus {
            0 => format!("{nodes} (no GPU, {rate}/h)"),
            _ => format!("{nodes} ({count} × {models}, {rate}/h)"),
        }
    }
}

fn in_currency(number: &str, currency: &str) -> String {
    match currency {
        "USD" => format!("${number}"),
        _ => format!("{number} {currency}").trim_end().to_owned(),
    }
}
