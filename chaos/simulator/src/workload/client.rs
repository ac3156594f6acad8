//! Generates a client's requests: it creates, renews and releases leases, and often sends invalid commands.
//!
//! Every request has an ID, which makes retries idempotent. A client acts only on responses and never inspects a
//! replica.

use std::collections::BTreeMap;

use holdfast_proto::checkpoint::CheckpointChange;
use holdfast_proto::command::{Command, CreateLease, CreateLeaseWith, Envelope};
use holdfast_proto::condition::{Condition, Share};
use holdfast_proto::event::RequestKey;
use holdfast_proto::fields::Fields;
use holdfast_proto::id::{LeaseId, NodeId, RequestId};
use holdfast_proto::job::Job;
use holdfast_proto::lease::{Isolation, LeaseKind, Plan, ResourceRequest, Spread, Terms};
use holdfast_proto::setting::{Sealed, Setting};
use holdfast_proto::tenant::{Principal, Quota, Role};
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::workload::Workload;

use super::setup;
use crate::random::Stream;

/// A client's request mix. Each seed uses only a few, so that every pattern is frequent in some seeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClientProfile {
    /// All kinds of requests, including operator commands.
    Mixed,
    /// Many short leases of one device.
    Storm,
    /// Gangs over several nodes.
    Gangs,
    /// Spot leases that write checkpoints.
    Spot,
    /// Leases of one or two seconds that are renewed repeatedly, sometimes just before they expire.
    Renewals,
    /// Leases that soon reach their spending cap.
    Capped,
    /// A few long-running leases. One client always has this profile, because only a workload that outlives a fault
    /// shows whether it was stopped in time.
    Long,
}

impl ClientProfile {
    const RANDOM_CHOICES: [Self; 6] = [
        Self::Mixed,
        Self::Storm,
        Self::Gangs,
        Self::Spot,
        Self::Renewals,
        Self::Capped,
    ];
}

/// Concurrent leases of a [`ClientProfile::Long`] client: enough to occupy every node of a small cluster.
const LONG_LEASES: usize = 5;

/// The most GPUs in a gang. Fits a large cluster.
const GANG_MAX: u64 = 1_000;

const SECRET: &str = "TOKEN";

/// A seeded request generator that tracks the leases that it created.
#[derive(Debug)]
pub struct Client {
    number: u64,
    profile: ClientProfile,
    /// Node size, as a multiple of the default.
    scale: u64,
    /// Whether to use secrets and switch the tenant between trusted and sandboxed.
    sandboxes: bool,
    /// Whether to change tariffs and accounts, and request long grace periods and price ceilings.
    billing: bool,
    /// Whether to create, update and delete services.
    services: bool,
    rng: Stream,
    serial: u64,
    leases: BTreeMap<LeaseId, ()>,
}

/// The effect of an acknowledged request on the client's set of leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseChange {
    /// A lease was created.
    Lease(LeaseId),
    /// A lease was released.
    Released(LeaseId),
    /// The set is unchanged.
    Nothing,
}

impl Client {
    /// Creates client `number`, with requests sized for nodes of `devices_per_node` GPUs.
    pub fn new(number: u64, devices_per_node: u16, rng: Stream) -> Self {
        let scale = u64::from(devices_per_node / setup::DEVICES_PER_NODE).max(1);
        // Every seed gets an operator with mixed requests and a client with long leases.
        let profile = match number {
            1 => ClientProfile::Mixed,
            2 => ClientProfile::Long,
            3 if scale > 1 => ClientProfile::Gangs,
            _ => *rng
                .child("habit")
                .pick(&ClientProfile::RANDOM_CHOICES)
                .expect("the profile list is not empty"),
        };
        Self {
            number,
            profile,
            scale,
            sandboxes: false,
            billing: false,
            services: false,
            rng,
            serial: 0,
            leases: BTreeMap::new(),
        }
    }

    pub(crate) fn with_sandboxes(self, sandboxes: bool) -> Self {
        Self { sandboxes, ..self }
    }

    pub(crate) fn with_billing(self, billing: bool) -> Self {
        Self { billing, ..self }
    }

    pub(crate) fn with_services(self, services: bool) -> Self {
        Self { services, ..self }
    }

    fn principal(&self) -> Principal {
        // Even-numbered clients are tenants. The others are operators acting for the tenant.
        let tenant = self.number.is_multiple_of(2);
        let token = if tenant { setup::TENANT_TOKEN } else { setup::OPERATOR };
        let role = if tenant { Role::Tenant } else { Role::Operator };
        Principal::Bearer {
            token,
            role,
            tenant: tenant.then(|| setup::name(setup::TENANT)),
        }
    }

    /// Samples the think time before the next request.
    pub fn think_ms(&mut self) -> u64 {
        match self.profile {
            ClientProfile::Storm => self.rng.between(5, 60),
            _ => self.rng.between(5, 150),
        }
    }

    /// Samples a retry backoff in milliseconds and the index of the replica to try next.
    pub fn retry(&mut self, replicas: usize) -> (u64, usize) {
        let wait_ms = self.rng.between(10, 150);
        let index = self.rng.below(replicas as u64);
        (wait_ms, usize::try_from(index).unwrap_or(0))
    }

    /// Generates the next request. `client_ms` is the client's wall-clock time.
    pub fn next(&mut self, client_ms: u64) -> Envelope {
        let command = match self.billing && self.number == 1 && self.rng.chance(250) {
            true => super::billing::command(self.rng.below(1_000), client_ms),
            false if self.billing && self.rng.chance(20) => super::tokens::own_token(self.rng.below(1_000)),
            false if self.services && self.rng.chance(60) => {
                let number = self.rng.below(100_000);
                // One program in three soon exits.
                super::service::command(
                    number,
                    lease(1, if number.is_multiple_of(3) { 300 } else { 120_000 }, 1, false),
                )
            }
            false => self.command(),
        };
        self.request(command, client_ms)
    }

    /// Wraps a command in an envelope with a new request ID.
    pub fn request(&mut self, command: Command, client_ms: u64) -> Envelope {
        self.serial += 1;
        let random = (self.number << 32) | self.serial;
        Envelope {
            // The leader sets the timestamp when it proposes the entry.
            stamp: Timestamp(0),
            principal: self.principal(),
            project: None,
            // Set to the receiving node when the request is sent.
            origin: NodeId(0),
            request: Some(RequestId { client_ms, random }),
            command,
        }
    }

    /// Returns the key that identifies a request in the log.
    pub fn key(envelope: &Envelope) -> RequestKey {
        RequestKey::new(
            &envelope.principal,
            envelope.request.expect("a client's request has an id"),
        )
    }

    /// Records that a command took effect at log index `index`.
    pub fn acknowledged(&mut self, command: &Command, index: u64) -> LeaseChange {
        match command.split().0 {
            Command::CreateLease(_) | Command::CreateLeaseWith(_) => {
                let lease = LeaseId::from_index(index);
                self.leases.insert(lease, ());
                LeaseChange::Lease(lease)
            }
            Command::ReleaseLease { lease } => {
                self.leases.remove(lease);
                LeaseChange::Released(*lease)
            }
            _ => LeaseChange::Nothing,
        }
    }

    fn command(&mut self) -> Command {
        let own: Vec<LeaseId> = self.leases.keys().copied().collect();
        // Cumulative thresholds, out of 20.
        let (creates, releases, renews) = match self.profile {
            ClientProfile::Mixed => (7, 11, 14),
            ClientProfile::Renewals => (4, 5, 16),
            ClientProfile::Long if own.len() < LONG_LEASES => (20, 20, 20),
            ClientProfile::Long => (0, 1, 2),
            ClientProfile::Storm | ClientProfile::Gangs | ClientProfile::Spot | ClientProfile::Capped => (12, 15, 16),
        };
        let roll = self.rng.below(20);
        if roll < creates || own.is_empty() && roll < renews {
            return self.create();
        }
        if roll < releases {
            let lease = self.one_of(&own);
            return Command::ReleaseLease { lease };
        }
        if roll < renews {
            let most = if self.profile == ClientProfile::Renewals {
                2
            } else {
                600
            };
            let more = Span::seconds(self.rng.between(1, most));
            let lease = self.one_of(&own);
            if more.0.is_multiple_of(7) {
                return Command::MigrateLease { lease, from: None };
            }
            return Command::RenewLease { lease, more };
        }
        self.other_command()
    }

    /// Generates a command outside the lease lifecycle. Most are rejected if a tenant sends them.
    fn other_command(&mut self) -> Command {
        // Unique, so that the linearizability checker can match a read to its write.
        let reason = format!("chaos {} {}", self.number, self.serial);
        let node = NodeId(self.rng.between(1, 3));
        match self.rng.below(10) {
            // Releasing a nonexistent lease is rejected, and rejections are deduplicated too.
            0 => match (self.rng.below(1 << 40), self.leases.keys().next()) {
                (number, Some(lease)) if self.sandboxes && number.is_multiple_of(2) => Command::ChangeCheckpoints {
                    lease: *lease,
                    change: Box::new(CheckpointChange::Purge),
                },
                (number, _) => Command::ReleaseLease {
                    lease: LeaseId::from_index(number),
                },
            },
            1 | 2 => {
                let devices_max = self.rng.between(24, 90) * self.scale;
                let devices_max = u32::try_from(devices_max).unwrap_or(u32::MAX);
                let (tenant, quota) = (setup::name(setup::TENANT), Quota { devices_max });
                let mut fields = Fields::default();
                fields.sandboxed = self.sandboxes.then_some(!devices_max.is_multiple_of(4));
                if self.sandboxes {
                    // Any checkpoint exceeds the small quota, until it expires.
                    fields.storage_bytes_max = Some(if devices_max.is_multiple_of(5) { 1 } else { 1 << 40 });
                    fields.fractions = Some(!devices_max.is_multiple_of(7));
                }
                Command::SetTenant { tenant, quota }.with_fields(fields)
            }
            3 => Command::DrainNode {
                node,
                span: Span(self.rng.between(100, 3_000)),
                reason,
            },
            5..=7 if self.sandboxes => super::tokens::command(self.rng.below(1_000)),
            4..=7 => Command::CordonNode {
                node,
                cordoned: self.rng.chance(150),
                reason,
            },
            _ => match self.rng.below(1_000) {
                number if self.sandboxes && number < 600 => set_secret(number),
                number if number % 4 == 0 => super::tokens::ssh_key(number / 4),
                number => Command::Annotate {
                    subject: setup::name("chaos"),
                    text: format!("{number}"),
                },
            },
        }
    }

    fn one_of(&mut self, leases: &[LeaseId]) -> LeaseId {
        *self.rng.pick(leases).expect("the client has a lease")
    }

    /// Samples a lease's plan, device count, run time in milliseconds and duration in seconds.
    fn sample_shape(&mut self) -> (Plan, u64, u64, u64) {
        match self.profile {
            ClientProfile::Storm => (Plan::OnDemand, 1, self.rng.between(20, 400), 30),
            ClientProfile::Gangs => (
                Plan::Reserved,
                (self.rng.between(9, 20) * self.scale).min(GANG_MAX),
                self.rng.between(100, 2_500),
                30,
            ),
            ClientProfile::Spot => (Plan::Spot, self.rng.between(1, 8), self.rng.between(500, 6_000), 60),
            // Expires before the workload completes, unless it is renewed.
            ClientProfile::Renewals => (Plan::OnDemand, 1, 20_000, self.rng.between(1, 2)),
            ClientProfile::Capped => (Plan::OnDemand, self.rng.between(1, 3), 20_000, 60),
            // Three GPUs form a gang across three zones.
            ClientProfile::Long => (Plan::Reserved, if self.rng.chance(300) { 3 } else { 1 }, 120_000, 120),
            ClientProfile::Mixed => {
                // One request in ten may far exceed the cluster's capacity.
                let most = if self.rng.chance(100) { 5_000 } else { 4 };
                let plans = [Plan::OnDemand, Plan::Reserved, Plan::Spot];
                let plan = *self.rng.pick(&plans).expect("there are plans");
                (
                    plan,
                    self.rng.between(1, most),
                    self.rng.between(20, 3_000),
                    self.rng.between(1, 30),
                )
            }
        }
    }

    fn create(&mut self) -> Command {
        let (plan, devices, work_ms, seconds) = self.sample_shape();
        let cap_micros = match self.profile {
            ClientProfile::Capped => Some(self.rng.between(200, 4_000)),
            ClientProfile::Long => None,
            _ => self.rng.chance(200).then_some(20_000),
        };
        let isolation = match self.rng.below(10) {
            0 => Isolation::Keep,
            1 | 2 => Isolation::Stop,
            _ => Isolation::Freeze,
        };
        let code = u64::from(self.rng.chance(120));
        let checkpoints = self.profile == ClientProfile::Spot
            || self.rng.chance(200)
            || (self.profile == ClientProfile::Long && devices > 1);
        let lease = lease(u32::try_from(devices).unwrap_or(1), work_ms, code, checkpoints);
        let mut lease = CreateLease {
            terms: Terms {
                duration: Span::seconds(seconds),
                plan,
                cap_micros,
                isolation,
                priority: u8::try_from(self.rng.below(4)).unwrap_or(0),
                grace: Span::seconds(if self.billing && self.rng.chance(50) { 11 } else { 1 }),
            },
            ..lease
        };
        if self.sandboxes && devices == 1 && work_ms % 6 == 2 {
            // More than its GPU's share.
            lease.request.cpu_milli_per_device = 12_000;
        }
        if devices == 1 && self.rng.chance(200) {
            let milli = u16::try_from(self.rng.between(1, 999)).unwrap_or(500);
            let conditions = vec![Condition::Share(Box::new(Share { milli }))];
            return Command::CreateLeaseWith(Box::new(CreateLeaseWith { lease, conditions }));
        }
        let mut fields = self.fields(devices, work_ms, checkpoints);
        if self.sandboxes && devices == 1 && plan == Plan::OnDemand && work_ms % 6 == 5 {
            drop_gpus(&mut lease.request, work_ms);
        }
        let is_operator = matches!(
            self.principal(),
            Principal::Bearer {
                role: Role::Operator,
                ..
            }
        );
        fields.unbilled = (self.billing && is_operator && plan != Plan::Spot && work_ms % 11 == 2).then_some(true);
        fields.spot_ceiling_micros = (self.billing && plan == Plan::Spot && work_ms % 2 == 1).then_some(2_500_000);
        Command::CreateLease(Box::new(lease)).with_fields(fields)
    }

    /// Derives optional fields from remainders of `work_ms`. This consumes no random numbers, so that recorded seeds
    /// stay reproducible.
    fn fields(&self, devices: u64, work_ms: u64, checkpoints: bool) -> Fields {
        let mut fields = Fields::default();
        fields.nodes = (matches!(devices, 2 | 4) && work_ms.is_multiple_of(3)).then_some(2);
        fields.memory_share = work_ms.is_multiple_of(5).then_some(true);
        fields.retries = (work_ms % 4 == 1).then_some(1);
        // Most runs are shorter than a gang's default failover delay.
        fields.failover_after_ms = (work_ms % 13 < 6).then_some(work_ms % 13 * 1_600);
        fields.stall_ms = (work_ms % 7 == 1).then_some(5_000);
        fields.keep_checkpoints = (checkpoints && work_ms % 3 != 1).then_some(Span(work_ms % 2_000));
        fields.job = (self.sandboxes && work_ms % 8 == 3).then(|| {
            Box::new(Job {
                secrets: vec![SECRET.to_owned()],
                ..Job::default()
            })
        });
        fields.resume_from = self
            .leases
            .keys()
            .next()
            .copied()
            .filter(|_| checkpoints && work_ms % 7 == 1);
        fields
    }
}

/// Makes a request CPU-only, and so large that a node fits only one or two.
fn drop_gpus(request: &mut ResourceRequest, work_ms: u64) {
    (request.devices_min, request.devices_max, request.models) = (0, 0, Vec::new());
    request.cpu_milli_per_device = if work_ms % 4 == 1 { 3_000 } else { 7_777 };
}

/// Sets the tenant's secret, or removes it one time in four.
fn set_secret(number: u64) -> Command {
    let sealed = Sealed {
        key: "chaos".to_owned(),
        data: number.to_string(),
    };
    Command::Set {
        setting: Box::new(Setting::Secret {
            tenant: setup::name(setup::TENANT),
            name: SECRET.to_owned(),
            sealed: (!number.is_multiple_of(4)).then_some(sealed),
        }),
    }
}

/// Builds a lease request whose program runs for `work_ms` and exits with `code`.
pub fn lease(devices: u32, work_ms: u64, code: u64, checkpoints: bool) -> CreateLease {
    let request = ResourceRequest {
        devices_min: devices,
        devices_max: devices,
        models: vec![setup::name("h100")],
        same_model: true,
        single_node: false,
        cpu_milli_per_device: 1_000,
        memory_mib_per_device: 1_024,
        zones: Vec::new(),
        spread: if devices.is_multiple_of(2) {
            Spread::Pack
        } else {
            Spread::Zones
        },
    };
    let mut command = vec!["train".to_owned(), work_ms.to_string(), code.to_string()];
    command.extend(checkpoints.then(|| "saves".to_owned()));
    let workload = Workload {
        command,
        environment: Vec::new(),
        folder: None,
        image: None,
        checkpoints,
    };
    CreateLease {
        tenant: setup::name(setup::TENANT),
        kind: LeaseKind::Job,
        label: None,
        request,
        terms: Terms {
            duration: Span::seconds(60),
            plan: Plan::Reserved,
            cap_micros: None,
            isolation: Isolation::Freeze,
            priority: u8::MAX,
            grace: Span::seconds(1),
        },
        workload,
    }
}

released_names!(workload::client);

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn client(number: u64) -> Client {
        Client::new(number, setup::DEVICES_PER_NODE, Stream::seeded(number)).with_sandboxes(number == 1)
    }

    #[test]
    fn same_seed_generates_same_requests() {
        let (mut first, mut second) = (client(2), client(2));
        for client_ms in 0..100 {
            assert_eq!(first.next(client_ms), second.next(client_ms));
        }
    }

    #[test]
    fn requests_have_unique_ids_and_cover_all_command_kinds() {
        let (mut keys, mut tags) = (BTreeSet::new(), BTreeSet::new());
        for number in 1..=12 {
            let mut client = client(number);
            for round in 0..400 {
                let envelope = client.next(5);
                assert!(keys.insert(Client::key(&envelope)));
                tags.insert(envelope.command.tag());
                client.acknowledged(&envelope.command, 10 + round);
            }
        }
        // The wire tags of all commands that clients generate.
        assert_eq!(
            tags.into_iter().collect::<Vec<_>>(),
            [8, 13, 15, 17, 23, 24, 34, 35, 36, 47, 48, 52, 70, 71, 72, 73]
        );
    }

    #[test]
    fn client_forgets_a_lease_that_it_released() {
        let mut client = client(1);
        let create = Command::CreateLease(Box::new(lease(1, 1, 0, false)));
        let lease = LeaseId::from_index(9);
        assert_eq!(client.acknowledged(&create, 9), LeaseChange::Lease(lease));
        let released = client.acknowledged(&Command::ReleaseLease { lease }, 10);
        assert_eq!((released, client.leases.len()), (LeaseChange::Released(lease), 0));
    }
}
