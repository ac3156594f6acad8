//! The ledger's records. They are kept for years in this layout: enums only gain variants, at their end.

use super::month::Month;
use crate::device::ModelName;
use crate::id::{Cursor, LeaseId, Name, ProjectId, ReservationId, TenantId};
use crate::lease::{EndReason, Plan};
use crate::tariff::ChargeLine;
use crate::time::{Span, Timestamp};
use crate::volume::{Volume, VolumeKind, VolumeName};

/// The meter of a lease's running time.
pub const DEVICE_TIME: &str = "device-time";
/// The meter of the time that a workload took to stop, beyond the free grace period.
pub const GRACE_TIME: &str = "grace-time";
/// The meter of the time by which a lease fell short of the minimum charge.
pub const MINIMUM_TIME: &str = "minimum-time";
/// The meter of running time that only the nodes observed: in a start, an announced restart or a partition.
pub const REPORTED_TIME: &str = "reported-time";

positional! {
    /// The kind of a ledger entry.
    #[derive(Copy, PartialOrd, Ord)]
    #[serde(rename_all = "kebab-case")]
    #[cfg_attr(feature = "schema", schema(as = EntryKind))]
    pub enum Kind {
        /// A lease's running time.
        Gpu,
        /// A stop that took longer than the free grace period.
        Grace,
        /// The top-up to the minimum charge.
        Minimum,
        /// A reservation's or commitment's window, used or not.
        Reservation,
        /// The fee for cancelling a reservation, beyond its elapsed time.
        Cancellation,
        /// Stored checkpoints and outputs, or a volume.
        Storage,
        /// Checkpoints copied to another zone.
        Transfer,
        /// The free first hour of a reclaimed spot lease.
        SpotCredit,
        /// A credit for missed availability.
        SlaCredit,
        /// An operator's correction in the tenant's favour.
        Refund,
        /// An operator's additional charge.
        Adjustment,
        /// The difference between a closed month's rounded lines and its exact amounts.
        Rounding,
        /// Tax on a closed month.
        Tax,
        /// Money received from the tenant.
        Payment,
        /// Money paid back to the tenant.
        Payout,
        /// A credit for the progress lost between the last checkpoint and a platform fault.
        LostWorkCredit,
        /// Takes the tax that a closed month's prices included out of its revenue.
        IncludedTax,
        /// Credit for signing up. It pays invoices like a payment, and is booked against revenue.
        TrialCredit,
    }

    /// The billed resource.
    #[derive(Copy, PartialOrd, Ord)]
    #[serde(rename_all = "kebab-case")]
    pub enum Subject {
        /// A lease or a volume. A volume's item has no plan, and stores the volume's kind in `models`.
        Lease(LeaseId),
        /// A reservation or commitment.
        Reservation(ReservationId),
        /// The account as a whole.
        Account,
    }

    /// A billed resource with its owner and pricing. Every record has a copy, because records outlive the resource.
    #[cfg_attr(feature = "schema", schema(as = BilledItem))]
    pub struct Item {
        /// The billed tenant.
        pub tenant: TenantId,
        /// The project.
        pub project: Option<ProjectId>,
        /// The lease or reservation.
        pub subject: Subject,
        /// Its name.
        pub label: Option<Name>,
        /// Its plan; `reserved` for a reservation and the leases inside it.
        pub plan: Option<Plan>,
        /// Its GPU models, ordered.
        pub models: Vec<ModelName>,
        /// Its GPUs, in thousandths.
        pub gpu_milli: u32,
        /// The tenant's discount, which GPU rates already include.
        pub discount_ppm: u32,
        /// The currency in which it was booked.
        pub currency: String,
    }

    /// One transaction of the double-entry ledger; see [`Entry::postings`].
    #[cfg_attr(feature = "schema", schema(as = LedgerEntry))]
    pub struct Entry {
        /// The billed item.
        pub item: Item,
        /// The invoice that it is on.
        pub month: Month,
        /// The entry's kind.
        pub kind: Kind,
        /// Start of the period that it covers.
        pub from: Timestamp,
        /// End of that period.
        pub until: Timestamp,
        /// Milliseconds billed; byte-months for storage; bytes for transfer; 1 for a refund that includes tax; otherwise 0.
        pub quantity: u64,
        /// The price of an hour of all its GPUs, of a GB-month or of a GB; a refund's tax rate; otherwise 0.
        pub unit_micros: u64,
        /// The exact amount: positive when the tenant owes more.
        pub amount_micros: i64,
        /// Its share of the subject's rounded total, so that the parts of a lease add up across failovers and months.
        pub rounded_micros: i64,
        /// The event that started the metered interval.
        pub opened_at: Option<Cursor>,
        /// The event that posted it; unset while it accrues, and where that event had expired before the ledger was opened.
        pub posted_at: Option<Cursor>,
        /// The operator's reference for a payment or correction; otherwise empty.
        pub reference: String,
        /// The operator's note; otherwise empty.
        pub note: String,
    }

    /// An account of the ledger.
    #[derive(PartialOrd, Ord)]
    #[serde(rename_all = "kebab-case")]
    pub enum Book {
        /// The amount that a tenant owes.
        Tenant(TenantId),
        /// Income of one kind.
        Revenue(Kind),
        /// Tax collected.
        Tax,
        /// Money received.
        Cash,
    }

    /// A lease's availability in one month.
    #[derive(Copy, Default)]
    pub struct Uptime {
        /// The part of the month between its first start and its end.
        pub covered: Span,
        /// The part of `covered` lost to platform faults.
        pub down: Span,
        /// The number of outages.
        pub outages: u32,
    }

    /// How a lease ended.
    pub struct FinalBill {
        /// The end time.
        pub at: Timestamp,
        /// The reason for the end.
        pub reason: EndReason,
        /// The version of its tariff.
        pub tariff: u32,
        /// Its lines, of every month. An imported bill with many lines continues in further records.
        pub lines: Vec<ChargeLine>,
    }

    /// A lease's summary for one month, recorded when the lease or the month ends.
    pub struct LeaseMonth {
        /// The lease.
        pub item: Item,
        /// The month.
        pub month: Month,
        /// Its availability.
        pub uptime: Uptime,
        /// Set in the month in which the lease ended.
        pub bill: Option<FinalBill>,
    }

    /// The parties and tax rate of an invoice, as they were when its month closed.
    pub struct InvoiceHead {
        /// The tenant.
        pub tenant: TenantId,
        /// The month.
        pub month: Month,
        /// The operator's name and address.
        pub seller: String,
        /// The tenant's name and address.
        pub buyer: String,
        /// The name of the tax.
        pub tax_name: String,
        /// Its rate.
        pub tax_ppm: u32,
    }

    /// The owner of a lease, volume or reservation, recorded when a month closes.
    pub struct OwnerRecord {
        /// The tenant.
        pub tenant: TenantId,
        /// The month.
        pub month: Month,
        /// See [`Subject::index`].
        pub index: u64,
        /// The user.
        pub user: String,
    }

    /// What a lease ran as part of.
    #[serde(rename_all = "kebab-case")]
    #[cfg_attr(feature = "schema", schema(as = LeaseParent))]
    #[non_exhaustive]
    pub enum Parent {
        /// A workspace.
        Workspace(Name),
        /// A service.
        Service(Name),
        /// An array, with its name.
        Array(LeaseId, Option<Name>),
    }

    /// A lease's parent, recorded when the lease or the month ends.
    pub struct ParentRecord {
        /// The tenant.
        pub tenant: TenantId,
        /// The month.
        pub month: Month,
        /// The lease.
        pub lease: LeaseId,
        /// Its parent.
        pub parent: Parent,
    }

    /// One record of the ledger's journal.
    #[serde(rename_all = "kebab-case")]
    #[cfg_attr(feature = "schema", schema(as = BillingRecord))]
    pub enum Record {
        /// Money moved.
        Entry(Entry),
        /// A lease's month.
        Lease(LeaseMonth),
        /// An invoice was closed.
        Invoice(InvoiceHead),
        /// A subject's owner.
        Owner(OwnerRecord),
        /// A lease's parent.
        Parent(ParentRecord),
    }

    /// The progress of an import.
    #[derive(Copy, Default, PartialOrd, Ord)]
    pub struct ImportPosition {
        /// The event that the import has reached.
        pub cursor: Cursor,
        /// How many of the records derived from that event have been imported.
        pub records: u32,
    }

    /// Records rebuilt from events that precede the ledger.
    #[cfg_attr(feature = "schema", schema(as = BillImport))]
    pub struct Import {
        /// Where the batch before ended; any other value is rejected, so nothing is imported twice.
        pub after: ImportPosition,
        /// Where this batch ends. The import is complete once it reaches the opening of the ledger.
        pub through: ImportPosition,
        /// The records.
        pub records: Vec<Record>,
    }
}

impl Kind {
    /// Whether it is a line of the invoice, rather than its rounding, its tax or a payment.
    #[must_use]
    pub fn is_line(self) -> bool {
        !matches!(
            self,
            Self::Rounding | Self::Tax | Self::IncludedTax | Self::Payment | Self::Payout | Self::TrialCredit
        )
    }
}

impl Subject {
    /// Returns the index of the log entry that created it.
    #[must_use]
    pub fn index(self) -> Option<u64> {
        match self {
            Self::Lease(lease) => Some(lease.index),
            Self::Reservation(reservation) => Some(reservation.0),
            Self::Account => None,
        }
    }
}

impl Item {
    /// Returns the item of entries about an account as a whole.
    #[must_use]
    pub fn account(tenant: TenantId, currency: String) -> Self {
        Self {
            tenant,
            project: None,
            subject: Subject::Account,
            label: None,
            plan: None,
            models: Vec::new(),
            gpu_milli: 0,
            discount_ppm: 0,
            currency,
        }
    }

    /// Returns the item of a volume, workspace or saved image, in a form that released readers can decode.
    #[must_use]
    pub fn of_volume(name: &VolumeName, volume: &Volume, currency: String) -> Self {
        Self {
            project: volume.project.clone(),
            subject: Subject::Lease(volume.id()),
            label: Some(name.name.clone()),
            models: Vec::from_iter(name.kind.to_string().parse::<ModelName>().ok()),
            ..Self::account(name.tenant.clone(), currency)
        }
    }

    /// Returns the volume, workspace or saved image, if it is one.
    #[must_use]
    pub fn volume(&self) -> Option<VolumeName> {
        let kind = match self.models.first().filter(|_| self.plan.is_none())?.as_str() {
            "volume" => VolumeKind::Volume,
            "workspace" => VolumeKind::Workspace,
            "image" => VolumeKind::Image,
            _ => return None,
        };
        Some(VolumeName::new(&self.tenant, kind, self.label.as_ref()?))
    }

    /// Returns the lease, if it is one.
    #[must_use]
    pub fn lease(&self) -> Option<LeaseId> {
        match self.subject {
            Subject::Lease(lease) if self.volume().is_none() => Some(lease),
            _ => None,
        }
    }
}

impl Entry {
    /// Returns an entry of no duration or quantity. `prior_micros` is what the subject's rounded total has covered so far.
    #[must_use]
    pub fn new(item: Item, month: Month, kind: Kind, at: Timestamp, prior_micros: i64, amount_micros: i64) -> Self {
        let round = |micros| super::money::round(micros, &item.currency);
        let rounded_micros = match kind {
            Kind::Rounding => 0,
            Kind::Payment | Kind::Payout | Kind::TrialCredit => amount_micros,
            _ => round(prior_micros.saturating_add(amount_micros)).saturating_sub(round(prior_micros)),
        };
        Self {
            item,
            month,
            kind,
            from: at,
            until: at,
            quantity: 0,
            unit_micros: 0,
            amount_micros,
            rounded_micros,
            opened_at: None,
            posted_at: None,
            reference: String::new(),
            note: String::new(),
        }
    }

    /// Whether it changes the balance but no invoice total: a payment, a payout, trial credit or a rounding write-off.
    #[doc(hidden)]
    #[must_use]
    pub fn is_settlement(&self) -> bool {
        // Unlike an invoice's own rounding, a write-off has a reference.
        matches!(self.kind, Kind::Payment | Kind::Payout | Kind::TrialCredit)
            || (self.kind == Kind::Rounding && !self.reference.is_empty())
    }

    /// Whether it is GPU time that nodes reported afterwards, which overlaps the unpaid parts of other entries.
    #[doc(hidden)]
    #[must_use]
    pub fn is_reported_time(&self) -> bool {
        // Metered time is opened by one log entry and posted by a later one.
        let positions = self.opened_at.zip(self.posted_at);
        self.kind == Kind::Gpu && positions.is_some_and(|(opened, posted)| opened.index == posted.index)
    }

    /// Returns its two postings, debits positive. They sum to zero.
    #[must_use]
    pub fn postings(&self) -> [(Book, i128); 2] {
        let other = match self.kind {
            Kind::Payment | Kind::Payout => Book::Cash,
            Kind::Tax => Book::Tax,
            kind => Book::Revenue(kind),
        };
        let amount = i128::from(self.amount_micros);
        [(Book::Tenant(self.item.tenant.clone()), amount), (other, -amount)]
    }
}

impl Uptime {
    /// Returns the availability in parts per million, rounded down.
    #[must_use]
    pub fn availability_ppm(&self) -> u32 {
        let up = u128::from(self.covered.0.saturating_sub(self.down.0)) * u128::from(super::money::WHOLE_PPM);
        let ppm = up
            .checked_div(self.covered.0.into())
            .and_then(|ppm| u32::try_from(ppm).ok());
        ppm.unwrap_or(super::money::WHOLE_PPM)
    }
}

impl Record {
    /// Returns its month.
    #[must_use]
    pub fn month(&self) -> Month {
        match self {
            Self::Entry(entry) => entry.month,
            Self::Lease(lease) => lease.month,
            Self::Invoice(head) => head.month,
            Self::Owner(owner) => owner.month,
            Self::Parent(parent) => parent.month,
        }
    }

    /// Returns its tenant.
    #[must_use]
    pub fn tenant(&self) -> &TenantId {
        match self {
            Self::Entry(Entry { item, .. }) | Self::Lease(LeaseMonth { item, .. }) => &item.tenant,
            Self::Invoice(head) => &head.tenant,
            Self::Owner(owner) => &owner.tenant,
            Self::Parent(parent) => &parent.tenant,
        }
    }

    /// Returns its lease, if it is about one.
    #[must_use]
    pub fn lease(&self) -> Option<LeaseId> {
        match self {
            Self::Entry(Entry { item, .. }) | Self::Lease(LeaseMonth { item, .. }) => item.lease(),
            Self::Invoice(_) | Self::Owner(_) | Self::Parent(_) => None,
        }
    }
}
