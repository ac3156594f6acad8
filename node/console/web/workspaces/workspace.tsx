// The page of one workspace.
import type { JSX } from "preact";
import { api, body } from "../api/client";
import { useQuery } from "../api/query";
import { size, time } from "../format";
import { link, parameter } from "../location";
import { mayRent, seesAllTenants } from "../session";
import { t } from "../text";
import { Card, Facts, Page } from "../ui/layout";
import { Owner, Share } from "../ui/share";
import { Loaded } from "../ui/states";
import { Controls, Delete, Fork, Rename } from "./actions";
import { Snapshots } from "./snapshots";
import { SshCard } from "./ssh";
import { Figures, isStarted, Notices, paramsOf, REFRESH, State, type View } from "./status";
import { Upload } from "./upload";

function Details({ workspace }: { workspace: View }): JSX.Element {
  const { last_lease, restart, rollback, mirror, links } = workspace;
  const member = isStarted(workspace) && workspace.lease?.members[0];
  return (
    <Card title={t("Details")}>
      <Facts
        list
        items={[
          seesAllTenants() && [t("Tenant"), workspace.tenant],
          [t("Owner"), <Owner key="owner" {...workspace} />],
          [t("Image"), workspace.image ?? t("None")],
          member && [t("Node"), t("{node} (zone {zone})", { node: member.label, zone: member.zone })],
          last_lease != null && [
            t("Logs and terminal"),
            <a key="lease" href={link(`/leases/${last_lease}`)}>
              {t("Show the latest run")}
            </a>,
          ],
          ...links.map(({ title, url }): [string, string] | null => (url ? [title, url] : null)),
          [t("Created"), time(workspace.created_ms)],
          [t("Current files"), size(workspace.bytes)],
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
