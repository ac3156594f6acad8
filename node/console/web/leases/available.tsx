// The GPU models that can be rented, with their prices and what is free in each zone.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { type Query, useQuery } from "../api/query";
import { cores, gpuMemory, gpuName, memory, number, price, size } from "../format";
import { link, parameter, setParameters } from "../location";
import { isAdmin, mayRent } from "../session";
import { t } from "../text";
import { Card, Page } from "../ui/layout";
import { Empty, Loaded } from "../ui/states";
import { TenantField } from "./tenant-field";
import "./launch.css";

/** Other tenants' leases change the free counts without an event that this tenant sees. */
const REFRESH_MS = 5_000;
const CHANGES = /^holdfast\.(placement-committed|allocation-ended|node-|tariff-set|spot-price-changed)/;

export type Offers = Schemas["OfferList"];

export function useOffers(tenant: string): Query<Offers> {
  const load = (): Promise<Offers> =>
    body(api.GET("/v1/offers", { params: { query: { tenant: tenant || undefined } } }));
  return useQuery(tenant, load, { on: ({ type }) => CHANGES.test(type), everyMs: REFRESH_MS, keep: true });
}

/** The public price list, which also has each model's CPU, memory and commitments. */
export function useListed(): Schemas["PublicModel"][] | undefined {
  return useQuery(null, () => body(api.GET("/v1/public")), {
    on: ({ type }) => /^holdfast\.(node-|tariff-set|policy-set)/.test(type),
  }).data?.models;
}

/** What comes with one GPU. */
export function Resources({
  of: { cpu_milli, host_memory_mib, disk_bytes },
}: {
  of: Schemas["PublicModel"];
}): JSX.Element {
  const count = cores(cpu_milli);
  return (
    <small class="resources muted">
      <span>{t(count === "1" ? "1 CPU core" : "{count} CPU cores", { count })}</span>{" "}
      <span>{t("{size} memory", { size: memory(host_memory_mib) })}</span>{" "}
      {disk_bytes ? <span>{t("{size} disk", { size: size(disk_bytes) })}</span> : null}
    </small>
  );
}

/** A model in a list of options. */
export function offerLabel({ model, free, on_demand_micros: micros }: Schemas["GpuOffer"], currency: string): string {
  const name = micros == null ? gpuName(model) : `${gpuName(model)} · ${price(micros, currency)}`;
  return t("{model} ({free} free)", { model: name, free });
}

interface ModelProps {
  offer: Offers["offers"][number];
  currency: string;
  listed?: Schemas["PublicModel"];
}

function Model({ offer, currency, listed }: ModelProps): JSX.Element {
  const { model } = offer;
  const choice = (text: string, path: string, to: Record<string, string>): JSX.Element | string =>
    mayRent() ? <a href={link(path, { model, tenant: parameter("tenant"), ...to })}>{text}</a> : text;
  // Without a price of its own, a reservation costs the same as on demand.
  const reserved = offer.reserved_micros === offer.on_demand_micros ? null : offer.reserved_micros;
  const prices = [
    ["On demand", offer.on_demand_micros],
    ["Spot", offer.spot_micros],
    ["Reserved in advance", reserved],
  ] as const;
  // The public price list omits the discount of a tenant that an operator has selected, so derive it.
  const discount = (offer.on_demand_micros ?? 1) / (listed?.on_demand_micros || 1);
  const term = (months: number): JSX.Element | string => {
    const text = t("{months}-month commitment", { months });
    return isAdmin() ? (
      <a href={link("/commitments", { model, months: String(months), tenant: parameter("tenant") })}>{text}</a>
    ) : (
      text
    );
  };
  const free = ({ free, total }: { free: number; total: number }): string =>
    t("{free} of {total} free", { free: number(free), total: number(total) });
  return (
    <Card
      title={`${gpuName(model)} · ${gpuMemory(offer.memory_mib)}`}
      actions={<span class={`badge ${offer.free ? "good" : "warn"}`}>{free(offer)}</span>}
    >
      <div class="stack">
        {listed && <Resources of={listed} />}
        <dl class="offer-prices">
          {prices.map(
            ([title, micros]) =>
              micros != null && (
                <div key={title}>
                  <dt>{title === "Spot" ? choice(t(title), "/rent", { plan: "spot" }) : t(title)}</dt>
                  <dd>{price(micros, currency)}</dd>
                </div>
              ),
          )}
          {listed?.commitments.map(({ months, micros }) => (
            <div key={months}>
              <dt>{term(months)}</dt>
              <dd>{price(Math.round(micros * discount), currency)}</dd>
            </div>
          ))}
        </dl>
      </div>
      <ul class="offer-zones">
        {offer.zones.map((zone) => (
          <li key={zone.zone}>
            <span>{choice(t("Zone {zone}", { zone: zone.zone }), "/launch", { zone: zone.zone })}</span>
            <span class="offer-bar">
              <span style={{ width: `${(100 * zone.free) / (zone.total || 1)}%` }} />
            </span>
            <span class="muted">{free(zone)}</span>
          </li>
        ))}
      </ul>
      {mayRent() && (
        <div class="row">
          <a class="button primary" href={link("/rent", { model, tenant: parameter("tenant") })}>
            {t("Rent {model}", { model: gpuName(model) })}
          </a>
          <a class="button" href={link("/launch", { model, tenant: parameter("tenant") })}>
            {t("Run a job on {model}", { model: gpuName(model) })}
          </a>
        </div>
      )}
    </Card>
  );
}

export function Available(): JSX.Element {
  const tenant = parameter("tenant");
  const offers = useOffers(tenant);
  const listed = useListed();
  return (
    <Page
      title={t("Available GPUs")}
      subtitle={t("Prices and resources are per GPU. Billing is by the second.")}
      actions={<TenantField value={tenant} none={t("Default")} change={(tenant) => setParameters({ tenant })} />}
    >
      <Loaded query={offers}>
        {({ offers, currency }) =>
          offers.length ? (
            <div class="offers">
              {offers.map((offer) => (
                <Model
                  key={offer.model}
                  offer={offer}
                  currency={currency}
                  listed={listed?.find(({ model }) => model === offer.model)}
                />
              ))}
            </div>
          ) : (
            <Empty>{t("This cluster has no GPUs yet.")}</Empty>
          )
        }
      </Loaded>
    </Page>
  );
}
