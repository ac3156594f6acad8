//! Cluster versions: which commands, events and rules every replica must know.
//!
//! The leader raises the cluster version through the log once all nodes support the next one. A released version is never
//! extended: new replicated behaviour gets a new number.

/// Nodes, tenants, leases, checkpoints and bills.
pub const INITIAL: u32 = 1;
/// Lease conditions, tenant limits, drains and spot preemption.
pub const CONDITIONS: u32 = 2;
/// Durable subscriptions.
pub const SUBSCRIPTIONS: u32 = 3;
/// Reservations, webhooks, elastic leases and device constraints.
pub const RESERVATIONS: u32 = 4;
/// Node labels, priority preemption and start deadlines.
pub const LABELS: u32 = 5;
/// Conditions on reservations.
pub const RESERVATION_CONDITIONS: u32 = 6;
/// Time without a quorum is not billed; a claim must accept a reserved model.
pub const UNBILLED_OUTAGES: u32 = 7;
/// Log entries omit trailing zeros.
pub const TRIMMED_FRAMES: u32 = 8;
/// Optional fields, rendezvous ports, and leases of any model beside unpriced GPUs.
pub const FIELDS: u32 = 9;
/// Sharded checkpoints that outlive their lease, retries, migration and RDMA fabrics.
pub const SHARDS: u32 = 10;
/// Sandboxed tenants, uploads, images, secrets and outputs.
pub const JOBS: u32 = 11;
/// Names in any script, join tokens for many nodes, the metrics role and overlapping webhook secrets.
pub const FLEETS: u32 = 12;
/// The ledger, accounts, commitments, floating spot prices and billed grace periods.
pub const BILLING: u32 = 13;
/// Tokens that people get by signing in, tokens that tenants manage themselves, and a record of requests that changed nothing.
pub const SIGN_IN: u32 = 14;
/// Services, their instances and API keys, and gateways.
pub const SERVICES: u32 = 15;
/// MPI jobs and FPGA bitstreams.
pub const RECIPES: u32 = 16;
/// GPU risks, idle leases and rolling maintenance.
pub const FLEET_HEALTH: u32 = 17;
/// Pricing by a lease's dominant resource share, storage quotas, private networks for gangs, and image entrypoints.
pub const TENANCY: u32 = 18;
/// Billing for every process that holds GPUs, commitments through outages, invoice settings and confirmed clock jumps.
pub const ACCOUNTING: u32 = 19;
/// Workspaces, volumes, saved images, leases without GPUs, SSH keys and links.
pub const WORKSPACES: u32 = 20;
/// For services: probation of revisions, replacement instances that inherit their queue position, rebalancing, draining
/// before preemption, and additional options.
pub const UNATTENDED: u32 = 21;
/// Sign-up, members, owners, online payments and email.
pub const SELF_SERVICE: u32 = 22;
/// Arrays, dependencies, inputs from other leases, and waiting for quota.
pub const ARRAYS: u32 = 23;
/// Configurable node lease length, restarts that suspend the quorum, voter demotion, a failover delay for gangs, and
/// batched rank reports.
pub const RESILIENCE: u32 = 24;
/// Billing pauses until a daemon that restarted without notice has reported on its workloads. Checkpoints are
/// snapshots of one moment, and volumes keep their snapshots by age.
pub const RELEASE_0_4: u32 = 25;
/// The newest version that this build supports.
pub const LATEST: u32 = RELEASE_0_4;

/// The version assumed for an event reader that states none: that of the first release.
pub const READER_DEFAULT: u32 = TRIMMED_FRAMES;

/// Returns the version that a reader needs to decode events with this tag.
#[must_use]
pub fn of_event_tag(tag: u16) -> u32 {
    match tag {
        ..=89 => READER_DEFAULT,
        90 => FIELDS,
        91 => SHARDS,
        92..=102 => BILLING,
        103 => SIGN_IN,
        104..=110 => SERVICES,
        111 => FLEET_HEALTH,
        112 => WORKSPACES,
        113.. => u32::MAX,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::Event;
    use crate::rejection::Rejection;
    use crate::rejection::codes::reader_version;

    #[test]
    fn every_event_and_rejection_has_a_version() {
        assert!(Event::TABLE.iter().all(|(tag, ..)| of_event_tag(*tag) <= LATEST));
        assert!(Rejection::CODES.iter().all(|code| reader_version(code) <= LATEST));
        assert_eq!(["devices-reserved", "field-unexpected"].map(reader_version), [8, 9]);
    }
}
