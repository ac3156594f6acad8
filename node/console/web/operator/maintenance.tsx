// Starting and stopping rolling maintenance.
import type { JSX } from "preact";
import { api, type Schemas } from "../api/client";
import { Check, Edit, type Values } from "../billing/inputs";
import { parseDuration } from "../leases/parse";
import { t } from "../text";
import { DialogButton, Field } from "../ui/form";
import { useNodes } from "./inventory";

interface Props {
  run: Schemas["MaintenanceView"];
  done: () => void;
}

function Start({ run, done }: Props): JSX.Element {
  const nodes = useNodes().data?.filter(({ status }) => status !== "removed") ?? [];
  // The leader goes last, so that there is one election.
  nodes.sort((one, other) => Number(one.leader) - Number(other.leader) || Number(one.voter) - Number(other.voter));
  const unfinished = run.nodes.filter(({ phase }) => phase !== "done").map(({ node }) => node);
  const submit = async (value: Values): Promise<undefined> => {
    const chosen = nodes.map(({ id }) => id).filter((id) => value(id));
    // To the API, no node means all of them.
    if (!chosen.length) throw new Error(t("Choose at least one node."));
    const times = { deadline_ms: parseDuration(value("deadline")), timeout_ms: parseDuration(value("timeout")) };
    await api.POST("/v1/maintenance", { body: { nodes: chosen, parallel: Number(value("parallel")), ...times } });
    done();
  };
  return (
    <DialogButton label={t("Start maintenance")} title={t("Maintenance")} look="small" submit={submit}>
      <p>{t("Each node is drained, runs the maintenance command in its configuration, and must pass its checks.")}</p>
      <fieldset class="node-choice row" aria-label={t("Nodes")}>
        {nodes.map(({ id, label }) => (
          <Check key={id} name={id} label={label} initial={!unfinished.length || unfinished.includes(id)} />
        ))}
      </fieldset>
      <Field label={t("Nodes at a time")}>
        <input name="parallel" type="number" min={1} required defaultValue="1" />
      </Field>
      <Edit
        name="deadline"
        label={t("Drain deadline")}
        hint={t("Leases without a checkpoint then restart elsewhere.")}
        initial="1h"
      />
      <Edit name="timeout" label={t("Timeout for each node")} initial="1h" />
    </DialogButton>
  );
}

export function MaintenanceAction({ run, done }: Props): JSX.Element {
  if (run.status !== "running") return <Start run={run} done={done} />;
  const stop = async (): Promise<undefined> => {
    await api.DELETE("/v1/maintenance");
    done();
  };
  return (
    <DialogButton label={t("Stop maintenance")} title={t("Maintenance")} look="small danger" submit={stop}>
      <p>{t("Maintenance starts on no further node.")}</p>
    </DialogButton>
  );
}
