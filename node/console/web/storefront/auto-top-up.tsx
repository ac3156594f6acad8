// Automatic top-up: the consent in the checkout form, and the setting's status.
import type { JSX } from "preact";
import { parseAmount } from "../amount";
import { api, body, type Schemas } from "../api/client";
import { type Query, useAction, useQuery } from "../api/query";
import { money } from "../format";
import { type Text, t } from "../text";
import { Field } from "../ui/form";
import { Card } from "../ui/layout";
import { Failure } from "../ui/states";

export type Setting = Schemas["AutoTopUpView"];

const STOPS: Record<Schemas["AutoTopUpStop"], Text> = {
  declined: "The card was declined.",
  "authentication-required": "The bank requires the cardholder to authenticate.",
  failed: "The charge failed.",
  disputed: "A payment was disputed.",
  refunded: "A payment was refunded.",
  "account-inactive": "The account is suspended or closed.",
  "currency-changed": "The currency has changed.",
  restored: "The service was restored from a backup.",
  unavailable: "The operator no longer offers it.",
};

export function useAutoTopUp(): Query<Setting> {
  return useQuery(null, () => body(api.GET("/v1/top-ups/automatic")), { everyMs: 5_000 });
}

/** Chinese input methods type full-width digits. */
export function parseTyped(text: string, currency: string): number {
  return parseAmount(text.normalize("NFKC").trim(), currency);
}

/** Formats an amount that is still being typed. */
function preview(text: string, currency: string): string {
  try {
    return money(parseTyped(text, currency), currency);
  } catch {
    return "…";
  }
}

interface ConsentProps {
  amount: string;
  currency: string;
  /** The threshold as typed; undefined while the box is not ticked. */
  below?: string;
  suggested: string;
  setBelow: (below?: string) => void;
  count: number;
}

export function Consent({ amount, currency, below, suggested, setBelow, count }: ConsentProps): JSX.Element {
  return (
    <>
      <label class="check">
        <input
          type="checkbox"
          checked={below !== undefined}
          onChange={(event) => setBelow(event.currentTarget.checked ? suggested : undefined)}
        />
        {t("Top up automatically by this amount")}
      </label>
      {below !== undefined && (
        <>
          <Field label={t("When the available funds fall below")}>
            <input
              required
              inputMode="decimal"
              value={below}
              onInput={(event) => setBelow(event.currentTarget.value)}
            />
          </Field>
          <p>
            {t(
              "By paying, you agree that your card is saved and charged {amount} whenever the available funds fall below {below}, at most {count} times in 24 hours. You can turn this off here at any time.",
              { amount: preview(amount, currency), below: preview(below, currency), count },
            )}
          </p>
        </>
      )}
    </>
  );
}

export function AutoTopUp({ query: { data, reload } }: { query: Query<Setting> }): JSX.Element | null {
  const action = useAction();
  if (!data?.enabled && !data?.stopped) return null;
  const { amount_micros, below_micros, currency, stopped, offered, charges_per_day_max: count } = data;
  const turnOff = (): Promise<boolean> => action.run(() => api.DELETE("/v1/top-ups/automatic").then(reload));
  const button = (
    <button type="button" class="small" disabled={action.busy} onClick={turnOff}>
      {t(amount_micros ? "Turn off automatic top-up" : "Close")}
    </button>
  );
  return (
    <Card title={t("Automatic top-up")} actions={button}>
      {stopped ? (
        <p class="callout warn" role="status">
          {t("Automatic top-up has stopped.")} {t(STOPS[stopped] ?? STOPS.failed)}{" "}
          {offered && stopped !== "account-inactive" && t("To turn it on again, choose it with your next payment.")}
        </p>
      ) : (
        <p>
          {t(
            "Your card is charged {amount} whenever the available funds fall below {below}, at most {count} times in 24 hours.",
            { amount: money(amount_micros ?? 0, currency), below: money(below_micros ?? 0, currency), count },
          )}
        </p>
      )}
      {action.error && <Failure error={action.error} />}
    </Card>
  );
}
