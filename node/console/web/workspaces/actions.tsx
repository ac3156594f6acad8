// Opening, stopping, renaming, forking, restoring and deleting a workspace.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import type { Values } from "../billing/inputs";
import { time } from "../format";
import { Extend } from "../leases/extend";
import { parseName } from "../leases/order";
import { link } from "../location";
import { mayManage } from "../session";
import { t } from "../text";
import { DialogButton } from "../ui/form";
import { Copyable } from "../ui/layout";
import { OpenButton } from "../ui/open";
import { NameField } from "./fields";
import { CopySsh } from "./ssh";
import { StartButton } from "./start";
import { command, isStarted, type Props, paramsOf, type View } from "./status";

type Snapshot = Schemas["SnapshotView"];

function Open({ workspace, to }: { workspace: View; to: Schemas["LinkView"] }): JSX.Element {
  const { port, template, url } = to;
  const label = template ? t("Open {name}", { name: to.title }) : t("Open port {port}", { port });
  if (!url)
    return (
      <DialogButton label={label} title={label} look="primary">
        <p>{t("This cluster has no domain for links. Run this on your computer to open it in your browser:")}</p>
        <Copyable text={command(workspace, "open", template ?? String(port))} />
      </DialogButton>
    );
  const params = { path: { lease: workspace.last_lease ?? "", port } };
  return (
    <OpenButton label={label} ticket={() => body(api.POST("/v1/leases/{lease}/links/{port}/ticket", { params }))} />
  );
}

function Stop({ workspace, done }: Props): JSX.Element {
  const submit = async (): Promise<undefined> => {
    await api.POST("/v1/workspaces/{name}/stop", { params: paramsOf(workspace) });
    done();
  };
  return (
    <DialogButton label={t("Stop")} title={t("Stop {name}?", { name: workspace.name })} submit={submit}>
      <p>{t("Its programs end and its files stay. Only storage is billed until you start it again, on any GPU.")}</p>
    </DialogButton>
  );
}

/** The buttons that apply in the workspace's current state. */
export function Controls(props: Props): JSX.Element {
  const { workspace, done } = props;
  const { state, links, lease } = workspace;
  return (
    <>
      {state === "running" && links.map((to) => <Open key={to.port} workspace={workspace} to={to} />)}
      {state === "running" && <CopySsh workspace={workspace} />}
      {state === "running" && lease && <Extend lease={lease} usual="1d" done={done} />}
      {isStarted(workspace) && <Stop {...props} />}
      {(state === "stopped" || state === "unsaved") && <StartButton {...props} />}
    </>
  );
}

export function Rename({ workspace }: { workspace: View }): JSX.Element | null {
  if (!mayManage(workspace.owner)) return null;
  const submit = async (value: Values): Promise<undefined> => {
    const name = parseName(value("name").trim());
    await api.POST("/v1/workspaces/{name}/rename", { params: paramsOf(workspace), body: { name } });
    location.replace(link(`/workspaces/${name}`, { tenant: workspace.tenant }));
  };
  return (
    <DialogButton label={t("Rename")} title={t("Rename {name}", { name: workspace.name })} submit={submit}>
      <NameField />
    </DialogButton>
  );
}

export function Fork({ workspace, snapshot }: { workspace: View; snapshot?: Snapshot }): JSX.Element {
  const submit = async (value: Values): Promise<undefined> => {
    const request = { name: parseName(value("name").trim()), snapshot: snapshot?.id };
    await api.POST("/v1/workspaces/{name}/fork", { params: paramsOf(workspace), body: request });
    location.hash = link(`/workspaces/${request.name}`, { tenant: workspace.tenant });
  };
  const title = t("Fork {name}", { name: workspace.name });
  return (
    <DialogButton label={t("Fork")} title={title} look={snapshot && "small"} submit={submit}>
      <p>
        {snapshot
          ? t("Creates a stopped workspace with the files of {time}.", { time: time(snapshot.taken_ms) })
          : t("Creates a stopped workspace with a copy of the current files.")}
      </p>
      <NameField />
    </DialogButton>
  );
}

export function Restore({ workspace, done, snapshot }: Props & { snapshot: Snapshot }): JSX.Element {
  const submit = async (): Promise<undefined> => {
    const params = paramsOf(workspace);
    await api.POST("/v1/workspaces/{name}/restore", { params, body: { snapshot: snapshot.id } });
    done();
  };
  return (
    <DialogButton
      label={t("Restore")}
      title={t("Restore {name}?", { name: workspace.name })}
      look="small"
      submit={submit}
    >
      <p>
        {t("Its files go back to {time}. To keep the current files for good, fork it first.", {
          time: time(snapshot.taken_ms),
        })}
      </p>
    </DialogButton>
  );
}

/** Deletes a workspace or a volume. */
export function Delete({ of, done }: { of: View; done: () => void }): JSX.Element | null {
  if (!mayManage(of.owner)) return null;
  const [{ name }, isVolume] = [of, of.kind === "volume"];
  const submit = async (value: Values): Promise<undefined> => {
    if (value("name").trim() !== name) throw new Error(t("The name does not match. Nothing was deleted."));
    await api.DELETE(isVolume ? "/v1/volumes/{name}" : "/v1/workspaces/{name}", { params: paramsOf(of) });
    done();
  };
  const look = isVolume ? "small danger" : "danger";
  return (
    <DialogButton label={t("Delete")} title={t("Delete {name}?", { name })} look={look} submit={submit}>
      <p>{t("This deletes all its files and snapshots, and cannot be undone.")}</p>
      <NameField label={t("Type {name} to confirm", { name })} />
    </DialogButton>
  );
}
