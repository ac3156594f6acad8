// The services that the session may see.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import type { LiveEvent } from "../api/live";
import { useQuery } from "../api/query";
import { PagedTable } from "../billing/parts";
import { money, number, price } from "../format";
import { link } from "../location";
import { mayRent, seesAllTenants } from "../session";
import { t } from "../text";
import { Badge, Page, type Tone } from "../ui/layout";
import { Owner } from "../ui/share";
import { Loaded } from "../ui/states";

export type ServiceView = Omit<Schemas["ServiceView"], "instance">;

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
    <Page
      title={t("Services")}
      subtitle={t("HTTP endpoints behind the gateway, scaled with their load.")}
      actions={
        mayRent() && (
          <a class="button primary" href={link("/new-service")}>
            {t("New service")}
          </a>
        )
      }
    >
      <Loaded query={query}>
        {({ services }) => (
          <PagedTable
            label={t("Services")}
            rows={services}
            rowKey={({ tenant, name }) => `${tenant}/${name}`}
            filters=""
            empty={t("No services yet.")}
            columns={[
              {
                title: t("Name"),
                name: true,
                cell: ({ tenant, name }) => <a href={link(`/services/${name}`, { tenant })}>{name}</a>,
              },
              { title: t("Status"), cell: (service) => <Status of={service} /> },
              seesAllTenants() && { title: t("Tenant"), cell: ({ tenant }) => tenant, minor: true },
              services.some(({ owner }) => owner) && {
                title: t("Owner"),
                cell: (one) => <Owner {...one} />,
                minor: true,
                name: true,
              },
              {
                title: t("Instances"),
                cell: ({ ready, desired }) => `${ready} / ${desired}`,
                numeric: true,
                minor: true,
              },
              { title: t("Requests"), cell: ({ usage }) => number(usage.requests), numeric: true, minor: true },
              { title: t("Rate"), cell: (one) => price(one.micros_per_hour, one.currency), numeric: true, minor: true },
              { title: t("Cost"), cell: (one) => money(one.cost_micros, one.currency), numeric: true },
            ]}
          />
        )}
      </Loaded>
    </Page>
  );
}
