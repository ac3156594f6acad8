// One entry of the event or audit log: its cells, and a dialog with all its data.
import type { JSX } from "preact";
import { useEffect, useId, useRef } from "preact/hooks";
import type { Schemas } from "../api/client";
import { time } from "../format";
import { link } from "../location";
import { t, word } from "../text";
import { Badge, Copyable, Facts } from "../ui/layout";
import { eventTitle, typeTitle } from "./event-title";
import { eventName, type NodeView } from "./inventory";
import { LeaseLinks } from "./parts";

export type Entry = Schemas["LogEntry"];

export function entryTime({ event }: Entry): number {
  return Date.parse(event.time);
}

export function entryTitle(entry: Entry): string {
  return entry.sign_in ? t("Signed in") : eventTitle(entry.event);
}

export function Subject({ entry, nodes }: { entry: Entry; nodes?: NodeView[] }): JSX.Element {
  const subject = entry.event.subject ?? "–";
  const node = nodes?.find(({ id }) => id === subject);
  if (node) return <a href={link(`/nodes/${subject}`)}>{node.label}</a>;
  if (/^lease-\d+$/.test(subject)) return <LeaseLinks ids={[subject]} />;
  if (/^GPU-[\da-f-]{36}$/.test(subject)) return <a href={link(`/gpus/${subject}`)}>{subject.slice(0, 12)}</a>;
  if (/^tok-[\da-f]+$/.test(subject))
    return <span title={subject}>{(entry.event.data as { note?: string }).note || t("Token")}</span>;
  return <>{subject}</>;
}

export function Actor({ entry: { actor } }: { entry: Entry }): JSX.Element {
  if (!actor) return <span class="muted">{t("The cluster")}</span>;
  const about = [actor.role && word(actor.role), actor.tenant];
  return (
    <div class="actor">
      <div title={actor.token}>{actor.person || actor.note || t("Unnamed token")}</div>
      <small class="muted">{about.filter(Boolean).join(" · ")}</small>
    </div>
  );
}

export function Outcome({ entry: { event } }: { entry: Entry }): JSX.Element {
  if (eventName(event) !== "request-refused") return <Badge tone="good">accepted</Badge>;
  const { rejection } = event.data as { rejection?: { code?: string } };
  return (
    <>
      <Badge tone="bad">rejected</Badge> <code class="unbroken">{rejection?.code}</code>
    </>
  );
}

export function EntryDialog({ entry, close }: { entry: Entry; close: () => void }): JSX.Element {
  const [dialog, id, { event }] = [useRef<HTMLDialogElement>(null), useId(), entry];
  useEffect(() => dialog.current?.showModal(), [dialog]);
  return (
    <dialog ref={dialog} class="log-entry" aria-labelledby={id} onClose={close}>
      <form method="dialog" class="stack">
        <div class="row spread">
          <h2 id={id}>{entryTitle(entry)}</h2>
          <button type="submit" class="small">
            {t("Close")}
          </button>
        </div>
        <Facts
          list
          items={[
            [t("Time"), time(entryTime(entry))],
            [t("Type"), <code key="type">{eventName(event)}</code>],
            [t("ID"), event.id],
            [t("Topic"), typeTitle(event.topic)],
            entry.actor && [t("Who"), <Actor key="actor" entry={entry} />],
            entry.actor && [t("Token"), entry.actor.token],
            !!event.request && [t("Request ID"), event.request],
          ]}
        />
        <Copyable text={JSON.stringify(event.data, null, 2)} />
      </form>
    </dialog>
  );
}
