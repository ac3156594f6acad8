// The terminal card of a lease.
import type { JSX } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { t } from "../text";
import { Card } from "../ui/layout";
import { RankField } from "./rank-field";
import type { LeaseView } from "./status";
import type { ExitStatus } from "./xterm";

function Screen({ lease, rank, reopen }: { lease: LeaseView; rank: string; reopen: () => void }): JSX.Element {
  const [box, [exitStatus, setExitStatus], [epoch]] = [
    useRef<HTMLDivElement>(null),
    useState<ExitStatus>(),
    useState(lease.epoch),
  ];
  const path = `/v1/leases/${lease.id}/connect?rank=${rank}`;
  useEffect(() => {
    let close: (() => void) | undefined;
    import("./xterm")
      .then(({ openTerminal }) => {
        if (box.current) close = openTerminal(box.current, path, setExitStatus);
      })
      .catch((error: Error) => setExitStatus({ error: error.message }));
    return () => close?.();
  }, [path, box, setExitStatus]);
  const status = (): string | false => {
    if (exitStatus?.exit !== undefined) return t("The shell exited with code {code}.", { code: exitStatus.exit });
    // The connection to a node that has lost power stays open for a while.
    if (lease.epoch !== epoch) return t("The lease has moved, and this shell is gone.");
    return exitStatus !== undefined && (exitStatus.error ?? t("The connection was closed."));
  };
  return (
    <>
      <div class="terminal-frame">
        <div ref={box} />
      </div>
      <div class="row spread">
        <span class="muted" role="status">
          {status() || t("Press Shift+Tab to leave the terminal.")}
        </span>
        {status() && lease.status === "active" && (
          <button type="button" class="small" onClick={reopen}>
            {t("Reconnect")}
          </button>
        )}
      </div>
    </>
  );
}

export function TerminalCard({ lease }: { lease: LeaseView }): JSX.Element {
  const [[open, setOpen], [rank, setRank], [reconnects, setReconnects]] = [useState(false), useState("0"), useState(0)];
  const active = lease.status === "active";
  const actions = (
    <>
      <RankField lease={lease} label={t("Terminal rank")} value={rank} change={setRank} />
      <button type="button" class="small" disabled={!open && !active} onClick={() => setOpen(!open)}>
        {t(open ? "Close terminal" : "Open terminal")}
      </button>
    </>
  );
  return (
    <Card title={t("Terminal")} actions={actions}>
      {open ? (
        <Screen key={`${rank} ${reconnects}`} lease={lease} rank={rank} reopen={() => setReconnects(reconnects + 1)} />
      ) : (
        <p class="muted">
          {t(active ? "A shell in the workload’s directory and environment." : "Available while the lease runs.")}
        </p>
      )}
    </Card>
  );
}
