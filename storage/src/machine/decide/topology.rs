//! Decides the levels of the network, and checks the leases that must stay within one.

use holdfast_proto::condition::Condition;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::Name;
use holdfast_proto::lease::ResourceRequest;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::topology::{LEVELS_MAX, NODES_MAX, Topology};
use holdfast_proto::version::RELEASE_0_4;

use super::super::draft::Draft;
use super::super::state::State;
use super::{fields, validate};

pub(super) fn set(draft: &mut Draft, topology: &Topology) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), RELEASE_0_4, "this setting")?;
    let levels = &topology.levels;
    validate::within("number of levels", levels.len(), 0..=LEVELS_MAX)?;
    validate::within("number of nodes", topology.nodes.len(), 0..=NODES_MAX)?;
    if let Some((_, twice)) = levels
        .iter()
        .enumerate()
        .find(|(at, level)| levels[..*at].contains(level))
    {
        return Err(validate::out_of_range("level", twice, "named once"));
    }
    for (level, domain) in topology.nodes.values().flatten() {
        check_level(levels, level)?;
        validate::text("domain", domain)?;
    }
    fields::change(draft, Entity::Cluster, |fields| {
        fields.topology = Some(Box::new(topology.clone()))
    });
    Ok(())
}

fn check_level(levels: &[Name], level: &Name) -> Result<(), Rejection> {
    let allowed = match Vec::from_iter(levels.iter().map(Name::as_str)).join(", ") {
        _ if levels.contains(level) => return Ok(()),
        none if none.is_empty() => "one that an operator has named with `holdfast topology set`".to_owned(),
        names => format!("one of {names}"),
    };
    Err(validate::out_of_range("network level", level, &allowed))
}

/// Checks that a request would fit in one idle domain of a level.
pub(super) fn check_within(
    state: &State,
    (request, conditions): (&ResourceRequest, &[Condition]),
    level: &Name,
) -> Result<(), Rejection> {
    check_level(state.levels(), level)?;
    let domains = state.by_domain(state.present_nodes().map(|node| node.spec.node), level);
    let sizes = domains.iter().map(|nodes| state.most_on(nodes, request, conditions));
    match sizes.max().unwrap_or(0) {
        // The request's own handler names the model or the size that the whole cluster lacks.
        _ if state.most_that_fits(request, conditions) < request.devices_min => Ok(()),
        most => validate::within(
            &format!("number of GPUs within one {level}"),
            request.devices_min,
            0..=most,
        ),
    }
}
