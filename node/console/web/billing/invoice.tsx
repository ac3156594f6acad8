// One invoice: its lines, totals, payments and downloads.
import type { JSX } from "preact";
import { useRef, useState } from "preact/hooks";
import { api, body, type Schemas } from "../api/client";
import { type Query, useAction, useQuery } from "../api/query";
import { gpuName, money, number, time } from "../format";
import { link, parameter } from "../location";
import { type Text, t, word } from "../text";
import { Card, Facts, Page } from "../ui/layout";
import { Empty, Failure, Loaded } from "../ui/states";
import { Explanation } from "./explain";
import { chosenTenant, filterBySearch, Search } from "./inputs";
import { useInvoices } from "./invoices";
import { Balance, Due, Finality, kindTitle, metered, monthName, PagedTable, percent, Subject } from "./parts";
import { apiLink } from "./report";

type Document = Schemas["Invoice"];
type Line = Schemas["InvoiceLine"];

/** The API sends an invoice whole, so a longer draft reloads only on request. */
const LIVE_LINES_MAX = 1_000;
const DRAFT_MS = 10_000;
const FORMATS = [
  ["csv", "CSV"],
  ["focus", "FOCUS"],
  ["hledger", "hledger"],
  ["json", "JSON"],
  ["table", "TXT"],
  ["html", "HTML"],
];

function isLive(invoice: Document): boolean {
  return !invoice.is_final && invoice.lines.length <= LIVE_LINES_MAX;
}

function useInvoice(month: string): [Query<Document>, refresh: () => Promise<void>] {
  // Entries come with their lines, so that those of a draft add up.
  const query = { tenant: chosenTenant(), currency: parameter("currency") || undefined, explain: true };
  const key = JSON.stringify([month, query]);
  const last = useRef<{ key: string; invoice: Document } | undefined>(undefined);
  const fetch = async (): Promise<Document> => {
    const invoice = await body(api.GET("/v1/invoices/{month}", { params: { path: { month }, query } }));
    last.current = { key, invoice };
    return invoice;
  };
  const load = async (): Promise<Document> =>
    last.current?.key === key && !isLive(last.current.invoice) ? last.current.invoice : fetch();
  const result = useQuery(key, load, { everyMs: DRAFT_MS });
  return [result, () => fetch().then(result.reload)];
}

function details({
  kind,
  gpu_milli,
  models,
  plan,
  discount_ppm,
  reference,
  note,
  corrects = [],
  tax_ppm,
  tax_included,
}: Line): string {
  const gpus = (kind === "gpu" || kind === "reservation") && [
    gpu_milli ? `${number(gpu_milli / 1_000)} × ${models.map(gpuName).join(" + ")}` : t("No GPU"),
    plan && word(plan),
    discount_ppm && t("{percent} discount", { percent: percent(discount_ppm) }),
  ];
  const corrected = corrects.map((invoice) => t("corrects {invoice}", { invoice }));
  const tax = typeof tax_ppm === "number" && `${t("Tax")} ${percent(tax_ppm)}`;
  const included = tax && tax_included && t("included in prices");
  return [...(gpus || []), reference, note, ...corrected, tax, included].filter(Boolean).join(" · ");
}

const STORAGE: Record<string, Text> = {
  workspace: "Workspace storage",
  volume: "Volume storage",
  image: "Image storage",
};

function title({ kind, gpu_milli, volume }: Line): string {
  const storage = kind === "storage" && STORAGE[volume ?? ""];
  if (storage) return t(storage);
  return kind === "gpu" && !gpu_milli ? t("CPU and memory time") : kindTitle(kind);
}

function lineKey(line: Line): string {
  return [
    line.lease,
    line.reservation,
    line.volume,
    line.label,
    line.kind,
    line.unit_micros,
    line.reference,
    line.tax_ppm,
    line.tax_included,
  ].join("/");
}

/** One row per tax rate. */
function taxRows({ taxes, tax_name, tax_ppm, tax_micros, currency }: Document): [string, string][] {
  return (taxes ?? [{ ppm: tax_ppm, tax_micros, included: false }]).map((tax) => [
    `${word(tax_name || "Tax")} (${percent(tax.ppm)}${tax.included ? `, ${t("included in prices")}` : ""})`,
    money(tax.tax_micros, currency),
  ]);
}

function Lines({ invoice }: { invoice: Document }): JSX.Element {
  const { currency } = invoice;
  const [explained, setExplained] = useState<Line>();
  const [showsFree, setShowsFree] = useState(false);
  const charged = invoice.lines.filter((line) => line.rounded_micros);
  const shown = showsFree ? invoice.lines : charged;
  const lines = filterBySearch(
    shown,
    (line) =>
      `${line.lease ?? line.reservation ?? ""} ${line.label ?? ""} ${line.project ?? ""} ${line.models} ${details(line)} ${title(line)}`,
  );
  const subject = (line: Line): string => line.lease ?? line.reservation ?? word(line.volume ?? "");
  const name = (line: Line): string =>
    [subject(line) || line.reference, line.volume && line.label, title(line)].filter(Boolean).join(", ");
  const explain = (line: Line): JSX.Element | undefined =>
    line.entries && (
      <button
        type="button"
        class="small"
        aria-label={`${t("Explain")} ${name(line)}`}
        onClick={() => setExplained(line)}
      >
        {t("Explain")}
      </button>
    );
  return (
    <Card
      title={t("Charges")}
      actions={
        <>
          {charged.length < invoice.lines.length && (
            <label class="check">
              <input type="checkbox" checked={showsFree} onChange={() => setShowsFree(!showsFree)} />
              {t("Show lines without a charge")}
            </label>
          )}
          <span class="muted">{t("Lines: {count}", { count: number(shown.length) })}</span>
        </>
      }
    >
      {(shown.length > 10 || parameter("q")) && (
        <div class="filters">
          <Search label={t("Find a name, ID, project or model")} />
        </div>
      )}
      <PagedTable
        label={t("Invoice lines")}
        rows={lines}
        rowKey={lineKey}
        filters={[invoice.number, parameter("q"), showsFree]}
        empty={t(shown.length ? "No line matches." : "No charges in this period.")}
        columns={[
          {
            title: t("Item"),
            name: true,
            cell: (line) => (
              <>
                {line.label} {!line.volume && <Subject id={subject(line)} />}
                <div class="narrow">{title(line)}</div>
              </>
            ),
          },
          shown.some((line) => line.project) && { title: t("Project"), minor: true, cell: (line) => line.project },
          {
            title: t("Description"),
            minor: true,
            cell: (line) => (
              <>
                {title(line)}
                <div class="muted">{details(line)}</div>
              </>
            ),
          },
          { title: t("Quantity"), numeric: true, minor: true, cell: (line) => metered(line, currency)[0] },
          { title: t("Unit price"), numeric: true, minor: true, cell: (line) => metered(line, currency)[1] },
          { title: t("Amount"), numeric: true, cell: (line) => money(line.rounded_micros, currency) },
          { title: t("Evidence"), numeric: true, cell: explain },
        ]}
      />
      <div class="sums">
        <Facts
          list
          items={[
            [t("Subtotal"), money(invoice.subtotal_micros, currency)],
            ...taxRows(invoice),
            [t("Total"), money(invoice.gross_micros, currency)],
          ]}
        />
      </div>
      {explained && (
        <Explanation
          title={name(explained)}
          details={details(explained)}
          line={explained}
          invoice={invoice}
          close={() => setExplained(undefined)}
        />
      )}
    </Card>
  );
}

function Payments({ invoice: { payments, currency, ...invoice } }: { invoice: Document }): JSX.Element {
  return (
    <Card title={t("Payments")}>
      <PagedTable
        label={t("Payments")}
        rows={payments}
        rowKey={(payment) => payment.reference}
        limit={10}
        empty={t("No payments in this month.")}
        columns={[
          { title: t("Time"), minor: true, cell: (payment) => time(payment.at_ms, invoice.time_zone) },
          {
            title: t("Reference"),
            name: true,
            cell: (payment) => (
              <>
                {/* Every other payment must have a reference. */}
                {payment.reference || kindTitle("trial-credit")}
                <div class="muted">{payment.note}</div>
              </>
            ),
          },
          { title: t("Amount"), numeric: true, cell: (payment) => money(payment.amount_micros, currency) },
        ]}
      />
      <div class="sums">
        <Facts
          list
          items={[
            [
              t("Opening balance"),
              <Balance key="opening" micros={invoice.opening_balance_micros} currency={currency} />,
            ],
            [
              t("Payments"),
              money(
                payments.reduce((sum, payment) => sum + payment.amount_micros, 0),
                currency,
              ),
            ],
            [t("This invoice"), money(0 - invoice.gross_micros, currency)],
            [
              t("Closing balance"),
              <Balance key="closing" micros={invoice.closing_balance_micros} currency={currency} />,
            ],
          ]}
        />
      </div>
    </Card>
  );
}

function fileLink({ month, tenant, currency }: Document, format: string | undefined): string {
  return apiLink(`/v1/invoices/${month}`, { tenant, currency, format });
}

/** The invoice itself never changes, so later payments come from the list. */
function PaymentStatus({ invoice }: { invoice: Document }): JSX.Element | null {
  const totals = useInvoices(invoice.tenant).data?.find(
    (row) => row.month === invoice.month && row.currency === invoice.currency,
  );
  return totals ? <Due totals={totals} /> : null;
}

function Details({ invoice }: { invoice: Document }): JSX.Element {
  const { month, tenant, seller, buyer, other_currencies } = invoice;
  const fact = (name: Text, value: string | undefined): [string, string] | false => (value ? [t(name), value] : false);
  const others = other_currencies.map((currency) => (
    <a key={currency} href={link(`/invoices/${month}`, { tenant, currency })}>
      {currency}
    </a>
  ));
  const files = FORMATS.map(([format, name]) => (
    <a key={format} class="button small" download href={fileLink(invoice, format)}>
      {name}
    </a>
  ));
  return (
    <Card title={t("Details")}>
      <Facts
        list
        items={[
          [t("Invoice number"), invoice.number],
          fact("Billing time zone", invoice.time_zone),
          fact("Due date", invoice.due?.date),
          Boolean(invoice.due) && [t("Amount due"), <PaymentStatus key="due" invoice={invoice} />],
          seller
            ? [
                t("Seller"),
                <span key="seller" class="address">
                  {seller}
                </span>,
              ]
            : false,
          fact("Seller's tax ID", invoice.seller_tax_id),
          [
            t("Billed to"),
            <span key="buyer" class="address">
              {buyer || tenant}
            </span>,
          ],
          fact("Buyer's tax ID", invoice.buyer_tax_id),
          others.length > 0 && [
            t("Other currencies"),
            <span key="others" class="row">
              {others}
            </span>,
          ],
          [
            t("Download"),
            <span key="files" class="row">
              {files}
            </span>,
          ],
        ]}
      />
      {invoice.is_rebuilt && (
        <p class="muted">{t("This month precedes the ledger. It was rebuilt from events and has no tax.")}</p>
      )}
    </Card>
  );
}

export function Invoice({ id }: { id: string }): JSX.Element {
  const [[query, refresh], action] = [useInvoice(id), useAction()];
  const invoice = query.data;
  return (
    <Page
      title={t(invoice?.is_credit_note ? "Credit note for {month}" : "Invoice for {month}", {
        month: monthName(invoice?.month ?? id),
      })}
      subtitle={
        invoice && (
          <>
            <Finality final={invoice.is_final} />
            <span>{invoice.tenant}</span>
            {invoice.as_of_ms ? <span>{t("Counted up to {time}", { time: time(invoice.as_of_ms) })}</span> : null}
          </>
        )
      }
      actions={
        <>
          <a class="button" href={link("/invoices", { tenant: parameter("tenant") })}>
            {t("All invoices")}
          </a>
          {invoice && !invoice.is_final && !isLive(invoice) && (
            <button type="button" disabled={action.busy} onClick={() => action.run(refresh)}>
              {t("Refresh")}
            </button>
          )}
          {invoice && (
            <>
              <a class="button" href={fileLink(invoice, "html")} target="_blank" rel="noopener">
                {t("Printable invoice")}
              </a>
              <a class="button primary" download href={fileLink(invoice, "pdf")}>
                {t("Download PDF")}
              </a>
            </>
          )}
        </>
      }
    >
      {action.error && <Failure error={action.error} />}
      <Loaded query={query}>
        {(invoice) =>
          // A month before the tenant's first charge or payment has no currency.
          invoice.currency ? (
            <>
              <Lines invoice={invoice} />
              <div class="columns">
                <Details invoice={invoice} />
                <Payments invoice={invoice} />
              </div>
            </>
          ) : (
            <Empty>{t("No charges in this period.")}</Empty>
          )
        }
      </Loaded>
    </Page>
  );
}
