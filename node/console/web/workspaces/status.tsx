// The state of a workspace or a volume at a glance.
import type { JSX } from "preact";
import type { Schemas } from "../api/client";
import { withoutCommands } from "../api/errors";
import type { LiveEvent } from "../api/live";
import { duration, gpuCount, money, price, size, time } from "../format";
import { shellWords } from "../leases/order";
import { stopCause } from "../leases/status";
import { seesAllTenants } from "../session";
import { t, word } from "../text";
import { Badge, Facts, type Tone } from "../ui/layout";

export type View = Omit<Schemas["VolumeView"], "request"> & { request?: object | null };

export interface Props {
  workspace: View;
  /** Called after a change. */
  done: () => void;
}

/** Snapshots and cost change without an event that the console follows. */
export const REFRESH = {
  everyMs: 2_000,
  on: ({ type }: LiveEvent): boolean => /^holdfast\.lease-(activated|ended|frozen)$/.test(type),
};

const TONES: Record<string, Tone> = {
  running: "good",
  "in-use": "good",
  starting: "busy",
  stopping: "busy",
  saving: "busy",
  queued: "warn",
  frozen: "bad",
  unsaved: "bad",
};

export function paramsOf({ name, tenant }: Pick<View, "name" | "tenant">): {
  path: { name: string };
  query: { tenant?: string };
} {
  return { path: { name }, query: { tenant: tenant || undefined } };
}

/** A CLI command for a started workspace. An operator names its lease, because tenants may share a name. */
export function command({ name, last_lease }: View, verb: string, ...more: string[]): string {
  return shellWords(["holdfast", verb, (seesAllTenants() && last_lease) || name, ...more]);
}

export function isStarted({ state }: View): boolean {
  return ["queued", "starting", "running", "frozen"].includes(state);
}

export function State({ of: { state, name } }: { of: View }): JSX.Element {
  return (
    <span role="status" aria-label={t("State of {name}", { name })}>
      <Badge tone={TONES[state] ?? "plain"}>{state}</Badge>
    </span>
  );
}

/** The GPUs that it has, or else those of its next start. */
export function hardware(view: View): string {
  if (view.gpus === "none") return t("No GPU");
  const [, count, models = ""] = /^([\d.-]+)x\(?(.+?)\)?$/.exec(view.gpus ?? "") ?? [];
  return count ? gpuCount(count, models === "any" ? [] : models.split("|")) : (view.gpus ?? "–");
}

/** The age of the last save, if a node may have newer files (`dirty_on`). A node failure would lose those. */
export function saved({ dirty_on, snapshot, saved_ms, as_of_ms, root }: View): string {
  if (root) return t("On shared file system {root}", { root });
  if (!snapshot) return t("No snapshot");
  return dirty_on ? t("{time} ago", { time: duration(as_of_ms - saved_ms) }) : t("Up to date");
}

export function Figures({ workspace, list }: { workspace: View; list?: boolean }): JSX.Element {
  const { lease, as_of_ms } = workspace;
  const started = isStarted(workspace);
  return (
    <Facts
      list={list}
      items={[
        [t(started ? "GPUs" : "Next start"), hardware(workspace)],
        started &&
          lease?.micros_per_hour != null && [
            t("Rate"),
            lease.reservation ? t("Your commitment") : price(lease.micros_per_hour, lease.currency),
          ],
        lease && [
          t(started ? "Cost since start" : "Cost of last run"),
          money(lease.so_far_micros ?? lease.charged_micros, lease.currency),
        ],
        started &&
          lease?.expires_ms != null && [
            t("Stops in"),
            duration(Math.min(lease.expires_ms, workspace.notice?.stop_ms ?? Infinity) - as_of_ms),
          ],
        // Earlier snapshots are billed too, so an emptied workspace is not free.
        [t("Billed storage"), size(workspace.billed_bytes)],
        [t("Files saved"), saved(workspace)],
      ]}
    />
  );
}

export function Warnings({ of: { warnings, deleted_at_ms: at, lease, notice } }: { of: View }): JSX.Element {
  // The view has the facts of two warnings, so those can be translated. A deletion is the first.
  const translated = (reason: string, index: number): string => {
    if (at && !index) return t("it will be deleted on {time} without a top-up", { time: time(at) });
    const isStop = notice && reason.includes(new Date(notice.stop_ms).toISOString().slice(0, 19));
    return isStop
      ? t("it will stop at {time}: {cause}", { time: time(notice.stop_ms), cause: stopCause(notice) })
      : reason;
  };
  // Every page has a banner for an idle commitment.
  const idle = lease?.idle_reservation;
  const reasons = warnings.map(translated).filter((reason) => !idle || !reason.includes(idle));
  return (
    <>
      {reasons.map((reason) => (
        <p key={reason} class="callout warn">
          {t("Warning: {reason}", { reason: withoutCommands(reason) })}
        </p>
      ))}
    </>
  );
}

export function Notices({ workspace }: { workspace: View }): JSX.Element {
  const { lease, fill, stopped_because: stopped } = workspace;
  const { waits_because: waits, progress } = (isStarted(workspace) && lease) || {};
  return (
    <>
      <Warnings of={workspace} />
      {waits && <p class="callout warn">{t("Waiting: {reason}", { reason: withoutCommands(waits) })}</p>}
      {progress && <p class="callout busy">{t("Latest report: {progress}", { progress })}</p>}
      {fill && (
        <p class="callout busy">
          {t("Fetching files: {done} of {total}. A file that you open comes first.", {
            done: size(fill.done_bytes),
            total: size(fill.total_bytes),
          })}
        </p>
      )}
      {stopped && (
        <p class="muted">{t("Reason for the last stop: {reason}", { reason: word(withoutCommands(stopped)) })}</p>
      )}
    </>
  );
}
