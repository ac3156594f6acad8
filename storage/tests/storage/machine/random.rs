//! Generates random script lines: mostly plausible commands for the current state, with some stale or invalid ones.
//!
//! `books` is the billing state, `cluster.level` is the cluster version, and a reservation record's `made` is the
//! reservation itself.

#![allow(unreachable_pub)]

use holdfast_proto::billing::month::Month;
use holdfast_proto::lease::{LeaseStatus, Plan};
use holdfast_proto::node::NodeStatus;
use holdfast_proto::time::Timestamp;
use holdfast_proto::version::ACCOUNTING;
use holdfast_storage::machine::state::{Lease, Node, Run};
use holdfast_storage::machine::view::DesiredAction;

use super::world::World;

pub const NODES: [&str; 5] = ["n1", "n2", "n3", "n4", "n5"];
const ZONES: [&str; 5] = ["a", "b", "c", "a", "b"];

/// Returns the lines that set up the cluster. `n1` is a voter and is never lost, so it can always propose.
pub fn cluster() -> Vec<String> {
    let mut lines = vec!["init-cluster node=a/n1 prices=a100:12,h100:24".to_owned()];
    for (at, (label, zone)) in NODES.iter().zip(ZONES).enumerate() {
        if at > 0 {
            lines.push(format!("create-join-token token={}", 100 + at));
            lines.push(format!("admit-node node={zone}/{label} token={}", 100 + at));
        }
        let model = if at == 2 { "a100" } else { "h100" };
        lines.push(format!("register-node node={label} incarnation=1"));
        lines.push(format!("report-inventory node={label} devices=4x{model} cpu=8000"));
    }
    for tenant in ["blue", "green"] {
        lines.push(format!("set-tenant tenant={tenant} devices=24"));
        let token = super::world::tenant_token(tenant).0;
        lines.push(format!("create-access-token token={token} tenant={tenant}"));
    }
    lines.push("raise-machine-level level=2".to_owned());
    lines.push("raise-machine-level level=3".to_owned());
    lines.push("raise-machine-level level=4".to_owned());
    lines.push("raise-machine-level level=5".to_owned());
    lines.push("raise-machine-level level=6".to_owned());
    lines.push("raise-machine-level level=7".to_owned());
    lines.push("set-preemption run=60".to_owned());
    lines
}

pub struct Generator {
    seed: u64,
    now_ms: u64,
    /// Earlier lines, to replay as delayed duplicates.
    history: Vec<String>,
    incarnation: u64,
    /// Whether to include billing commands and jumps to the end of the month.
    billing: bool,
}

impl Generator {
    pub fn new(seed: u64) -> Self {
        Self {
            seed: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(1),
            now_ms: 1000,
            history: Vec::new(),
            incarnation: 1,
            billing: false,
        }
    }

    pub fn with_billing(self, billing: bool) -> Self {
        Self { billing, ..self }
    }

    /// Generates a billing command from an operator or the leader.
    fn billing_command(&mut self, world: &World) -> String {
        let (tenant, number) = (["blue", "green"][self.below(2)], self.below(50));
        let (on, amount) = (number % 2 == 0, number * 20_000);
        match self.below(12) {
            0 => format!(
                "set-policy prices=a100:12/5,h100:{}/9 policy={{'minimum':{},'spot_floating':{on},'spot_notice':1000,\
                 'sla_credits':true,'free_first_hour':true,'tax_ppm':{amount},'discounts':{{'blue':{amount}}}}}",
                24 + number,
                number * 1_000,
            ),
            1 => format!("post tenant={tenant} amount=0.{number:02}1 reference=p{number}"),
            2 if on => format!("set-account tenant={tenant} change={{'credit-limit':{}}}", amount * 20),
            2 => format!("set-account tenant={tenant} change={{'credit-limit':null}}"),
            3 => format!(
                "set-account tenant={tenant} change={{'budget':{{'project':null,'budget':{{'micros':{amount},'stop':{on}}}}}}}"
            ),
            4 => format!("announce-spot model=h100 price={}", 10 + number / 2),
            5 => {
                let month = world.machine.state().books.month().unwrap_or_default();
                format!("post tenant={tenant} kind=refund month={month} amount=0.01 reference=r{number}")
            }
            6 if number < 10 => {
                // Jump to just before the end of the month.
                self.now_ms = self.now_ms.max(Month::of(Timestamp(self.now_ms)).end().0 - 2_000);
                "keep-time".to_owned()
            }
            7 => format!(
                "create-lease tenant={tenant} devices=1 grace=60 cap=900000 plan={}",
                ["on-demand", "spot"][number % 2]
            ),
            _ => "tick".to_owned(),
        }
    }

    /// Returns a pseudo-random number in `0..bound`.
    fn below(&mut self, bound: usize) -> usize {
        self.seed = self
            .seed
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.seed >> 33) as usize % bound.max(1)
    }

    fn pick<'a, T>(&mut self, all: &'a [T]) -> Option<&'a T> {
        let at = self.below(all.len());
        all.get(at)
    }

    /// Generates the next line.
    pub fn line(&mut self, world: &World) -> String {
        let steps = [0, 0, 1, 20, 500, 3000, 40_000];
        self.now_ms += *self.pick(&steps).unwrap();
        if self.below(12) == 0 {
            // Simulate a delayed duplicate from the network.
            if let Some(late) = self
                .history
                .get(self.history.len().saturating_sub(1 + self.seed as usize % 60))
                .cloned()
            {
                return format!("{late} t={}.{:03}", self.now_ms / 1000, self.now_ms % 1000);
            }
        }
        let text = loop {
            let tried = match self.below(if self.billing { 29 } else { 23 }) {
                23.. => Some(self.billing_command(world)),
                0..=8 => self.executor_report(world),
                9..=10 => self.place(world),
                11..=13 => self.node(world),
                14..=15 => Some(self.request()),
                16 => self.due(world),
                17 => self.device(world),
                18 => self.tenant(world),
                19 => Some(self.subscription(world)),
                20 => self.reservation(world),
                21 => self.displacement(world),
                _ => Some(self.arbitrary_command(world)),
            };
            if let Some(text) = tried {
                break text;
            }
        };
        let text = if world.machine.state().cluster.level >= ACCOUNTING {
            self.add_metering(world, text)
        } else {
            text
        };
        self.history.push(text.clone());
        format!("{text} t={}.{:03}", self.now_ms / 1000, self.now_ms % 1000)
    }

    /// Adds arbitrary run-time reports, announced restarts and isolated workloads.
    fn add_metering(&mut self, world: &World, text: String) -> String {
        let (alive, frozen) = (self.below(400_000), self.below(3) * 2_000);
        let time = format!("fields={{'run_time':{{'alive':{alive},'frozen':{frozen}}}}}");
        let node = self.some_node(world, |_| true).unwrap();
        let label = Self::label(world, node.spec.node);
        let requested = world.machine.state().requested_run_times(node.spec.node).last();
        match (text.split(' ').next().unwrap(), self.below(40), requested) {
            (_, 0, _) => format!(
                "quiet-node node={label} incarnation={} span=20",
                node.incarnation.unwrap().0
            ),
            (_, ..8, Some((lease, epoch, attempt, is_released))) => {
                let verb = if is_released {
                    "report-exited exit=stopped"
                } else {
                    "report-started"
                };
                format!("{verb} lease={lease} epoch={epoch} attempt={attempt} node={label} {time}")
            }
            ("report-exited", ..36, _) => format!("{text} {time}"),
            ("create-lease", ..20, _) => format!("{text} isolation=keep"),
            ("mark-node-unreachable", ..) => format!(
                "{text} fields={{'last_heard':{}}}",
                self.now_ms.saturating_sub(frozen as u64)
            ),
            _ => text,
        }
    }

    fn label(world: &World, node: holdfast_proto::id::NodeId) -> String {
        world.labels[node.0 as usize - 1].clone()
    }

    fn some_node<'a>(&mut self, world: &'a World, with: impl Fn(&Node) -> bool) -> Option<&'a Node> {
        let all: Vec<&Node> = world
            .machine
            .state()
            .present_nodes()
            .map(|node| &**node)
            .filter(|node| with(node))
            .collect();
        self.pick(&all).copied()
    }

    fn some_lease<'a>(&mut self, world: &'a World, with: impl Fn(&Lease) -> bool) -> Option<&'a Lease> {
        let all: Vec<&Lease> = world
            .machine
            .state()
            .live_leases()
            .map(|lease| &**lease)
            .filter(|lease| with(lease))
            .collect();
        self.pick(&all).copied()
    }

    /// Generates an executor's report for one assignment.
    fn executor_report(&mut self, world: &World) -> Option<String> {
        let node = self.some_node(world, |_| true)?;
        let state = world.machine.state();
        let all = state.assignments(node.spec.node);
        let assignment = self.pick(&all)?.clone();
        let (lease, epoch, attempt) = (
            assignment.lease.id(),
            assignment.placement.epoch,
            assignment.placement.attempt,
        );
        let label = Self::label(world, node.spec.node);
        let incarnation = node.incarnation?.0;
        let head = format!("lease={lease} epoch={epoch} node={label}");
        let exits = ["code:0", "code:0", "code:1", "signal:9", "out-of-memory", "vanished"];
        Some(match assignment.want {
            DesiredAction::Prepare { follows } if self.below(12) == 0 => {
                format!("report-exited {head} attempt={} exit=launch-failed:no", follows.next())
            }
            DesiredAction::Prepare { follows } => {
                format!("report-prepared {head} follows={follows} incarnation={incarnation}")
            }
            DesiredAction::Start { incarnation: by } if by.0 != incarnation => {
                format!("report-exited {head} attempt={attempt} exit=not-started")
            }
            DesiredAction::Start { .. } => match self.below(10) {
                0 => format!("report-exited {head} attempt={attempt} exit=launch-failed:no"),
                1 => format!("report-exited {head} attempt={attempt} exit=code:0"),
                _ => format!("report-started {head} attempt={attempt}"),
            },
            DesiredAction::Run => match self.below(4) {
                0 => format!("report-exited {head} attempt={attempt} exit={}", self.pick(&exits)?),
                1 => {
                    let holder = self.pick(&NODES)?;
                    let step = assignment.lease.checkpoints.last().map_or(0, |last| last.step) + 10;
                    format!("commit-checkpoint {head} attempt={attempt} step={step} holders={holder}")
                }
                _ => return None,
            },
            DesiredAction::Stop { .. } => format!("report-exited {head} attempt={attempt} exit=stopped"),
            DesiredAction::Wait => return None,
        })
    }

    /// Generates a first-fit placement, which sometimes ignores whether the devices are free.
    fn place(&mut self, world: &World) -> Option<String> {
        let state = world.machine.state();
        let lease = self.some_lease(world, |lease| lease.queue_key().is_some())?;
        let ignores_availability = self.below(8) == 0;
        let mut missing = lease.requested.request.devices_min as usize;
        let mut parts = Vec::new();
        let start = self.below(NODES.len());
        for node in (0..NODES.len()).map(|at| NODES[(start + at) % NODES.len()]) {
            let id = holdfast_proto::id::NodeId(world.labels.iter().position(|label| label == node)? as u64 + 1);
            let is_own = |slot: &holdfast_storage::machine::state::Slot| {
                slot.holder.is_some_and(|holder| holder.lease == lease.id())
            };
            let milli = state.milli_of(lease.id());
            let free: Vec<String> = state
                .devices_of(id)
                .filter(|slot| ignores_availability || is_own(slot) || state.milli_free(slot, lease.id()) >= milli)
                .take(missing)
                .map(|slot| slot.device.id.0[15].to_string())
                .collect();
            let is_schedulable = state.nodes.get(&id).is_some_and(|node| node.is_schedulable());
            if free.is_empty() || !(is_schedulable || ignores_availability) {
                continue;
            }
            missing -= free.len();
            parts.push(format!("{node}:{}", free.join(",")));
            if missing == 0 {
                break;
            }
        }
        let (id, epoch) = (lease.id(), lease.epoch.next());
        Some(match missing {
            0 => format!("commit-placement lease={id} epoch={epoch} on={}", parts.join("/")),
            _ => format!("defer-placement lease={id} reason=\"{missing} devices are missing\""),
        })
    }

    /// Generates a node lifecycle command from the leader or a daemon.
    fn node(&mut self, world: &World) -> Option<String> {
        let node = self.some_node(world, |node| node.spec.node.0 != 1)?;
        let label = Self::label(world, node.spec.node);
        let generation = node.generation;
        let incarnation = node.incarnation?.0;
        if !node.inventory_known() {
            let model = if label == "n3" { "a100" } else { "h100" };
            return Some(format!(
                "report-inventory node={label} incarnation={incarnation} devices=4x{model} cpu=8000"
            ));
        }
        if let Some(drain) = world.machine.state().drains.get(&node.spec.node) {
            let leases = world.machine.state().leases_on(node.spec.node);
            let some = self.pick(&leases).copied();
            return Some(match (some.filter(|_| drain.drained.is_none()), self.below(4)) {
                (_, 0) => format!("cordon-node node={label} cordoned=false"),
                (Some(lease), _) => {
                    let epoch = world.machine.state().leases.get(&lease)?.epoch;
                    format!("evict-lease node={label} lease={lease} epoch={epoch}")
                }
                (None, _) => format!("finish-drain node={label}"),
            });
        }
        if node.cordoned.is_some() {
            return Some(format!("cordon-node node={label} cordoned=false"));
        }
        if self.below(12) == 0 {
            return Some(format!("drain-node node={label} for={}", self.below(100)));
        }
        Some(match node.status {
            NodeStatus::Ready if self.below(3) == 0 => {
                format!("mark-node-unreachable node={label} generation={generation}")
            }
            NodeStatus::Ready if self.below(6) == 0 => {
                self.incarnation += 1;
                format!(
                    "register-node node={label} incarnation={} replaces={incarnation}",
                    self.incarnation
                )
            }
            NodeStatus::Unreachable if self.below(2) == 0 => {
                format!("mark-node-lost node={label} generation={generation}")
            }
            NodeStatus::Unreachable | NodeStatus::Lost => {
                let head = format!("return-node node={label} generation={generation} incarnation={incarnation}");
                let state = world.machine.state();
                let runs = state.assignments(node.spec.node);
                let work: Vec<String> = runs
                    .iter()
                    .filter(|one| matches!(one.member.run, Run::Started(_)))
                    .map(|one| {
                        let placement = one.placement;
                        format!("{}:{}:{}:1.5", one.lease.id(), placement.epoch, placement.attempt)
                    })
                    .collect();
                format!("{head} work={}", work.join(","))
            }
            _ => return None,
        })
    }

    fn request(&mut self) -> String {
        let devices = match self.below(4) {
            0 => format!("{}-9", 1 + self.below(4)),
            _ => (1 + self.below(9)).to_string(),
        };
        let tenant = ["blue", "green"][self.below(2)];
        let shape = [
            "",
            " same-model=yes",
            " single-node=yes",
            " models=h100",
            " zones=a,b",
            " cap=40000",
        ][self.below(6)];
        let request = self.below(40);
        let length = [60, 3600, 86_400][self.below(3)];
        if self.below(3) == 0 {
            let share = [100, 190, 400, 500, 810][self.below(5)];
            let late = match self.below(4) {
                0 => format!(" start-by={}", self.now_ms / 1000 + 40),
                _ => String::new(),
            };
            return format!(
                "create-lease-with tenant={tenant} devices=1 share={share} for={length} request={request}{shape}{late}"
            );
        }
        format!(
            "create-lease tenant={tenant} devices={devices} for={length} request={request}{shape} priority={} plan={}",
            self.below(3),
            ["on-demand", "spot"][self.below(2)],
        )
    }

    /// Generates a reservation command from a tenant or the scheduler.
    fn reservation(&mut self, world: &World) -> Option<String> {
        let state = world.machine.state();
        let all: Vec<_> = state.reservations.values().cloned().collect();
        let node = *self.pick(&NODES)?;
        let tenant = ["blue", "green"][self.below(2)];
        let devices = 1 + self.below(2);
        let first = self.below(3);
        let on = format!("on={node}:{first}-{}", first + devices - 1);
        if let Some(one) = self.pick(&all).cloned().filter(|_| self.below(3) > 0) {
            let id = one.made.reservation;
            return Some(match self.below(5) {
                0 => format!("cancel-reservation reservation={id}"),
                1 => format!("move-reservation reservation={id} {on}"),
                2 => format!("move-reservation reservation={id}"),
                3 => format!("create-lease-with tenant={tenant} devices=1 claim={id} for=60"),
                _ => format!("end-reservation reservation={id}"),
            });
        }
        let from = self.now_ms / 1000 + [0, 100, 4_000][self.below(3)];
        let length = [60, 600, 3_600][self.below(3)];
        let (verb, condition) = [("reserve-devices", ""), ("reserve-devices-with", " capability=1")][self.below(2)];
        Some(format!(
            "{verb} tenant={tenant} devices={devices} from={from} for={length} {on}{condition}"
        ))
    }

    /// Generates a displacement by the scheduler, or a resize by a tenant.
    fn displacement(&mut self, world: &World) -> Option<String> {
        let lease = self.some_lease(world, Lease::keeps_placement)?;
        let head = format!("lease={} epoch={}", lease.id(), lease.epoch);
        let reservations: Vec<_> = world.machine.state().reservations.keys().copied().collect();
        Some(match self.below(5) {
            0 => format!("displace-lease {head} reservation={}", self.pick(&reservations)?),
            3 => {
                let by = self.some_lease(world, |lease| lease.queue_key().is_some())?.id();
                format!("displace-lease {head} outranked={by}")
            }
            1 => {
                let by = self.some_lease(world, |lease| lease.queue_key().is_some())?.id();
                format!("displace-lease {head} by={by}")
            }
            2 => format!("resize-lease lease={} devices={}", lease.id(), 1 + self.below(9)),
            _ => format!("displace-lease {head} devices={}", 1 + self.below(9)),
        })
    }

    fn due(&mut self, world: &World) -> Option<String> {
        let due = world.machine.state().due(holdfast_proto::time::Timestamp(self.now_ms));
        let one = self.pick(&due)?;
        let reason = match one.reason {
            holdfast_proto::lease::EndReason::Capped => "capped",
            holdfast_proto::lease::EndReason::NotStarted => "not-started",
            _ => "expired",
        };
        Some(format!(
            "end-lease lease={} reason={reason} renewal={}",
            one.lease, one.renewal
        ))
    }

    fn device(&mut self, world: &World) -> Option<String> {
        let node = self.some_node(world, |_| true)?;
        let label = Self::label(world, node.spec.node);
        let number = self.below(4);
        Some(match self.below(6) {
            0 => format!("report-health node={label} edges={label}.{number}:missing:79"),
            1 => format!("report-health node={label} edges={label}.{number}:quarantined"),
            _ => format!("grade-device node={label} edge={label}.{number}:healthy"),
        })
    }

    fn tenant(&mut self, world: &World) -> Option<String> {
        let lease = self.some_lease(world, |lease| !matches!(lease.status, LeaseStatus::Ending(_)))?;
        if lease.requested.terms.plan == Plan::Spot && lease.keeps_placement() && self.below(2) == 0 {
            let by = self.some_lease(world, |lease| lease.queue_key().is_some())?.id();
            return Some(format!(
                "preempt-lease lease={} epoch={} by={by}",
                lease.id(),
                lease.epoch
            ));
        }
        Some(match self.below(4) {
            0 => format!("renew-lease lease={} more=60", lease.id()),
            1 => format!("release-lease lease={}", lease.id()),
            _ => return None,
        })
    }

    /// Generates a subscription or webhook command, possibly out of order.
    fn subscription(&mut self, world: &World) -> String {
        let tenant = ["blue", "green"][self.below(2)];
        let head = format!("subscription=s{} tenant={tenant}", self.below(3));
        let last = world.machine.state().cluster.cursor;
        let position = format!(
            "{}.{}",
            (last.index + 1).saturating_sub(self.below(60) as u64),
            self.below(3)
        );
        let hook = head.replace("subscription=", "webhook=");
        match self.below(14) {
            0 => format!("remove-subscription {head}"),
            1..=2 => format!("create-subscription {head} topics=lease after={position}"),
            3..=5 => format!("create-webhook {hook} after={position}"),
            6 => format!("report-delivery {hook} failed={position}"),
            7 => format!("report-delivery {hook} given-up={position}"),
            8 => format!("report-delivery {hook} recovered={position}"),
            9 => format!("report-delivery {hook} through={position}"),
            10 => format!("retry-deliveries {hook}"),
            _ => format!("acknowledge-events {head} through={position}"),
        }
    }

    fn arbitrary_command(&mut self, world: &World) -> String {
        let node = *self.pick(&NODES).unwrap();
        let leases: Vec<_> = world.machine.state().leases.keys().copied().collect();
        let lease = self.pick(&leases).map_or("lease-1".to_owned(), ToString::to_string);
        let (epoch, attempt) = (self.below(4), self.below(4));
        match self.below(10) {
            0 => format!("report-started lease={lease} epoch={epoch} attempt={attempt} node={node}"),
            1 => format!("report-exited lease={lease} epoch={epoch} attempt={attempt} node={node} exit=code:0"),
            2 => format!("report-prepared lease={lease} epoch={epoch} follows={attempt} node={node} incarnation=1"),
            3 => format!("mark-node-lost node={node} generation={epoch}"),
            4 => format!("end-lease lease={lease} renewal={epoch}"),
            5 => format!("commit-placement lease={lease} epoch={epoch} on={node}:0-2"),
            6 => format!("release-lease lease={lease}"),
            7 => "record-state-hash at=present hash=own".to_owned(),
            8 => {
                let most = ["any", "0", "4", "12"][self.below(4)];
                format!(
                    "set-limits tenant=blue limits=a100:{most},spend:{}",
                    24 * (1 + self.below(40))
                )
            }
            _ => format!("set-tenant tenant=blue devices={}", 8 + self.below(30)),
        }
    }
}
