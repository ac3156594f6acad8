// A tenant's home page: what runs, what it costs, and how long the money lasts.
import type { JSX } from "preact";
import { InstallDetails } from "../access/install";
import { api, body, type Schemas } from "../api/client";
import { useQuery } from "../api/query";
import { money, price } from "../format";
import { gpus, StatusCell, workspaceOf } from "../leases/status";
import { link } from "../location";
import { TemplateLinks } from "../rent/templates";
import { mayRent } from "../session";
import { t } from "../text";
import { Card, Page } from "../ui/layout";
import { Loaded } from "../ui/states";
import { Table } from "../ui/table";
import { NewWorkspace, Tile } from "../workspaces/list";
import { isStarted, REFRESH } from "../workspaces/status";
import { OwnFigures } from "./funds";

const [TILES_MAX, LEASES_MAX] = [4, 10];
const LIVE: Schemas["LeaseView"]["status"][] = [
  "pending",
  "placed",
  "starting",
  "active",
  "frozen",
  "migrating",
  "ending",
];

function name(lease: Schemas["LeaseView"]): JSX.Element {
  const workspace = workspaceOf(lease);
  const path = workspace ? `/workspaces/${workspace}` : `/leases/${lease.id}`;
  return <a href={link(path)}>{workspace ?? lease.label ?? lease.id}</a>;
}

function Running(): JSX.Element {
  const params = { query: { status: LIVE, limit: LEASES_MAX } };
  const query = useQuery(null, () => body(api.GET("/v1/leases", { params })), REFRESH);
  return (
    <Card title={t("Running and waiting")} actions={<a href={link("/leases")}>{t("Show all")}</a>}>
      <Loaded query={query}>
        {({ leases }) => (
          <Table
            label={t("Running and waiting")}
            rows={leases}
            rowKey={({ id }) => id}
            empty={t("Nothing is running.")}
            columns={[
              {
                title: t("Name"),
                name: true,
                cell: name,
              },
              { title: t("Status"), cell: (lease) => <StatusCell lease={lease} /> },
              { title: t("GPUs"), cell: gpus, minor: true },
              {
                title: t("Rate"),
                cell: ({ micros_per_hour, currency }) =>
                  micros_per_hour == null ? "–" : price(micros_per_hour, currency),
                numeric: true,
                minor: true,
              },
              {
                title: t("Cost"),
                cell: (lease) => money(lease.so_far_micros ?? lease.charged_micros, lease.currency),
                numeric: true,
              },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

export function TenantHome(): JSX.Element {
  const query = useQuery(null, () => body(api.GET("/v1/workspaces")), REFRESH);
  return (
    <Page title={t("Home")} actions={mayRent() && <NewWorkspace />}>
      <OwnFigures />
      <Loaded query={query}>
        {({ workspaces }) =>
          workspaces.length ? (
            <div class="workspaces">
              {workspaces
                .toSorted(
                  (one, other) =>
                    Number(isStarted(other)) - Number(isStarted(one)) || other.created_ms - one.created_ms,
                )
                .slice(0, TILES_MAX)
                .map((workspace) => (
                  <Tile key={workspace.name} workspace={workspace} done={query.reload} />
                ))}
            </div>
          ) : (
            mayRent() && (
              <Card title={t("Start your first workspace")}>
                <TemplateLinks />
              </Card>
            )
          )
        }
      </Loaded>
      <Running />
      <InstallDetails />
    </Page>
  );
}
