//! The time to invoice a month of leases, and the ledger's size.
//!
//! No cluster: the state machine runs in this process. One tenant's leases run in waves on a modelled host, and the
//! month is closed.

use holdfast_api::order::command;
use holdfast_api::report::{Format, InvoiceRequest, render_invoice};
use holdfast_base::env::OsClock;
use holdfast_client::wire::lease::LeaseOrder;
use holdfast_client::wire::report::{Invoice, Period};
use holdfast_proto::billing::Action;
use holdfast_proto::billing::month::Month;
use holdfast_proto::catalog::first_tariff;
use holdfast_proto::command::{Command, InitCluster, by_node};
use holdfast_proto::id::{ClusterId, Digest, Epoch, Era, LeaseId, Name, NodeId, TokenId};
use holdfast_proto::node::{NodeAddress, NodeRole, NodeSpec};
use holdfast_proto::placement::Allocation;
use holdfast_proto::tenant::{AccessToken, Principal, Role};
use holdfast_proto::time::{Span, Timestamp};
use holdfast_storage::machine::billing::Books;
use holdfast_storage::machine::billing::import::Importer;
use holdfast_storage::machine::{LEVEL_MAX, Machine};
use serde_json::{Value, json};

use super::{BenchError, ms};
use crate::modelled_hosts::{self, HostPrincipal, ModelledHost};
use crate::output::print_line;
use crate::replay::arrival::SplitMix64;
use crate::trace::{Inventory, NodeLine};

/// Flags of `holdfast bench invoice`.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct InvoiceFlags {
    /// Leases in the month.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    leases: u32,
}

/// January 2027, in months since January 1970.
const MONTH: Month = Month(57 * 12);
/// The host's GPUs, and the leases of one wave.
const WAVE: u16 = 16;
/// Keeps the gap between releases too short to count as a leader outage, which would not be billed.
const STEP_MS_MAX: usize = 2_000;
const LEADER: NodeId = NodeId(0);
const OPERATOR: TokenId = TokenId(1);

fn name(text: &str) -> Result<Name, BenchError> {
    text.parse().map_err(invalid_run)
}

fn invalid_run(error: impl ToString) -> BenchError {
    BenchError::Void(error.to_string())
}

/// A state machine and the time of its log.
struct Log {
    machine: Machine,
    now: Timestamp,
    host: ModelledHost,
    tenant: Name,
}

impl Log {
    fn start() -> Result<Self, BenchError> {
        let line = NodeLine {
            name: "host".to_owned(),
            model: 0,
            devices: WAVE,
            cpu_milli: 1 << 20,
            memory_mib: 1 << 22,
        };
        let (nodes, models) = (vec![line], vec!["h100".to_owned()]);
        let mut log = Self {
            machine: Machine::default(),
            now: MONTH.start(),
            host: modelled_hosts::hosts(&Inventory { nodes, models })
                .map_err(invalid_run)?
                .remove(0),
            tenant: name("default")?,
        };
        log.apply(
            HostPrincipal::Leader,
            Command::InitCluster(Box::new(init_cluster(&log.tenant)?)),
        )?;
        // Raise the cluster version (`level`) to the latest.
        for level in log.machine.state().cluster.level + 1..=LEVEL_MAX {
            log.apply(HostPrincipal::Leader, Command::RaiseMachineLevel { level })?;
        }
        if let Some(empty_import) = Importer::default().finish(log.machine.state()) {
            log.apply(HostPrincipal::Leader, Action::Import(empty_import).into())?;
        }
        log.report()?;
        Ok(log)
    }

    /// Applies a command and returns its index.
    fn apply(&mut self, issuer: HostPrincipal, command: Command) -> Result<u64, BenchError> {
        let node = if issuer == HostPrincipal::Host {
            self.host.node()
        } else {
            LEADER
        };
        let mut envelope = by_node(node, command);
        envelope.stamp = self.now;
        if issuer == HostPrincipal::Operator {
            let (token, role, tenant) = (OPERATOR, Role::Operator, Some(self.tenant.clone()));
            envelope.principal = Principal::Bearer { token, role, tenant };
        }
        let index = self.machine.state().applied.index + 1;
        self.machine
            .apply_without_response(index, &envelope)
            .outcome
            .map_err(invalid_run)?;
        Ok(index)
    }

    /// Applies the host's reports until it has none left.
    fn report(&mut self) -> Result<(), BenchError> {
        loop {
            let reports = self.host.pending_commands(self.machine.state());
            if reports.is_empty() {
                return Ok(());
            }
            for (issuer, command) in reports {
                self.apply(issuer, command)?;
            }
        }
    }

    /// Starts `count` leases and releases them one by one.
    fn wave(&mut self, count: usize, rng: &mut SplitMix64) -> Result<(), BenchError> {
        let mut leases = Vec::new();
        for device in Vec::from_iter(self.host.devices().take(count)) {
            let mut request = LeaseOrder::new(1, 3_600_000, vec!["train".to_owned()]);
            (request.cpu_milli_per_device, request.memory_mib_per_device) = (1_000, 1_000);
            request.label = Some(name(&format!("sweep-{}", rng.below(1_000_000)))?);
            let lease =
                LeaseId::from_index(self.apply(HostPrincipal::Operator, command(request, self.tenant.clone()))?);
            let allocations = vec![Allocation {
                node: self.host.node(),
                rank: 0,
                devices: vec![device],
                cpu_milli: 1_000,
                memory_mib: 1_000,
            }];
            let epoch = Epoch(1);
            self.apply(
                HostPrincipal::Leader,
                Command::CommitPlacement {
                    lease,
                    epoch,
                    allocations,
                },
            )?;
            leases.push(lease);
        }
        self.report()?;
        for lease in leases {
            self.now = self.now.plus(Span(1 + rng.below(STEP_MS_MAX) as u64));
            self.apply(HostPrincipal::Operator, Command::ReleaseLease { lease })?;
            self.report()?;
        }
        Ok(())
    }
}

fn init_cluster(tenant: &Name) -> Result<InitCluster, BenchError> {
    Ok(InitCluster {
        cluster: ClusterId([1; 16]),
        era: Era(0),
        node: NodeSpec {
            node: LEADER,
            label: name("leader")?,
            zone: name("a")?,
            role: NodeRole::Replica,
            address: NodeAddress {
                host: "127.0.0.1".to_owned(),
                main_port: 1,
                lease_port: 2,
                bulk_port: 3,
            },
            // A node's ID is the start of its key's digest.
            key: Digest([0; 32]),
        },
        operator: AccessToken {
            token: OPERATOR,
            secret: Digest([1; 32]),
            role: Role::Operator,
            tenant: Some(tenant.clone()),
            project: None,
            note: String::new(),
            expires: None,
        },
        tariff: first_tariff(),
    })
}

/// Runs the month, then renders its invoice in every format as the API does.
pub(super) fn measure(flags: &InvoiceFlags, json: bool) -> Result<Value, BenchError> {
    let (mut log, mut rng, leases) = (Log::start()?, SplitMix64::new(1), flags.leases as usize);
    for done in (0..leases).step_by(WAVE.into()) {
        let due = MONTH.start().plus(Span(30 * 86_400_000 * done as u64 / leases as u64));
        log.now = log.now.max(due);
        log.wave((leases - done).min(WAVE.into()), &mut rng)?;
    }
    log.now = MONTH.end();
    log.apply(HostPrincipal::Leader, Action::Tick.into())?;
    let state = log.machine.state();
    let cpu_us = || super::cpu_us(i32::try_from(std::process::id()).unwrap_or_default());
    let render = |format| {
        let request = InvoiceRequest {
            tenant: log.tenant.clone(),
            period: Period::Month(MONTH),
            currency: None,
            explain: false,
            format,
        };
        let (began_us, used_us) = (OsClock.boot_us(), cpu_us());
        let (_, text) =
            render_invoice(state, log.now, &request).map_err(|failure| invalid_run(&failure.problem().detail))?;
        Ok::<_, BenchError>((text, OsClock.boot_us() - began_us, cpu_us() - used_us))
    };
    let (text, took_us, used_us) = render(Format::Json)?;
    let invoice: Invoice = serde_json::from_str(&text).map_err(invalid_run)?;
    // Check the invoice against the ledger (`books`).
    let posted = state.books.statement(MONTH, &log.tenant, &invoice.currency);
    let lease_lines = invoice.lines.iter().filter(|line| line.lease.is_some()).count();
    if !invoice.is_final || lease_lines != leases || invoice.total_micros != posted.lines_micros {
        return Err(invalid_run("the invoice does not match the leases that ran"));
    }
    let mut formats = json!({});
    for format in [Format::Table, Format::Csv, Format::Html, Format::Focus, Format::Hledger] {
        formats[format!("{format:?}").to_lowercase()] = ms(render(format)?.1);
    }
    let mut without_ledger = state.clone();
    without_ledger.books = Books::default();
    let ledger_bytes = state.encode().len() - without_ledger.encode().len();
    if !json {
        print_line(format_args!("{leases} leases invoiced in {} ms", took_us / 1_000));
    }
    Ok(json!({
        "leases": leases,
        "invoice_ms": ms(took_us),
        "invoice_cpu_ms": ms(used_us),
        "other_formats_ms": formats,
        "invoice_bytes": text.len(),
        "total_micros": invoice.total_micros,
        "ledger_bytes": ledger_bytes,
        "ledger_bytes_per_lease": ledger_bytes / leases,
        "peak_mib": super::peak_mib(),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_month_of_leases_is_invoiced_from_sealed_records() {
        let figures = measure(&InvoiceFlags { leases: 1_100 }, true).unwrap();
        assert!(figures["total_micros"].as_i64() > Some(1_000_000), "{figures}");
        assert!(figures["ledger_bytes_per_lease"].as_u64() < Some(300), "{figures}");
    }
}
