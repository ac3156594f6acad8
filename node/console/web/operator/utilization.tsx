// The utilization report: a period's GPU hours by use, model and tenant.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { useQuery } from "../api/query";
import { number, share, time } from "../format";
import { type Text, t } from "../text";
import { Chart } from "../ui/chart";
import { Goodput } from "../ui/goodput";
import { Card, Page } from "../ui/layout";
import { Loaded } from "../ui/states";
import { Table } from "../ui/table";
import { timeRange } from "./range";

const HOUR_MS = 3_600_000;
/** Each point of the chart costs a request. */
const POINTS = 24;

const USES: [keyof Schemas["GpuHours"], Text][] = [
  ["busy", "Busy"],
  ["idle_lease", "Leased but idle"],
  ["unmeasured", "Leased, not measured"],
  ["startup", "Start-up"],
  ["failover", "Failover"],
  ["fragmentation", "Free while leases waited"],
  ["unhealthy", "Unhealthy"],
  ["cordoned", "Cordoned"],
  ["no_demand", "No demand"],
];

const amount = (value: number): string => number(value, { minimumFractionDigits: 2, maximumFractionDigits: 2 });

function Rows({ title, rows }: { title: Text; rows: Schemas["UtilizationRow"][] }): JSX.Element {
  return (
    <Card title={t(title)}>
      <Table
        label={t(title)}
        rows={rows}
        rowKey={({ name }) => name}
        empty={t("None")}
        columns={[
          { title: t("Name"), cell: ({ name }) => name, name: true },
          { title: t("GPU hours"), cell: (row) => amount(row.total_hours), numeric: true },
          { title: t("Allocated"), cell: (row) => share(row.allocated_hours, row.total_hours), numeric: true },
          { title: t("Busy"), cell: (row) => share(row.hours.busy, row.total_hours), numeric: true },
          {
            title: t("Goodput"),
            cell: ({ goodput }) => goodput && share(goodput.share_ppm, 1e6),
            numeric: true,
            minor: true,
          },
          { title: "kWh", cell: (row) => amount(row.energy_kwh), numeric: true, minor: true },
        ]}
      />
    </Card>
  );
}

function since(since_ms: number): Promise<Schemas["Utilization"]> {
  return body(api.GET("/v1/utilization", { params: { query: { since_ms } } }));
}

interface Point {
  at: number;
  allocated: number | null;
  busy: number | null;
}

/** Each report is cumulative from its start until now, so a point is the difference between two reports. */
async function trend(whole: Schemas["Utilization"], rangeMs: number): Promise<Point[]> {
  const [points, hour] = [[] as Point[], whole.until_ms - (whole.until_ms % HOUR_MS)];
  let later = { all: 0, allocated: 0, busy: 0 };
  for (let index = 0; index <= POINTS; index++) {
    const at = hour - (index * rangeMs) / POINTS;
    const total = later.all < whole.total.total_hours && (await since(at)).total;
    const sums = total ? { all: total.total_hours, allocated: total.allocated_hours, busy: total.hours.busy } : later;
    const percent = (part: "allocated" | "busy"): number | null =>
      sums.all > later.all ? (100 * (sums[part] - later[part])) / (sums.all - later.all) : null;
    points.unshift({ at, allocated: percent("allocated"), busy: percent("busy") });
    later = sums;
  }
  return points;
}

function Trend({ whole, rangeMs }: { whole: Schemas["Utilization"]; rangeMs: number }): JSX.Element {
  const query = useQuery([rangeMs, whole.complete], () => trend(whole, rangeMs), { everyMs: 60_000 });
  return (
    <div class="card">
      <Loaded query={query}>
        {(points) => (
          <Chart
            title={t("Utilization")}
            unit="%"
            max={100}
            times={points.map(({ at }) => at)}
            series={[
              { label: t("Allocated"), values: points.map(({ allocated }) => allocated) },
              { label: t("Busy"), values: points.map(({ busy }) => busy) },
            ]}
          />
        )}
      </Loaded>
    </div>
  );
}

export function Utilization(): JSX.Element {
  const [rangeMs, range] = timeRange(["24h", "7d", "30d", "90d"], "24h");
  const query = useQuery(rangeMs, () => since(Date.now() - rangeMs), { everyMs: 10_000 });
  const period = query.data && `${time(query.data.since_ms)} – ${time(query.data.until_ms)}`;
  return (
    <Page title={t("GPU utilization")} subtitle={period} actions={range}>
      {query.data && <Trend whole={query.data} rangeMs={rangeMs} />}
      <Loaded query={query}>
        {({ total, models, tenants }) => (
          <>
            <div class="columns">
              <Card title={t("GPU hours")}>
                <Table
                  label={t("GPU hours")}
                  rows={USES}
                  rowKey={([key]) => key}
                  empty=""
                  columns={[
                    { title: t("Use"), cell: ([, text]) => t(text) },
                    { title: t("GPU hours"), cell: ([key]) => amount(total.hours[key]), numeric: true },
                    { title: t("Share"), cell: ([key]) => share(total.hours[key], total.total_hours), numeric: true },
                  ]}
                />
              </Card>
              {total.goodput && <Goodput goodput={total.goodput} />}
            </div>
            <Rows title="By model" rows={models} />
            <Rows title="By tenant" rows={tenants} />
          </>
        )}
      </Loaded>
    </Page>
  );
}
