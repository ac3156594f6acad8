// The fleet: totals, the heat map, and what needs attention.
import type { JSX } from "preact";
import { api, body, noQuorum, type Schemas } from "../api/client";
import { topics, useQuery } from "../api/query";
import { number } from "../format";
import { link } from "../location";
import { isOperator } from "../session";
import { t } from "../text";
import { Card, Facts, Page } from "../ui/layout";
import { Loaded } from "../ui/states";
import { Table } from "../ui/table";
import { AddNode } from "./add-node";
import { HeatMap, type Inventory } from "./heat-map";
import { type GpuView, gpuName, isDown, useDrains, useGpus, useNodes, useReadings } from "./inventory";
import { RecentEvents } from "./log";
import { type Measure, measured, POWER, UTILIZATION } from "./measures";
import { Health, Warnings } from "./parts";

function Totals({ nodes, gpus, readings, cluster }: Inventory & { cluster?: Schemas["ClusterStatus"] }): JSX.Element {
  const values = (measure: Measure): number[] => [...readings.values()].flatMap((one) => measured(measure, one) ?? []);
  const sum = (all: number[]): number => all.reduce((total, value) => total + value, 0);
  const [busy, watts] = [values(UTILIZATION), values(POWER)];
  const part = (count: number, total: number): JSX.Element => (
    <>
      {number(count)} <span class="muted">/ {number(total)}</span>
    </>
  );
  return (
    <Facts
      items={[
        // Without a quorum, nothing can record that a node is lost.
        [
          t("Nodes ready"),
          noQuorum.value ? t("Unknown") : part(nodes.filter((node) => node.status === "ready").length, nodes.length),
        ],
        [t("GPUs leased"), part(gpus.filter((gpu) => gpu.leased).length, gpus.length)],
        [t("Mean utilization"), busy.length ? `${Math.round(sum(busy) / busy.length)} %` : "–"],
        [t("GPU power"), watts.length ? `${number(sum(watts) / 1_000, { maximumFractionDigits: 1 })} kW` : "–"],
        [t("Placed leases"), cluster ? number(cluster.leases - cluster.leases_pending) : "–"],
        [t("Queued leases"), cluster ? <a href={link("/queue")}>{number(cluster.leases_pending)}</a> : "–"],
      ]}
    />
  );
}

function Models({ nodes, gpus }: Inventory): JSX.Element {
  const schedulable = new Set(
    nodes.filter((node) => node.status === "ready" && node.cordoned == null).map(({ id }) => id),
  );
  const isFree = (gpu: GpuView): boolean => !gpu.leased && gpu.grade === "healthy" && schedulable.has(gpu.node);
  const rows = [...new Set(gpus.map((gpu) => gpu.model))].sort().map((model) => {
    const all = gpus.filter((gpu) => gpu.model === model);
    return {
      model,
      total: all.length,
      leased: all.filter((gpu) => gpu.leased).length,
      free: all.filter(isFree).length,
    };
  });
  return (
    <Card title={t("Capacity")}>
      <Table
        label={t("Capacity")}
        rows={rows}
        rowKey={(row) => row.model}
        empty={t("No GPUs")}
        columns={[
          { title: t("Model"), cell: (row) => row.model },
          {
            title: t("Share leased"),
            minor: true,
            cell: (row) => <progress class="leased-share" value={row.leased} max={row.total} aria-label={row.model} />,
          },
          { title: t("Leased"), numeric: true, cell: (row) => number(row.leased) },
          { title: t("Free"), numeric: true, cell: (row) => number(row.free) },
          { title: t("Unavailable"), numeric: true, cell: (row) => number(row.total - row.leased - row.free) },
        ]}
      />
    </Card>
  );
}

function Unhealthy({ gpus }: Inventory): JSX.Element | null {
  const rows = gpus.filter((gpu) => gpu.grade !== "healthy");
  if (!rows.length) return null;
  return (
    <Card title={t("Unhealthy GPUs")}>
      <Table
        label={t("Unhealthy GPUs")}
        rows={rows}
        rowKey={(gpu) => gpu.id}
        empty={null}
        columns={[
          { title: t("GPU"), cell: (gpu) => <a href={link(`/gpus/${gpu.id}`)}>{`${gpu.label} · ${gpuName(gpu)}`}</a> },
          { title: t("Health"), cell: (gpu) => <Health grade={gpu.grade} /> },
          { title: t("Reason"), cell: (gpu) => gpu.reason },
        ]}
      />
    </Card>
  );
}

export function Fleet(): JSX.Element {
  const cluster = useQuery(null, () => body(api.GET("/v1/cluster")), { on: topics("node", "lease", "cluster") });
  const [nodes, gpus, readings] = [useNodes(), useGpus(), useReadings()];
  const drains = useDrains(nodes.data ?? []);
  const error = gpus.error ?? cluster.error ?? readings.error ?? drains.error;
  const reload = (): void => {
    for (const query of [cluster, nodes, gpus, readings, drains]) query.reload();
  };
  const data = nodes.data && gpus.data && { nodes: nodes.data, gpus: gpus.data };
  return (
    <Page title={t("Fleet")} actions={isOperator() && <AddNode />}>
      <Warnings cluster={cluster.data} />
      <Loaded query={{ data, error: nodes.error ?? error, reload }}>
        {({ nodes, gpus }) => {
          const down = new Set(nodes.filter(isDown).map(({ id }) => id));
          const current = gpus.flatMap((gpu) => (down.has(gpu.node) ? [] : (readings.data?.get(gpu.id) ?? [])));
          const inventory: Inventory = {
            nodes: nodes.filter((node) => node.status !== "removed"),
            gpus,
            readings: new Map(current.map((reading) => [reading.gpu, reading])),
            drains: drains.data,
          };
          return (
            <>
              <Totals {...inventory} cluster={cluster.data} />
              <HeatMap {...inventory} />
              <Unhealthy {...inventory} />
              <div class="columns level">
                <Models {...inventory} />
                <RecentEvents nodes={nodes} />
              </div>
            </>
          );
        }}
      </Loaded>
    </Page>
  );
}
