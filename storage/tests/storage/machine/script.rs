//! The script runner: applies each command and prints its events or rejection below it.
//!
//! A line is `[t=SECONDS] command key=value …`. Besides state machine commands, these directives exist:
//!
//! - `cluster`: set up a ready cluster; `shown` prints its events.
//! - `fresh`: reset the state machine.
//! - `run lease=L1`: prepare and start all ranks.
//! - `boot lease=L1 on=n1:0`: place and run a lease without output.
//! - `twin key=value`: repeat the last rejected command with one value changed; it must be accepted.
//! - `again`: apply the last envelope again.
//! - `free`, `show lease=L1`, `funds tenant=blue`, `rate`, `outages`, `uptime`, `grace`: print query results.
//! - `subscribe-many tenant=blue until=N`: create subscriptions until the tenant has N.
//! - `wait until=SECONDS`: advance the clock and tick as a leader would.
//! - `reconcile`, `advance lease=L1`: take every due step of a service or a gated lease.
//! - `hash`: print the state hash, which pins the stored layout.

#![allow(unreachable_pub)]

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::sync::Arc;

use holdfast_proto::command::Envelope;
use holdfast_proto::event::{Event, EventRecord};
use holdfast_proto::id::Incarnation;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::gate::{Room, Step};
use holdfast_storage::machine::state::Run;
use holdfast_storage::machine::view::DesiredAction;
use holdfast_storage::machine::{ApplyOutcome, Machine, State, invariant};
use serde_json::Value;

use super::words::{Words, millis};
use super::world::{World, tenant_token};

/// The commands, events and rejections that the scripts exercise.
#[derive(Default)]
pub struct Coverage {
    pub commands: BTreeSet<String>,
    pub events: BTreeSet<String>,
    pub rejections: BTreeSet<String>,
    /// Rejection codes whose command was accepted after changing one value.
    pub twins: BTreeSet<String>,
}

struct Runner<'a> {
    world: World,
    coverage: &'a mut Coverage,
    rejected: Option<(Words, String)>,
    last: Option<Envelope>,
    out: String,
    stream: blake3::Hasher,
}

/// Runs a script. Returns its text with the actual output, and a digest of its encoded events.
pub fn play(text: &str, coverage: &mut Coverage) -> Result<(String, String), String> {
    let mut runner = Runner {
        world: World::default(),
        coverage,
        rejected: None,
        last: None,
        out: String::new(),
        stream: blake3::Hasher::new(),
    };
    for (at, line) in text.lines().enumerate() {
        if line.starts_with("  ") {
            continue; // Expected output, which is regenerated.
        }
        runner.out.push_str(line);
        runner.out.push('\n');
        if !line.is_empty() && !line.starts_with('#') {
            runner.line(line).map_err(|error| format!("line {}: {error}", at + 1))?;
        }
    }
    verify(&runner.world)?;
    Ok((runner.out, runner.stream.finalize().to_hex().to_string()))
}

impl Runner<'_> {
    fn line(&mut self, line: &str) -> Result<(), String> {
        let mut words = Words::parse(line)?;
        if let Some(at) = words.opt("t") {
            self.world.now_ms = millis(at).ok_or(format!("t={at} is not a time"))?;
        }
        match words.verb.as_str() {
            "cluster" => return self.cluster(&words),
            "fresh" => {
                verify(&self.world)?;
                self.world = World::default();
                return Ok(());
            }
            "run" => return self.run(&words),
            "free" => return self.free(),
            "wait" => return self.wait(&words),
            "reconcile" => return self.reconcile(&words),
            "advance" => return self.advance(&words),
            "hash" => {
                self.print(&self.world.machine.state().hash().to_string());
                return Ok(());
            }
            "boot" => return self.boot(&words),
            "funds" => return self.funds(&words),
            "rate" => return self.rate(),
            "outages" => return self.outages(&words),
            "uptime" => return self.uptime(&words),
            "grace" => return self.grace(&words),
            "subscribe-many" => return self.subscribe_many(&words),
            "show" => return self.show(&words),
            "again" => {
                let envelope = self.last.clone().ok_or("nothing to repeat")?;
                self.apply(&envelope)?;
                return Ok(());
            }
            "twin" => {
                let (rejected, code) = self
                    .rejected
                    .clone()
                    .ok_or("`twin` needs a preceding rejected command")?;
                if words.values.len() > 1 {
                    return Err("a twin changes one value".to_owned());
                }
                let changed = std::mem::replace(&mut words, rejected);
                words.values.extend(changed.values);
                let applied = self.command(&words)?;
                if let Err(rejection) = applied.outcome {
                    return Err(format!("the twin was rejected too: {rejection}"));
                }
                self.coverage.twins.insert(code);
                return Ok(());
            }
            _ => {}
        }
        let applied = self.command(&words)?;
        if let Err(rejection) = applied.outcome {
            self.rejected = Some((words, rejection.code().to_owned()));
        }
        Ok(())
    }

    fn command(&mut self, words: &Words) -> Result<ApplyOutcome, String> {
        let envelope = self.world.envelope(words)?;
        self.apply(&envelope)
    }

    fn apply(&mut self, envelope: &Envelope) -> Result<ApplyOutcome, String> {
        let applied = self.world.apply(envelope);
        self.last = Some(envelope.clone());
        self.coverage.commands.insert(envelope.command.name().to_owned());
        for record in &applied.records {
            self.stream.update(&record.encode());
            self.coverage.events.insert(record.event.name().to_owned());
            if let Event::LeaseRequested(requested) = &record.event {
                self.world.leases.push(requested.lease);
            }
            if let Event::ReservationMade(made) = &record.event {
                self.world.reservations.push(made.reservation);
            }
        }
        let broken = invariant::check(self.world.machine.state());
        if !broken.is_empty() {
            return Err(format!("{broken:?}"));
        }
        let in_response = |record: &&Arc<EventRecord>| ApplyOutcome::is_response_event(&record.event);
        let before = applied.records.iter().filter(|record| !in_response(record));
        before.for_each(|record| self.print(&render(&record.event)));
        match &applied.outcome {
            Err(rejection) => {
                self.coverage.rejections.insert(rejection.code().to_owned());
                self.print(&format!("! {}: {rejection}", rejection.code()));
            }
            Ok(events) if events.is_empty() => self.print("nothing new"),
            Ok(events) if !applied.records.iter().any(|record| in_response(&record)) => {
                self.print(&format!("answered as entry {} was", applied.index));
                events.iter().for_each(|event| self.print(&render(event)));
            }
            Ok(events) => events.iter().for_each(|event| self.print(&render(event))),
        }
        Ok(applied)
    }

    /// Prints an output line, replacing ids with the script's names.
    fn print(&mut self, text: &str) {
        let mut text = text.to_owned();
        for (at, lease) in self.world.leases.iter().enumerate().rev() {
            text = text.replace(&lease.to_string(), &format!("L{}", at + 1));
        }
        for (at, reservation) in self.world.reservations.iter().enumerate().rev() {
            text = text.replace(&reservation.to_string(), &format!("R{}", at + 1));
        }
        for (at, label) in self.world.labels.iter().enumerate() {
            let node = holdfast_proto::id::NodeId(at as u64 + 1);
            text = text.replace(&node.to_string(), label);
            for number in 0..16 {
                let mut bytes = [0; 16];
                bytes[..8].copy_from_slice(&node.0.to_be_bytes());
                bytes[15] = number;
                let device = holdfast_proto::id::DeviceId(bytes);
                text = text.replace(&device.to_string(), &format!("{label}.{number}"));
            }
        }
        writeln!(self.out, "  {text}").unwrap();
    }

    /// `cluster a/n1:8xh100 b/n2:8xh100 tenant=blue:16,green:8 prices=h100:24 voters=n1`
    fn cluster(&mut self, words: &Words) -> Result<(), String> {
        let shown = words.values.contains_key("shown");
        let length = self.out.len();
        let prices = words.opt("prices").unwrap_or("a100:12,h100:24,rtx4090:1");
        for (at, text) in words.positional.iter().enumerate() {
            let (place, devices) = text.split_once(':').ok_or("cluster ZONE/LABEL:DEVICES …")?;
            let label = place.split_once('/').ok_or("cluster ZONE/LABEL:DEVICES …")?.1;
            if at == 0 {
                self.accept(&format!("init-cluster node={place} prices={prices}"))?;
            } else {
                self.accept(&format!("create-join-token token={}", 100 + at))?;
                self.accept(&format!("admit-node node={place} token={}", 100 + at))?;
            }
            self.accept(&format!("register-node node={label} incarnation=1"))?;
            self.accept(&format!("report-inventory node={label} devices={devices}"))?;
        }
        for tenant in words.opt("tenants").unwrap_or("blue:64,green:64").split(',') {
            let (tenant, quota) = tenant.split_once(':').ok_or("tenants=NAME:QUOTA")?;
            self.accept(&format!("set-tenant tenant={tenant} devices={quota}"))?;
            let token = tenant_token(tenant).0;
            self.accept(&format!("create-access-token token={token} tenant={tenant}"))?;
        }
        for level in 2..=words.number_or("level", 1)? {
            self.accept(&format!("raise-machine-level level={level}"))?;
        }
        if !shown {
            self.out.truncate(length);
        }
        Ok(())
    }

    /// Advances the clock as a leader would, and prints the events of its ticks.
    fn wait(&mut self, words: &Words) -> Result<(), String> {
        let until = words.seconds("until")?;
        while self.world.now_ms < until {
            self.world.now_ms = until.min(self.world.now_ms + 1_000);
            let length = self.out.len();
            match self.world.machine.state().is_tick_due(Timestamp(self.world.now_ms)) {
                true => {
                    self.print(&format!("at {}:", self.world.now_ms / 1_000));
                    self.accept("tick")?;
                }
                false => {
                    self.accept("keep-time")?;
                    self.out.truncate(length);
                }
            }
        }
        Ok(())
    }

    fn reconcile(&mut self, words: &Words) -> Result<(), String> {
        let service = super::service::service_name(words)?;
        for _ in 0..20 {
            if self
                .world
                .machine
                .state()
                .service_step(&service, Timestamp(self.world.now_ms))
                .is_none()
            {
                return Ok(());
            }
            self.accept(&format!("service name={} action='reconcile'", service.name))?;
        }
        Err("reconciliation does not converge".to_owned())
    }

    fn advance(&mut self, words: &Words) -> Result<(), String> {
        let id = self.world.lease(words)?;
        for _ in 0..20 {
            let state = self.world.machine.state().clone();
            let lease = state.leases.get(&id).ok_or("no such lease")?;
            assert_eq!(invariant::check(&state.restored()), []);
            let Some(step) = state.gate_step(lease, &Room::of(&state, &lease.requested.tenant), 0) else {
                return Ok(());
            };
            if matches!(step, Step::Wait(_) | Step::Spawn(Some(_))) {
                self.print(&format!("{step:?}"));
            }
            if matches!(step, Step::Wait(_)) {
                return Ok(());
            }
            self.accept(&format!("set value={{'gate':{{'advance':'{id}'}}}} as=n1"))?;
        }
        Err("the gate does not converge".to_owned())
    }

    fn boot(&mut self, words: &Words) -> Result<(), String> {
        let length = self.out.len();
        self.accept(&format!(
            "commit-placement lease={} on={}",
            words.get("lease")?,
            words.get("on")?
        ))?;
        self.run(words)?;
        self.out.truncate(length);
        Ok(())
    }

    fn funds(&mut self, words: &Words) -> Result<(), String> {
        let tenant = super::world::name(words.opt("tenant").unwrap_or("blue"))?;
        let funds = self
            .world
            .machine
            .state()
            .funds_of(&tenant, Timestamp(self.world.now_ms));
        self.print(&format!(
            "balance={} spent={}",
            funds.balance_micros, funds.spent_micros
        ));
        Ok(())
    }

    /// Prints what tenant blue spends an hour, and how much of its funds is held.
    fn rate(&mut self) -> Result<(), String> {
        let (state, now, tenant) = (
            self.world.machine.state(),
            Timestamp(self.world.now_ms),
            super::world::name("blue")?,
        );
        let rate = state.funds_of(&tenant, now).micros_per_hour;
        self.print(&format!("rate={rate} held={}", state.held_micros(&tenant, now)));
        Ok(())
    }

    fn grace(&mut self, words: &Words) -> Result<(), String> {
        let state = self.world.machine.state();
        let lease = state.leases.get(&self.world.lease(words)?).ok_or("no such lease")?;
        self.print(&state.granted_grace(lease).to_string());
        Ok(())
    }

    /// Prints the totals of a lease, or else of the first reservation.
    fn uptime(&mut self, words: &Words) -> Result<(), String> {
        let (state, now) = (self.world.machine.state(), Timestamp(self.world.now_ms));
        let uptime = match words.opt("lease") {
            Some(_) => state.uptime(state.leases.get(&self.world.lease(words)?).ok_or("no such lease")?, now),
            None => state.reservation_months(now).next().ok_or("no reservation")?.uptime,
        };
        self.print(&format!("outages={} down={}", uptime.outages, uptime.down.0));
        Ok(())
    }

    /// Prints a lease's outages, and then its totals.
    fn outages(&mut self, words: &Words) -> Result<(), String> {
        let fields = self.world.machine.state().lease_fields(self.world.lease(words)?);
        for outage in fields.outages.clone().unwrap_or_default() {
            self.print(&serde_json::to_string(&outage).unwrap());
        }
        self.uptime(words)
    }

    /// Creates subscriptions until the tenant has `until` of them.
    fn subscribe_many(&mut self, words: &Words) -> Result<(), String> {
        let (tenant, until) = (words.get("tenant")?, words.number("until")?);
        let length = self.out.len();
        let owned = self.world.machine.state().subscriptions.keys();
        let owned = owned
            .filter(|key| key.tenant.as_ref().is_some_and(|owner| owner.as_str() == tenant))
            .count() as u64;
        for at in owned..until {
            self.accept(&format!("create-subscription subscription=many-{at} tenant={tenant}"))?;
        }
        self.out.truncate(length);
        Ok(())
    }

    fn accept(&mut self, line: &str) -> Result<(), String> {
        let applied = self.command(&Words::parse(line)?)?;
        applied
            .outcome
            .map(drop)
            .map_err(|rejection| format!("`{line}` was rejected: {rejection}"))
    }

    /// Prepares and starts every rank of a lease, using each node's current incarnation.
    fn run(&mut self, words: &Words) -> Result<(), String> {
        let id = self.world.lease(words)?;
        let t = words.opt("t").map(|t| format!("t={t} ")).unwrap_or_default();
        for step in ["prepare", "start"] {
            let lease = self
                .world
                .machine
                .state()
                .leases
                .get(&id)
                .cloned()
                .ok_or("no such lease")?;
            let placement = lease.placement.clone().ok_or("the lease is not placed")?;
            let (name, epoch, attempt) = (words.get("lease")?, placement.epoch, placement.attempt);
            for member in &placement.members {
                let label = self.world.labels[usize::try_from(member.allocation.node.0).unwrap() - 1].clone();
                let node = self.world.machine.state().nodes.get(&member.allocation.node).cloned();
                let Incarnation(incarnation) = node.and_then(|node| node.incarnation).unwrap_or_default();
                let line = match (step, &member.run) {
                    ("prepare", _) => format!(
                        "{t}report-prepared lease={name} epoch={epoch} follows={attempt} node={label} incarnation={incarnation}"
                    ),
                    (_, Run::Accepted(_)) => {
                        format!("{t}report-started lease={name} epoch={epoch} attempt={attempt} node={label}")
                    }
                    _ => continue,
                };
                self.accept(&line)?;
            }
        }
        Ok(())
    }

    fn free(&mut self) -> Result<(), String> {
        let state = self.world.machine.state().clone();
        for node in state.present_nodes() {
            let free = state.free_devices(node.spec.node).count();
            let left = state.free_resources(node, None);
            let label = &node.spec.label;
            self.print(&format!(
                "{label} free={free} cpu={} memory={}",
                left.cpu_milli, left.memory_mib
            ));
        }
        Ok(())
    }

    fn show(&mut self, words: &Words) -> Result<(), String> {
        let id = self.world.lease(words)?;
        let state = self.world.machine.state().clone();
        let Some(lease) = state.leases.get(&id) else {
            self.print("gone");
            return Ok(());
        };
        let bill = state.bill(lease, Timestamp(self.world.now_ms));
        let status = serde_json::to_string(&lease.status).map_err(|error| error.to_string())?;
        self.print(&format!(
            "status={} epoch={} cost={}",
            status.replace('"', ""),
            lease.epoch,
            bill.total_micros
        ));
        for node in state.present_nodes() {
            for assignment in state
                .assignments(node.spec.node)
                .iter()
                .filter(|assignment| assignment.lease.id() == id)
            {
                let want = match &assignment.want {
                    DesiredAction::Prepare { follows } => format!("prepare after {follows}"),
                    DesiredAction::Wait => "wait".to_owned(),
                    DesiredAction::Start { incarnation } => format!("start by {}", incarnation.0),
                    DesiredAction::Run => "run".to_owned(),
                    DesiredAction::Stop { .. } => "stop".to_owned(),
                };
                self.print(&format!(
                    "{} epoch={} wants: {want}",
                    node.spec.label, assignment.placement.epoch
                ));
            }
        }
        Ok(())
    }
}

/// Checks that log replay, event folding and an encoding round trip each reproduce the state.
fn verify(world: &World) -> Result<(), String> {
    let state = world.machine.state();
    let mut replayed = Machine::default();
    for (index, envelope) in &world.log {
        let frame = envelope.encode();
        let envelope = Envelope::decode(&frame).map_err(|error| error.to_string())?;
        replayed.apply(*index, &envelope);
    }
    if replayed.state() != state || replayed.state().hash() != state.hash() {
        return Err("replaying the log gives a different state".to_owned());
    }
    let mut folded = State::default();
    world.records.iter().for_each(|record| folded.fold(record));
    if folded.hash() != state.hash() {
        return Err("folding the event stream gives a different state".to_owned());
    }
    super::billing::audit(state)?;
    let decoded = State::decode(&state.encode()).map_err(|error| error.to_string())?;
    if decoded != *state || decoded.hash() != state.hash() {
        return Err("the decoded state differs".to_owned());
    }
    Ok(())
}

/// Formats an event as its name and fields, omitting the bulky ones.
pub fn render(event: &Event) -> String {
    if let Some(text) = super::billing::render(event).or_else(|| super::service::render(event)) {
        return text;
    }
    let mut value = serde_json::to_value(event).unwrap();
    let fields = value.as_object_mut().unwrap();
    let name = fields.remove("type").unwrap();
    for bulky in [
        "terms",
        "workload",
        "kind",
        "label",
        "boot",
        "address",
        "secret",
        "inventory",
        "rollups",
        "hash",
    ] {
        fields.remove(bulky);
    }
    let mut out = name.as_str().unwrap().to_owned();
    for (key, value) in fields.iter() {
        match value {
            Value::Null => {}
            value => write!(out, " {key}={}", short(value)).unwrap(),
        }
    }
    out
}

fn short(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(all) => format!("[{}]", all.iter().map(short).collect::<Vec<_>>().join(" ")),
        Value::Object(fields) => {
            let kept = fields.iter().filter(|(_, value)| !value.is_null());
            let parts: Vec<String> = kept.map(|(key, value)| format!("{key}={}", short(value))).collect();
            format!("{{{}}}", parts.join(" "))
        }
        value => value.to_string(),
    }
}
