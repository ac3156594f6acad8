// The workspaces and volumes that the session may see.
import type { JSX } from "preact";
import { api, body } from "../api/client";
import { useQuery } from "../api/query";
import { chosenTenant, filterBySearch, Search, TenantChoice, type Values } from "../billing/inputs";
import { PagedTable, Subject } from "../billing/parts";
import { size } from "../format";
import { parseName } from "../leases/order";
import { link, parameter } from "../location";
import { mayRent, seesAllTenants, session } from "../session";
import { t } from "../text";
import { DialogButton } from "../ui/form";
import { Card, Page } from "../ui/layout";
import { Owner, Share } from "../ui/share";
import { Empty, Loaded } from "../ui/states";
import { Pager, usePaging } from "../ui/table";
import { Controls, Delete, Fork } from "./actions";
import { NameField } from "./fields";
import { Figures, isStarted, Notices, type Props, REFRESH, State, saved, type View, Warnings } from "./status";
import { Upload } from "./upload";
import "./workspaces.css";

const PAGE_SIZE = 12;

export function NewWorkspace(): JSX.Element {
  return (
    <a class="button primary" href={link("/rent", { tenant: parameter("tenant") })}>
      {t("New workspace")}
    </a>
  );
}

export function Tile({ workspace, done }: Props): JSX.Element {
  const { name, tenant, image, owner, shared } = workspace;
  const about = [
    seesAllTenants() && tenant,
    owner !== session.value?.user && owner,
    image ?? t("No image"),
    shared && t("shared with team"),
  ];
  return (
    <article class="card" aria-label={name}>
      <div>
        <div class="row spread">
          <h2>
            <a href={link(`/workspaces/${name}`, { tenant })}>{name}</a>
          </h2>
          <State of={workspace} />
        </div>
        <p class="muted">{about.filter(Boolean).join(" · ")}</p>
      </div>
      <Figures workspace={workspace} list />
      <Notices workspace={workspace} />
      {mayRent() && (
        <div class="row">
          <Controls workspace={workspace} done={done} />
          <Upload workspace={workspace} done={done} />
          <Fork workspace={workspace} />
          {!isStarted(workspace) && <Delete of={workspace} done={done} />}
        </div>
      )}
    </article>
  );
}

function Tiles({ all, done }: { all: View[]; done: () => void }): JSX.Element {
  const paging = usePaging([chosenTenant(), parameter("q")], PAGE_SIZE);
  const [rows, start] = [filterBySearch(all, ({ name }) => name), paging.trail.length * PAGE_SIZE];
  const shown = rows.slice(start, start + PAGE_SIZE);
  if (!rows.length) return <Empty>{t(all.length ? "No workspace matches." : "No workspaces yet.")}</Empty>;
  const next = start + PAGE_SIZE < rows.length ? "more" : undefined;
  return (
    <>
      <div class="workspaces">
        {shown.map((workspace) => (
          <Tile key={`${workspace.tenant}/${workspace.name}`} workspace={workspace} done={done} />
        ))}
      </div>
      <Pager paging={paging} shown={shown.length} page={{ total: rows.length, next }} />
    </>
  );
}

function Users({ volume: { lease, readers } }: { volume: View }): JSX.Element {
  const ids = lease && lease.status !== "ended" ? [lease.id, ...readers] : readers;
  return <div class="row">{ids.length ? ids.map((id) => <Subject key={id} id={id} />) : "–"}</div>;
}

function Volumes({ tenant }: { tenant?: string }): JSX.Element {
  const params = { query: { tenant } };
  const query = useQuery(params, () => body(api.GET("/v1/volumes", { params })), REFRESH);
  const submit = async (value: Values): Promise<undefined> => {
    await api.POST("/v1/volumes", { params, body: { name: parseName(value("name").trim()) } });
    query.reload();
  };
  const title = t("New volume of {tenant}", { tenant: tenant ?? "default" });
  const create = mayRent() && (
    <DialogButton label={t("Create volume")} title={title} look="small" submit={submit}>
      <NameField />
    </DialogButton>
  );
  const name = (volume: View): JSX.Element => (
    <>
      {volume.name} <State of={volume} />
      {(volume.owner || volume.shared) && (
        <div class="muted">
          <Owner {...volume} />
        </div>
      )}
      <div class="narrow muted">{size(volume.billed_bytes)}</div>
      <Warnings of={volume} />
    </>
  );
  return (
    <Card title={t("Volumes")} actions={create}>
      <Loaded query={query}>
        {({ volumes }) => (
          <PagedTable
            label={t("Volumes")}
            rows={filterBySearch(volumes, ({ name }) => name)}
            rowKey={({ tenant, name }) => `${tenant}/${name}`}
            filters={[tenant, parameter("q")]}
            empty={t("No volumes. Jobs and workspaces mount one with --volume NAME:/data.")}
            columns={[
              { title: t("Name"), cell: name, name: true },
              seesAllTenants() && { title: t("Tenant"), cell: ({ tenant }) => tenant, minor: true },
              { title: t("Used by"), cell: (volume) => <Users volume={volume} />, minor: true },
              { title: t("Files saved"), cell: saved, minor: true },
              { title: t("Size"), cell: (volume) => size(volume.bytes), numeric: true, minor: true },
              { title: t("Billed storage"), cell: (volume) => size(volume.billed_bytes), numeric: true, minor: true },
              mayRent() && {
                title: t("Actions"),
                cell: (one) => (
                  <div class="row end">
                    <Upload workspace={one} done={query.reload} look="small" />
                    <Share {...one} look="small" />
                    <Delete of={one} done={query.reload} />
                  </div>
                ),
                numeric: true,
              },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

export function Workspaces(): JSX.Element {
  const tenant = chosenTenant();
  const params = { query: { tenant } };
  const query = useQuery(params, () => body(api.GET("/v1/workspaces", { params })), REFRESH);
  return (
    <Page
      title={t("Workspaces")}
      subtitle={t("Machines that keep your files when you stop them, and start on any GPU in any zone.")}
      actions={mayRent() && <NewWorkspace />}
    >
      <search class="filters">
        <Search label={t("Search")} />
        {seesAllTenants() && <TenantChoice />}
      </search>
      <Loaded query={query}>{({ workspaces }) => <Tiles all={workspaces} done={query.reload} />}</Loaded>
      <Volumes tenant={tenant} />
    </Page>
  );
}
