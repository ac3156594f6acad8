// Tables, and paging by the API's cursors.
import type { ComponentChildren, JSX } from "preact";
import { useState } from "preact/hooks";
import { number } from "../format";
import { t } from "../text";
import { Empty } from "./states";
import "./table.css";

export interface Column<T> {
  title: string;
  cell: (row: T) => ComponentChildren;
  /** Aligned to the right. */
  numeric?: boolean;
  /** Hidden on a phone. */
  minor?: boolean;
  /** Text that users chose. It may break anywhere rather than push amounts out of view. */
  name?: boolean;
}

interface TableProps<T> {
  label: string;
  rows: readonly T[];
  rowKey: (row: T) => string | number;
  columns: (Column<T> | false)[];
  empty: ComponentChildren;
}

export function Table<T>({ label, rows, rowKey, columns, empty }: TableProps<T>): JSX.Element {
  if (!rows.length) return <Empty>{empty}</Empty>;
  const shown = columns.filter((column) => column !== false);
  const style = (column: Column<T>): string =>
    `${column.numeric ? "numeric" : ""} ${column.minor ? "minor" : ""} ${column.name ? "name" : ""}`;
  return (
    // biome-ignore lint/a11y/noNoninteractiveTabindex: a region that scrolls must be reachable by keyboard
    <section class="table" aria-label={label} tabIndex={0}>
      <table>
        <thead>
          <tr>
            {shown.map((column) => (
              <th key={column.title} scope="col" class={style(column)}>
                {column.title}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {rows.map((row) => (
            <tr key={rowKey(row)}>
              {shown.map((column) => (
                <td key={column.title} class={style(column)}>
                  {column.cell(row)}
                </td>
              ))}
            </tr>
          ))}
        </tbody>
      </table>
    </section>
  );
}

export interface Paging {
  limit: number;
  cursor?: string;
  /** The cursors that led to the current page; empty on the first. */
  trail: string[];
  move: (trail: string[]) => void;
}

/** Remembers the cursors that led to the current page, and starts over when `filters` change. */
export function usePaging(filters: unknown, limit = 50): Paging {
  const id = JSON.stringify(filters);
  const [state, setState] = useState({ id, trail: [] as string[] });
  const trail = state.id === id ? state.trail : [];
  return { limit, cursor: trail.at(-1), trail, move: (trail) => setState({ id, trail }) };
}

interface PagerProps {
  paging: Paging;
  shown: number;
  page: { total?: number | null; next?: string | null };
}

export function Pager({
  paging: { trail, limit, move },
  shown,
  page: { total, next },
}: PagerProps): JSX.Element | null {
  if (!trail.length && !next) return null;
  const before = trail.length * limit;
  const range = { from: number(before + 1), to: number(before + shown), total: number(total ?? 0) };
  return (
    <div class="row spread">
      <span class="muted">{total && shown ? t("{from}–{to} of {total}", range) : ""}</span>
      <div class="row">
        <button type="button" disabled={!trail.length} onClick={() => move(trail.slice(0, -1))}>
          {t("Previous")}
        </button>
        <button type="button" disabled={!next} onClick={() => next && move([...trail, next])}>
          {t("Next")}
        </button>
      </div>
    </div>
  );
}
