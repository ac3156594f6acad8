// Adding money to the balance, and the address on the tenant's invoices.
import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { amountText } from "../amount";
import { api, body, type Schemas } from "../api/client";
import { reloadAll } from "../api/live";
import { useAction, useQuery } from "../api/query";
import { Edit, type Values } from "../billing/inputs";
import { money, round } from "../format";
import { account, OwnFigures } from "../home/funds";
import { link, parameter } from "../location";
import { languageCode } from "../preferences";
import { t } from "../text";
import { DialogButton, Field } from "../ui/form";
import { Card, Page } from "../ui/layout";
import { Failure, Loaded } from "../ui/states";
import { AutoTopUp, Consent, parseTyped, type Setting, useAutoTopUp } from "./auto-top-up";
import { Support } from "./landing";
import { History, usePayments } from "./payments";

const PRESETS = [10, 50, 100, 500, 1_000, 5_000, 10_000, 50_000].map((units) => units * 1e6);
const PRESETS_SHOWN = 4;

function Checkout({ offer, automatic }: { offer: Schemas["TopUpMethods"]; automatic?: Setting }): JSX.Element {
  const { currency, min_micros, max_micros, methods } = offer;
  const isAllowed = (micros: number): boolean => micros >= min_micros && micros <= max_micros;
  const presets = PRESETS.filter(isAllowed).slice(0, PRESETS_SHOWN);
  const [amount, setAmount] = useState(amountText(presets[1] ?? min_micros));
  const [[method, setMethod], action] = [useState(methods[0]?.id), useAction()];
  const [below, setBelow] = useState<string>();
  const repeats = method === "stripe" && automatic?.offered ? automatic.charges_per_day_max : 0;
  const range = t("Enter between {least} and {most}.", {
    least: money(min_micros, currency),
    most: money(max_micros, currency),
  });
  const submit = (event: Event): void => {
    event.preventDefault();
    action.run(async () => {
      const amount_micros = parseTyped(amount, currency);
      const auto_below_micros = repeats && below !== undefined ? parseTyped(below, currency) : undefined;
      if (!isAllowed(amount_micros)) throw new Error(range);
      if ([amount_micros, auto_below_micros ?? 0].some((micros) => round(micros, currency) !== micros))
        throw new Error(t("The amount has too many decimals."));
      if (auto_below_micros === 0 || (auto_below_micros ?? 0) > amount_micros)
        throw new Error(t("The threshold must be above zero, and at most the amount."));
      const request = { amount_micros, auto_below_micros, method, language: languageCode() };
      location.assign((await body(api.POST("/v1/top-ups", { body: request }))).url);
    });
  };
  return (
    <form class="stack" onSubmit={submit}>
      <div class="row">
        {presets.map((micros) => (
          <button
            key={micros}
            type="button"
            aria-pressed={amount === amountText(micros)}
            onClick={() => setAmount(amountText(micros))}
          >
            {money(micros, currency, false, { minimumFractionDigits: 0 })}
          </button>
        ))}
      </div>
      <Field label={t("Amount in {currency}", { currency })} hint={range}>
        <input required inputMode="decimal" value={amount} onInput={(event) => setAmount(event.currentTarget.value)} />
      </Field>
      {methods.length > 1 && (
        <Field label={t("Payment method")}>
          <select value={method} onChange={(event) => setMethod(event.currentTarget.value)}>
            {methods.map(({ id, name }) => (
              <option key={id} value={id}>
                {name}
              </option>
            ))}
          </select>
        </Field>
      )}
      {repeats > 0 && (
        <Consent
          {...{ amount, currency, below, setBelow }}
          suggested={amountText(presets[0] ?? min_micros)}
          count={repeats}
        />
      )}
      {action.error && <Failure error={action.error} />}
      <button type="submit" class="primary" disabled={action.busy}>
        {t("Continue to payment")}
      </button>
    </form>
  );
}

function InvoiceAddress({ tenant, address }: Schemas["AccountView"]): JSX.Element {
  const submit = async (value: Values): Promise<undefined> => {
    await api.PUT("/v1/tenants/{tenant}/address", {
      params: { path: { tenant } },
      body: { address: value("address").trim() },
    });
    reloadAll();
  };
  const edit = (
    <DialogButton label={t("Edit")} confirm={t("Save")} title={t("Invoice address")} look="small" submit={submit}>
      <Edit name="address" label={t("Name, address and tax ID")} initial={address} rows={5} />
    </DialogButton>
  );
  return (
    <Card title={t("Invoice address")} actions={edit}>
      {address && <p class="address fingerprint">{address}</p>}
      <p class="muted">{t("Your name, address and tax ID appear on invoices that are not yet final.")}</p>
    </Card>
  );
}

export function TopUp(): JSX.Element {
  const [offer, result] = [useQuery(null, () => body(api.GET("/v1/top-ups/methods"))), parameter("result")];
  const automatic = useAutoTopUp();
  return (
    <Page title={t("Top up")}>
      {result === "paid" && (
        <div class="callout good row spread" role="status">
          {t("Thank you. The payment appears below as soon as the provider confirms it.")}
          <a class="button small" href={link("/rent")}>
            {t("Start a workspace")}
          </a>
        </div>
      )}
      {result === "cancelled" && (
        <p class="callout warn" role="status">
          {t("The payment was cancelled.")}
        </p>
      )}
      <OwnFigures />
      <AutoTopUp query={automatic} />
      <div class="columns level">
        <Card title={t("Add funds")}>
          <Loaded query={offer}>
            {(offer) =>
              offer.methods.length ? (
                <Checkout offer={offer} automatic={automatic.data} />
              ) : (
                <p>
                  {t("Online payment is not available. Contact the operator to pay.")} <Support />
                </p>
              )
            }
          </Loaded>
        </Card>
        {account.value && <InvoiceAddress {...account.value} />}
      </div>
      <Card title={t("Payment history")}>
        <Loaded query={usePayments()}>{({ payments }) => <History payments={payments} />}</Loaded>
      </Card>
    </Page>
  );
}
