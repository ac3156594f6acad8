// Cordoning and draining a node, and the progress of a drain.
import type { JSX } from "preact";
import { api, body } from "../api/client";
import { topics, useAction, useQuery } from "../api/query";
import { number, time } from "../format";
import { type Text, t, word } from "../text";
import { DialogButton, Field } from "../ui/form";
import { Card } from "../ui/layout";
import { Failure } from "../ui/states";
import { Table } from "../ui/table";
import { type Drain, isCordoned, type NodeView } from "./inventory";
import { LeaseLinks, ReasonField, Warnings } from "./parts";

/** Labels for a lease's `leaves` field, which says when the drain evicts it. */
const EVICTION_TIMES: Record<string, Text> = {
  stops: "Stopping now",
  "when-placed": "Once it fits elsewhere",
  "at-deadline": "At the deadline",
};

export function NodeActions({ node }: { node: NodeView }): JSX.Element {
  const [params, name, action] = [{ path: { node: node.id } }, { node: node.label }, useAction()];
  const cordon = async (value: (name: string) => string): Promise<undefined> => {
    await api.POST("/v1/nodes/{node}/cordon", { params, body: { reason: value("reason") } });
  };
  const drain = async (value: (name: string) => string): Promise<undefined> => {
    const body = { deadline_ms: Math.round(Number(value("minutes")) * 60_000), reason: value("reason") };
    await api.POST("/v1/nodes/{node}/drain", { params, body });
  };
  const uncordon = (): unknown => action.run(() => api.POST("/v1/nodes/{node}/uncordon", { params }));
  return (
    <>
      {action.error && <Failure error={action.error} />}
      {isCordoned(node) ? (
        <button type="button" class="primary" disabled={action.busy} onClick={uncordon}>
          {t("Uncordon")}
        </button>
      ) : (
        <DialogButton label={t("Cordon")} title={t("Cordon {node}", name)} submit={cordon}>
          <p>{t("The node takes no new workloads. Running ones stay.")}</p>
          <ReasonField />
        </DialogButton>
      )}
      <DialogButton label={t("Drain")} title={t("Drain {node}", name)} look="danger" submit={drain}>
        <p>
          {t(
            "Leases with a checkpoint move as soon as they fit elsewhere. The others run until the deadline and then restart elsewhere.",
          )}
        </p>
        <Field label={t("Deadline in minutes")}>
          <input name="minutes" type="number" min={0} step="any" defaultValue="30" required />
        </Field>
        <ReasonField />
      </DialogButton>
    </>
  );
}

export function DrainProgress({ drain }: { drain: Drain }): JSX.Element {
  const times = { since: time(drain.since_ms), until: time(drain.until_ms), count: number(drain.leases.length) };
  const cluster = useQuery(null, () => body(api.GET("/v1/cluster")), { on: topics("node", "voters", "cluster") }).data;
  const warnings = cluster?.warnings?.filter(({ code }) => code.endsWith("-draining"));
  const safe: Text =
    !cluster || warnings?.length ? "Drained at {time}." : "Drained at {time}. The node can be powered off.";
  const drained: Text = drain.logs_copied
    ? safe
    : "Drained at {time}. Some logs may be only on this node: save them or drain again before powering it off.";
  return (
    <Card title={t("Drain progress")}>
      <p role="status">
        {drain.drained_ms
          ? t(drained, { time: time(drain.drained_ms) })
          : t("Leases left: {count}. The drain began at {since}; its deadline is {until}.", times)}
      </p>
      <Warnings cluster={cluster && { ...cluster, warnings }} />
      {/* A drained node that is still a Raft voter counts as a failed voter while it is powered off. */}
      {drain.drained_ms && !warnings?.length && cluster?.voters.includes(drain.node) && (
        <p>{t("It keeps its vote. While it is off, the cluster tolerates one failure fewer.")}</p>
      )}
      {drain.leases.length > 0 && (
        <Table
          label={t("Drain progress")}
          rows={drain.leases}
          rowKey={(row) => row.lease}
          empty={null}
          columns={[
            { title: t("Lease"), cell: (row) => <LeaseLinks ids={[row.lease]} /> },
            { title: t("Tenant"), minor: true, cell: (row) => row.tenant },
            { title: t("Eviction"), cell: (row) => word(EVICTION_TIMES[row.leaves] ?? row.leaves) },
            { title: t("Checkpoint number"), numeric: true, cell: (row) => row.checkpoint_step ?? "–" },
          ]}
        />
      )}
    </Card>
  );
}
