// The event log and the audit log, newest first.
import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { api, body, type Schemas } from "../api/client";
import { topics, useQuery } from "../api/query";
import { time } from "../format";
import { link, parameter, setParameters } from "../location";
import { language } from "../preferences";
import { t } from "../text";
import { Card, Page } from "../ui/layout";
import { Loaded } from "../ui/states";
import { Pager, Table, usePaging } from "../ui/table";
import { typeTitle } from "./event-title";
import { Choice, TenantChoice, TextFilter } from "./filters";
import { type NodeView, useNodes } from "./inventory";
import { Actor, type Entry, EntryDialog, entryTime, entryTitle, Outcome, Subject } from "./log-entry";

const TOPICS = ["lease", "placement", "node", "telemetry", "billing", "security", "cluster"];
const FILTERS = ["actor", "topic", "type", "lease", "tenant", "node"];
const RECENT = { limit: 5, topic: "lease,node" };

function Filters({ audit, nodes }: { audit?: boolean; nodes?: NodeView[] }): JSX.Element {
  const types = useQuery(null, async () => Object.keys((await body(api.GET("/v1/schemas"))).schemas));
  const clear = (): void => setParameters(Object.fromEntries(FILTERS.map((name) => [name, undefined])));
  return (
    <div class="filters log-filters">
      {audit && <TextFilter name="actor" label={t("Person or token")} />}
      <Choice name="topic" label={t("Topic")} choices={TOPICS.map((topic) => [topic, typeTitle(topic)])} />
      <Choice name="type" label={t("Type")} choices={types.data?.map((type) => [type, typeTitle(type)]) ?? []} />
      <TextFilter name="lease" label={t("Lease")} example="lease-12" />
      <TenantChoice />
      <Choice name="node" label={t("Node")} choices={nodes?.map(({ id, label }) => [id, label]) ?? []} />
      <button type="button" disabled={!FILTERS.some(parameter)} onClick={clear}>
        {t("Clear filters")}
      </button>
    </div>
  );
}

function Entries({
  page,
  audit,
  nodes,
}: {
  page: Schemas["LogPage"];
  audit?: boolean;
  nodes?: NodeView[];
}): JSX.Element {
  // Held here, so that the dialog outlives its row when newer entries push that off the page.
  const [open, setOpen] = useState<Entry>();
  const data = (entry: Entry): JSX.Element => (
    <button
      type="button"
      class="small"
      aria-label={t("Data of event {id}", { id: entry.event.id })}
      onClick={() => setOpen(entry)}
    >
      {t("Data")}
    </button>
  );
  return (
    <>
      <Table
        label={t(audit ? "Audit log" : "Events")}
        rows={page.entries}
        rowKey={({ event }) => event.id}
        empty={t(
          page.next
            ? "Nothing matches in this part of the log. Choose Next to search further back."
            : "No entries match.",
        )}
        columns={[
          { title: t("Time"), cell: (entry) => time(entryTime(entry)) },
          !!audit && { title: t("Who"), cell: (entry) => <Actor entry={entry} /> },
          {
            title: t(audit ? "What" : "Type"),
            cell: entryTitle,
          },
          { title: t("Subject"), minor: true, cell: (entry) => <Subject entry={entry} nodes={nodes} /> },
          audit
            ? { title: t("Outcome"), minor: true, cell: (entry) => <Outcome entry={entry} /> }
            : { title: t("Topic"), minor: true, cell: ({ event }) => typeTitle(event.topic) },
          { title: t("Data"), numeric: true, cell: data },
        ]}
      />
      {open && <EntryDialog entry={open} close={() => setOpen(undefined)} />}
    </>
  );
}

export function Log({ audit }: { audit?: boolean }): JSX.Element {
  const given = (name: string): string | undefined => parameter(name) || undefined;
  const filters = {
    topic: given("topic"),
    type: given("type"),
    lease: given("lease")?.replace(/^\d+$/, "lease-$&"),
    tenant: given("tenant"),
    node: given("node"),
    actor: audit ? given("actor") : undefined,
  };
  const [paging, nodes, [paused, setPaused]] = [usePaging(filters), useNodes().data, useState(false)];
  const query = { ...filters, limit: paging.limit, cursor: paging.cursor };
  const live = !paused && !paging.cursor;
  const log = useQuery(query, () => body(api.GET(audit ? "/v1/audit" : "/v1/events/recent", { params: { query } })), {
    on: (event) => live && (filters.topic?.split(",").includes(event.topic) ?? true),
  });
  const toggle = (): void => {
    if (!live) paging.move([]);
    if (!live) log.reload();
    setPaused(live);
  };
  return (
    <Page
      title={t(audit ? "Audit log" : "Events")}
      subtitle={t(live ? "Newest first. New entries appear as they happen." : "Newest first. Updates are paused.")}
      actions={
        <button type="button" onClick={toggle}>
          {t(live ? "Pause updates" : "Resume updates")}
        </button>
      }
    >
      <Filters audit={audit} nodes={nodes} />
      <Loaded query={log}>
        {(page) => (
          <>
            <Entries page={page} audit={audit} nodes={nodes} />
            <Pager paging={paging} shown={page.entries.length} page={page} />
          </>
        )}
      </Loaded>
    </Page>
  );
}

/** The last few events of leases and nodes. */
export function RecentEvents({ nodes }: { nodes: NodeView[] }): JSX.Element {
  const log = useQuery(null, () => body(api.GET("/v1/events/recent", { params: { query: RECENT } })), {
    on: topics(...RECENT.topic.split(",")),
  });
  const clock = (entry: Entry): string =>
    new Date(entryTime(entry)).toLocaleTimeString(language.value, { hourCycle: "h23" });
  return (
    <Card title={t("Recent events")} actions={<a href={link("/events")}>{t("All events")}</a>}>
      <Loaded query={log}>
        {({ entries }) => (
          <Table
            label={t("Recent events")}
            rows={entries}
            rowKey={({ event }) => event.id}
            empty={t("No entries match.")}
            columns={[
              { title: t("Time"), cell: clock },
              { title: t("Type"), cell: entryTitle },
              { title: t("Subject"), cell: (entry) => <Subject entry={entry} nodes={nodes} /> },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}
