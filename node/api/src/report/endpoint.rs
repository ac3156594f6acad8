//! `/v1/invoices`, `/v1/usage` and `/v1/sla`: who may read what, and the response of each format.

use axum::extract::{Path, Query};
use axum::http::StatusCode;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use holdfast_client::segment;
use holdfast_client::wire::report::{Invoice, InvoiceList, Period, SlaReport, UsageReport};
use holdfast_proto::id::{LeaseId, ProjectId, TenantId};
use holdfast_proto::rejection::Rejection;
use holdfast_storage::machine::state::State;
use serde::Deserialize;

use super::invoice::html::POLICY;
use super::ledger::{Ledger, Scope};
use super::{Format, InvoiceRequest, json, render_invoice, render_pdf, sheet, sla, totals, usage};
use crate::auth::Caller;
use crate::problem::Failure;
use crate::read::{Reading, off_runtime};

/// Narrows the requested scope to the tenant and project that the caller may see. A token that is bound to a project
/// sees only that project.
fn scope(caller: &Caller, state: &State, named: Scope) -> Result<Scope, Failure> {
    if caller.sees_all() {
        return match named.tenant {
            Some(tenant) if !state.tenants.contains_key(&tenant) => {
                Err(Failure::rejected(Rejection::TenantUnknown { tenant }, None))
            }
            _ => Ok(named),
        };
    }
    let own = |what: &str, named: Option<TenantId>, own: &Option<TenantId>| match (named, own) {
        (Some(named), Some(own)) if named != *own => Err(Failure::not_allowed(format!(
            "this token belongs to {what} {own} and cannot read the reports of {named}"
        ))),
        (named, own) => Ok(own.clone().or(named)),
    };
    if caller.tenant.is_none() {
        return Err(Failure::not_allowed("permission denied: this token has no tenant"));
    }
    Ok(Scope {
        tenant: own("tenant", named.tenant, &caller.tenant)?,
        project: own("project", named.project, &caller.project)?,
    })
}

/// Like [`scope`], for reports that show a tenant's whole account.
fn account_scope(caller: &Caller, state: &State, tenant: Option<TenantId>) -> Result<Scope, Failure> {
    let scope = scope(caller, state, Scope { tenant, project: None })?;
    match &scope.project {
        None => Ok(scope),
        Some(project) => Err(Failure::not_allowed(format!(
            "invoices cover a whole tenant, and this token belongs to project {project}; see `holdfast usage`"
        ))),
    }
}

fn respond(reading: &Reading, format: Format, name: &str, body: String) -> Response {
    let kind = match format {
        Format::Json => ("application/json", "inline", "json"),
        Format::Table => ("text/plain; charset=utf-8", "inline", "txt"),
        Format::Html => ("text/html; charset=utf-8", "inline", "html"),
        Format::Csv => ("text/csv; charset=utf-8", "attachment", "csv"),
        Format::Focus => ("text/csv; charset=utf-8", "attachment", "focus.csv"),
        Format::Hledger => ("text/plain; charset=utf-8", "attachment", "journal"),
    };
    respond_as(reading, kind, name, body.into_bytes())
}

fn respond_as(
    reading: &Reading,
    (media, disposition, extension): (&str, &str, &str),
    name: &str,
    body: Vec<u8>,
) -> Response {
    let disposition = format!(
        "{disposition}; filename*=UTF-8''{}.{extension}",
        segment(&name.replace('/', "-"))
    );
    let headers = [
        (CONTENT_TYPE, media),
        (CONTENT_DISPOSITION, &disposition),
        (CONTENT_SECURITY_POLICY, POLICY),
    ];
    let mut response = (headers, body).into_response();
    reading.add_headers(&mut response);
    response
}

/// The formats of every report but an invoice.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum ListFormat {
    #[default]
    Json,
    Table,
    Csv,
}

/// The formats of an invoice: those of [`Format`], which are text, and PDF.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum InvoiceFormat {
    #[default]
    Json,
    Table,
    Csv,
    Html,
    Focus,
    Hledger,
    Pdf,
}

impl InvoiceFormat {
    fn as_text(self) -> Option<Format> {
        match self {
            Self::Json => Some(Format::Json),
            Self::Table => Some(Format::Table),
            Self::Csv => Some(Format::Csv),
            Self::Html => Some(Format::Html),
            Self::Focus => Some(Format::Focus),
            Self::Hledger => Some(Format::Hledger),
            Self::Pdf => None,
        }
    }
}

#[derive(Debug, Deserialize)]
pub(crate) struct InvoiceQuery {
    tenant: Option<TenantId>,
    currency: Option<String>,
    #[serde(default)]
    explain: bool,
    #[serde(default)]
    format: InvoiceFormat,
}

/// Returns a tenant's invoice for a month. A closed month's never changes; the current month's is a draft.
#[utoipa::path(get, path = "/v1/invoices/{month}", tag = "billing",
    params(("month" = String, Path, description = "A month such as 2027-01, `current` or `last`"),
        ("tenant" = Option<String>, Query, description = "Tenant (default: the token's)"),
        ("currency" = Option<String>, Query, description = "Selects one of several invoices of the month"),
        ("explain" = Option<bool>, Query, description = "Include each line's entries and events in `json` and `table`"),
        ("format" = Option<String>, Query, description = "`json` (default), `table`, `csv`, `html`, `pdf`, `focus` or `hledger`"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "The invoice",
        content((Invoice = "application/json"), (String = "text/plain"), (String = "text/csv"), (String = "text/html"),
            (String = "application/pdf")))))]
pub(crate) async fn invoice(
    caller: Caller,
    reading: Reading,
    Path(month): Path<String>,
    Query(query): Query<InvoiceQuery>,
) -> Result<Response, Failure> {
    let period = month.parse();
    let period = period.map_err(|cause| Failure::bad_request(format!("invalid path parameter `month`: {cause}")))?;
    let is_code = |code: &String| code.len() == 3 && code.bytes().all(|byte| byte.is_ascii_uppercase());
    if !query.currency.iter().all(is_code) {
        let detail = "invalid query parameter `currency`: expected an ISO 4217 code such as USD";
        return Err(Failure::bad_request(detail));
    }
    let tenant = account_scope(&caller, &reading.state, query.tenant)?
        .tenant
        .or(caller.tenant);
    let request = InvoiceRequest {
        tenant: tenant.map_or_else(|| "default".parse(), Ok)?,
        period,
        currency: query.currency,
        explain: query.explain,
        format: query.format.as_text().unwrap_or_default(),
    };
    let is_pdf = query.format.as_text().is_none();
    off_runtime(move || {
        if is_pdf {
            let (number, file) = render_pdf(&reading.state, reading.now, &request)?;
            let kind = ("application/pdf", "attachment", "pdf");
            return Ok(respond_as(&reading, kind, &format!("invoice-{number}"), file));
        }
        let (number, text) = render_invoice(&reading.state, reading.now, &request)?;
        Ok(respond(&reading, request.format, &format!("invoice-{number}"), text))
    })
    .await
}

#[derive(Debug, Deserialize)]
pub(crate) struct ListQuery {
    tenant: Option<TenantId>,
    month: Option<Period>,
    #[serde(default)]
    format: ListFormat,
}

/// Lists the totals of invoices, by month, tenant and currency.
#[utoipa::path(get, path = "/v1/invoices", tag = "billing",
    params(("tenant" = Option<String>, Query, description = "Tenant (default: all that the token may see)"),
        ("month" = Option<String>, Query, description = "A month such as 2027-01, `current` or `last` (default: all)"),
        ("format" = Option<String>, Query, description = "`json` (default), `table` or `csv`"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "The totals",
        content((InvoiceList = "application/json"), (String = "text/plain"), (String = "text/csv")))))]
pub(crate) async fn invoices(
    caller: Caller,
    reading: Reading,
    Query(query): Query<ListQuery>,
) -> Result<Response, Failure> {
    let scope = account_scope(&caller, &reading.state, query.tenant)?;
    off_runtime(move || {
        let ledger = Ledger::open(&reading.state, reading.now)?;
        let list = totals::list(
            &ledger,
            &scope,
            query.month.map(|month| ledger.resolve_started(month)).transpose()?,
        );
        let (columns, rows) = totals::sheet(&list);
        let (format, text) = match query.format {
            ListFormat::Json => (Format::Json, json(&list)),
            ListFormat::Table => (Format::Table, sheet::table(columns, rows)),
            ListFormat::Csv => (
                Format::Csv,
                sheet::with_bom(sheet::csv(columns, rows), reading.state.current_policy()),
            ),
        };
        Ok(respond(&reading, format, "invoices", text))
    })
    .await
}

#[derive(Debug, Deserialize)]
pub(crate) struct UsageQuery {
    tenant: Option<TenantId>,
    project: Option<ProjectId>,
    #[serde(default)]
    month: Period,
    through: Option<Period>,
    by: Option<String>,
    #[serde(default)]
    format: ListFormat,
}

/// Returns GPU time and cost before tax for a month or a range of months.
#[utoipa::path(get, path = "/v1/usage", tag = "billing",
    params(("tenant" = Option<String>, Query, description = "Tenant (default: all that the token may see)"),
        ("project" = Option<String>, Query, description = "Project (default: all that the token may see)"),
        ("month" = Option<String>, Query, description = "First month, such as 2027-01, `current` (default) or `last`"),
        ("through" = Option<String>, Query, description = "Last month (default: the first)"),
        ("by" = Option<String>, Query, description = "Comma-separated groupings: month, tenant (default), project, model, plan, lease, user, day, resource, name"),
        ("format" = Option<String>, Query, description = "`json` (default), `table` or `csv`"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "The usage",
        content((UsageReport = "application/json"), (String = "text/plain"), (String = "text/csv")))))]
pub(crate) async fn usage(
    caller: Caller,
    reading: Reading,
    Query(query): Query<UsageQuery>,
) -> Result<Response, Failure> {
    let (tenant, project) = (query.tenant, query.project);
    let by = usage::groupings(query.by.as_deref().unwrap_or("tenant"))?;
    let scope = scope(&caller, &reading.state, Scope { tenant, project })?;
    off_runtime(move || {
        let ledger = Ledger::open(&reading.state, reading.now)?;
        let first = ledger.resolve_started(query.month)?;
        let last = query
            .through
            .map_or(first, |last| ledger.resolve(last).min(ledger.month));
        if last < first {
            let detail = format!("the last month, {last}, precedes the first, {first}");
            return Err(Failure::new(
                StatusCode::UNPROCESSABLE_ENTITY,
                "months-reversed",
                detail,
            ));
        }
        let member = Some(&caller).filter(|caller| caller.is_member());
        let report = usage::report(&ledger, &scope, first..=last, &by, member)?;
        let (format, text) = match query.format {
            ListFormat::Json => (Format::Json, json(&report)),
            ListFormat::Table => (Format::Table, usage::table(&report, &by)),
            ListFormat::Csv => (
                Format::Csv,
                sheet::with_bom(usage::csv(&report, &by), reading.state.current_policy()),
            ),
        };
        Ok(respond(&reading, format, &format!("usage-{first}"), text))
    })
    .await
}

#[derive(Debug, Deserialize)]
pub(crate) struct SlaQuery {
    tenant: Option<TenantId>,
    lease: Option<LeaseId>,
    month: Option<Period>,
    #[serde(default)]
    format: ListFormat,
}

/// Returns the availability of leases, with their outages and SLA credits.
#[utoipa::path(get, path = "/v1/sla", tag = "billing",
    params(("tenant" = Option<String>, Query, description = "Tenant (default: all that the token may see)"),
        ("lease" = Option<String>, Query, description = "Lease ID (default: all)"),
        ("month" = Option<String>, Query, description = "A month such as 2027-01, `current` or `last` (default: `current`, or all months of `lease`)"),
        ("format" = Option<String>, Query, description = "`json` (default), `table` or `csv`"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "The availability",
        content((SlaReport = "application/json"), (String = "text/plain"), (String = "text/csv")))))]
pub(crate) async fn sla(caller: Caller, reading: Reading, Query(query): Query<SlaQuery>) -> Result<Response, Failure> {
    let (tenant, project) = (query.tenant, None);
    let scope = scope(&caller, &reading.state, Scope { tenant, project })?;
    off_runtime(move || {
        let ledger = Ledger::open(&reading.state, reading.now)?;
        let month = query.month.map(|month| ledger.resolve_started(month)).transpose()?;
        let report = match query.lease {
            Some(lease) => sla::of_lease(&ledger, &scope, lease, month)?,
            None => sla::of_month(&ledger, &scope, month.unwrap_or(ledger.month))?,
        };
        let (format, text) = match query.format {
            ListFormat::Json => (Format::Json, json(&report)),
            ListFormat::Table => (Format::Table, sla::table(&report)),
            ListFormat::Csv => (
                Format::Csv,
                sheet::with_bom(sla::csv(&report), reading.state.current_policy()),
            ),
        };
        Ok(respond(&reading, format, "sla", text))
    })
    .await
}
