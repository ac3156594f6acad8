// The gallery's GPUs, with their prices and availability.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { type Query, useQuery } from "../api/query";
import { gpuMemory, gpuName, price } from "../format";
import { type Offers, Resources } from "../leases/available";
import { t } from "../text";
import { Choices } from "../ui/choices";
import { Field } from "../ui/form";
import { NO_GPU } from "../workspaces/order";

type Offer = Schemas["GpuOffer"];

/** The models of the tenant's commitments that nothing uses now. */
export function useIdleModels(tenant?: string): Query<string[]> {
  const load = async (): Promise<string[]> => {
    const params = { query: { tenant: tenant ?? "default" } };
    const { reservations } = await body(api.GET("/v1/reservations", { params }));
    // A suspended commitment has no members.
    const idle = reservations.filter((one) => one.from_ms <= Date.now() && one.members.length && !one.leases.length);
    return idle.flatMap(({ models }) => models);
  };
  return useQuery(tenant, load, { on: ({ type }) => type.startsWith("holdfast.reservation-"), keep: true });
}

function hourly({ on_demand_micros, spot_micros, reserved_micros }: Offer): number | undefined {
  return on_demand_micros ?? spot_micros ?? reserved_micros ?? undefined;
}

/** The models that have a price, cheapest first. */
export function forRent(offers: Offer[]): Offer[] {
  return offers
    .filter((offer) => hourly(offer) !== undefined)
    .sort((one, other) => (hourly(one) ?? 0) - (hourly(other) ?? 0));
}

interface GpuProps extends Offers {
  label: string;
  model: string;
  count: string;
  idle: string[];
  listed?: Schemas["PublicModel"][];
  change: (choice: { model?: string; gpus?: string }) => void;
}

export function GpuChoice({ label, offers, currency, model, count, idle, listed, change }: GpuProps): JSX.Element {
  const card = (offer: Offer): JSX.Element => {
    const [isIdle, details] = [idle.includes(offer.model), listed?.find(({ model }) => model === offer.model)];
    const free = offer.free ? t("{count} available", { count: offer.free }) : t("waits for a free GPU");
    return (
      <>
        <span class="row spread">
          <strong>{gpuName(offer.model)}</strong>
          <span class={`badge ${isIdle || offer.free ? "good" : "warn"}`}>{isIdle ? t("reserved for you") : free}</span>
        </span>
        <strong class="rate">{price(hourly(offer) ?? 0, currency)}</strong>
        <span>{t("{size} GPU memory", { size: gpuMemory(offer.memory_mib) })}</span>
        {details && <Resources of={details} />}
      </>
    );
  };
  const none = (
    <>
      <strong>{t("No GPU")}</strong>
      <small>{t("Prepare code and data first, and add a GPU at the next start.")}</small>
    </>
  );
  const chosen = offers.find((offer) => offer.model === model);
  const counts = new Set([...Array.from({ length: chosen?.node_gpus ?? 1 }, (_, index) => `${index + 1}`), count]);
  return (
    <Choices
      label={label}
      value={model}
      change={(model) => change({ model, gpus: undefined })}
      options={[...offers.map((offer) => ({ value: offer.model, view: card(offer) })), { value: NO_GPU, view: none }]}
    >
      {chosen && (
        <div class="filters">
          <Field label={t("Number of GPUs")}>
            <select value={count} onChange={(event) => change({ gpus: event.currentTarget.value })}>
              {[...counts].map((count) => (
                <option key={count}>{count}</option>
              ))}
            </select>
          </Field>
        </div>
      )}
    </Choices>
  );
}
