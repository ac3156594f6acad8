//! Compares three ways for tenants to share a cluster: fixed quotas, guarantees with borrowing, and one common pool.
//!
//! The real state machine and scheduler run in simulated time, on modelled hosts. Requests arrive as under
//! [`super::churn`]. Each tenant's share is the same, but its demand is not, and the busiest tenant changes every hour.

mod pool;

use std::collections::{BTreeMap, VecDeque};

use holdfast_proto::id::LeaseId;
use holdfast_proto::lease::LeaseStatus;
use serde::Serialize;

use self::pool::Pool;
pub use self::pool::PoolError;
use super::arrival::SplitMix64;
use super::churn::{duration_us, interarrival_us};
use super::through_cluster::{as_leases, lease_order};
use crate::trace::{Inventory, Trace};

/// A larger node list is sampled evenly, because a replay takes time in proportion to the square of its size.
pub const NODES_MAX: usize = 128;
/// Every job saves a checkpoint this often: twice the default wait for one.
pub const CHECKPOINT_S: u64 = 600;
const TICK_S: u64 = 5;
const HOUR_S: u64 = 3_600;
const WARMUP_S: u64 = 2 * HOUR_S;
const END_S: u64 = 5 * HOUR_S;

/// How tenants share the GPUs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Sharing {
    /// None uses more than its share.
    FixedQuotas,
    /// Each is guaranteed its share, and borrows beyond it.
    Borrowing,
    /// Nobody has a share.
    CommonPool,
}

/// The results of one replay, after its warmup.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[non_exhaustive]
pub struct SharingReport {
    /// The rule.
    pub sharing: Sharing,
    /// Mean percentage of GPU capacity in use.
    pub utilization: f64,
    /// The work since the last checkpoint of each job that was stopped, as a percentage of GPU capacity.
    pub lost_work: f64,
    /// Jobs that were stopped, for a guarantee or to make room.
    pub preemptions: u64,
    /// The longest wait for its first start of a request that arrived within its tenant's share, in seconds.
    pub wait_within_share_max_s: u64,
    /// The requests that arrived.
    pub requests: u64,
}

/// A request, from its arrival to its end.
struct Job {
    row: usize,
    tenant: usize,
    milli: u64,
    /// When it arrived, if that was within its tenant's share and it has not started since.
    entitled_since_s: Option<u64>,
    done_s: u64,
    saved_s: u64,
    is_running: bool,
}

/// Returns the nodes that a replay uses.
#[must_use]
pub fn sample(inventory: &Inventory) -> Inventory {
    let mut nodes = inventory.nodes.clone();
    nodes.sort_by_key(|node| (node.model, node.devices));
    let nodes = nodes
        .into_iter()
        .step_by(inventory.nodes.len().div_ceil(NODES_MAX).max(1));
    Inventory {
        nodes: nodes.collect(),
        models: inventory.models.clone(),
    }
}

/// Draws a tenant. The n-th busiest gets requests in proportion to 1/n.
fn draw_tenant(rng: &mut SplitMix64, tenants: usize, now_s: u64) -> usize {
    let weight = |rank: usize| 1_000_000 / (rank + 1);
    let mut left = rng.below((0..tenants).map(weight).sum());
    let rank = (0..tenants).find(|rank| left.checked_sub(weight(*rank)).map(|rest| left = rest).is_none());
    (rank.unwrap_or(0) + (now_s / HOUR_S) as usize) % tenants
}

struct Replay<'a> {
    trace: &'a Trace,
    pool: Pool,
    /// Each tenant's share, in milli-GPUs.
    share: u64,
    /// By tenant: the requests that are not submitted yet.
    backlogs: Vec<VecDeque<Job>>,
    jobs: BTreeMap<LeaseId, Job>,
    /// In milli-GPU seconds.
    used: u64,
    lost: u64,
    report: SharingReport,
}

impl Replay<'_> {
    fn submitted(&self, tenant: usize) -> impl Iterator<Item = &Job> {
        self.jobs.values().filter(move |job| job.tenant == tenant)
    }

    fn arrive(&mut self, row: usize, tenant: usize, now_s: u64) {
        let request = &self.trace.requests[row];
        // A guarantee counts a fractional GPU as one.
        let earlier = self.submitted(tenant).chain(&self.backlogs[tenant]);
        let gpus = earlier
            .map(|job| job.row)
            .chain([row])
            .map(|row| u64::from(self.trace.requests[row].devices));
        let is_entitled = gpus.sum::<u64>() * 1_000 <= self.share && now_s >= WARMUP_S;
        self.report.requests += u64::from(now_s >= WARMUP_S);
        self.backlogs[tenant].push_back(Job {
            row,
            tenant,
            milli: request.total_milli(),
            entitled_since_s: is_entitled.then_some(now_s),
            done_s: 0,
            saved_s: 0,
            is_running: false,
        });
    }

    /// Submits a tenant's backlog, under a fixed quota only as far as that has room.
    fn submit(&mut self, tenant: usize) {
        let mut total: u64 = self.submitted(tenant).map(|job| job.milli).sum();
        let quota = if self.report.sharing == Sharing::FixedQuotas {
            self.share
        } else {
            u64::MAX
        };
        while let Some(job) = self.backlogs[tenant].pop_front_if(|job| total == 0 || total + job.milli <= quota) {
            total += job.milli;
            let mut order = lease_order(&self.trace.requests[job.row], self.pool.models());
            // Users ask for more time than they need.
            order.duration_ms = 2 * duration_us(self.trace, job.row) / 1_000 + CHECKPOINT_S * 1_000;
            order.checkpoints = true;
            // The sample may lack the node that a request needs.
            self.jobs
                .extend(self.pool.submit(tenant, order).map(|lease| (lease, job)));
        }
    }

    /// Lets each running job work for one tick, and accounts for those that were stopped.
    fn work(&mut self, now_s: u64) {
        let (weight, report) = (u64::from(now_s >= WARMUP_S), &mut self.report);
        self.jobs.retain(|lease, job| {
            let (status, was_running) = (self.pool.status(*lease), job.is_running);
            job.is_running = status == Some(LeaseStatus::Active);
            let waited_s = now_s - job.entitled_since_s.unwrap_or(now_s);
            report.wait_within_share_max_s = report.wait_within_share_max_s.max(waited_s);
            if was_running && self.pool.was_stopped(*lease) {
                report.preemptions += weight;
                self.lost += weight * job.milli * (job.done_s - job.saved_s);
                job.done_s = job.saved_s;
            }
            if !job.is_running {
                return status.is_some_and(|status| !status.is_ended());
            }
            (job.entitled_since_s, job.done_s) = (None, job.done_s + TICK_S);
            self.used += weight * job.milli * TICK_S;
            true
        });
    }

    /// Ends the jobs that are done, and saves those that are due.
    fn report_progress(&mut self) {
        self.jobs.retain(|lease, job| {
            let is_done = job.is_running && job.done_s * 1_000_000 >= duration_us(self.trace, job.row);
            if is_done {
                self.pool.complete(*lease);
            } else if job.is_running && job.done_s >= job.saved_s + CHECKPOINT_S {
                job.saved_s = job.done_s;
                self.pool.save(*lease);
            }
            !is_done
        });
    }
}

/// Replays a trace under one rule. `load` is the total demand as a percentage of GPU capacity.
///
/// # Errors
/// A name in the node list is invalid.
pub fn run(
    (inventory, trace): (&Inventory, &Trace),
    sharing: Sharing,
    (tenants, load, seed): (usize, u8, u64),
) -> Result<SharingReport, PoolError> {
    let (trace, mut rng) = (&as_leases(trace), SplitMix64::new(seed));
    let mut replay = Replay {
        trace,
        pool: Pool::new(inventory, tenants, sharing == Sharing::Borrowing)?,
        share: inventory.milli() / 1_000 / tenants as u64 * 1_000,
        backlogs: Vec::from_iter((0..tenants).map(|_| VecDeque::new())),
        jobs: BTreeMap::new(),
        used: 0,
        lost: 0,
        report: SharingReport {
            sharing,
            utilization: 0.0,
            lost_work: 0.0,
            preemptions: 0,
            wait_within_share_max_s: 0,
            requests: 0,
        },
    };
    let (interval_us, mut next_us, mut rows) = (interarrival_us(inventory, trace, load), 0, Vec::new());
    for now_s in (0..END_S).step_by(TICK_S as usize) {
        while interval_us > 0 && next_us <= now_s * 1_000_000 {
            if rows.is_empty() {
                rows.extend(0..trace.requests.len());
            }
            let row = rows.swap_remove(rng.below(rows.len()));
            if trace.requests[row].devices > 0 {
                replay.arrive(row, draw_tenant(&mut rng, tenants, now_s), now_s);
            }
            next_us += interval_us;
        }
        (0..tenants).for_each(|tenant| replay.submit(tenant));
        replay.pool.settle();
        replay.work(now_s);
        replay.pool.advance(TICK_S);
        replay.report_progress();
    }
    let capacity = (inventory.milli() * (END_S - WARMUP_S)).max(1);
    let percent = |milli_s: u64| (milli_s as f64 * 10_000.0 / capacity as f64).round() / 100.0;
    (replay.report.utilization, replay.report.lost_work) = (percent(replay.used), percent(replay.lost));
    Ok(replay.report)
}

#[cfg(test)]
mod tests {
    use holdfast_scheduler::pack::Request;

    use super::*;
    use crate::trace::NodeLine;

    #[test]
    fn borrowing_fills_the_gpus_that_quotas_leave_idle_and_bounds_the_wait() {
        let node = |number| NodeLine {
            name: format!("n{number}"),
            model: 0,
            devices: 4,
            cpu_milli: 64_000,
            memory_mib: 64_000,
        };
        let inventory = Inventory {
            nodes: (0..4).map(node).collect(),
            models: vec!["t4".to_owned()],
        };
        let trace = Trace {
            requests: vec![Request::of(1, 1000, 1_000, 0); 3],
            lasts_s: vec![900, 2_000, 3_600],
        };
        let [quotas, borrowing, pool] = [Sharing::FixedQuotas, Sharing::Borrowing, Sharing::CommonPool]
            .map(|sharing| run((&inventory, &trace), sharing, (4, 110, 1)).unwrap());
        assert!(
            borrowing.utilization > quotas.utilization + 2.0,
            "{borrowing:?} {quotas:?}"
        );
        assert!(
            (borrowing.utilization - pool.utilization).abs() < 2.0,
            "{borrowing:?} {pool:?}"
        );
        assert!(borrowing.preemptions > 0 && borrowing.lost_work > 0.0, "{borrowing:?}");
        assert!(borrowing.wait_within_share_max_s <= 310, "{borrowing:?}");
        assert!(pool.wait_within_share_max_s > 310, "{pool:?}");
    }
}
