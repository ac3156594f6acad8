// Renewing and releasing a lease.
import type { JSX } from "preact";
import { api } from "../api/client";
import { rate } from "../format";
import { t } from "../text";
import { DialogButton, Field } from "../ui/form";
import { parseDuration } from "./parse";
import { type LeaseView, workspaceOf } from "./status";

export function Actions({ lease }: { lease: LeaseView }): JSX.Element {
  const [params, name] = [{ path: { lease: lease.id } }, lease.label ?? lease.id];
  const renew = async (value: (name: string) => string): Promise<undefined> => {
    await api.POST("/v1/leases/{lease}/renew", { params, body: { more_ms: parseDuration(value("more")) } });
  };
  const release = async (): Promise<undefined> => {
    await api.DELETE("/v1/leases/{lease}", { params });
  };
  const price = lease.micros_per_hour;
  const cannotRenew = lease.array || (lease.task && lease.cap_micros);
  return (
    <>
      {!cannotRenew && (
        <DialogButton label={t("Renew")} title={t("Renew {name}", { name })} submit={renew}>
          <Field label={t("Additional time")} hint={t("Such as 2h, 90min or 1d 12h.")}>
            <input name="more" required defaultValue="1h" autocomplete="off" />
          </Field>
          {price ? <p>{t("The lease now costs {rate}.", { rate: rate(price, lease.currency) })}</p> : null}
          {lease.cap_micros ? <p>{t("Its cost cap stays the same.")}</p> : null}
        </DialogButton>
      )}
      <DialogButton label={t("Release")} title={t("Release {name}?", { name })} look="danger" submit={release}>
        <p>
          {t(
            workspaceOf(lease)
              ? "This stops the workspace. Its files stay."
              : lease.array
                ? "This stops the running tasks and cancels the waiting ones. Outputs are kept."
                : "This stops the workload and cannot be undone. Checkpoints and outputs are kept.",
          )}
        </p>
      </DialogButton>
    </>
  );
}
