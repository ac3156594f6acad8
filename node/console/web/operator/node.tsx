// One node: its facts, GPUs and leases.
import type { JSX } from "preact";
import { api, body } from "../api/client";
import { topics, useQuery } from "../api/query";
import { bytes, duration, number, time } from "../format";
import { LeaseStatus } from "../leases/status";
import { link } from "../location";
import { isOperator } from "../session";
import { t, word } from "../text";
import { Card, Facts, Page } from "../ui/layout";
import { Empty, Failure, Loaded } from "../ui/states";
import { type Column, Pager, Table, usePaging } from "../ui/table";
import { DrainProgress, NodeActions } from "./drain";
import {
  type GpuView,
  gpuName,
  holders,
  isDown,
  type NodeView,
  useDrains,
  useGpus,
  useNodes,
  useReadings,
} from "./inventory";
import { formatReading, MEASURES } from "./measures";
import { Health, LeaseLinks, NodeState } from "./parts";

function NodeFacts({ node }: { node: NodeView }): JSX.Element {
  const { host, clock_offset_ms: offset } = node;
  const driver = host?.driver_version && `${host.driver_version} (CUDA ${host.cuda_version ?? "–"})`;
  return (
    <div class="columns level">
      <Card title={t("Membership")}>
        <Facts
          list
          items={[
            [t("ID"), <code key="id">{node.id}</code>],
            [t("Address"), node.address],
            [t("Role"), `${word(node.role)} · ${t(node.voter ? "voter" : "non-voter")}`],
            [t("Status since"), time(node.since_ms)],
            [t("Labels"), node.labels?.join(", ") || "–"],
            [t("Version"), node.release ? word(node.release) : (node.version ?? "–")],
            !!node.commit && [t("Commit"), <code key="commit">{node.commit}</code>],
            !!offset && [t("Clock offset"), (offset < 0 ? "−" : "+") + duration(Math.abs(offset))],
          ]}
        />
      </Card>
      <Card title={t("Host")}>
        <Facts
          list
          items={[
            [t("CPU cores"), number(node.cpu_milli / 1_000)],
            [t("Memory"), bytes(node.memory_mib * 2 ** 20)],
            [t("Driver"), node.simulated ? t("Simulated GPUs") : (host?.driver_problem ?? driver ?? "–")],
            [t("Isolation"), node.isolation ?? "–"],
            [t("Sandboxes"), host?.containers ? (host.containers.sandbox_problem ?? t("Supported")) : "–"],
            [t("Images"), host?.containers ? (host.containers.image_problem ?? t("Supported")) : "–"],
            host?.fabric && [t("RDMA fabric"), host.fabric.name],
            !!host?.unenforced_limits?.length && [t("Unenforced limits"), host.unenforced_limits.join(", ")],
            node.launch_failures > 0 && [t("Failed launches in a row"), number(node.launch_failures)],
          ]}
        />
      </Card>
    </div>
  );
}

function Gpus({ node }: { node: NodeView }): JSX.Element {
  const [gpus, readings] = [useGpus(node.id), useReadings(node.id)];
  const measures = MEASURES.map(
    (measure): Column<GpuView> => ({
      title: t(measure.title),
      numeric: true,
      minor: true,
      cell: (gpu) => formatReading(measure, isDown(node) ? undefined : readings.data?.get(gpu.id)),
    }),
  );
  const name = (gpu: GpuView): JSX.Element => (
    <a class="unbroken" href={link(`/gpus/${gpu.id}`)}>
      {gpuName(gpu)}
    </a>
  );
  return (
    <Card title={t("GPUs")}>
      <Loaded query={{ ...gpus, error: gpus.error ?? readings.error }}>
        {(rows) => (
          <Table
            label={t("GPUs")}
            rows={rows}
            rowKey={(gpu) => gpu.id}
            empty={t("No GPUs")}
            columns={[
              { title: t("GPU"), cell: name },
              { title: t("Model"), minor: true, cell: (gpu) => gpu.model },
              { title: t("Health"), cell: (gpu) => <Health grade={gpu.grade} /> },
              { title: t("Lease"), cell: (gpu) => (gpu.leased ? <LeaseLinks ids={holders(gpu)} /> : "–") },
              ...measures,
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

function Leases({ node }: { node: string }): JSX.Element {
  const paging = usePaging(node, 20);
  const query = { node, tasks: true, limit: paging.limit, cursor: paging.cursor };
  const leases = useQuery(query, () => body(api.GET("/v1/leases", { params: { query } })), {
    on: topics("lease", "placement"),
  });
  return (
    <Card title={t("Leases")}>
      <Loaded query={leases}>
        {(page) => (
          <>
            <Table
              label={t("Leases")}
              rows={page.leases}
              rowKey={(lease) => lease.id}
              empty={t("No lease runs on this node.")}
              columns={[
                { title: t("Lease"), cell: (lease) => <LeaseLinks ids={[lease.id]} /> },
                { title: t("Name"), minor: true, cell: (lease) => lease.label ?? "–" },
                { title: t("Tenant"), cell: (lease) => lease.tenant },
                {
                  title: t("Status"),
                  cell: (lease) => <LeaseStatus lease={lease} />,
                },
                {
                  title: t("GPUs here"),
                  minor: true,
                  numeric: true,
                  cell: ({ members }) => members.flatMap((one) => (one.node === node ? one.devices : [])).length,
                },
                { title: t("Expires"), minor: true, cell: ({ expires_ms }) => (expires_ms ? time(expires_ms) : "–") },
              ]}
            />
            <Pager paging={paging} shown={page.leases.length} page={page} />
          </>
        )}
      </Loaded>
    </Card>
  );
}

function Details({ node }: { node: NodeView }): JSX.Element {
  const drains = useDrains([node], topics("node", "lease", "placement"));
  const drain = drains.data?.get(node.id);
  return (
    <Page
      title={node.label}
      subtitle={
        <>
          <NodeState node={node} drain={drain} />
          <span>{t("Zone {zone}", { zone: node.zone })}</span>
        </>
      }
      actions={
        <>
          <a class="button" href={link("/events", { node: node.id })}>
            {t("Events")}
          </a>
          {isOperator() && node.status !== "removed" && <NodeActions node={node} />}
        </>
      }
    >
      {node.cordoned && <p class="banner">{t("Cordoned: {reason}", { reason: node.cordoned })}</p>}
      {drains.error && <Failure error={drains.error} retry={drains.reload} />}
      {drain && <DrainProgress drain={drain} />}
      <Gpus node={node} />
      <Leases node={node.id} />
      <NodeFacts node={node} />
    </Page>
  );
}

/** `id` may also be the node's name. */
export function NodePage({ id }: { id: string }): JSX.Element {
  const nodes = useNodes();
  const named = nodes.data?.filter((node) => node.id === id || encodeURIComponent(node.label) === id);
  // A removed node's name can be used again.
  const node = named?.find((node) => node.status !== "removed") ?? named?.[0];
  if (node) return <Details node={node} />;
  return (
    <Page title={t("Node")}>
      <Loaded query={nodes}>{() => <Empty>{t("There is no such node.")}</Empty>}</Loaded>
    </Page>
  );
}
