//! Decides rolling maintenance. A run's progress is replicated, so a new leader continues it.

use std::collections::BTreeSet;

use holdfast_proto::event::Event;
use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::fleet::{
    CORDON_REASON, HealthWarning, Maintenance, MaintenanceStep, MaintenanceTerms, StepPhase, WarningKind,
};
use holdfast_proto::id::NodeId;
use holdfast_proto::limits::DRAIN_MS_MAX;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::time::Span;

use super::super::draft::Draft;
use super::{drain, fields, validate};

/// With fewer voters, taking one down loses the quorum.
const VOTERS_MIN: usize = 3;

fn store(draft: &mut Draft, run: Maintenance) {
    let mut changed = Fields::default();
    changed.maintenance = Some(Box::new(run));
    fields::set(draft, Entity::Cluster, changed);
}

fn active(draft: &Draft) -> Result<Maintenance, Rejection> {
    let run = draft.state().maintenance().filter(|run| run.is_active());
    run.cloned()
        .ok_or_else(|| validate::out_of_range("maintenance", "not in progress", "started first"))
}

pub(super) fn start(draft: &mut Draft, nodes: &[NodeId], terms: &MaintenanceTerms) -> Result<(), Rejection> {
    if active(draft).is_ok() {
        return Err(validate::out_of_range(
            "maintenance",
            "in progress",
            "finished or stopped first",
        ));
    }
    validate::within("number of nodes", nodes.len(), 1..=draft.state().nodes.len())?;
    validate::within("nodes at a time", terms.parallel, 1..=1_024)?;
    validate::within("deadline", Span(terms.deadline_ms), Span(0)..=Span(DRAIN_MS_MAX))?;
    validate::within(
        "timeout",
        Span(terms.timeout_ms),
        Span::seconds(1)..=Span::seconds(86_400),
    )?;
    let (mut steps, mut seen) = (Vec::new(), BTreeSet::new());
    for node in nodes.iter().copied().filter(|node| seen.insert(*node)) {
        let (label, voters) = (draft.node(node)?.spec.label.clone(), &draft.state().cluster.voters);
        if !draft.state().health_of(node).is_some_and(|health| health.maintainable) {
            return Err(validate::out_of_range(
                &format!("the maintenance command of {label}"),
                "missing",
                "set in the node's configuration",
            ));
        }
        if voters.contains(&node) && voters.len() < VOTERS_MIN {
            return Err(validate::out_of_range(
                "node",
                label,
                "one that the quorum can spare; a voter needs two others",
            ));
        }
        steps.push(MaintenanceStep {
            node,
            phase: StepPhase::Waiting,
            since: draft.at(),
            cordoned: None,
        });
    }
    store(
        draft,
        Maintenance {
            run: draft.index(),
            terms: terms.clone(),
            steps,
            stopped: None,
        },
    );
    Ok(())
}

pub(super) fn stop(draft: &mut Draft) -> Result<(), Rejection> {
    let mut run = active(draft)?;
    run.stopped.get_or_insert_with(|| "stopped by an operator".to_owned());
    store(draft, run);
    Ok(())
}

pub(super) fn advance(draft: &mut Draft) -> Result<(), Rejection> {
    match draft
        .state()
        .maintenance_due(draft.at())
        .zip(draft.state().maintenance().cloned())
    {
        Some(((at, change), run)) => set_phase(draft, run, at, change),
        None => Ok(()),
    }
}

pub(super) fn finish(draft: &mut Draft, node: NodeId, number: u64, problem: Option<&str>) -> Result<(), Rejection> {
    validate::text("problem", problem.unwrap_or_default())?;
    let run = active(draft)?;
    let at = run
        .steps
        .iter()
        .position(|step| step.node == node && step.phase == StepPhase::Running && run.run == number);
    let at = at.ok_or_else(|| validate::out_of_range("node", node, "running its maintenance command"))?;
    set_phase(draft, run, at, problem.map_or(Ok(StepPhase::Done), Err))
}

/// Moves step `at` to a new phase, or fails it and stops the run if `change` is an error.
fn set_phase(
    draft: &mut Draft,
    mut run: Maintenance,
    at: usize,
    change: Result<StepPhase, &str>,
) -> Result<(), Rejection> {
    let step = &mut run.steps[at];
    let (node, node_state) = (step.node, draft.node(step.node));
    match (change, node_state) {
        (Ok(StepPhase::Draining), Ok(node_state)) => {
            step.cordoned = node_state.cordoned.clone().filter(|reason| reason != CORDON_REASON);
            drain::begin(draft, node, Span(run.terms.deadline_ms), CORDON_REASON)?;
        }
        (Ok(StepPhase::Waiting | StepPhase::Done), Ok(_)) => {
            // Uncordoning also ends the drain.
            draft.emit(Event::NodeCordoned {
                node,
                cordoned: false,
                reason: String::new(),
            });
            if let Some(reason) = step.cordoned.clone() {
                draft.emit(Event::NodeCordoned {
                    node,
                    cordoned: true,
                    reason,
                });
            }
        }
        (Err(why), Ok(node_state)) => {
            let text = format!("maintenance of {} failed: {why}", node_state.spec.label);
            run.stopped.get_or_insert_with(|| text.clone());
            let kind = WarningKind::MaintenanceFailed;
            draft.emit(Event::HealthWarned(Box::new(HealthWarning {
                kind,
                node,
                device: None,
                lease: None,
                text,
            })));
        }
        _ => {}
    }
    (step.phase, step.since) = (change.unwrap_or(StepPhase::Failed), draft.at());
    store(draft, run);
    Ok(())
}
