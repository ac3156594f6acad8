// The live price of a lease request, with every fee.
import type { JSX } from "preact";
import type { Schemas } from "../api/client";
import { duration, gpuCount, money, number, rate } from "../format";
import { t } from "../text";
import { Facts } from "../ui/layout";
import type { LeaseRequest } from "./order";

type Quote = Schemas["Quote"];
type Size = Pick<LeaseRequest, "devices" | "share_milli" | "duration_ms">;

function percent(ppm: number): string {
  return number(ppm / 1e6, { style: "percent", maximumFractionDigits: 4 });
}

/**
 * The reservation for a request to name: if another lease fills it, this one waits rather than paying an unquoted price.
 * A commitment that is used by default is not named, because the lease would then end with it.
 */
export function pinned(quote?: Quote): string | undefined {
  return (!quote?.guest && quote?.reservation) || undefined;
}

/** Uploads are not billed. */
export function storageNote(microsPerGbMonth: number, currency: string): string {
  return t("Workspaces, volumes, saved images, checkpoints and outputs cost {price} per GB-month extra.", {
    price: money(microsPerGbMonth, currency, true),
  });
}

function notes({ fees, currency, overage, reservation, guest }: Quote): string[] {
  const [storage, transfer] = [fees?.storage_micros_per_gb_month, fees?.transfer_micros_per_gb];
  return [
    overage && t("No reservation has room for this lease, so it is billed on demand."),
    reservation &&
      t(
        guest
          ? "Your commitment {reservation} pays for the GPUs. If it ends or is needed for other work, on-demand prices apply."
          : "{reservation} pays for the GPUs, and the lease cannot outlast it.",
        { reservation },
      ),
    fees?.discount_ppm && t("Rates include a discount of {percent}.", { percent: percent(fees.discount_ppm) }),
    fees?.included_tax_ppm && t("Prices include {percent} tax.", { percent: percent(fees.included_tax_ppm) }),
    !reservation && fees?.minimum_ms && t("At least {time} is billed.", { time: duration(fees.minimum_ms) }),
    storage && storageNote(storage, currency),
    transfer &&
      t("Copying checkpoints to another zone costs {price} per GB extra.", { price: money(transfer, currency, true) }),
    t("Billed by the second. Waiting and failover are free."),
  ].filter((note) => typeof note === "string");
}

export function Price({ quote, order }: { quote: Quote; order: Size }): JSX.Element {
  const { currency, fees, tax_micros: tax = 0 } = quote;
  const count = order.share_milli ? order.share_milli / 1_000 : order.devices;
  const amount = (label: string, micros?: number | null): [string, string] | null =>
    micros ? [label, money(micros, currency)] : null;
  return (
    <div class="quote">
      {quote.offers.map((offer) => (
        <Facts
          key={offer.model}
          list
          items={[
            [count ? gpuCount(count, [offer.model]) : t("No GPU"), rate(offer.micros_per_hour, currency)],
            [
              t(count ? "GPU time for {time}" : "CPU and memory time for {time}", {
                time: duration(order.duration_ms),
              }),
              money(offer.total_micros, currency),
            ],
            (offer.most_micros_per_hour ?? 0) > offer.micros_per_hour && [
              t("The spot price can rise to"),
              rate(offer.most_micros_per_hour ?? 0, currency),
            ],
            amount(t("Grace period, if used"), offer.grace_micros),
            amount(t("Minimum charge"), offer.minimum_micros),
            offer.capped_after_ms != null && [t("The cap ends it after"), duration(offer.capped_after_ms)],
          ]}
        />
      ))}
      <Facts
        list
        items={[
          amount(`${fees?.tax_name || t("Tax")} ${percent(fees?.tax_ppm ?? 0)}`, tax),
          [t("At most"), <strong key="most">{money(quote.most_micros + tax, currency)}</strong>],
        ]}
      />
      {quote.idle_reservation && (
        <p class="callout warn">
          {t("You would pay for this while GPUs of your commitment {reservation} are idle.", {
            reservation: quote.idle_reservation,
          })}
        </p>
      )}
      <ul class="muted">
        {notes(quote).map((note) => (
          <li key={note}>{note}</li>
        ))}
      </ul>
    </div>
  );
}
