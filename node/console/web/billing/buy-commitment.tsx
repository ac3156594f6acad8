// The dialog that quotes and buys a commitment.
import type { JSX } from "preact";
import { useRef, useState } from "preact/hooks";
import { api, body, type Schemas } from "../api/client";
import { useQuery } from "../api/query";
import { gpuName, money, rate, time } from "../format";
import { useIdempotentRequest } from "../leases/once";
import { GPUS_MAX, parseName } from "../leases/order";
import { parseCount } from "../leases/parse";
import { useDebounced } from "../leases/settled";
import { TenantField } from "../leases/tenant-field";
import { parameter } from "../location";
import { t, word } from "../text";
import { DialogButton, Field, PLAIN } from "../ui/form";
import { Facts } from "../ui/layout";
import { Loaded } from "../ui/states";
import { chosenTenant, type Values } from "./inputs";
import { percent } from "./parts";

/** The generated type is `unknown`, because the schema has alternatives. */
interface CommitmentRequest {
  tenant?: string;
  models: string[];
  devices: number;
  months: number;
  label?: string;
}

interface Quoted {
  order: CommitmentRequest;
  quote: Schemas["ReservationQuote"];
}

interface Props {
  models: string[];
  terms: Schemas["CommitmentTerm"][];
}

function Quote({ quote }: Quoted): JSX.Element {
  const { currency, fees, total_micros, tax_micros = 0 } = quote;
  const amount = money(total_micros + tax_micros, currency);
  return (
    <>
      <div class="quote">
        <Facts
          list
          items={[
            [t("Rate"), rate(quote.micros_per_hour, currency)],
            [t("Ends"), time(quote.until_ms)],
            tax_micros > 0 && [t("Subtotal"), money(total_micros, currency)],
            tax_micros > 0 && [
              `${word(fees?.tax_name || "Tax")} ${percent(fees?.tax_ppm ?? 0)}`,
              money(tax_micros, currency),
            ],
            [t("Total"), <strong key="total">{amount}</strong>],
          ]}
        />
      </div>
      <label class="check">
        <input key={total_micros + tax_micros} type="checkbox" required />
        {t("I agree to pay {amount}, even if I cancel or leave the GPUs unused.", { amount })}
      </label>
    </>
  );
}

/** `quoteRef` gets the quote while it matches the inputs. */
function Inputs({ models, terms, quoteRef }: Props & { quoteRef: { current?: Quoted } }): JSX.Element {
  const [draft, setDraft] = useState({
    tenant: chosenTenant() ?? "",
    model: models.find((model) => model === parameter("model")) ?? models[0] ?? "",
    gpus: "1",
    months: String((terms.find(({ months }) => String(months) === parameter("months")) ?? terms[0])?.months),
  });
  const debounced = useDebounced(draft);
  const load = async (): Promise<Quoted> => {
    const { tenant, model, gpus, months } = debounced;
    const order = {
      tenant: tenant || undefined,
      models: [model],
      devices: parseCount(gpus, GPUS_MAX),
      months: Number(months),
    };
    return { order, quote: await body(api.POST("/v1/reservations/quote", { body: order })) };
  };
  const quoted = useQuery(debounced, load, { everyMs: 3_000 });
  quoteRef.current = JSON.stringify(debounced) === JSON.stringify(draft) ? quoted.data : undefined;
  const bind = (name: keyof typeof draft): object => ({
    value: draft[name],
    onInput: (event: { currentTarget: { value: string } }) => setDraft({ ...draft, [name]: event.currentTarget.value }),
  });
  return (
    <>
      <p class="muted">{t("Your workspaces, jobs and services on this GPU model use the commitment automatically.")}</p>
      <TenantField value={draft.tenant} none={t("Default")} change={(tenant) => setDraft({ ...draft, tenant })} />
      <div class="launch-fields">
        <Field label={t("GPU model")}>
          <select {...bind("model")}>
            {models.map((model) => (
              <option key={model} value={model}>
                {gpuName(model)}
              </option>
            ))}
          </select>
        </Field>
        <Field label={t("Number of GPUs")}>
          <input {...bind("gpus")} inputMode="numeric" {...PLAIN} />
        </Field>
      </div>
      <Field label={t("Commitment term")}>
        <select {...bind("months")}>
          {terms.map(({ months, discount_ppm }) => (
            <option key={months} value={months}>
              {t("{months}-month commitment", { months })} ·{" "}
              {t("{percent} discount", { percent: percent(discount_ppm) })}
            </option>
          ))}
        </select>
      </Field>
      <Field label={t("Name")} hint={t("Optional.")}>
        <input name="name" {...PLAIN} />
      </Field>
      <Loaded query={quoted}>{(data) => <Quote {...data} />}</Loaded>
    </>
  );
}

export function BuyCommitment({ done }: { done: () => void }): JSX.Element | null {
  const [quoteRef, sendOnce] = [useRef<Quoted | undefined>(undefined), useIdempotentRequest<CommitmentRequest>()];
  const { data } = useQuery(null, async (): Promise<Props> => {
    const [{ policy }, { offers }] = await Promise.all([body(api.GET("/v1/pricing")), body(api.GET("/v1/offers"))]);
    return { terms: policy.commitments ?? [], models: offers.map(({ model }) => model) };
  });
  if (!data?.terms.length || !data.models.length) return null;
  const submit = async (value: Values): Promise<undefined> => {
    if (!quoteRef.current) throw new Error(t("There is no quote for this choice yet."));
    const name = value("name").trim();
    const order = { ...quoteRef.current.order, label: name ? parseName(name) : undefined };
    await sendOnce(order, order, (request) => api.POST("/v1/reservations", request));
    done();
  };
  return (
    <DialogButton label={t("Buy commitment")} title={t("New commitment")} look="primary" submit={submit}>
      <Inputs {...data} quoteRef={quoteRef} />
    </DialogButton>
  );
}
