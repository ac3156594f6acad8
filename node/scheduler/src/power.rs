//! Rack power limits.
//!
//! Operators label a rack's nodes with, for example, `rack=r7` and `rack-watts=40000`. Free GPUs are withheld so that
//! allocated, reserved and allocatable GPUs together stay within the limit. A GPU counts with its driver's power limit,
//! or else its model's limit in the catalog, or else as zero.

use std::collections::BTreeMap;

use holdfast_proto::condition::Condition;
use holdfast_proto::id::Name;
use holdfast_proto::lease::{Plan, ResourceRequest};
use holdfast_storage::machine::State;

use crate::cluster_view::racks::{WATTS, any_power_limit, limit_power_with};
use crate::cluster_view::{Availability, ClusterView, Hold};
use crate::reason::max_fit_now;
use crate::request;

/// Validates a node label.
///
/// # Errors
/// If the key is `rack-watts` and the value is not a whole number.
pub fn check(key: &Name, value: &Name) -> Result<(), String> {
    match key.as_str() == WATTS && value.as_str().parse::<u64>().is_err() {
        true => Err(format!("{key} must be a number of watts, such as 40000; got {value}")),
        false => Ok(()),
    }
}

/// Returns the most devices that a request could get in an idle cluster, or `None` if no rack has a power limit.
#[must_use]
pub fn max_devices(state: &State, request: &ResourceRequest, conditions: &[Condition]) -> Option<u32> {
    if !any_power_limit(state) {
        return None;
    }
    let mut view = ClusterView::of(state);
    // Make every node schedulable and idle.
    for node in view.nodes.values_mut() {
        (node.takes, node.grants) = (Availability::Work, BTreeMap::new());
        let healthy = node.devices.iter_mut().filter(|device| device.hold != Hold::Out);
        healthy.for_each(|device| device.hold = Hold::Free);
    }
    limit_power_with(&mut view, state, &|_, _| false);
    Some(max_fit_now(
        &view,
        &request::of_new(state, (request, conditions), Plan::OnDemand),
    ))
}

released_names!(power);
