// What became of the GPU hours of the last day.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { useQuery } from "../api/query";
import { number, share, time } from "../format";
import { type Text, t } from "../text";
import { Goodput } from "../ui/goodput";
import { Card, Page } from "../ui/layout";
import { Loaded } from "../ui/states";
import { Table } from "../ui/table";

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
          { title: t("Name"), cell: ({ name }) => name },
          { title: t("GPU hours"), cell: (row) => amount(row.total_hours), numeric: true },
          { title: t("Allocated"), cell: (row) => share(row.allocated_hours, row.total_hours), numeric: true },
          { title: t("Busy"), cell: (row) => share(row.hours.busy, row.total_hours), numeric: true },
          { title: t("Goodput"), cell: ({ goodput }) => goodput && share(goodput.share_ppm, 1e6), numeric: true },
          { title: "kWh", cell: (row) => amount(row.energy_kwh), numeric: true, minor: true },
        ]}
      />
    </Card>
  );
}

export function Utilization(): JSX.Element {
  const query = useQuery("utilization", () => body(api.GET("/v1/utilization")), { everyMs: 10_000 });
  const period = query.data && `${time(query.data.since_ms)} – ${time(query.data.until_ms)}`;
  return (
    <Page title={t("GPU utilization")} subtitle={period}>
      <Loaded query={query}>
        {({ total, models, tenants }) => (
          <>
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
            <Rows title="By model" rows={models} />
            <Rows title="By tenant" rows={tenants} />
          </>
        )}
      </Loaded>
    </Page>
  );
}
