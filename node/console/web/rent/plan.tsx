// The choice between the tenant's commitment, on demand and spot.
import type { ComponentChildren, JSX } from "preact";
import type { Schemas } from "../api/client";
import { price } from "../format";
import { type Text, t } from "../text";
import { Choices, type Option } from "../ui/choices";

interface PlanProps {
  /** A request's `plan`. Without one, it uses a matching commitment, also one that is bought later. */
  value: string;
  change: (plan: string) => void;
  /** Absent if the request accepts several models. */
  offer?: Schemas["GpuOffer"];
  currency: string;
  /** Says whether a commitment matches. */
  quote?: Schemas["Quote"];
  label?: string;
  children?: ComponentChildren;
}

export function PlanChoice({ value, change, offer, currency, quote, label, children }: PlanProps): JSX.Element {
  const isCommitted = Boolean(quote?.reservation ?? quote?.idle_reservation);
  const perGpu = (micros?: number | null): string | false =>
    micros != null && t("{price} per GPU", { price: price(micros, currency) });
  const option = (value: string, title: Text, cost: string | false, about: Text): Option => ({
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
      value={value === "spot" || (value === "on-demand" && isCommitted) ? value : ""}
      change={change}
      options={[
        isCommitted && option("", "Your commitment", t("No extra charge"), "Uses GPUs that you already pay for."),
        option(isCommitted ? "on-demand" : "", "On demand", onDemand, "Pay by the second, and stop at any time."),
        hasSpot && option("spot", "Spot", spot, "Cheaper, but can be interrupted."),
      ]}
    >
      {children}
    </Choices>
  );
}
