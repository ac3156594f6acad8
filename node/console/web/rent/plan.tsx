// The choice between the tenant's commitment, on demand and spot.
import type { ComponentChildren, JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { useQuery } from "../api/query";
import { price } from "../format";
import type { LeaseRequest } from "../leases/order";
import { type Text, t } from "../text";
import { Choices, type Option } from "../ui/choices";

const REFRESH_MS = 5_000;

/** Returns the plan under which GPUs that are already paid for would run a request, if any would. */
function usePrepaidPlan(order?: LeaseRequest): "" | "reserved" | undefined {
  const request = order && { ...order, plan: undefined, spot_ceiling_micros: undefined };
  const load = async (): Promise<"" | "reserved" | undefined> => {
    if (!request) return undefined;
    const usual = await body(api.POST("/v1/quotes", { body: request }));
    if (usual.reservation) return "";
    if (!usual.idle_reservation) return undefined;
    // A reserved time window is used only on request.
    const named = await body(api.POST("/v1/quotes", { body: { ...request, plan: "reserved" } }));
    return named.reservation ? "reserved" : undefined;
  };
  return useQuery(request ?? null, load, { keep: true, everyMs: REFRESH_MS }).data;
}

interface PlanProps {
  /** A request's `plan`. Without one, it uses a matching commitment, also one that is bought later. */
  value: string;
  change: (plan: string) => void;
  /** Absent if the request accepts several models. */
  offer?: Schemas["GpuOffer"];
  currency: string;
  /** What a commitment has to match. */
  order?: LeaseRequest;
  label?: string;
  children?: ComponentChildren;
}

export function PlanChoice({ value, change, offer, currency, order, label, children }: PlanProps): JSX.Element {
  const prepaid = usePrepaidPlan(order);
  const onDemandPlan = prepaid === "" ? "on-demand" : "";
  const shown = { spot: "spot", "on-demand": onDemandPlan, reserved: prepaid }[value] ?? "";
  const perGpu = (micros?: number | null): ComponentChildren =>
    micros != null && (
      <>
        <span class="whole">{price(micros, currency)}</span> <small class="whole">{t("per GPU")}</small>
      </>
    );
  const option = (value: string, title: Text, cost: ComponentChildren, about: Text): Option => ({
    value,
    view: (
      <>
        <strong>{t(title)}</strong>
        {cost && <span>{cost}</span>}
        <small>{t(about)}</small>
      </>
    ),
  });
  const [onDemand, spot] = [perGpu(offer?.on_demand_micros), perGpu(offer?.spot_micros)];
  const hasSpot = !offer || Boolean(spot) || value === "spot";
  return (
    <Choices
      label={label ?? t("Plan")}
      look="plans wide"
      value={shown}
      change={change}
      options={[
        prepaid !== undefined &&
          option(
            prepaid,
            prepaid ? "Your reservation" : "Your commitment",
            t("No extra charge"),
            "Uses GPUs that you already pay for.",
          ),
        option(onDemandPlan, "On demand", onDemand, "Pay by the second, and stop at any time."),
        hasSpot && option("spot", "Spot", spot, "Cheaper, but can be interrupted."),
      ]}
    >
      {children}
    </Choices>
  );
}
