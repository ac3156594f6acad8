// The page of one lease.
import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { ApiError, api, body } from "../api/client";
import type { LiveEvent } from "../api/live";
import { type Query, useQuery } from "../api/query";
import { ArrayCost } from "../arrays/cost";
import { Grid } from "../arrays/grid";
import type { ArrayView } from "../arrays/progress";
import { Rerun } from "../arrays/rerun";
import { link } from "../location";
import { mayRent } from "../session";
import { t } from "../text";
import { Goodput } from "../ui/goodput";
import { Page } from "../ui/layout";
import { Owner, Share } from "../ui/share";
import { Empty, Loaded } from "../ui/states";
import { Actions } from "./actions";
import { Charts } from "./charts";
import { Cost, useBill } from "./cost";
import { Files } from "./files";
import { useHistory, useNodeNames } from "./history";
import { Logs } from "./logs";
import { LeaseStatus, type LeaseView, workspaceOf } from "./status";
import { Details, Figures, Notices } from "./summary";
import { Tabs } from "./tabs";
import { TerminalCard } from "./terminal";
import { Timeline } from "./timeline";
import "./lease.css";

/** The cost and the cluster's clock advance without an event. */
const REFRESH_MS = 2_000;

function Sections({ lease }: { lease: LeaseView }): JSX.Element {
  const [history, name] = [useHistory(lease.id, lease.currency), useNodeNames(lease)];
  // An open terminal keeps its output when the lease ends.
  const [wasLive] = useState(lease.status !== "ended");
  const bill = useBill(lease.id, lease.status !== "ended");
  return (
    <>
      <Figures lease={lease} />
      <Notices lease={lease} />
      <Tabs
        label={t("Lease")}
        tabs={[
          { name: "logs", title: t("Logs"), keep: true, view: <Logs lease={lease} /> },
          mayRent() &&
            wasLive && { name: "terminal", title: t("Terminal"), keep: true, view: <TerminalCard lease={lease} /> },
          {
            name: "timeline",
            title: t("Timeline"),
            view: <Loaded query={history}>{(lines) => <Timeline lease={lease} lines={lines} name={name} />}</Loaded>,
          },
          lease.devices_min > 0 &&
            (lease.epoch > 0 || lease.charged_micros > 0) && {
              name: "gpus",
              title: t("GPUs"),
              view: (
                <>
                  <Charts lease={lease} />
                  {lease.goodput && <Goodput goodput={lease.goodput} />}
                </>
              ),
            },
          { name: "files", title: t("Files"), view: <Files lease={lease} /> },
          {
            name: "cost",
            title: t("Cost"),
            view: <Cost bill={bill} lines={history.data ?? []} name={name} cpuOnly={!lease.devices_min} />,
          },
          { name: "details", title: t("Details"), view: <Details lease={lease} /> },
        ]}
      />
    </>
  );
}

/** Logs, terminals and files belong to the tasks. */
function ArraySections({ lease, array }: { lease: LeaseView; array: ArrayView }): JSX.Element {
  return (
    <>
      <Figures lease={lease} />
      <Notices lease={lease} />
      <Tabs
        label={t("Lease")}
        tabs={[
          { name: "tasks", title: t("Tasks"), view: <Grid lease={lease} array={array} /> },
          { name: "cost", title: t("Cost"), view: <ArrayCost lease={lease} /> },
          { name: "details", title: t("Details"), view: <Details lease={lease} /> },
        ]}
      />
    </>
  );
}

/** A bill outlives the events of its lease. */
function Unknown({ id }: { id: string }): JSX.Element {
  const bill = useBill(id, false);
  return (
    <>
      <Empty>
        <p>
          {t(bill.data ? "Only the bill of this lease remains." : "This lease does not exist, or you cannot see it.")}
        </p>
        <a href={link("/leases")}>{t("All leases")}</a>
      </Empty>
      {bill.data && <Cost bill={bill} lines={[]} name={String} />}
    </>
  );
}

export function Lease({ id: given }: { id: string }): JSX.Element {
  const id = given.replace(/^\d+$/, "lease-$&");
  const [live, setLive] = useState(false);
  const load = async (): Promise<LeaseView> => {
    const lease = await body(api.GET("/v1/leases/{lease}", { params: { path: { lease: id } } }));
    setLive(lease.status !== "ended");
    return lease;
  };
  // A rerun continues an ended array under a new ID.
  const on = ({ type, subject }: LiveEvent): boolean =>
    subject === (lease?.id ?? id) ||
    (Boolean(lease?.array) && !live && lease?.end_reason !== "completed" && type.endsWith("lease-requested"));
  const query: Query<LeaseView> = useQuery(id, load, { on, everyMs: live ? REFRESH_MS : undefined });
  const lease = query.data;
  const unknown = !id || (!lease && query.error instanceof ApiError && [400, 404, 410].includes(query.error.status));
  const name = lease && workspaceOf(lease);
  const subtitle = lease && !unknown && (
    <>
      <span role="status" aria-label={t("Lease status")}>
        <LeaseStatus lease={lease} />
      </span>
      {lease.label && <span>{lease.id}</span>}
      {(lease.owner || lease.shared) && <Owner owner={lease.owner} shared={lease.shared} />}
      {lease.task && <a href={link(`/leases/${lease.task.array}`)}>{t("Task {index} of array {array}", lease.task)}</a>}
      {name && <a href={link(`/workspaces/${name}`, { tenant: lease.tenant })}>{t("Workspace {name}", { name })}</a>}
    </>
  );
  const actions = lease && !unknown && mayRent() && !["ending", "ended"].includes(lease.status) && (
    <>
      {/* A workspace, a service or an array is shared as a whole, on its own page. */}
      {!name && !lease.task && lease.kind !== "service" && (
        <Share kind="lease" name={lease.id} tenant={lease.tenant} owner={lease.owner} shared={lease.shared} />
      )}
      <Actions lease={lease} />
    </>
  );
  const rerun = lease && mayRent() && <Rerun lease={lease} done={query.reload} />;
  const sections = (lease: LeaseView): JSX.Element =>
    lease.array ? <ArraySections lease={lease} array={lease.array} /> : <Sections lease={lease} />;
  return (
    <Page title={lease?.label ?? (id || t("Lease"))} subtitle={subtitle} actions={actions || rerun}>
      {unknown ? <Unknown id={id} /> : <Loaded query={query}>{sections}</Loaded>}
    </Page>
  );
}
