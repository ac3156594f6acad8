// The leases, newest first, with search and filters in the URL.
import type { JSX } from "preact";
import { useRef } from "preact/hooks";
import { api, body, type Schemas } from "../api/client";
import type { LiveEvent } from "../api/live";
import { type Query, useQuery } from "../api/query";
import { money, time } from "../format";
import { link, parameter, setParameters } from "../location";
import { mayRent, seesAllTenants } from "../session";
import { type Text, t } from "../text";
import { Field } from "../ui/form";
import { Page } from "../ui/layout";
import { Owner } from "../ui/share";
import { Loaded } from "../ui/states";
import { type Column, Pager, Table, usePaging } from "../ui/table";
import { abbreviateList } from "./describe";
import { useDebounced } from "./settled";
import { gpus, type LeaseView, planName, StatusCell } from "./status";
import { TenantField } from "./tenant-field";

/** Costs grow without an event. */
const REFRESH_MS = 10_000;
const PAGE_SIZE = 25;
const CHANGES_STATUS = /^holdfast\.(lease-|placement-committed|start-accepted)/;

type Status = LeaseView["status"];
const WAITING: Status[] = ["pending", "placed", "starting"];
const LIVE: Status[] = [...WAITING, "active", "frozen", "migrating", "ending"];
const ALL: Status[] = [...LIVE, "ended"];
const GROUPS: [value: string, title: Text, Status[]][] = [
  ["", "All", ALL],
  ["live", "Not ended", LIVE],
  ["waiting", "Waiting", WAITING],
  ["active", "Running", ["active"]],
  ["recovering", "Recovering", ["frozen", "migrating"]],
  ["ended", "Ended", ["ended"]],
];

function columns(leases: LeaseView[]): (Column<LeaseView> | false)[] {
  const name = ({ id, label }: LeaseView): JSX.Element => (
    <span class="lease-name">
      <a href={link(`/leases/${id}`)}>{label ?? id}</a> {label && <span class="muted">{id}</span>}
    </span>
  );
  const hasOwners = !seesAllTenants() && leases.some(({ owner }) => owner);
  const cost = (lease: LeaseView): string => money(lease.so_far_micros ?? lease.charged_micros, lease.currency);
  return [
    { title: t("Lease"), cell: name, name: true },
    { title: t("Status"), cell: (lease) => <StatusCell lease={lease} /> },
    seesAllTenants() && { title: t("Tenant"), cell: (lease) => lease.tenant, minor: true },
    hasOwners && {
      title: t("Owner"),
      cell: (lease) => <Owner {...lease} />,
      minor: true,
      name: true,
    },
    { title: t("GPUs"), cell: (lease) => <span class="whole">{gpus(lease)}</span>, minor: true },
    { title: t("Plan"), cell: (lease) => <span class="whole">{planName(lease)}</span>, minor: true },
    !hasOwners && {
      title: t("Nodes"),
      cell: (lease) => abbreviateList(lease.members.map(({ label }) => label)) || "–",
      minor: true,
    },
    { title: t("Requested"), cell: (lease) => <span class="whole">{time(lease.requested_ms)}</span>, minor: true },
    { title: t("Cost"), cell: cost, numeric: true },
  ];
}

export function Leases(): JSX.Element {
  const [search, status, tenant] = [parameter("search"), parameter("status"), parameter("tenant")];
  const group = GROUPS.find(([value]) => value === status);
  const filters = {
    search: useDebounced(search.trim()) || undefined,
    status: group?.[2] ?? ALL,
    tenant: tenant || undefined,
  };
  const newest = useRef<string | undefined>(undefined);
  const paging = usePaging(filters, PAGE_SIZE);
  const query = { ...filters, limit: paging.limit, cursor: paging.cursor };
  // A list with ended leases is costly to count, so it ignores events that cannot change this page.
  const on = ({ type, subject }: LiveEvent): boolean => {
    if (!CHANGES_STATUS.test(type)) return false;
    if (type.endsWith("lease-requested")) newest.current = subject;
    // The row of the newest lease may still be loading.
    if (subject === newest.current || leases.data?.leases.some(({ id }) => id === subject)) return true;
    // An event does not say which array its lease belongs to.
    if (leases.data?.leases.some(({ array, status }) => array && status !== "ended")) return true;
    return !paging.cursor && (status === "ended" ? type.endsWith("lease-ended") : filters.status !== ALL);
  };
  const refresh = { on, everyMs: REFRESH_MS, keep: true };
  const leases: Query<Schemas["LeaseList"]> = useQuery(
    query,
    () => body(api.GET("/v1/leases", { params: { query } })),
    refresh,
  );
  const launch = mayRent() && (
    <a class="button primary" href={link("/launch")}>
      {t("New lease")}
    </a>
  );
  const empty = t(search || status || tenant || paging.cursor ? "No lease matches." : "No leases yet.");
  return (
    <Page title={t("Leases")} actions={launch}>
      <search class="filters">
        <Field label={t("Search")}>
          <input
            type="search"
            value={search}
            placeholder={t("Name or ID")}
            onInput={(event) => setParameters({ search: event.currentTarget.value })}
          />
        </Field>
        <Field label={t("Status")}>
          <select value={group?.[0] ?? ""} onChange={(event) => setParameters({ status: event.currentTarget.value })}>
            {GROUPS.map(([value, title]) => (
              <option key={value} value={value}>
                {t(title)}
              </option>
            ))}
          </select>
        </Field>
        <TenantField value={tenant} none={t("All")} change={(tenant) => setParameters({ tenant })} />
      </search>
      <Loaded query={leases}>
        {(page) => (
          <>
            <Table
              label={t("Lease list")}
              rows={page.leases}
              rowKey={({ id }) => id}
              columns={columns(page.leases)}
              empty={empty}
            />
            <Pager paging={paging} shown={page.leases.length} page={page} />
          </>
        )}
      </Loaded>
    </Page>
  );
}
