// The consensus group as the serving node sees it. It is polled, because without a quorum there are no events.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { topics, useQuery } from "../api/query";
import { bytes, duration, number, time } from "../format";
import { link } from "../location";
import { isOperator } from "../session";
import { t, word } from "../text";
import { Badge, Card, Facts, Page } from "../ui/layout";
import { Empty, Loaded } from "../ui/states";
import { Table } from "../ui/table";
import { POLL_MS } from "./inventory";
import { Warnings } from "./parts";

interface Group {
  cluster: Schemas["ClusterStatus"];
  replicas: Schemas["ReplicaView"][];
}

/** Stale reads need no leader, so they do not wait for one. */
async function load(): Promise<Group> {
  const params = { query: { consistency: "stale" } } as const;
  const [cluster, { replicas }] = await Promise.all([
    body(api.GET("/v1/cluster", { params })),
    body(api.GET("/v1/cluster/replicas")),
  ]);
  return { cluster, replicas };
}

function nameOf({ replicas }: Group, node: string): string {
  return replicas.find((replica) => replica.node === node)?.label ?? node;
}

function Quorum(group: Group): JSX.Element {
  const { cluster, replicas } = group;
  const isUp = (node: string): boolean => replicas.some((replica) => replica.node === node && replica.reachable);
  const [up, needed] = [cluster.voters.filter(isUp).length, Math.floor(cluster.voters.length / 2) + 1];
  const leader = replicas.find(({ role }) => role === "leader")?.label;
  const down = cluster.voters.filter((node) => !isUp(node)).map((node) => nameOf(group, node));
  return (
    <>
      {up < needed ? (
        <p class="failure" role="alert">
          {t("No quorum. Bring back at least {count} of these voters: {nodes}.", {
            count: needed - up,
            nodes: down.join(", "),
          })}
        </p>
      ) : (
        <Warnings cluster={cluster} />
      )}
      <Facts
        items={[
          [t("Leader"), leader ?? t("no leader")],
          !leader && !!cluster.leader && [t("Last leader"), nameOf(group, cluster.leader)],
          [t("Raft term"), number(cluster.term)],
          [t("Voters reachable"), `${up} / ${cluster.voters.length}`],
          [t("Quorum"), needed],
          up >= needed && [t("Voters that can fail"), up - needed],
          [t("Cluster version"), cluster.machine_level],
        ]}
      />
    </>
  );
}

function Replicas({ replicas }: Group): JSX.Element {
  const newest = Math.max(...replicas.map(({ applied }) => applied ?? 0));
  return (
    <Card title={t("Replicas")}>
      <Table
        label={t("Replicas")}
        rows={replicas}
        rowKey={(row) => row.node}
        empty={null}
        columns={[
          { title: t("Node"), cell: (row) => <a href={link(`/nodes/${row.node}`)}>{row.label}</a> },
          { title: t("Zone"), minor: true, cell: (row) => row.zone },
          { title: t("Role"), cell: ({ role }) => (role === "leader" ? <strong>{word(role)}</strong> : word(role)) },
          {
            title: t("Status"),
            cell: (row) => (
              <Badge tone={row.reachable ? "good" : "bad"}>{row.reachable ? "reachable" : "unreachable"}</Badge>
            ),
          },
          {
            title: t("Raft term"),
            numeric: true,
            minor: true,
            cell: ({ term }) => (term == null ? "–" : number(term)),
          },
          {
            title: t("Applied index"),
            numeric: true,
            minor: true,
            cell: ({ applied }) => (applied == null ? "–" : number(applied)),
          },
          { title: t("Lag"), numeric: true, cell: ({ applied }) => (applied == null ? "–" : number(newest - applied)) },
          {
            title: t("Last contact"),
            numeric: true,
            minor: true,
            cell: ({ leader_heard_ms_ago: ms }) => (ms == null ? "–" : t("{duration} ago", { duration: duration(ms) })),
          },
        ]}
      />
      <p class="muted">
        {t("Lag counts log entries behind the newest replica. Contact is with the leader, or for the leader a quorum.")}
      </p>
    </Card>
  );
}

function Disk({ disk, node }: { disk: Schemas["Disk"]; node: string }): JSX.Element {
  return (
    <Card title={t("Disk on {node}", { node })}>
      <Facts
        list
        items={[
          [t("Raft log"), bytes(disk.raft_log_bytes)],
          [t("Event log"), bytes(disk.event_log_bytes)],
          [t("Event index"), bytes(disk.index_bytes)],
          [t("Snapshots"), bytes(disk.snapshot_bytes)],
          [t("Emergency reserve"), bytes(disk.reserve_bytes)],
          [t("Free space"), bytes(disk.free_bytes)],
          disk.raft_free_bytes != null && [t("Free space for the Raft log"), bytes(disk.raft_free_bytes)],
        ]}
      />
    </Card>
  );
}

function Backups({ backup, node }: { backup?: Schemas["BackupView"] | null; node: string }): JSX.Element {
  return (
    <Card title={t("Backups on {node}", { node })}>
      {backup?.error && <p class="failure">{backup.error}</p>}
      {backup ? (
        <Facts
          list
          items={[
            [t("Destination"), backup.destination],
            [t("Interval"), duration(backup.interval_ms)],
            [t("Last backup"), backup.last_success_ms ? time(backup.last_success_ms) : "–"],
            [t("File"), backup.last_file ?? "–"],
            [t("Failed attempts"), number(backup.failures)],
          ]}
        />
      ) : (
        <Empty>{t("This node takes no scheduled backups. Set them up under [backup] in its configuration.")}</Empty>
      )}
    </Card>
  );
}

export function Raft(): JSX.Element {
  const query = useQuery(null, load, { on: topics("cluster", "node"), everyMs: POLL_MS });
  const node = query.data ? nameOf(query.data, query.data.cluster.served_by) : "";
  return (
    <Page title={t("Raft")} subtitle={node && t("As seen by {node}", { node })}>
      <Loaded query={query}>
        {(group) => (
          <>
            <Quorum {...group} />
            <Replicas {...group} />
            <div class="columns level">
              {group.cluster.disk && <Disk disk={group.cluster.disk} node={node} />}
              {isOperator() && <Backups backup={group.cluster.backup} node={node} />}
            </div>
          </>
        )}
      </Loaded>
    </Page>
  );
}
