// An array's tasks by status.
import type { JSX } from "preact";
import type { Schemas } from "../api/client";
import { number } from "../format";
import { t } from "../text";
import type { Tone } from "../ui/layout";
import "./arrays.css";

export type ArrayView = Schemas["ArrayView"];
type Status = Schemas["TaskStatus"];

export const TONES: Record<Status, Tone> = {
  succeeded: "good",
  failed: "bad",
  cancelled: "warn",
  running: "busy",
  waiting: "plain",
};
export const STATUSES = Object.keys(TONES) as Status[];

/** The wait `reason` of a busy array appears and disappears, so it is inline and does not shift the layout. */
export function Progress({ array, reason }: { array: ArrayView; reason?: string | null }): JSX.Element {
  return (
    <div class="array-progress">
      <div aria-hidden="true">
        {STATUSES.filter((status) => array[status]).map((status) => (
          <span key={status} class={TONES[status]} style={{ flexGrow: array[status] }} />
        ))}
      </div>
      <span>{t("{count} of {total} succeeded", { count: number(array.succeeded), total: number(array.tasks) })}</span>{" "}
      {array.failed > 0 && <strong>{t("{count} failed", { count: number(array.failed) })}</strong>}
      {reason && <span class="muted"> · {t("Waiting: {reason}", { reason })}</span>}
    </div>
  );
}
