// The dialogs that post a payment, refund, payout or charge to a tenant's account.
import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { parseAmount } from "../amount";
import { api, type Schemas } from "../api/client";
import { money } from "../format";
import { type Text, t } from "../text";
import { DialogButton, Field, PLAIN } from "../ui/form";
import type { Account } from "./account";
import type { Values } from "./inputs";
import { useInvoices } from "./invoices";
import { monthName } from "./parts";
import { parsePercent } from "./settings";

type Kind = Schemas["TransactionKind"];

const KINDS: Record<Kind, [label: Text, effect: Text]> = {
  payment: ["Record payment", "Money that you received. It raises the balance."],
  refund: [
    "Refund charges",
    "Credits the current invoice, with the tax that was charged. Enter the amount before added tax.",
  ],
  payout: ["Record payout", "Money that you paid back. It lowers the balance; Holdfast transfers nothing."],
  adjustment: ["Add charge", "Adds a line to the current invoice. Enter the amount before added tax."],
};

function RefundFields({ account }: { account: Account }): JSX.Element {
  const months = new Set([account.month, ...(useInvoices(account.tenant).data ?? []).map(({ month }) => month)]);
  const [month, setMonth] = useState(account.month);
  return (
    <>
      <Field label={t("Charges to refund")}>
        <select name="month" value={month} onChange={(event) => setMonth(event.currentTarget.value)}>
          {[...months].map((month) => (
            <option key={month} value={month}>
              {monthName(month)}
            </option>
          ))}
          <option value="">{t("One lease")}</option>
        </select>
      </Field>
      {month ? (
        <Field key="tax" label={t("Tax rate")} hint={t("Optional. Refunds only the charges at this rate.")}>
          <input name="tax" {...PLAIN} />
        </Field>
      ) : (
        <Field key="lease" label={t("Lease")}>
          <input name="lease" required placeholder="lease-12" {...PLAIN} />
        </Field>
      )}
    </>
  );
}

export function Transaction({ kind, account, done }: { kind: Kind; account: Account; done: () => void }): JSX.Element {
  const [others, [label, effect], { tenant }] = [Object.keys(account.other_balances_micros), KINDS[kind], account];
  const submit = async (value: Values): Promise<JSX.Element> => {
    const [currency, reference] = [value("currency") || account.currency, value("reference").trim()];
    const amount_micros = parseAmount(value("amount"), currency);
    if (!amount_micros) throw new Error(t("The amount must be more than zero."));
    const refunded = {
      month: value("month") || undefined,
      lease: value("lease").trim().replace(/^\d+$/, "lease-$&") || undefined,
      tax_ppm: value("tax").trim() ? parsePercent(value("tax")) : undefined,
    };
    await api.POST("/v1/tenants/{tenant}/transactions", {
      params: { path: { tenant } },
      body: { kind, amount_micros, currency, reference, note: value("note").trim(), ...refunded },
    });
    done();
    const amount = money(amount_micros, currency, true);
    return <p role="status">{t("Recorded {amount} with the reference {reference}.", { amount, reference })}</p>;
  };
  return (
    <DialogButton
      label={t(label)}
      title={`${t(label)} · ${tenant}`}
      look={kind === "payment" ? "primary" : ""}
      submit={submit}
    >
      <p class="muted">{t(effect)}</p>
      <Field label={others.length ? t("Amount") : `${t("Amount")} (${account.currency})`}>
        <input name="amount" required inputMode="decimal" autocomplete="off" />
      </Field>
      {others.length > 0 && (
        <Field label={t("Currency")}>
          <select name="currency">
            {[account.currency, ...others].map((code) => (
              <option key={code}>{code}</option>
            ))}
          </select>
        </Field>
      )}
      {kind === "refund" && <RefundFields account={account} />}
      <Field label={t("Reference")} hint={t("Such as the bank transfer’s ID. Each can be used only once.")}>
        <input name="reference" required autocomplete="off" />
      </Field>
      <Field label={t("Note")} hint={t("Optional; shown on the invoice.")}>
        <input name="note" autocomplete="off" />
      </Field>
    </DialogButton>
  );
}
