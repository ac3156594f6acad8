// One service: its requests, latency, instances and cost.
import type { JSX } from "preact";
import { api, body } from "../api/client";
import { useQuery } from "../api/query";
import { money, number, rate, time } from "../format";
import { link, parameter } from "../location";
import { mayRent, seesAll } from "../session";
import { t } from "../text";
import { Chart } from "../ui/chart";
import { DialogButton, Field } from "../ui/form";
import { Card, Copyable, Facts, Page } from "../ui/layout";
import { OpenButton } from "../ui/open";
import { Loaded } from "../ui/states";
import { Table } from "../ui/table";
import { REFRESH, type ServiceView, Status } from "./list";

const MINUTE_MS = 60_000;

interface Props {
  service: ServiceView;
}

function paramsOf({ name, tenant }: ServiceView): { path: { service: string }; query: { tenant: string } } {
  return { path: { service: name }, query: { tenant } };
}

function Open({ service }: Props): JSX.Element {
  const { name, tenant, host_url, options } = service;
  const [label, params] = [t("Open {name}", { name }), paramsOf(service)];
  if (host_url && (options?.access ?? "private") !== "private")
    return <OpenButton label={label} ticket={() => body(api.POST("/v1/services/{service}/ticket", { params }))} />;
  return (
    <DialogButton label={label} title={label} look="primary">
      <p>
        {host_url
          ? t("This service is private. Run this on your computer to open it in your browser:")
          : t("This cluster has no domain for links. Run this on your computer to open it in your browser:")}
      </p>
      <Copyable text={`holdfast service open ${name}${seesAll() ? ` --tenant ${tenant}` : ""}`} />
    </DialogButton>
  );
}

function Scale({ service }: Props): JSX.Element {
  const submit = async (value: (name: string) => string): Promise<undefined> => {
    const range = { instances_min: Number(value("min")), instances_max: Number(value("max")) };
    const settings = { ...service.settings, ...range };
    await api.POST("/v1/services/{service}/update", { params: paramsOf(service), body: { settings } });
  };
  return (
    <DialogButton label={t("Scale")} title={service.name} submit={submit}>
      <Field label={t("Fewest instances")} hint={t("With 0, an idle service costs nothing.")}>
        <input name="min" type="number" min={0} required defaultValue={service.settings.instances_min} />
      </Field>
      <Field label={t("Most instances")}>
        <input name="max" type="number" min={0} required defaultValue={service.settings.instances_max} />
      </Field>
    </DialogButton>
  );
}

function Charts({ service: { minutes, decisions, created_ms } }: Props): JSX.Element {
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
  const access = { private: t("Private"), "signed-in": t("Signed-in"), public: t("Public") };
  return (
    <>
      {service.problem && (
        <p class="banner" role="status">
          {service.problem}
        </p>
      )}
      {typeof fallback === "number" && (
        <p class="banner" role="status">
          {t("The running revision is on probation. If it keeps failing, the service returns to revision {fallback}.", {
            fallback,
          })}
        </p>
      )}
      <Card title={t("Endpoint")}>
        {service.host_url && <Copyable text={service.host_url} />}
        {service.url && <Copyable text={service.url} />}
        <Facts
          items={[
            [t("Access"), access[service.options?.access ?? "private"]],
            [t("Instances"), `${service.ready} / ${service.desired}`],
            [t("Range"), `${settings.instances_min}–${settings.instances_max}`],
            [t("Revision"), service.status === "halted" ? service.stable_revision : service.revision],
            [t("Requests"), number(usage.requests)],
            [t("Errors"), number(usage.errors)],
            [t("Rate"), rate(service.micros_per_hour, currency)],
            [t("Cost so far"), money(service.cost_micros, currency)],
          ]}
        />
      </Card>
      <Card title={t("Last hour")}>
        <Charts service={service} />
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
            { title: t("Reason"), cell: ({ problem }) => problem ?? "–", minor: true },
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
            { title: t("Reason"), cell: ({ reason }) => reason },
          ]}
        />
      </Card>
      <Card title={t("API keys")}>
        <Table
          label={t("API keys")}
          rows={service.keys}
          rowKey={({ id }) => id}
          empty={<Copyable text={`holdfast service key create ${service.name}`} />}
          columns={[
            { title: t("Note"), cell: ({ id, note }) => note || id },
            { title: t("Requests"), cell: (key) => number(key.usage.requests), numeric: true },
            { title: t("Input"), cell: (key) => number(key.usage.input_tokens), numeric: true },
            { title: t("Output"), cell: (key) => number(key.usage.output_tokens), numeric: true },
          ]}
        />
      </Card>
    </>
  );
}

export function Service({ id }: { id: string }): JSX.Element {
  const params = { path: { service: id }, query: { tenant: parameter("tenant") || undefined } };
  const query = useQuery(params, () => body(api.GET("/v1/services/{service}", { params })), REFRESH);
  const service = query.data;
  return (
    <Page
      title={id}
      subtitle={service && <Status of={service} />}
      actions={
        service &&
        mayRent() && (
          <>
            <Open service={service} />
            <Scale service={service} />
          </>
        )
      }
    >
      <Loaded query={query}>{(loaded) => <Details service={loaded} />}</Loaded>
    </Page>
  );
}
