// The page of one workspace.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { useQuery } from "../api/query";
import { PagedTable, Subject } from "../billing/parts";
import { bytes, time } from "../format";
import { link, parameter } from "../location";
import { mayRent } from "../session";
import { type Text, t, word } from "../text";
import { Badge, Card, Facts, Page } from "../ui/layout";
import { Owner, Share } from "../ui/share";
import { Loaded } from "../ui/states";
import { Controls, Delete, Fork, Rename, Restore } from "./actions";
import { SshCard } from "./ssh";
import { Figures, isStarted, Notices, type Props, paramsOf, REFRESH, State, type View } from "./status";
import { Upload } from "./upload";

type Snapshot = Schemas["SnapshotView"];

const KINDS: Record<string, Text> = {
  periodic: "While running",
  stop: "At a stop",
  copy: "From a copy",
  recovered: "Recovered from a lost node",
  "old-image": "Before a change of image",
};

function Snapshots({ workspace, done }: Props): JSX.Element {
  const params = paramsOf(workspace);
  const load = (): Promise<Schemas["SnapshotList"]> => body(api.GET("/v1/workspaces/{name}/snapshots", { params }));
  const query = useQuery([params, workspace.snapshot?.id], load, { ...REFRESH, keep: true });
  const taken = ({ id, taken_ms, kind, current }: Snapshot): JSX.Element => (
    <>
      {time(taken_ms)} {current && <Badge tone="good">current</Badge>}
      <div class="muted">{`#${id} · ${word(KINDS[kind] ?? kind)}`}</div>
    </>
  );
  const actions = (snapshot: Snapshot): JSX.Element => (
    <div class="row end">
      {!snapshot.current && !isStarted(workspace) && <Restore workspace={workspace} done={done} snapshot={snapshot} />}
      <Fork workspace={workspace} snapshot={snapshot} />
    </div>
  );
  return (
    <Card title={t("Snapshots")}>
      {mayRent() && isStarted(workspace) && <p class="muted">{t("Stop the workspace to restore a snapshot.")}</p>}
      <Loaded query={query}>
        {({ snapshots }) => (
          <PagedTable
            label={t("Snapshots")}
            rows={snapshots}
            rowKey={({ id }) => id}
            filters=""
            empty={t("None yet.")}
            columns={[
              { title: t("Time"), cell: taken },
              { title: t("Zones"), cell: ({ zones }) => zones.join(", ") || t("None"), minor: true },
              { title: t("Size"), cell: (snapshot) => bytes(snapshot.bytes), numeric: true },
              mayRent() && { title: t("Actions"), cell: actions, numeric: true },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

function Details({ workspace }: { workspace: View }): JSX.Element {
  const { last_lease, restart, rollback, mirror, links } = workspace;
  const member = isStarted(workspace) && workspace.lease?.members[0];
  return (
    <Card title={t("Details")}>
      <Facts
        list
        items={[
          [t("Tenant"), workspace.tenant],
          [t("Owner"), <Owner key="owner" {...workspace} />],
          [t("Image"), workspace.image ?? t("None")],
          member && [t("Node"), t("{node} (zone {zone})", { node: member.label, zone: member.zone })],
          last_lease != null && [t("Logs and terminal"), <Subject key="lease" id={last_lease} />],
          ...links.map(({ title, url }): [string, string] | null => (url ? [title, url] : null)),
          [t("Created"), time(workspace.created_ms)],
          [t("Billed storage"), bytes(workspace.billed_bytes)],
          mirror != null && [t("Mirror"), mirror],
          restart && [t("Last restart"), `${time(restart.at_ms)} · ${restart.cause}`],
          rollback && [
            t("Rolled back"),
            t("To the files of {time}, after the loss of {node}", {
              time: time(rollback.files_from_ms),
              node: rollback.node,
            }),
          ],
        ]}
      />
    </Card>
  );
}

export function Workspace({ id }: { id: string }): JSX.Element {
  // Unlike decodeURIComponent, this does not throw on a malformed URL.
  const name = new URLSearchParams(`name=${id}`).get("name") || "-";
  const params = paramsOf({ name, tenant: parameter("tenant") });
  const query = useQuery(params, () => body(api.GET("/v1/workspaces/{name}", { params })), REFRESH);
  const { data, reload: done } = query;
  const actions = data && mayRent() && (
    <>
      <Controls workspace={data} done={done} />
      <Upload workspace={data} done={done} />
      <Share {...data} />
      <Fork workspace={data} />
      {!isStarted(data) && <Rename workspace={data} />}
      {!isStarted(data) && <Delete of={data} done={() => location.replace(link("/workspaces"))} />}
    </>
  );
  return (
    <Page title={name} subtitle={data && <State of={data} />} actions={actions}>
      <Loaded query={query}>
        {(workspace) => (
          <>
            <Figures workspace={workspace} />
            <Notices workspace={workspace} />
            <div class="columns">
              <Details workspace={workspace} />
              {mayRent() && <SshCard workspace={workspace} />}
            </div>
            <Snapshots workspace={workspace} done={done} />
          </>
        )}
      </Loaded>
    </Page>
  );
}
