//! Verifies a policy's placements, request by request.
//!
//! The checker shares only types with the packer, so that a packer bug cannot hide itself.

use holdfast_scheduler::pack::{Grant, Request, WHOLE};

use crate::trace::{Inventory, NodeLine, Trace};

/// The unallocated resources of one node.
#[derive(Debug, Clone)]
pub(super) struct FreeCapacity {
    cpu_milli: u64,
    memory_mib: u64,
    devices: Vec<u16>,
    model: u8,
}

/// Returns a description of each invalid grant or unjustified rejection.
#[must_use]
pub fn check(inventory: &Inventory, trace: &Trace, order: &[u32], grants: &[Option<Grant>]) -> Vec<String> {
    let mut nodes = empty_nodes(inventory);
    let mut violations = Vec::new();
    if order.len() != grants.len() {
        violations.push(format!("{} requests, {} results", order.len(), grants.len()));
    }
    for (number, (row, grant)) in (1..).zip(order.iter().zip(grants)) {
        let request = &trace.requests[*row as usize];
        let violation = match grant {
            Some(grant) => take(&mut nodes, request, grant).err(),
            None => nodes
                .iter()
                .position(|node| fits(node, request))
                .map(|node| format!("rejected, but node {} has capacity", inventory.nodes[node].name)),
        };
        violations.extend(violation.map(|what| format!("arrival {number} (row {row}): {what}")));
    }
    violations
}

/// Returns each node's capacity with nothing allocated.
pub(super) fn empty_nodes(inventory: &Inventory) -> Vec<FreeCapacity> {
    let capacity = |node: &NodeLine| FreeCapacity {
        cpu_milli: node.cpu_milli.into(),
        memory_mib: node.memory_mib.into(),
        devices: vec![WHOLE; node.devices.into()],
        model: node.model,
    };
    inventory.nodes.iter().map(capacity).collect()
}

fn model_matches(node: &FreeCapacity, request: &Request) -> bool {
    request.devices == 0 || request.models.0 == 0 || request.models.0 >> node.model & 1 == 1
}

/// Whether a request fits on a node.
pub(super) fn fits(node: &FreeCapacity, request: &Request) -> bool {
    let free = node.devices.iter().filter(|free| **free >= request.milli).count();
    model_matches(node, request)
        && node.cpu_milli >= u64::from(request.cpu_milli)
        && node.memory_mib >= u64::from(request.memory_mib)
        && free >= usize::from(request.devices)
}

/// Subtracts a grant from its node's capacity, or describes why it is invalid.
pub(super) fn take(nodes: &mut [FreeCapacity], request: &Request, grant: &Grant) -> Result<(), String> {
    let node = nodes.get_mut(grant.node as usize).ok_or("granted on an unknown node")?;
    if !model_matches(node, request) {
        return Err("granted on the wrong model".to_owned());
    }
    let requested = (request.cpu_milli, request.memory_mib, request.milli);
    if (grant.cpu_milli, grant.memory_mib, grant.milli) != requested
        || grant.devices.len() != usize::from(request.devices)
    {
        return Err("grant does not match the request".to_owned());
    }
    if !grant.devices.windows(2).all(|pair| pair[0] < pair[1]) {
        return Err("one device granted twice to one request".to_owned());
    }
    let subtract = |available: u64, granted: u32, what: &str| {
        available
            .checked_sub(granted.into())
            .ok_or(format!("{what} overcommitted"))
    };
    node.cpu_milli = subtract(node.cpu_milli, grant.cpu_milli, "CPU")?;
    node.memory_mib = subtract(node.memory_mib, grant.memory_mib, "memory")?;
    for device in &grant.devices {
        let free = node.devices.get_mut(usize::from(*device)).ok_or("no such device")?;
        *free = free.checked_sub(grant.milli).ok_or("a device granted twice")?;
    }
    Ok(())
}

/// Returns a grant's resources to its node.
pub(super) fn release(node: &mut FreeCapacity, grant: &Grant) {
    node.cpu_milli += u64::from(grant.cpu_milli);
    node.memory_mib += u64::from(grant.memory_mib);
    for device in &grant.devices {
        node.devices[usize::from(*device)] += grant.milli;
    }
}

#[cfg(test)]
mod tests {
    use holdfast_scheduler::pack::Models;

    use super::*;

    fn run_check(requests: &[Request], grants: &[Option<Grant>]) -> Vec<String> {
        let node = |name: &str, model| NodeLine {
            name: name.to_owned(),
            model,
            devices: 2,
            cpu_milli: 4,
            memory_mib: 4,
        };
        let inventory = Inventory {
            nodes: vec![node("a", 0), node("b", 1)],
            models: vec!["x".to_owned(), "y".to_owned()],
        };
        let trace = Trace {
            requests: requests.to_vec(),
            ..Trace::default()
        };
        let order: Vec<u32> = (0..).take(requests.len()).collect();
        check(&inventory, &trace, &order, grants)
    }

    fn grant(node: u32, devices: &[u16], milli: u16, cpu_and_memory: u32) -> Option<Grant> {
        Some(Grant {
            node,
            devices: devices.to_vec(),
            milli,
            cpu_milli: cpu_and_memory,
            memory_mib: cpu_and_memory,
        })
    }

    #[test]
    fn accepts_valid_grants() {
        let half = Request::of(1, 500, 1, 1);
        let requests = [half.clone(), half.clone(), Request::of(3, 1000, 1, 1)];
        assert_eq!(
            run_check(&requests, &[grant(0, &[1], 500, 1), grant(0, &[1], 500, 1), None]),
            [""; 0]
        );
    }

    #[test]
    fn detects_each_violation() {
        let half = Request::of(1, 600, 1, 1);
        let only = |bits| Request {
            models: Models(bits),
            ..half.clone()
        };
        // (requests, grants, expected violation)
        for (requests, grants, what) in [
            (vec![half.clone()], vec![None], "rejected, but node a has capacity"),
            (
                vec![half.clone()],
                vec![grant(0, &[0], 500, 1)],
                "grant does not match the request",
            ),
            (vec![half.clone()], vec![grant(0, &[2], 600, 1)], "no such device"),
            (
                vec![half.clone()],
                vec![grant(9, &[0], 600, 1)],
                "granted on an unknown node",
            ),
            (
                vec![only(2)],
                vec![grant(0, &[0], 600, 1)],
                "granted on the wrong model",
            ),
            (
                vec![half.clone(), half.clone()],
                vec![grant(0, &[0], 600, 1), grant(0, &[0], 600, 1)],
                "a device granted twice",
            ),
            (
                vec![Request::of(2, 600, 1, 1)],
                vec![grant(0, &[0, 0], 600, 1)],
                "one device granted twice to one request",
            ),
            (
                vec![Request::of(1, 600, 5, 1)],
                vec![grant(0, &[0], 600, 1)],
                "does not match",
            ),
        ] {
            let found = run_check(&requests, &grants);
            assert!(found.len() == 1 && found[0].contains(what), "{what}: {found:?}");
        }
    }
}
