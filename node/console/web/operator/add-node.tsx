// Creates a join token and shows the command that uses it.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { time } from "../format";
import { t } from "../text";
import { DialogButton, Field } from "../ui/form";
import { Copyable } from "../ui/layout";

async function create(value: (name: string) => string): Promise<JSX.Element> {
  const [role, count] = [value("role") as Schemas["NodeRole"], Number(value("uses"))];
  // Any `uses`, even 1, lengthens the token's life from 15 minutes to a day.
  const created = await body(
    api.POST("/v1/tokens", { body: { kind: "join", role, uses: count > 1 ? count : undefined } }),
  );
  return (
    <>
      <p>{t("Install Holdfast on the machine and run this as root. Add --zone to name its zone.")}</p>
      <Copyable text={`${created.join_line} --service`} />
      <p class="muted">
        {t("The token is shown only once, and expires at {time}.", { time: time(created.expires_ms ?? 0) })}
      </p>
    </>
  );
}

export function AddNode(): JSX.Element {
  return (
    <DialogButton label={t("Add a node")} title={t("Create a join token")} look="primary" submit={create}>
      <Field label={t("Role")}>
        <select name="role">
          <option value="replica">{t("Replica: has GPUs and may vote")}</option>
          <option value="worker">{t("Worker: has GPUs and never votes")}</option>
          <option value="witness">{t("Witness: votes and has no GPUs")}</option>
        </select>
      </Field>
      <Field label={t("Machines")} hint={t("How many machines may join with this token.")}>
        <input name="uses" type="number" min={1} defaultValue="1" required />
      </Field>
    </DialogButton>
  );
}
