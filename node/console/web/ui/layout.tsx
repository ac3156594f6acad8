// The parts that pages are laid out with.
import type { ComponentChildren, JSX } from "preact";
import { useEffect, useState } from "preact/hooks";
import { brand } from "../storefront/public";
import { t, word } from "../text";

interface Section {
  title: string;
  actions?: ComponentChildren;
  children: ComponentChildren;
}

export function Page({ title, subtitle, actions, children }: Section & { subtitle?: ComponentChildren }): JSX.Element {
  const name = brand();
  useEffect(() => {
    document.title = `${title} · ${name}`;
  }, [title, name]);
  return (
    <div class="stack">
      <div class="row spread">
        <div>
          <h1>{title}</h1>
          {subtitle && <div class="row muted">{subtitle}</div>}
        </div>
        <div class="row">{actions}</div>
      </div>
      {children}
    </div>
  );
}

export function Card({ title, actions, children }: Section): JSX.Element {
  return (
    <section class="card stack">
      <div class="row spread">
        <h2>{title}</h2>
        {actions && <div class="row">{actions}</div>}
      </div>
      {children}
    </section>
  );
}

type Pairs = ([label: string, value: ComponentChildren] | false | null | undefined)[];

/** Labelled values: as large figures, or with `list` as rows. Falsy items are skipped. */
export function Facts({ items, list }: { items: Pairs; list?: boolean }): JSX.Element {
  return (
    <dl class={list ? "facts" : "figures"}>
      {items.map(
        (item) =>
          item && (
            <div key={item[0]}>
              <dt>{item[0]}</dt>
              <dd>{item[1]}</dd>
            </div>
          ),
      )}
    </dl>
  );
}

export type Tone = "good" | "busy" | "warn" | "bad" | "plain";

/** A status as the API spells it. */
export function Badge({ tone, children }: { tone: Tone; children: string }): JSX.Element {
  return <span class={`badge ${tone}`}>{word(children)}</span>;
}

/** A command or token to copy. */
export function Copyable({ text }: { text: string }): JSX.Element {
  const [copied, setCopied] = useState("");
  return (
    <div class="copyable">
      <code>{text}</code>
      <button
        type="button"
        class="small"
        onClick={() => navigator.clipboard.writeText(text).then(() => setCopied(text))}
      >
        {t(copied === text ? "Copied" : "Copy")}
      </button>
    </div>
  );
}
