// The GPU models that can be rented, with their prices and what is free in each zone.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { type Query, useQuery } from "../api/query";
import { bytes, number, rate } from "../format";
import { link, parameter, setParameters } from "../location";
import { mayRent } from "../session";
import { t, word } from "../text";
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

function Model({ offer, currency }: { offer: Offers["offers"][number]; currency: string }): JSX.Element {
  const { model } = offer;
  const launch = (choice: Record<string, string>): string =>
    link("/launch", { model, tenant: parameter("tenant"), ...choice });
  const choice = (text: string, to: Record<string, string>): JSX.Element | string =>
    mayRent() ? <a href={launch(to)}>{text}</a> : text;
  // Without a price of its own, a reservation costs the same as on demand.
  const reserved = offer.reserved_micros === offer.on_demand_micros ? null : offer.reserved_micros;
  const prices = { "on-demand": offer.on_demand_micros, spot: offer.spot_micros, reserved };
  const free = ({ free, total }: { free: number; total: number }): string =>
    t("{free} of {total} free", { free: number(free), total: number(total) });
  return (
    <Card
      title={`${model.toUpperCase()} · ${bytes(offer.memory_mib * 2 ** 20)}`}
      actions={<span class={`badge ${offer.free ? "good" : "warn"}`}>{free(offer)}</span>}
    >
      <dl class="offer-prices">
        {Object.entries(prices).map(([plan, micros]) => (
          <div key={plan}>
            <dt>{micros == null ? word(plan) : choice(word(plan), { plan })}</dt>
            <dd>{micros == null ? "–" : rate(micros, currency)}</dd>
          </div>
        ))}
      </dl>
      <ul class="offer-zones">
        {offer.zones.map((zone) => (
          <li key={zone.zone}>
            <span>{choice(t("Zone {zone}", { zone: zone.zone }), { zone: zone.zone })}</span>
            <span class="offer-bar">
              <span style={{ width: `${(100 * zone.free) / (zone.total || 1)}%` }} />
            </span>
            <span class="muted">{free(zone)}</span>
          </li>
        ))}
      </ul>
      {mayRent() && (
        <a class="button primary" href={launch({})}>
          {t("Launch on {model}", { model: model.toUpperCase() })}
        </a>
      )}
    </Card>
  );
}

export function Available(): JSX.Element {
  const tenant = parameter("tenant");
  const offers = useOffers(tenant);
  return (
    <Page
      title={t("Available GPUs")}
      subtitle={t("Prices are per GPU and billed by the second.")}
      actions={<TenantField value={tenant} none={t("Default")} change={(tenant) => setParameters({ tenant })} />}
    >
      <Loaded query={offers}>
        {({ offers, currency }) =>
          offers.length ? (
            <div class="offers">
              {offers.map((offer) => (
                <Model key={offer.model} offer={offer} currency={currency} />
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
