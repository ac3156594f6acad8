// Waiting leases in the scheduler's order, the usage behind that order, and reservations.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { topics, useQuery } from "../api/query";
import { duration, money, number, time } from "../format";
import { parameter } from "../location";
import { t, word } from "../text";
import { Badge, Card, Page } from "../ui/layout";
import { Loaded } from "../ui/states";
import { Pager, Table, usePaging } from "../ui/table";
import { TenantChoice } from "./filters";
import { LeaseLinks } from "./parts";

const PAGE = 25;
/** Waiting times and reservation windows move with the clock. */
const REFRESH = { on: topics("lease", "placement"), everyMs: 10_000 };

function request({ devices, models }: { devices: number; models: string[] }): JSX.Element {
  if (!devices) return <span class="unbroken">{t("No GPU")}</span>;
  return <span class="unbroken">{`${number(devices)} × ${models.join(" | ") || t("any model")}`}</span>;
}

function Waiting({ leases }: { leases: Schemas["QueueLease"][] }): JSX.Element {
  return (
    <Table
      label={t("Waiting leases")}
      rows={leases}
      rowKey={(row) => row.lease}
      empty={t("No lease is waiting.")}
      columns={[
        { title: "#", cell: (row) => number(row.place) },
        { title: t("Lease"), cell: (row) => <LeaseLinks ids={[row.lease]} /> },
        { title: t("Tenant"), minor: true, cell: (row) => row.tenant },
        { title: t("GPUs"), minor: true, cell: request },
        { title: t("Plan"), minor: true, cell: (row) => <span class="unbroken">{word(row.plan)}</span> },
        { title: t("Priority"), numeric: true, minor: true, cell: (row) => row.priority },
        { title: t("Waited"), numeric: true, minor: true, cell: (row) => duration(Date.now() - row.requested_ms) },
        { title: t("Why it waits"), cell: (row) => row.waits_because ?? "–" },
        { title: t("Starts by"), minor: true, cell: (row) => (row.starts_by_ms ? time(row.starts_by_ms) : "–") },
      ]}
    />
  );
}

/** `had_device_ms` is a tenant's past GPU time, decayed with a half-life of six hours. */
function FairShare({ tenants }: { tenants: Schemas["QueueTenant"][] }): JSX.Element {
  const hours = (ms: number): string => number(ms / 3_600_000, { minimumFractionDigits: 1, maximumFractionDigits: 1 });
  return (
    <Card title={t("Fair share")}>
      <p class="muted">
        {t("Within a priority, the tenant with the least recent usage goes first. Usage counts half after six hours.")}
      </p>
      <Table
        label={t("Fair share")}
        rows={tenants.toSorted((a, b) => a.had_device_ms - b.had_device_ms)}
        rowKey={(row) => row.tenant}
        empty={t("No tenant has used GPUs recently.")}
        columns={[
          { title: t("Tenant"), cell: (row) => row.tenant },
          { title: t("Queued leases"), numeric: true, minor: true, cell: (row) => number(row.waiting) },
          { title: t("GPUs leased"), numeric: true, minor: true, cell: (row) => number(row.devices) },
          { title: t("Recent GPU hours"), numeric: true, cell: (row) => hours(row.had_device_ms) },
        ]}
      />
    </Card>
  );
}

function Reservations({ tenant }: { tenant?: string }): JSX.Element {
  const paging = usePaging([tenant], PAGE);
  const query = { tenant, limit: paging.limit, cursor: paging.cursor };
  const list = useQuery(query, () => body(api.GET("/v1/reservations", { params: { query } })), REFRESH);
  const nodes = ({ members }: Schemas["ReservationView"]): JSX.Element | string =>
    members.map(({ node }) => node).join(", ") || <Badge tone="bad">no GPUs available</Badge>;
  return (
    <Card title={t("Reservations")}>
      <Loaded query={list}>
        {(page) => (
          <>
            <Table
              label={t("Reservations")}
              rows={page.reservations}
              rowKey={(row) => row.id}
              empty={t("There are no reservations.")}
              columns={[
                { title: t("Reservation"), cell: (row) => (row.label ? `${row.id} (${row.label})` : row.id) },
                { title: t("Tenant"), minor: true, cell: (row) => row.tenant },
                { title: t("GPUs"), cell: request },
                { title: t("Begins"), cell: (row) => time(row.from_ms) },
                { title: t("Duration"), minor: true, cell: (row) => duration(row.until_ms - row.from_ms) },
                { title: t("Nodes"), minor: true, cell: nodes },
                {
                  title: t("Leases"),
                  minor: true,
                  cell: (row) => (row.leases.length ? <LeaseLinks ids={row.leases} /> : "–"),
                },
                {
                  title: t("Total"),
                  numeric: true,
                  minor: true,
                  cell: (row) => money(row.total_micros ?? 0, row.currency),
                },
              ]}
            />
            <Pager paging={paging} shown={page.reservations.length} page={page} />
          </>
        )}
      </Loaded>
    </Card>
  );
}

export function Queue(): JSX.Element {
  const tenant = parameter("tenant") || undefined;
  const paging = usePaging([tenant], PAGE);
  const query = { tenant, limit: paging.limit, cursor: paging.cursor };
  const queue = useQuery(query, () => body(api.GET("/v1/queue", { params: { query } })), REFRESH);
  return (
    <Page title={t("Queue")}>
      <div class="filters">
        <TenantChoice />
      </div>
      <Card title={t("Waiting leases")}>
        <Loaded query={queue}>
          {(page) => (
            <>
              <Waiting leases={page.leases} />
              <Pager paging={paging} shown={page.leases.length} page={page} />
            </>
          )}
        </Loaded>
      </Card>
      <Reservations tenant={tenant} />
      {queue.data && <FairShare tenants={queue.data.tenants} />}
    </Page>
  );
}
