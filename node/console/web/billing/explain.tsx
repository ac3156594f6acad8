// The ledger entries behind an invoice line, and the events behind each entry.
import type { JSX } from "preact";
import { useEffect, useId, useRef, useState } from "preact/hooks";
import type { Schemas } from "../api/client";
import { useQuery } from "../api/query";
import { money, time } from "../format";
import { eventTitle } from "../operator/event-title";
import { t } from "../text";
import { Badge, Copyable } from "../ui/layout";
import { Loaded } from "../ui/states";
import { type Evidence, evidence } from "./evidence";
import { metered, PagedTable } from "./parts";

type Entry = Schemas["BillEntry"];

function EventCell({ found: { event, text }, entry }: { found: Evidence; entry: Entry }): JSX.Element {
  return (
    <details class="evidence">
      <summary>
        {eventTitle(event)} {event.id === entry.opened_at && <Badge tone="busy">{t("starts the charge")}</Badge>}{" "}
        {event.id === entry.posted_at && <Badge tone="good">{t("posts the charge")}</Badge>}
      </summary>
      {text && <p lang="en">{text}</p>}
      <pre>{JSON.stringify({ id: event.id, type: event.type, data: event.data }, null, 2)}</pre>
    </details>
  );
}

function Events({ entry, lease }: { entry: Entry; lease?: string | null }): JSX.Element {
  const key = [lease, entry.opened_at, entry.posted_at];
  const expired = t("Some or all of these events are no longer in this node’s log. The ledger entry remains.");
  const isPartial = (events: Evidence[]): boolean =>
    [entry.opened_at, entry.posted_at].some((at) => at && events.every(({ event }) => event.id !== at));
  return (
    <Loaded query={useQuery(key, () => evidence(entry, lease))}>
      {(events) => (
        <>
          <PagedTable
            label={t("Events behind the charge")}
            rows={events}
            rowKey={({ event }) => event.id}
            filters={key}
            limit={20}
            empty={
              entry.opened_at || entry.posted_at
                ? expired
                : t("This charge is still running, so no event has posted it yet.")
            }
            columns={[
              {
                title: t("Time"),
                minor: true,
                cell: ({ event }) => <span class="whole">{time(Date.parse(event.time))}</span>,
              },
              { title: t("Event"), cell: (found) => <EventCell found={found} entry={entry} /> },
            ]}
          />
          {events.length > 0 && isPartial(events) && <p class="muted">{expired}</p>}
          {events.length > 0 && !entry.posted_at && (
            <p class="muted">{t("This charge is still running, so no event has posted it yet.")}</p>
          )}
        </>
      )}
    </Loaded>
  );
}

interface ExplanationProps {
  title: string;
  details: string;
  line: Schemas["InvoiceLine"];
  invoice: Schemas["Invoice"];
  close: () => void;
}

export function Explanation({ title, details, line, invoice: { currency }, close }: ExplanationProps): JSX.Element {
  const [dialog, id, entries] = [useRef<HTMLDialogElement>(null), useId(), line.entries ?? []];
  const [chosen, choose] = useState(entries[0]);
  useEffect(() => dialog.current?.showModal(), [dialog]);
  const amounts = { exact: money(line.amount_micros, currency, true), rounded: money(line.rounded_micros, currency) };
  const choice = (entry: Entry): JSX.Element => (
    <button type="button" class="small" aria-pressed={entry === chosen} onClick={() => choose(entry)}>
      {t("Show events")}
    </button>
  );
  return (
    <dialog ref={dialog} class="explanation" aria-labelledby={id} onClose={close}>
      <div class="stack">
        <div class="row spread">
          <div>
            <h2 id={id}>{title}</h2>
            <p class="muted">{details}</p>
          </div>
          <button type="button" onClick={() => dialog.current?.close()}>
            {t("Close")}
          </button>
        </div>
        <h3>{t("Ledger entries")}</h3>
        <PagedTable
          label={t("Ledger entries")}
          rows={entries}
          rowKey={(entry) => entries.indexOf(entry)}
          limit={10}
          empty=""
          columns={[
            { title: t("Start time"), cell: (entry) => time(entry.from_ms) },
            { title: t("End time"), minor: true, cell: (entry) => time(entry.until_ms) },
            { title: t("Quantity"), numeric: true, minor: true, cell: (entry) => metered(entry, currency)[0] },
            { title: t("Unit price"), numeric: true, minor: true, cell: (entry) => metered(entry, currency)[1] },
            { title: t("Exact amount"), numeric: true, cell: (entry) => money(entry.amount_micros, currency, true) },
            entries.length > 1 && { title: t("Events"), numeric: true, cell: choice },
          ]}
        />
        <p class="muted">{t("The entries add up to {exact}, which the invoice shows as {rounded}.", amounts)}</p>
        <h3>{t("Events behind the charge")}</h3>
        {chosen && <Events entry={chosen} lease={line.lease} />}
        {line.events_command && <Copyable text={line.events_command} />}
      </div>
    </dialog>
  );
}
