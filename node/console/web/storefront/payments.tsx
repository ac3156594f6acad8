// Online payments: a tenant's own, or for operators all of them and those that reached no account.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { errorMessage } from "../api/errors";
import { type Query, useQuery } from "../api/query";
import { PagedTable } from "../billing/parts";
import { money, time } from "../format";
import { link } from "../location";
import { seesAllTenants } from "../session";
import { t } from "../text";
import { Card, Page } from "../ui/layout";
import { Loaded } from "../ui/states";

type Payment = Schemas["PaymentView"];

export function usePayments(tenant?: string): Query<Schemas["PaymentList"]> {
  return useQuery([tenant], () => body(api.GET("/v1/payments", { params: { query: { tenant } } })), { everyMs: 5_000 });
}

function Amount({
  amount_micros,
  refunded_micros: refunded,
  disputed_micros: disputed,
  currency,
}: Payment): JSX.Element {
  return (
    <>
      {money(amount_micros, currency)}
      {refunded > 0 && <div class="muted">{t("{amount} refunded", { amount: money(refunded, currency) })}</div>}
      {disputed > 0 && <div class="owed">{t("{amount} disputed", { amount: money(disputed, currency) })}</div>}
    </>
  );
}

/** With `tenant`, the payments are a short list on that tenant's page. */
export function History({ payments, tenant }: { payments: Payment[]; tenant?: string }): JSX.Element {
  return (
    <PagedTable
      label={t("Payment history")}
      rows={payments}
      rowKey={({ reference }) => reference}
      limit={tenant ? 5 : undefined}
      empty={t("No online payments yet.")}
      columns={[
        { title: t("Time"), cell: ({ at_ms }) => (at_ms ? time(at_ms) : "–") },
        seesAllTenants() &&
          !tenant && {
            title: t("Tenant"),
            cell: ({ tenant }) => <a href={link("/tenants", { tenant })}>{tenant}</a>,
            name: true,
          },
        { title: t("Reference"), cell: ({ reference }) => <code>{reference}</code>, minor: true },
        { title: t("Amount"), cell: (payment) => <Amount {...payment} />, numeric: true },
      ]}
    />
  );
}

export function Payments(): JSX.Element {
  return (
    <Page title={t("Online payments")}>
      <Loaded query={usePayments()}>
        {({ payments, uncredited }) => (
          <>
            {uncredited.length > 0 && (
              <Card title={t("Payments received but not credited")}>
                <p>{t("Refund each at the provider, or record it under Tenants with the same reference.")}</p>
                <PagedTable
                  label={t("Payments received but not credited")}
                  rows={uncredited}
                  rowKey={({ reference }) => reference}
                  empty=""
                  columns={[
                    { title: t("Reference"), cell: ({ reference }) => <code class="fingerprint">{reference}</code> },
                    { title: t("Tenant"), cell: ({ tenant }) => tenant, name: true },
                    { title: t("Reason"), cell: ({ cause }) => errorMessage(cause, cause, {}), minor: true },
                    { title: t("Amount"), cell: (row) => money(row.amount_micros, row.currency), numeric: true },
                  ]}
                />
              </Card>
            )}
            <History payments={payments} />
          </>
        )}
      </Loaded>
    </Page>
  );
}
