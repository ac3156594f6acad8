// Runs an ended array's failed and cancelled tasks again, from a quote.
import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { amountText } from "../amount";
import { api, body, type Schemas } from "../api/client";
import { useQuery } from "../api/query";
import { number } from "../format";
import { useIdempotentRequest } from "../leases/once";
import { parseAmount, parseDuration, spellDuration } from "../leases/parse";
import { Price } from "../leases/quote";
import { useDebounced } from "../leases/settled";
import type { LeaseView } from "../leases/status";
import { t } from "../text";
import { DialogButton, Field, PLAIN } from "../ui/form";
import { Loaded } from "../ui/states";

function terms(duration: string, cap: string, currency: string): { duration_ms: number; cap_micros?: number } {
  return { duration_ms: parseDuration(duration), cap_micros: cap.trim() ? parseAmount(cap, currency) : undefined };
}

function Form({ lease, count }: { lease: LeaseView; count: number }): JSX.Element {
  const [duration, setDuration] = useState(spellDuration(lease.duration_ms));
  const [cap, setCap] = useState(amountText(lease.cap_micros));
  const [typed, { currency, share_milli }] = [useDebounced({ duration, cap }), lease];
  const query = useQuery(typed, async () => {
    const request = { params: { path: { lease: lease.id } }, body: terms(typed.duration, typed.cap, currency) };
    const quote = await body(api.POST("/v1/leases/{lease}/rerun/quote", request));
    return { quote, order: { devices: lease.devices_min, share_milli, duration_ms: request.body.duration_ms * count } };
  });
  return (
    <>
      <p>
        {t("Failed and cancelled tasks to run again: {count}. The others keep their results.", {
          count: number(count),
        })}
      </p>
      <Field label={t("Time per task")} hint={t("Such as 2h, 90min or 1d 12h.")}>
        <input
          name="duration"
          required
          value={duration}
          onInput={(event) => setDuration(event.currentTarget.value)}
          {...PLAIN}
        />
      </Field>
      <Field label={t("Cost cap")} hint={t("For all tasks of this rerun, in {currency}.", { currency })}>
        {/* Without a cap, the API repeats the last one. */}
        <input
          name="cap"
          required={Boolean(lease.cap_micros)}
          value={cap}
          onInput={(event) => setCap(event.currentTarget.value)}
          {...PLAIN}
        />
      </Field>
      <Loaded query={query}>{(priced) => <Price {...priced} />}</Loaded>
    </>
  );
}

export function Rerun({ lease, done }: { lease: LeaseView; done: () => void }): JSX.Element | null {
  const sendOnce = useIdempotentRequest<Schemas["Rerun"]>();
  const count = lease.array ? lease.array.failed + lease.array.cancelled : 0;
  if (!count || lease.status !== "ended") return null;
  const submit = async (value: (name: string) => string): Promise<undefined> => {
    const order = terms(value("duration"), value("cap"), lease.currency);
    await sendOnce([lease.id, order], order, ({ body, params }) =>
      api.POST("/v1/leases/{lease}/rerun", { body, params: { ...params, path: { lease: lease.id } } }),
    );
    done();
  };
  return (
    <DialogButton
      label={t("Rerun failed tasks")}
      confirm={t("Rerun")}
      title={lease.label ?? lease.id}
      look="primary"
      submit={submit}
    >
      <Form lease={lease} count={count} />
    </DialogButton>
  );
}
