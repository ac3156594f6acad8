// The services that the session may see.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import type { LiveEvent } from "../api/live";
import { useQuery } from "../api/query";
import { PagedTable } from "../billing/parts";
import { money, number, rate } from "../format";
import { link } from "../location";
import { seesAll } from "../session";
import { t } from "../text";
import { Badge, Copyable, Page, type Tone } from "../ui/layout";
import { Loaded } from "../ui/states";

export type ServiceView = Omit<Schemas["ServiceView"], "instance">;

const EXAMPLE =
  "holdfast service create chat 1xh100 --instances 1-8 --health /health -- sh -c 'vllm serve MODEL --port $PORT'";

/** Requests and cost change without an event that the console follows. */
export const REFRESH = {
  everyMs: 5_000,
  on: ({ type }: LiveEvent): boolean => /^holdfast\.(service-|instance-)/.test(type),
};

const TONES: Record<string, Tone> = {
  ready: "good",
  starting: "busy",
  updating: "busy",
  draining: "busy",
  queued: "warn",
  halted: "warn",
  stopped: "warn",
  failed: "bad",
  unhealthy: "bad",
  unreachable: "bad",
};

/** The status of a service or of an instance. */
export function Status({ of: { status } }: { of: { status: string } }): JSX.Element {
  return <Badge tone={TONES[status] ?? "plain"}>{status}</Badge>;
}

export function Services(): JSX.Element {
  const query = useQuery("services", () => body(api.GET("/v1/services")), REFRESH);
  return (
    <Page title={t("Services")} subtitle={t("HTTP endpoints behind the gateway, scaled with their load.")}>
      <Loaded query={query}>
        {({ services }) => (
          <PagedTable
            label={t("Services")}
            rows={services}
            rowKey={({ tenant, name }) => `${tenant}/${name}`}
            filters=""
            empty={
              <>
                <p>{t("No services yet. Create one from your project's directory:")}</p>
                <Copyable text={EXAMPLE} />
              </>
            }
            columns={[
              {
                title: t("Name"),
                cell: ({ tenant, name }) => <a href={link(`/services/${name}`, { tenant })}>{name}</a>,
              },
              { title: t("Status"), cell: (service) => <Status of={service} /> },
              seesAll() && { title: t("Tenant"), cell: ({ tenant }) => tenant, minor: true },
              { title: t("Instances"), cell: ({ ready, desired }) => `${ready} / ${desired}`, numeric: true },
              { title: t("Requests"), cell: ({ usage }) => number(usage.requests), numeric: true, minor: true },
              { title: t("Rate"), cell: (one) => rate(one.micros_per_hour, one.currency), numeric: true, minor: true },
              { title: t("Cost"), cell: (one) => money(one.cost_micros, one.currency), numeric: true },
            ]}
          />
        )}
      </Loaded>
    </Page>
  );
}
