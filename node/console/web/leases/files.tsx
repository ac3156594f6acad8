// A lease's checkpoints and outputs, with their downloads.
import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { ApiError, api, body, type Schemas } from "../api/client";
import { useAction, useQuery } from "../api/query";
import { duration, size, time } from "../format";
import { t } from "../text";
import { Download } from "../ui/download";
import { Card } from "../ui/layout";
import { Failure, Loaded } from "../ui/states";
import { Table } from "../ui/table";
import { isLeaseEvent } from "./history";
import { RankField } from "./rank-field";
import { type LeaseView, workspaceOf } from "./status";

async function checkpointsOf(lease: string): Promise<Schemas["CheckpointList"]> {
  return body(api.GET("/v1/leases/{lease}/checkpoints", { params: { path: { lease } } })).catch((error: unknown) => {
    if (error instanceof ApiError && error.status === 404) return { lease, checkpoints: [] };
    throw error;
  });
}

export function Files({ lease }: { lease: LeaseView }): JSX.Element {
  const { id, failover, job } = lease;
  const [[rank, setRank], action] = [useState("0"), useAction()];
  const query = useQuery(id, () => checkpointsOf(id), { on: isLeaseEvent(id) });
  const archive = (what: string, path: string): JSX.Element => (
    <Download what={what} href={`/v1/leases/${id}/${path}`} file={`${id}-${what}.tar`} action={action} />
  );
  const outputs = [...(job?.outputs ?? []), { path: "", url: null }];
  // A workspace is protected by snapshots, not by checkpoints.
  const lost = workspaceOf(lease) ? null : failover?.would_lose_ms;
  return (
    <Card
      title={t("Checkpoints and outputs")}
      actions={<RankField lease={lease} label={t("Output rank")} value={rank} change={setRank} />}
    >
      {action.error && <Failure error={action.error} />}
      <Loaded query={query}>
        {({ checkpoints, expires_ms }) => (
          <>
            <Table
              label={t("Checkpoints")}
              rows={checkpoints}
              rowKey={({ id }) => id}
              empty={t("No checkpoints.")}
              columns={[
                {
                  title: t("Checkpoint"),
                  cell: ({ name, step, taken }) => (
                    <>
                      {name || step}
                      <div class="muted">{time(taken)}</div>
                    </>
                  ),
                },

                { title: t("Size"), cell: (one) => size(one.contents?.total_bytes ?? one.bytes), numeric: true },
                { title: t("Zones"), cell: ({ zones }) => zones, numeric: true, minor: true },
                {
                  title: t("Archive"),
                  numeric: true,
                  cell: (one) => archive(one.name || `${one.step}`, `checkpoints/archive?id=${one.id}`),
                },
              ]}
            />
            {expires_ms && <p class="muted">{t("Kept until {time}.", { time: time(expires_ms) })}</p>}
          </>
        )}
      </Loaded>
      {lost != null && <p class="muted">{t("A failover now would lose {time} of work.", { time: duration(lost) })}</p>}

      {(lease.epoch > 0 || lease.charged_micros > 0) && (
        <Table
          label={t("Outputs")}
          rows={outputs}
          rowKey={({ path, url }) => `${path}:${url}`}
          empty=""
          columns={[
            {
              title: t("Output"),
              cell: ({ path, url }) => (path ? <code>{url ? `${path} → ${url}` : path}</code> : t("Working directory")),
            },
            {
              title: t("Archive"),
              cell: ({ path }) => archive(path || "files", `files?${new URLSearchParams({ path, rank })}`),
              numeric: true,
            },
          ]}
        />
      )}
    </Card>
  );
}
