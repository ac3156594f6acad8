// A workspace's snapshots, to download, restore, fork and delete.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { useAction, useQuery } from "../api/query";
import { PagedTable } from "../billing/parts";
import { size, time } from "../format";
import { mayManage, mayRent } from "../session";
import { type Text, t, word } from "../text";
import { Download } from "../ui/download";
import { DialogButton } from "../ui/form";
import { Badge, Card } from "../ui/layout";
import { Failure, Loaded } from "../ui/states";
import { Fork, Restore } from "./actions";
import { isStarted, type Props, paramsOf, REFRESH } from "./status";

type Snapshot = Schemas["SnapshotView"];

const KINDS: Record<string, Text> = {
  periodic: "While running",
  stop: "At a stop",
  copy: "From a copy",
  recovered: "Recovered from a lost node",
  "old-image": "Before a change of image",
};

function DeleteOne({ workspace, done, snapshot }: Props & { snapshot: Snapshot }): JSX.Element {
  const submit = async (): Promise<undefined> => {
    const { path, query } = paramsOf(workspace);
    const params = { path: { ...path, snapshot: snapshot.id }, query };
    await api.DELETE("/v1/workspaces/{name}/snapshots/{snapshot}", { params });
    done();
  };
  const label = t("Delete snapshot");
  return (
    <DialogButton label={label} title={`${label} #${snapshot.id}`} look="small danger" submit={submit}>
      <p>
        {t("You can no longer go back to the files of {time}. The current files stay.", {
          time: time(snapshot.taken_ms),
        })}
      </p>
    </DialogButton>
  );
}

function DeleteOthers({ workspace, done }: Props): JSX.Element {
  const submit = async (): Promise<undefined> => {
    await api.DELETE("/v1/workspaces/{name}/snapshots", { params: paramsOf(workspace) });
    done();
  };
  const label = t("Delete other snapshots");
  return (
    <DialogButton label={label} title={label} look="small danger" submit={submit}>
      <p>{t("Only the current snapshot and those in use stay. This cannot be undone.")}</p>
    </DialogButton>
  );
}

export function Snapshots({ workspace, done }: Props): JSX.Element {
  const [params, download] = [paramsOf(workspace), useAction()];
  const load = (): Promise<Schemas["SnapshotList"]> => body(api.GET("/v1/workspaces/{name}/snapshots", { params }));
  const query = useQuery([params, workspace.snapshot?.id], load, { ...REFRESH, keep: true });
  const changed = (): void => {
    query.reload();
    done();
  };
  const [{ name, tenant }, mayDelete] = [workspace, mayManage(workspace.owner)];
  const taken = ({ id, taken_ms, kind, current }: Snapshot): JSX.Element => (
    <>
      {time(taken_ms)} {current && <Badge tone="good">current</Badge>}
      <div class="muted">{`#${id} · ${word(KINDS[kind] ?? kind)}`}</div>
    </>
  );
  const actions = (snapshot: Snapshot): JSX.Element => (
    <div class="row end">
      <Download
        what={`#${snapshot.id}`}
        href={`/v1/workspaces/${encodeURIComponent(name)}/files?${new URLSearchParams({ tenant, snapshot: `${snapshot.id}` })}`}
        file={`${name}-${snapshot.id}.tar`}
        action={download}
        look="button small"
      />
      {!snapshot.current && !isStarted(workspace) && <Restore workspace={workspace} done={done} snapshot={snapshot} />}
      <Fork workspace={workspace} snapshot={snapshot} />
      {!snapshot.current && mayDelete && <DeleteOne workspace={workspace} done={changed} snapshot={snapshot} />}
    </div>
  );
  const hasOthers = query.data?.snapshots.some(({ current }) => !current);
  return (
    <Card
      title={t("Snapshots")}
      actions={mayDelete && hasOthers && <DeleteOthers workspace={workspace} done={changed} />}
    >
      <p class="muted">
        {t("Deleted files are billed while a snapshot holds them. A download has the files in /workspace.")}{" "}
        {mayRent() && isStarted(workspace) && t("Stop the workspace to restore a snapshot.")}
      </p>
      {download.error && <Failure error={download.error} />}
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
              { title: t("Size"), cell: (snapshot) => size(snapshot.bytes), numeric: true },
              mayRent() && { title: t("Actions"), cell: actions, numeric: true },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}
