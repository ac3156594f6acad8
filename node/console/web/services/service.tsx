// One service: its requests, latency, instances and cost.
import type { JSX } from "preact";
import { api, body } from "../api/client";
import { useQuery } from "../api/query";
import { Amounts } from "../billing/parts";
import { money, number, price, time } from "../format";
import { link, parameter } from "../location";
import { timeRange } from "../operator/range";
import { mayManage, mayRent } from "../session";
import { reworded, t } from "../text";
import { Chart } from "../ui/chart";
import { Card, Copyable, Facts, Page } from "../ui/layout";
import { Owner, Share } from "../ui/share";
import { Loaded } from "../ui/states";
import { Table } from "../ui/table";
import { Delete, Open, type Props, RollBack, Scale } from "./actions";
import { Keys } from "./keys";
import { REFRESH, Status } from "./list";

const MINUTE_MS = 60_000;

function Charts({
  service: { minutes: all, decisions, created_ms },
  rangeMs,
}: Props & { rangeMs: number }): JSX.Element {
  const minutes = all.filter(({ at_ms }) => at_ms >= (all.at(-1)?.at_ms ?? 0) - rangeMs);
  const times = minutes.map(({ at_ms }) => at_ms);
  // The first and the last minute are incomplete. Rollups come every ten seconds.
  const seconds = (at: number): number =>
    Math.max(10_000, Math.min(at + MINUTE_MS, Date.now()) - Math.max(at, created_ms)) / 1_000;
  const perSecond = (member: "requests" | "errors" | "input_tokens" | "output_tokens"): number[] =>
    minutes.map(({ at_ms, usage }) => usage[member] / seconds(at_ms));
  const size = (at: number): number | null =>
    decisions.filter(({ at_ms }) => at_ms < at + MINUTE_MS).pop()?.instances ?? null;
  return (
    <div class="lease-charts">
      <Chart
        title={t("Requests")}
        unit="/s"
        times={times}
        series={[
          { label: t("Requests"), values: perSecond("requests") },
          { label: t("Errors"), values: perSecond("errors") },
        ]}
      />
      <Chart
        title={t("Time to first byte")}
        unit="ms"
        times={times}
        series={[
          { label: "p50 ≤", values: minutes.map(({ p50_ms }) => p50_ms ?? null) },
          { label: "p99 ≤", values: minutes.map(({ p99_ms }) => p99_ms ?? null) },
        ]}
      />
      <Chart title={t("Instances")} unit="" times={times} series={[{ label: t("Wanted"), values: times.map(size) }]} />
      <Chart
        title={t("Model tokens")}
        unit="/s"
        times={times}
        series={[
          { label: t("Input"), values: perSecond("input_tokens") },
          { label: t("Output"), values: perSecond("output_tokens") },
        ]}
      />
    </div>
  );
}

function Details({ service }: Props): JSX.Element {
  const { settings, usage, currency, fallback_revision: fallback } = service;
  const [rangeMs, range] = timeRange(["5m", "15m", "1h"], "1h");
  const access = { private: t("Private"), "signed-in": t("Signed-in"), public: t("Public") };
  return (
    <>
      {service.problem && (
        <p class="banner" role="status">
          {reworded(service.problem)}
        </p>
      )}
      {typeof fallback === "number" && (
        <p class="banner" role="status">
          {t("The running revision is on probation. If it keeps failing, the service returns to revision {fallback}.", {
            fallback,
          })}
        </p>
      )}
      <Amounts
        items={[
          [t("Instances"), `${service.ready} / ${service.desired}`],
          [t("Requests"), number(usage.requests)],
          [t("Errors"), number(usage.errors)],
          [t("Rate"), price(service.micros_per_hour, currency)],
          [t("Cost so far"), money(service.cost_micros, currency)],
        ]}
      />
      <Card title={t("Endpoint")}>
        {service.host_url && <Copyable text={service.host_url} />}
        {service.url && <Copyable text={service.url} />}
        <Facts
          list
          items={[
            [t("Access"), access[service.options?.access ?? "private"]],
            [t("Range"), `${settings.instances_min}–${settings.instances_max}`],
            [t("Revision"), service.status === "halted" ? service.stable_revision : service.revision],
          ]}
        />
      </Card>
      <Keys service={service} />
      <Card title={t("Traffic")} actions={range}>
        <Charts service={service} rangeMs={rangeMs} />
      </Card>
      <Card title={t("Instances")}>
        <Table
          label={t("Instances")}
          rows={service.instances}
          rowKey={({ lease }) => lease}
          empty={t("No instance is running.")}
          columns={[
            { title: t("Lease"), cell: ({ lease }) => <a href={link(`/leases/${lease}`)}>{lease}</a> },
            { title: t("Status"), cell: (instance) => <Status of={instance} /> },
            { title: t("Revision"), cell: ({ revision }) => revision },
            { title: t("Node"), cell: ({ node }) => node ?? "–", minor: true },
            { title: t("Zone"), cell: ({ zone }) => zone ?? "–", minor: true },
            { title: t("Reason"), cell: ({ problem }) => reworded(problem ?? "–"), minor: true },
          ]}
        />
      </Card>
      <Card title={t("Scaling decisions")}>
        <Table
          label={t("Scaling decisions")}
          rows={[...service.decisions].reverse()}
          rowKey={({ at_ms, instances }) => `${at_ms} ${instances}`}
          empty={t("None yet.")}
          columns={[
            { title: t("Time"), cell: ({ at_ms }) => time(at_ms) },
            { title: t("Instances"), cell: ({ instances }) => instances },
            { title: t("Reason"), cell: ({ reason }) => reworded(reason) },
          ]}
        />
      </Card>
    </>
  );
}

export function Service({ id: given }: { id: string }): JSX.Element {
  // Unlike decodeURIComponent, this does not throw on a malformed URL.
  const id = new URLSearchParams(`name=${given}`).get("name") || "-";
  const params = { path: { service: id }, query: { tenant: parameter("tenant") || undefined } };
  const query = useQuery(params, () => body(api.GET("/v1/services/{service}", { params })), REFRESH);
  const service = query.data;
  return (
    <Page
      title={id}
      subtitle={
        service && (
          <>
            <Status of={service} />
            {(service.owner || service.shared) && <Owner owner={service.owner} shared={service.shared} />}
          </>
        )
      }
      actions={
        service &&
        mayRent() && (
          <>
            <Open service={service} />
            <Scale service={service} />
            <RollBack service={service} />
            <Share
              kind="service"
              name={service.name}
              tenant={service.tenant}
              owner={service.owner}
              shared={service.shared}
            />
            {mayManage(service.owner) && <Delete service={service} />}
          </>
        )
      }
    >
      <Loaded query={query}>{(loaded) => <Details service={loaded} />}</Loaded>
    </Page>
  );
}
