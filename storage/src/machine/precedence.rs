//! Preemption precedence: whether a waiting lease may preempt a placed one.
//!
//! Any non-spot lease may preempt a spot lease. Among non-spot leases, a higher priority preempts a lower one if an
//! operator has enabled that. A victim always queues behind its preemptor, so two leases cannot preempt each other in a
//! loop.

use holdfast_proto::lease::Plan;
use holdfast_proto::limits::SPOT_RUN_MS_MIN;
use holdfast_proto::time::Span;

use super::state::{Lease, State};

/// The attributes that determine which leases a lease may preempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Precedence {
    /// The pricing plan.
    pub plan: Plan,
    /// The queue priority; higher goes first.
    pub priority: u8,
}

impl Lease {
    /// Returns the lease's preemption precedence.
    #[must_use]
    pub fn precedence(&self) -> Precedence {
        let terms = &self.requested.terms;
        Precedence {
            plan: terms.plan,
            priority: terms.priority,
        }
    }
}

impl State {
    /// Returns how long after its placement a lease becomes preemptible by one with precedence `to`, or `None` if it
    /// never does.
    #[must_use]
    pub fn yields_after(&self, lease: &Lease, to: Precedence) -> Option<Span> {
        let victim = lease.precedence();
        if to.plan == Plan::Spot {
            return None;
        }
        if victim.plan == Plan::Spot {
            return Some(Span(SPOT_RUN_MS_MIN));
        }
        // Preempting a lease inside a reservation would free nothing for other tenants.
        let outranked = to.priority > victim.priority && self.claim_of(lease.id()).is_none();
        // A guaranteed lease would reclaim its GPUs at once.
        self.preemption
            .filter(|_| outranked && !self.is_guaranteed(lease))
            .map(|terms| terms.run)
    }
}

released_names!(machine::precedence);
