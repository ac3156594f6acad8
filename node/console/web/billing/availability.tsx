// The availability of each reservation and lease in one month, lowest first.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { useQuery } from "../api/query";
import { duration, money, number } from "../format";
import { parameter } from "../location";
import { seesAllTenants } from "../session";
import { t } from "../text";
import { Card, Facts, Page } from "../ui/layout";
import { Loaded } from "../ui/states";
import type { Column } from "../ui/table";
import { Choice, chosenTenant, TenantChoice } from "./inputs";
import { PagedTable, percent, REPORT_MS, Subject } from "./parts";
import { apiLink, earlierMonths } from "./report";

type Row = Schemas["SlaRow"] | Schemas["ReservationSla"];

function measured(ppm: number | null | undefined, objective: number): JSX.Element {
  return ppm == null ? <span>–</span> : <span class={ppm < objective ? "owed" : ""}>{percent(ppm)}</span>;
}

function credit({ credit_micros, lost_work_micros = 0, pending_credit_ppm, currency }: Schemas["SlaRow"]): string {
  if (credit_micros !== lost_work_micros) return money(credit_micros - lost_work_micros, currency);
  return pending_credit_ppm ? t("{percent} pending", { percent: percent(pending_credit_ppm) }) : "–";
}

function Report({ report, filters }: { report: Schemas["SlaReport"]; filters: unknown }): JSX.Element {
  const { objective_ppm: objective, leases, reservations = [] } = report;
  const figures: (Column<Row> | false)[] = [
    { title: t("Name"), minor: true, cell: (row) => row.label },
    seesAllTenants() && { title: t("Tenant"), minor: true, cell: (row) => row.tenant },
    { title: t("Availability"), numeric: true, cell: (row) => measured(row.availability_ppm, objective) },
    { title: t("Time measured"), numeric: true, minor: true, cell: (row) => duration(row.covered_ms) },
    { title: t("Downtime"), numeric: true, cell: (row) => duration(row.down_ms) },
    { title: t("Outages"), numeric: true, minor: true, cell: (row) => number(row.outages) },
  ];
  const shared = { filters, empty: t("Nothing was measured in this month.") };
  return (
    <>
      <Facts
        items={[
          [t("Availability"), measured(report.availability_ppm, objective)],
          [t("Objective"), percent(objective)],
        ]}
      />
      {reservations.length > 0 && (
        <Card title={t("Commitments")}>
          <PagedTable<Schemas["ReservationSla"]>
            {...shared}
            label={t("Availability of commitments")}
            rows={reservations}
            rowKey={(row) => row.reservation}
            columns={[{ title: t("ID"), cell: (row) => <Subject id={row.reservation} /> }, ...figures]}
          />
        </Card>
      )}
      <Card title={t("Jobs, workspaces and services")}>
        <PagedTable<Schemas["SlaRow"]>
          {...shared}
          label={t("Availability of workloads")}
          rows={leases}
          rowKey={(row) => row.lease}
          columns={[
            { title: t("ID"), cell: (row) => <Subject id={row.lease} /> },
            ...figures,
            { title: t("SLA credit"), numeric: true, cell: credit },
            leases.some((row) => row.lost_work_micros) && {
              title: t("Lost-work credit"),
              numeric: true,
              cell: ({ lost_work_micros, currency }) => (lost_work_micros ? money(lost_work_micros, currency) : "–"),
            },
          ]}
        />
      </Card>
    </>
  );
}

export function Availability(): JSX.Element {
  const query = { month: parameter("month") || "current", tenant: chosenTenant() };
  const report = useQuery(query, () => body(api.GET("/v1/sla", { params: { query } })), { everyMs: REPORT_MS });
  return (
    <Page
      title={t("Availability")}
      subtitle={t("Time lost to faults of the platform. A commitment is not billed for it.")}
      actions={
        <a class="button" download href={apiLink("/v1/sla", { ...query, format: "csv" })}>
          {t("Download CSV")}
        </a>
      }
    >
      <div class="filters">
        <Choice label={t("Month")} name="month" options={[["", t("This month")], ...earlierMonths()]} />
        {seesAllTenants() && <TenantChoice />}
      </div>
      <Loaded query={report}>{(report) => <Report report={report} filters={query} />}</Loaded>
    </Page>
  );
}
