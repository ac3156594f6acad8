// GPUs at risk, idle leases, and rolling maintenance.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { topics, useQuery } from "../api/query";
import { PagedTable } from "../billing/parts";
import { duration, time } from "../format";
import { link } from "../location";
import { isOperator } from "../session";
import { t, word } from "../text";
import { Badge, Card, Facts, Page, type Tone } from "../ui/layout";
import { Loaded } from "../ui/states";
import { MaintenanceAction } from "./maintenance";

const REFRESH = { on: topics("node"), everyMs: 5_000 };
const TONES: Record<string, Tone> = { draining: "busy", running: "busy", done: "good", failed: "bad" };

function Risks({ gpus }: Schemas["FleetHealth"]): JSX.Element {
  const status = ({ warned_ms, grade }: Schemas["GpuHealth"]): JSX.Element =>
    grade === "healthy" ? (
      <Badge tone={warned_ms ? "warn" : "good"}>{warned_ms ? t("at risk") : word(grade)}</Badge>
    ) : (
      <Badge tone="bad">{word(grade)}</Badge>
    );
  return (
    <PagedTable
      label={t("Risks")}
      rows={gpus.filter(({ score }) => score > 0)}
      rowKey={({ gpu }) => gpu}
      filters=""
      empty={t("No GPU shows a sign of a fault. Most failures give no warning.")}
      columns={[
        {
          title: t("GPU"),
          cell: ({ gpu, model }) => <a href={link(`/gpus/${gpu}`)}>{`${model} ${gpu.slice(4, 12)}`}</a>,
        },
        { title: t("Node"), cell: ({ node }) => node, minor: true },
        { title: t("Status"), cell: status },
        { title: t("Score"), cell: ({ score }) => score, numeric: true, minor: true },
        { title: t("Evidence"), cell: ({ evidence }) => evidence.join("; "), name: true },
      ]}
    />
  );
}

function Policy({ policy, idle_leases }: Schemas["FleetHealth"]): JSX.Element {
  const after = (ms?: number | null): string => (ms ? duration(ms) : t("off"));
  const idle = idle_leases.map((lease) => (
    <span key={lease}>
      <a href={link(`/leases/${lease}`)}>{lease}</a>{" "}
    </span>
  ));
  return (
    <Facts
      items={[
        [t("Migrate off GPUs at risk"), policy.migrate ? t("on") : t("off")],
        [t("Warn when idle for"), after(policy.idle_warn_ms)],
        [t("Then release after"), after(policy.idle_release_ms)],
        [t("Idle leases"), idle.length ? idle : "0"],
      ]}
    />
  );
}

function Maintenance({ reason, nodes }: Schemas["MaintenanceView"]): JSX.Element {
  return (
    <>
      {reason && <p>{reason}</p>}
      <PagedTable
        label={t("Maintenance")}
        rows={nodes}
        rowKey={({ node }) => node}
        filters=""
        empty={t("No maintenance has run yet.")}
        columns={[
          { title: t("Node"), cell: ({ node, label }) => <a href={link(`/nodes/${node}`)}>{label}</a> },
          { title: t("Status"), cell: ({ phase }) => <Badge tone={TONES[phase] ?? "plain"}>{word(phase)}</Badge> },
          { title: t("Since"), cell: ({ since_ms }) => time(since_ms) },
          { title: t("Waiting for"), cell: ({ waits_for }) => waits_for, minor: true },
        ]}
      />
    </>
  );
}

export function Health(): JSX.Element {
  const health = useQuery("health", () => body(api.GET("/v1/health")), REFRESH);
  const run = useQuery("maintenance", () => body(api.GET("/v1/maintenance")), REFRESH);
  return (
    <Page title={t("Health")}>
      <Card title={t("Risks")}>
        <Loaded query={health}>{(data) => <Risks {...data} />}</Loaded>
      </Card>
      <Card title={t("Policy")}>
        <Loaded query={health}>{(data) => <Policy {...data} />}</Loaded>
      </Card>
      <Card
        title={t("Maintenance")}
        actions={isOperator() && run.data && <MaintenanceAction run={run.data} done={run.reload} />}
      >
        <Loaded query={run}>{(data) => <Maintenance {...data} />}</Loaded>
      </Card>
    </Page>
  );
}
