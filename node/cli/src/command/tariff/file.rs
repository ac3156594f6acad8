//! Tariff files: merging one into the current tariff, printing, and diffing.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use holdfast_base::document::Error;
use holdfast_base::moment::{self, Moment};
use holdfast_client::history::micros;
use holdfast_proto::billing::money::WHOLE_PPM;
use holdfast_proto::billing::policy::{COMMITMENT_MONTHS_MAX, CommitmentTerm, Policy, SlaTier};
use holdfast_proto::catalog;
use holdfast_proto::id::{Name, TenantId};
use holdfast_proto::lease::Plan;
use holdfast_proto::tariff::{Price, Tariff};
use serde::Serialize;
use toml::de::{DeTable, DeValue};

use super::settings::{check_range, is_none, parse_percent, price, printable, quoted, settings};
use crate::command::amount::percent;
use crate::command::job::text::scalar;
use crate::command::{render, resource};

const PLANS: [(&str, Plan); 3] = [
    ("on_demand", Plan::OnDemand),
    ("reserved", Plan::Reserved),
    ("spot", Plan::Spot),
];

/// The tables of a file, in the order in which they are printed.
const TABLES: [&str; 15] = [
    "fees",
    "spot",
    "billing",
    "invoice",
    "tax",
    "tax.tenants",
    "tax.ids",
    "sla",
    "sla.tiers",
    "new_tenants",
    "discounts",
    "commitments",
    "reservations",
    "cpu",
    "gpus",
];

/// Everything that a tariff file sets, except its date.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Terms {
    currency: String,
    prices: BTreeMap<(Name, Plan), u64>,
    pub(super) policy: Policy,
}

/// A key whose value differs, with both values in TOML.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Change {
    key: String,
    from: Option<String>,
    to: Option<String>,
}

impl Change {
    /// Whether the setting takes effect when a month closes, rather than when a lease is requested.
    pub(super) fn is_about_invoices(&self) -> bool {
        let keys = [
            "invoice.",
            "tax.ids.",
            "tax.name",
            "tax.seller_id",
            "billing.seller",
            "billing.time_zone",
        ];
        keys.iter().any(|key| self.key.starts_with(key))
    }
}

impl fmt::Display for Change {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = &self.key;
        out.write_str(&render::plain(&match (&self.from, &self.to) {
            (Some(from), Some(to)) => format!("~ {key} = {from} -> {to}"),
            (None, to) => format!("+ {key} = {}", to.as_deref().unwrap_or_default()),
            (Some(from), None) => format!("- {key} = {from}"),
        }))
    }
}

/// A value in a file: its path of keys, its text, and its byte offset.
type Leaf = (Vec<String>, String, usize);

/// Applies a tariff file to `old`, and returns the resulting terms and the file's effective date. With `replace`,
/// starts from the default settings, without prices or commitments. `cluster_models` are the cluster's GPU models.
pub(super) fn read(
    source: &str,
    old: &Terms,
    cluster_models: &[Name],
    replace: bool,
) -> Result<(Terms, Option<Moment>), Error> {
    let table = DeTable::parse(source).map_err(|error| Error::of_toml(source, &error))?;
    let mut leaves = Vec::new();
    flatten(source, table.get_ref(), &[], &mut leaves)?;
    if leaves.is_empty() {
        return Err(Error::at(source, 0, "the file sets no key"));
    }
    // The currency comes first, because amounts are checked against it.
    leaves.sort_by_key(|(path, _, offset)| (normalize_key(&path[0]) != "currency", *offset));
    let mut terms = old.clone();
    if replace {
        (terms.prices, terms.policy) = Default::default();
        terms.policy.commitments.clear();
    }
    let known: BTreeSet<Name> = cluster_models.iter().chain(old.models()).cloned().collect();
    let (known, mut seen, mut effective) = (Vec::from_iter(known), BTreeSet::new(), None);
    for (path, text, offset) in leaves {
        let keys = match &path[..] {
            [key] if normalize_key(key) == "effective" => moment::parse(&text).map(|moment| {
                effective = Some(moment);
                vec![normalize_key(key)]
            }),
            _ => terms.set(&path, &text, &known),
        };
        let once = keys.and_then(|keys| match keys.into_iter().find(|key| !seen.insert(key.clone())) {
            Some(key) => Err(format!("{key} is set twice")),
            None => Ok(()),
        });
        once.map_err(|what| error_at_key(source, &path, offset, what))?;
    }
    Ok((terms, effective))
}

/// Appends every scalar in `table` and its nested tables to `leaves`.
fn flatten(source: &str, table: &DeTable<'_>, parent_path: &[String], leaves: &mut Vec<Leaf>) -> Result<(), Error> {
    for (key, value) in table {
        let (path, offset) = ([parent_path, &[key.get_ref().to_string()]].concat(), key.span().start);
        match value.get_ref() {
            DeValue::Table(inner) if path.len() > 1 || TABLES.contains(&&*normalize_key(&path[0])) => {
                flatten(source, inner, &path, leaves)?;
            }
            DeValue::Table(_) => return Err(error_at_key(source, &path, offset, unknown_key(&path))),
            other => {
                let text = scalar(other).map_err(|what| error_at_key(source, &path, offset, what))?;
                leaves.push((path, text, offset));
            }
        }
    }
    Ok(())
}

/// Builds an error that names a key and its position in the file.
fn error_at_key(source: &str, path: &[String], offset: usize, what: String) -> Error {
    Error {
        key: Some(format!("{:.200}", path.join("."))),
        ..Error::at(source, offset, what)
    }
}

/// The message for an unknown key, with the keys that are valid there.
fn unknown_key(path: &[String]) -> String {
    let (table, mut policy) = (normalize_key(&path[0]), Policy::default());
    let own = settings(&mut policy)
        .into_iter()
        .filter(|(entry_table, ..)| *entry_table == table);
    let expected = match own.map(|(_, key, _)| key).collect::<Vec<_>>().join(", ") {
        _ if table == "gpus" => "MODEL = { on_demand = 2.90, reserved = 2.50, spot = 1.16 }".to_owned(),
        keys if keys.is_empty() => format!("currency, effective, or a key in [{}]", TABLES.join("], [")),
        keys => keys,
    };
    format!("unknown key `{:.200}`; expected {expected}", path.join("."))
}

/// Keys may be in any case, with dashes or underscores.
fn normalize_key(key: &str) -> String {
    key.to_lowercase().replace('-', "_")
}

/// Returns a name as a TOML key.
fn toml_key(name: &Name) -> String {
    let is_bare = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    match name.as_str().bytes().all(is_bare) {
        true => name.to_string(),
        false => quoted(name),
    }
}

/// Sets or removes a tenant's percentage, and returns the tenant.
fn set_tenant_rate(rates: &mut BTreeMap<TenantId, u32>, tenant: &str, text: &str) -> Result<TenantId, String> {
    let tenant = tenant.parse::<TenantId>().map_err(|error| error.to_string())?;
    match is_none(text) {
        true => rates.remove(&tenant),
        false => rates.insert(tenant.clone(), parse_percent(text, 0..=WHOLE_PPM)?),
    };
    Ok(tenant)
}

/// Sets or removes the SLA credit for availability under `below`, and returns that threshold as a percentage.
fn set_tier(tiers: &mut Vec<SlaTier>, below: &str, text: &str) -> Result<String, String> {
    let below_ppm =
        parse_percent(below, 1..=WHOLE_PPM).map_err(|_| "expected an availability such as \"99.5%\" as the key")?;
    tiers.retain(|tier| tier.below_ppm != below_ppm);
    if !is_none(text) {
        let credit_ppm = parse_percent(text, 0..=WHOLE_PPM)?;
        tiers.push(SlaTier { below_ppm, credit_ppm });
        tiers.sort_by_key(|tier| tier.below_ppm);
    }
    Ok(percent(below_ppm))
}

impl Terms {
    pub(super) fn new(tariff: &Tariff, policy: &Policy) -> Self {
        let entry = |price: &Price| ((price.model.clone(), price.plan), price.micros_per_device_hour);
        Self {
            currency: tariff.currency.clone(),
            prices: tariff.prices.iter().map(entry).collect(),
            policy: policy.clone(),
        }
    }

    pub(super) fn tariff(&self, version: u32) -> Tariff {
        let price = |((model, plan), micros): (&(Name, Plan), &u64)| Price {
            model: model.clone(),
            plan: *plan,
            micros_per_device_hour: *micros,
        };
        Tariff {
            version,
            currency: self.currency.clone(),
            prices: self.prices.iter().map(price).collect(),
        }
    }

    /// Returns the model of each price.
    pub(super) fn models(&self) -> impl Iterator<Item = &Name> {
        self.prices.keys().map(|(model, _)| model)
    }

    /// Rejects a file that would reinterpret old amounts in a new currency, contradict its SLA objective or remove
    /// every price.
    pub(super) fn check_against(&self, old: &Self, replace: bool) -> Result<(), String> {
        if self.currency != old.currency && !replace {
            return Err(format!(
                "`currency`: changing it would keep the omitted {} amounts as {}; list every price and pass --replace",
                old.currency, self.currency
            ));
        }
        let (tiers, objective) = (&self.policy.sla_tiers, self.policy.sla_objective());
        if let Some(tier) = tiers.iter().find(|tier| tier.below_ppm > objective) {
            return Err(format!(
                "`sla.tiers`: {} is above the objective of {}",
                percent(tier.below_ppm),
                percent(objective)
            ));
        }
        if !tiers.is_sorted_by(|lower, higher| lower.credit_ppm >= higher.credit_ppm) {
            return Err("`sla.tiers`: a lower availability must not earn a smaller credit".to_owned());
        }
        match self.prices.is_empty() && !old.prices.is_empty() {
            true => Err("`gpus`: no price would remain".to_owned()),
            false => Ok(()),
        }
    }

    /// Sets one value, and returns the canonical names of the affected keys.
    fn set(&mut self, path: &[String], text: &str, known: &[Name]) -> Result<Vec<String>, String> {
        let (normalized, policy) = (
            path.iter().map(|key| normalize_key(key)).collect::<Vec<_>>(),
            &mut self.policy,
        );
        let key = match normalized.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            ["currency"] => {
                self.currency = text.trim().to_ascii_uppercase();
                let is_code = self.currency.len() == 3 && self.currency.bytes().all(|byte| byte.is_ascii_uppercase());
                is_code
                    .then(|| normalized.concat())
                    .ok_or("expected a three-letter code such as USD")?
            }
            ["gpus", _] if is_none(text) => return self.set_prices(&path[1], &PLANS, text, known),
            ["gpus", _] => return self.set_prices(&path[1], &PLANS[..1], text, known),
            ["gpus", _, plan] => {
                let plan = PLANS.into_iter().find(|(key, _)| *key == plan);
                return self.set_prices(&path[1], &[plan.ok_or_else(|| unknown_key(path))?], text, known);
            }
            ["commitments", months] => {
                let months = months.parse().map_err(|_| "expected a number of months as the key")?;
                let months =
                    check_range(months, 1..=COMMITMENT_MONTHS_MAX).map_err(|why| format!("the months {why}"))?;
                policy.commitments.retain(|term| term.months != months);
                if !is_none(text) {
                    let discount_ppm = parse_percent(text, 0..=WHOLE_PPM)?;
                    policy.commitments.push(CommitmentTerm { months, discount_ppm });
                    policy.commitments.sort_by_key(|term| term.months);
                }
                format!("commitments.{months}")
            }
            ["discounts", _] => format!("discounts.{}", set_tenant_rate(&mut policy.discounts, &path[1], text)?),
            ["tax", "tenants", _] => format!(
                "tax.tenants.{}",
                set_tenant_rate(&mut policy.tenant_tax, &path[2], text)?
            ),
            ["tax", "ids", _] => {
                let tenant = path[2].parse::<TenantId>().map_err(|error| error.to_string())?;
                match is_none(text) || text.trim().is_empty() {
                    true => policy.tenant_tax_ids.remove(&tenant),
                    false => policy
                        .tenant_tax_ids
                        .insert(tenant.clone(), printable(text.trim(), "")?),
                };
                format!("tax.ids.{tenant}")
            }
            ["sla", "tiers", _, ..] => format!(
                "sla.tiers.{}",
                set_tier(&mut policy.sla_tiers, &path[2..].join("."), text)?
            ),
            [table, key] => {
                let found = settings(policy)
                    .into_iter()
                    .find(|(entry_table, name, _)| (*entry_table, *name) == (table, key));
                found.ok_or_else(|| unknown_key(path))?.2.set(text, &self.currency)?;
                normalized.join(".")
            }
            _ => return Err(unknown_key(path)),
        };
        Ok(vec![key])
    }

    /// Sets or removes a model's price in each of `plans`, and returns the affected keys.
    fn set_prices(
        &mut self,
        model: &str,
        plans: &[(&str, Plan)],
        text: &str,
        known: &[Name],
    ) -> Result<Vec<String>, String> {
        let model = match known.iter().find(|name| name.as_str() == model) {
            Some(name) => name.clone(),
            None => catalog::resolve(&resource::model(model)?, known),
        };
        for (_, plan) in plans {
            match is_none(text) {
                true => self.prices.remove(&(model.clone(), *plan)),
                false => self.prices.insert((model.clone(), *plan), price(text, &self.currency)?),
            };
        }
        Ok(plans.iter().map(|(key, _)| format!("gpus.{model}.{key}")).collect())
    }

    /// Returns the table, key and TOML value of everything that is in a table.
    fn entries(&self) -> Vec<(&'static str, String, String)> {
        let (policy, mut copy) = (&self.policy, self.policy.clone());
        let mut entries =
            Vec::from(settings(&mut copy).map(|(table, key, setting)| (table, key.to_owned(), setting.value())));
        for (table, rates) in [("tax.tenants", &policy.tenant_tax), ("discounts", &policy.discounts)] {
            entries.extend(
                rates
                    .iter()
                    .map(|(tenant, ppm)| (table, toml_key(tenant), quoted(percent(*ppm)))),
            );
        }
        for (tenant, id) in &policy.tenant_tax_ids {
            entries.push(("tax.ids", toml_key(tenant), quoted(id)));
        }
        for tier in policy.sla_tiers.iter().rev() {
            entries.push((
                "sla.tiers",
                quoted(percent(tier.below_ppm)),
                quoted(percent(tier.credit_ppm)),
            ));
        }
        let term = |term: &CommitmentTerm| {
            (
                "commitments",
                term.months.to_string(),
                quoted(percent(term.discount_ppm)),
            )
        };
        entries.extend(policy.commitments.iter().map(term));
        for ((model, plan), amount) in &self.prices {
            let keys = PLANS.iter().filter(|(_, entry_plan)| entry_plan == plan);
            entries.extend(keys.map(|(key, _)| ("gpus", format!("{}.{key}", toml_key(model)), micros(*amount))));
        }
        entries
    }

    pub(super) fn diff(&self, new: &Self) -> Vec<Change> {
        let values = |terms: &Self| -> BTreeMap<String, String> {
            let entries = terms.entries().into_iter();
            let entries = entries.map(|(table, key, value)| (format!("{table}.{key}"), value));
            entries
                .chain([("currency".to_owned(), quoted(&terms.currency))])
                .collect()
        };
        let (old, new) = (values(self), values(new));
        let keys: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
        let change = |key: &String| Change {
            key: key.clone(),
            from: old.get(key).cloned(),
            to: new.get(key).cloned(),
        };
        keys.into_iter()
            .map(change)
            .filter(|change| change.from != change.to)
            .collect()
    }
}

impl fmt::Display for Terms {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "currency = {}", quoted(&self.currency))?;
        let entries = self.entries();
        for table in TABLES {
            writeln!(out, "\n[{table}]")?;
            for (_, key, value) in entries.iter().filter(|(entry_table, ..)| *entry_table == table) {
                writeln!(out, "{key} = {value}")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const EVERYTHING: &str = r#"
        fees = { storage_per_gb_month = "$0.023", transfer_per_gb = 0.000001, minimum = "1 min", grace_max = "5m" }
        spot = { floating = true, price_notice = "90s", reclaim_notice = "2m", free_first_hour = "yes" }
        Billing.keep_unpaid = "30 days"
        Billing.seller = "Käufer \"A\"\n1 Road\\"
        billing = { sla-credits = true, stop_notice = 0, keep_months = 84, lost_work_max = "1h", time_zone = "america/new york" }
        Invoice = { language = "zh_CN", first_number = "INV/0042", due_days = "Net 30" }
        invoice = { credit_notes = true, gpu_hours = true, csv_bom = true }
        tax = { name = "VAT", rate = "8.875%", tenants = { blue = "0%" }, included = true, seller_id = "DE1", ids.blue = "FR2" }
        sla = { objective = "99.9%", tiers = { "99.9%" = "5%", "98%" = "50%" } }
        new-tenants = { credit_limit = "prepaid", devices = 8, storage = "500 GB", trial-credit = "$5" }
        cpu = { per_core_hour = "$0.03", per_gib_hour = 0.004, leases_per_tenant = 2 }
        reservations = { shortest = "1 hour", ahead_max = "30d", per_tenant = 2, trial_credit = true }
        Billing.service_notice = "14 days"
        discounts = { blue = "12.5 %" }
        commitments = { 6 = "35%", 36 = "none" }
        gpus = { H100 = "3.10 USD", "RTX 4090".on-demand = 1_000, t4 = "none", a100.spot = "none" }
    "#;

    fn default_terms() -> Terms {
        Terms::new(&catalog::first_tariff(), &Policy::default())
    }

    fn applied(source: &str, replace: bool) -> Result<Terms, String> {
        let (terms, _) = read(source, &default_terms(), &[], replace).map_err(|error| error.to_string())?;
        terms.check_against(&default_terms(), replace).map(|()| terms)
    }

    #[test]
    fn every_policy_field_has_a_key_and_round_trips() {
        let terms = applied(EVERYTHING, false).unwrap();
        let (policy, default) = (json!(terms.policy), json!(Policy::default()));
        for (field, value) in policy.as_object().unwrap() {
            assert_ne!(*value, default[field], "{field}");
        }
        for (field, _) in terms.policy.optional_members() {
            assert_eq!(policy.get(field).is_some(), field != "utc_offsets", "{field}");
        }
        assert_eq!(
            (terms.policy.time_zone.as_deref().unwrap(), terms.policy.due_days),
            ("America/New_York", Some(30))
        );
        assert_eq!(
            (terms.policy.tax_ppm, terms.policy.storage_micros_per_gb_month),
            (88_750, 23_000)
        );
        for terms in [terms, default_terms()] {
            assert_eq!(applied(&terms.to_string(), true), Ok(terms));
        }
    }

    #[test]
    fn omitted_keys_stay_and_none_removes() {
        let changes = default_terms().diff(&applied(EVERYTHING, false).unwrap());
        let listed = changes.iter().filter(|change| change.key.starts_with(['c', 'g']));
        assert_eq!(
            listed.map(Change::to_string).collect::<Vec<_>>(),
            [
                "- commitments.36 = \"50%\"",
                "+ commitments.6 = \"35%\"",
                "~ cpu.leases_per_tenant = 8 -> 2",
                "~ cpu.per_core_hour = \"default\" -> 0.03",
                "~ cpu.per_gib_hour = \"default\" -> 0.004",
                "- gpus.a100.spot = 0.72",
                "~ gpus.h100.on_demand = 2.90 -> 3.10",
                "~ gpus.rtx4090.on_demand = 0.45 -> 1000.00",
                "- gpus.t4.on_demand = 0.25",
                "- gpus.t4.spot = 0.10",
            ]
        );
        assert_eq!(applied("tax.rate = 0", false), Ok(default_terms()));
        assert_eq!(
            applied("tax.rate = 0", true).unwrap_err(),
            "`gpus`: no price would remain"
        );
        let euros = applied("gpus.h100 = '€3'\ncurrency = 'eur'", true).unwrap().tariff(2);
        assert_eq!((&*euros.currency, euros.prices.len()), ("EUR", 1));
    }

    #[test]
    fn a_mistake_names_its_line_and_key() {
        for (source, error) in [
            ("[gpus]\nh100 = -1", "line 2: `gpus.h100`: must not be negative"),
            ("gpus.h100.spot = '$-1'", "`gpus.h100.spot`: must not be negative"),
            ("gpus.h100 = 1000001", "`gpus.h100`: must be at most 1000000.00"),
            (
                "gpus.h100 = 99999999999999999999999",
                "`gpus.h100`: the amount must be at most",
            ),
            ("gpus.h100 = nan", "`gpus.h100`: expected a number"),
            ("gpus.h100 = '2,90'", "`gpus.h100`: the comma is ambiguous"),
            ("gpus.h100 = '€3'", "`gpus.h100`: the amount is in €"),
            ("gpus.h100 = [1]", "`gpus.h100`: expected a single value"),
            ("gpus.h100.sopt = 1", "unknown key `gpus.h100.sopt`"),
            (
                "[gpus]\n4090 = 1\nrtx4090 = 2",
                "line 3: `gpus.rtx4090`: gpus.rtx4090.on_demand is set twice",
            ),
            (
                "[fees]\nstorage = 1",
                "line 2: unknown key `fees.storage`; expected storage_per_gb_month,",
            ),
            ("# nothing", "the file sets no key"),
            ("[prices]", "line 1: unknown key `prices`"),
            ("fees.minimum = 60", "`fees.minimum`: duration has no unit"),
            ("fees.grace_max = '2h'", "`fees.grace_max`: must be 10s to 1h"),
            ("tax.rate = 0.2", "`tax.rate`: expected a percentage"),
            ("tax.rate = '101%'", "`tax.rate`: must be 0% to 100%"),
            ("tax.name = \"\\u001b\"", "`tax.name`: must be at most"),
            ("discounts.blue = '-5%'", "`discounts.blue`: must not be negative"),
            ("commitments.12 = '101%'", "`commitments.12`: must be 0% to 100%"),
            ("billing.time_zone = 'UTC+8'", "expected an IANA name"),
            ("invoice.language = 'de'", "`invoice.language`: expected \"en\""),
            ("invoice.first_number = 'INV-'", "that end in digits"),
            ("invoice.due_days = 366", "`invoice.due_days`: must be 0 to 365"),
            ("new_tenants.devices = -1", "expected a number of GPUs"),
            ("sla.tiers.99.5 = '5%'", "expected an availability"),
            ("sla.tiers.'99.99%' = '5%'", "99.99% is above the objective of 99.95%"),
            ("sla.tiers = { '99%' = '9%', '90%' = '5%' }", "a smaller credit"),
            ("commitments.61 = '50%'", "`commitments.61`: the months must be 1 to 60"),
            (
                "billing.keep_months = 0",
                "`billing.keep_months`: expected a number of months above 0",
            ),
            (
                "effective = '01/02/2027'",
                "`effective`: the order of day and month is ambiguous",
            ),
            ("currency = 'EUR'", "pass --replace"),
        ] {
            let found = applied(source, false).unwrap_err();
            assert!(found.contains(error), "{source}: {found}");
        }
    }

    #[test]
    fn the_sample_file_is_valid_and_lists_the_defaults() {
        let sample = include_str!("../../../../../deploy/tariff.toml");
        assert_eq!(applied(sample, false), Ok(default_terms()));
        let keys = default_terms()
            .entries()
            .into_iter()
            .filter(|(table, ..)| *table != "gpus");
        for (_, key, _) in keys {
            assert!(sample.contains(&format!("\n{key} = ")), "{key}");
        }
    }
}
