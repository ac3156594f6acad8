// Adds time to a lease, at a quoted price.
import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { api, body, type Schemas } from "../api/client";
import { useQuery } from "../api/query";
import type { Values } from "../billing/inputs";
import { time } from "../format";
import { t } from "../text";
import { DialogButton, Field, PLAIN } from "../ui/form";
import { Loaded } from "../ui/states";
import { parseDuration } from "./parse";
import { Price } from "./quote";
import { useDebounced } from "./settled";
import type { LeaseView } from "./status";

const REFRESH_MS = 5_000;

interface ExtendProps {
  lease: LeaseView;
  /** The time that the dialog suggests. */
  usual: string;
  done?: () => void;
}

function Form({ lease, usual }: ExtendProps): JSX.Element {
  const [more, setMore] = useState(usual);
  const typed = useDebounced(more);
  const load = async (): Promise<{ more_ms: number; quote: Schemas["Quote"] }> => {
    const request = { params: { path: { lease: lease.id } }, body: { more_ms: parseDuration(typed) } };
    return { ...request.body, quote: await body(api.POST("/v1/leases/{lease}/renew/quote", request)) };
  };
  const query = useQuery(typed, load, { keep: true, everyMs: REFRESH_MS });
  const { expires_ms, share_milli } = lease;
  const devices = lease.devices || lease.devices_min;
  return (
    <>
      <Field label={t("Additional time")} hint={t("Such as 2h, 90min or 1d 12h.")}>
        <input name="more" required value={more} onInput={(event) => setMore(event.currentTarget.value)} {...PLAIN} />
      </Field>
      <Loaded query={query}>
        {({ more_ms, quote }) => (
          <>
            {expires_ms != null && <p>{t("It will stop at {time}.", { time: time(expires_ms + more_ms) })}</p>}
            <Price quote={quote} order={{ devices, share_milli, duration_ms: more_ms }} />
          </>
        )}
      </Loaded>
      {lease.cap_micros ? <p>{t("Its cost cap stays the same.")}</p> : null}
    </>
  );
}

export function Extend(props: ExtendProps): JSX.Element | null {
  const { lease, done } = props;
  if (lease.array || (lease.task && lease.cap_micros)) return null;
  const submit = async (value: Values): Promise<undefined> => {
    const params = { path: { lease: lease.id } };
    await api.POST("/v1/leases/{lease}/renew", { params, body: { more_ms: parseDuration(value("more")) } });
    done?.();
  };
  return (
    <DialogButton label={t("Extend")} title={t("Extend {name}", { name: lease.label ?? lease.id })} submit={submit}>
      <Form {...props} />
    </DialogButton>
  );
}
