// A lease's notices, key figures and terms.
import type { JSX } from "preact";
import { api, body } from "../api/client";
import { useQuery } from "../api/query";
import { Amounts } from "../billing/parts";
import { duration, money, price, share, time } from "../format";
import { link } from "../location";
import { LeaseLinks } from "../operator/parts";
import { seesAllTenants } from "../session";
import { reworded, t, word } from "../text";
import { Card, Copyable, Facts } from "../ui/layout";
import { TopUpLink } from "../ui/states";
import { Table } from "../ui/table";
import { isLeaseEvent } from "./history";
import { shellWords } from "./order";
import { Outlook } from "./outlook";
import { gpus, type LeaseView, planName, stopCause, stopReason } from "./status";

const REFRESH_MS = 5_000;

function Waiting({ lease }: { lease: LeaseView }): JSX.Element {
  const { id, waits_because, devices_min } = lease;
  const params = { path: { lease: id } };
  const refresh = { on: isLeaseEvent(id), everyMs: REFRESH_MS };
  const { data } = useQuery(id, () => body(api.GET("/v1/leases/{lease}/preview", { params })), refresh);
  // Until its dependencies end it is not queued, so a queue position would mislead.
  const awaitsDependencies =
    (lease.after || lease.after_any || lease.lease_inputs) && data?.reason && !data.before && !data.earliest_ms;
  return (
    <Card title={t("Why it waits")}>
      {waits_because && waits_because !== data?.reason && <p>{reworded(waits_because)}</p>}
      {awaitsDependencies ? (
        <p>{reworded(data.reason ?? "")}</p>
      ) : (
        data && <Outlook preview={data} cpuOnly={!devices_min} />
      )}
    </Card>
  );
}

function stopText(lease: LeaseView): string | undefined {
  const { notice, end_reason } = lease;
  if (!notice)
    return stopReason(lease) && t("This lease was stopped because funds, a budget or the storage quota ran out.");
  const cause = stopCause(notice);
  if (end_reason) return t("This lease was stopped: {cause}.", { cause });
  return t("This lease will be stopped at {time}, with a grace period of {grace}: {cause}.", {
    time: time(notice.stop_ms),
    grace: duration(notice.grace_ms),
    cause,
  });
}

function Stop({ lease }: { lease: LeaseView }): JSX.Element | null {
  const [text, { notice, tenant }] = [stopText(lease), lease];
  if (!text) return null;
  return (
    <p class="callout warn row spread" role="alert">
      {text}
      {(!notice || notice.cause === "funds") &&
        (seesAllTenants() ? (
          <a href={link("/tenants", { tenant })}>{t("Open {name}", { name: tenant })}</a>
        ) : (
          <TopUpLink />
        ))}
    </p>
  );
}

function Dependencies({
  lease: { after = [], after_any = [], lease_inputs = [] },
}: {
  lease: LeaseView;
}): JSX.Element | null {
  if (!after.length && !after_any.length && !lease_inputs.length) return null;
  const inputs = lease_inputs.map(({ lease, path, destination }) => (
    <p key={`${lease}:${path}:${destination}`}>
      <LeaseLinks ids={[lease]} /> <code>{`${path} → ${destination}`}</code>
    </p>
  ));
  return (
    <Card title={t("Dependencies")}>
      <Facts
        list
        items={[
          after.length > 0 && [t("Must succeed first"), <LeaseLinks key="after" ids={after} />],
          after_any.length > 0 && [t("Must end first"), <LeaseLinks key="any" ids={after_any} />],
          inputs.length > 0 && [t("Inputs"), inputs],
        ]}
      />
    </Card>
  );
}

export function Notices({ lease }: { lease: LeaseView }): JSX.Element {
  const { failover, status, progress, stall, array, waits_because, ended_because } = lease;
  const waits = status === "pending" || (status === "migrating" && waits_because);
  return (
    <>
      <Stop lease={lease} />
      {lease.failover_at_ms && (
        <p class="callout warn" role="alert">
          {t("Frozen: {reason}", { reason: waits_because ?? "" })}
        </p>
      )}
      {stall?.since_ms && (
        <p class="callout warn" role="alert">
          {t("Stalled: no output, no checkpoint and flat, low GPU power since {time}.", { time: time(stall.since_ms) })}
        </p>
      )}
      {stall?.undetectable && <p class="callout warn">{t("A stall cannot be detected on these devices.")}</p>}
      {failover?.warning && <p class="callout warn">{t("Warning: {reason}", { reason: failover.warning })}</p>}
      {progress && <p class="callout busy">{t("Latest report: {progress}", { progress })}</p>}
      {ended_because && <p class="callout warn">{t("Ended: {reason}", { reason: ended_because })}</p>}
      {!array && waits && <Waiting lease={lease} />}
      <Dependencies lease={lease} />
    </>
  );
}

export function Figures({ lease }: { lease: LeaseView }): JSX.Element {
  const { currency, expires_ms, as_of_ms = 0, micros_per_hour } = lease;
  const ended = lease.status === "ended";
  return (
    <Amounts
      items={[
        [t("GPUs"), gpus(lease)],
        [t("Plan"), planName(lease)],
        !ended && micros_per_hour != null && [t("Rate"), price(micros_per_hour, currency)],
        [
          t(ended ? (lease.devices_min ? "GPU cost" : "Cost") : "Cost so far"),
          money(lease.so_far_micros ?? lease.charged_micros, currency),
        ],
        !ended && expires_ms
          ? [t("Time left"), duration(expires_ms - as_of_ms)]
          : [t(lease.array ? "Time per task" : "Booked for"), duration(lease.duration_ms)],
        lease.goodput != null && [t("Goodput"), share(lease.goodput.share_ppm, 1e6)],
        lease.exit_code != null && [t("Exit code"), lease.exit_code],
      ]}
    />
  );
}

export function Details({ lease }: { lease: LeaseView }): JSX.Element {
  const { job, failover, command } = lease;
  const row = <T,>(
    label: string,
    value: T | null | undefined,
    show: (value: T) => string = String,
  ): [string, string] | null => (value ? [label, show(value)] : null);
  const script = command.length === 3 && command[0] === "sh" && command[1] === "-c" && command[2];
  return (
    <Card title={t("Details")}>
      <Copyable text={script || shellWords(command)} />
      <Facts
        list
        items={[
          row(t("Tenant"), lease.tenant),
          row(t("Project"), lease.project),
          row(t("Kind"), lease.kind, word),
          row(t("Indexes"), lease.array?.indexes),
          row(t("Reruns"), lease.array && lease.array.runs.length - 1),
          row(t("Requested"), lease.requested_ms, time),
          row(t("Must start by"), lease.start_by_ms, time),
          lease.status === "ended"
            ? row(t("Ended at"), lease.since_ms, time)
            : row(t("Expires"), lease.expires_ms, time),
          row(t("Cost cap"), lease.cap_micros, (micros) => money(micros, lease.currency, true)),
          row(t("Reservation"), lease.reservation),
          row(t("Unavailable volume"), lease.mount_problem),
          row(t("Borrowed GPUs, reclaimable from"), lease.reclaimable_from_ms, time),
          row(t("Image"), job?.image?.name),
          row(t("Secrets"), job?.secrets?.join(", ")),
          row(t("GPU checks last passed"), lease.gpus_checked_ms, time),
          row(t("Fails over after"), lease.failover_after_ms, duration),
          row(t("Standby nodes"), lease.standby?.join(", ")),
          row(t("Stall limit"), lease.stall?.timeout_ms, duration),
          row(t("Retries used"), failover?.retries, (allowed) => `${failover?.retries_used} / ${allowed}`),
        ]}
      />
      {lease.members.length > 0 && (
        <div class="lease-members">
          <Table
            label={t("Nodes")}
            rows={lease.members}
            rowKey={({ rank }) => rank}
            empty=""
            columns={[
              { title: t("Rank"), cell: ({ rank }) => rank },
              {
                title: t("Node"),
                cell: ({ node, label }) => (seesAllTenants() ? <a href={link(`/nodes/${node}`)}>{label}</a> : label),
              },
              { title: t("Zone"), cell: ({ zone }) => zone },
              { title: t("GPUs"), cell: ({ devices }) => devices.length, minor: true },
              { title: t("Status"), cell: ({ state }) => word(state) },
            ]}
          />
        </div>
      )}
    </Card>
  );
}
