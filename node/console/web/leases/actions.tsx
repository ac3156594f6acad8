// Extending and releasing a lease.
import type { JSX } from "preact";
import { api } from "../api/client";
import { t } from "../text";
import { DialogButton } from "../ui/form";
import { Extend } from "./extend";
import { type LeaseView, workspaceOf } from "./status";

export function Actions({ lease }: { lease: LeaseView }): JSX.Element {
  const [params, name] = [{ path: { lease: lease.id } }, lease.label ?? lease.id];
  const release = async (): Promise<undefined> => {
    await api.DELETE("/v1/leases/{lease}", { params });
  };
  return (
    <>
      <Extend lease={lease} usual="1h" />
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
