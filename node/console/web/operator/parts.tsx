// Small parts that several of the operator's pages show.
import { Fragment, type JSX } from "preact";
import type { Schemas } from "../api/client";
import { link } from "../location";
import { t } from "../text";
import { Field } from "../ui/form";
import { Badge, type Tone } from "../ui/layout";
import { type Drain, isCordoned, isDown, type NodeView } from "./inventory";
import "./parts.css";

/** `Grade` is the API's name for a GPU's health status. */
export const HEALTH_TONES: Record<Schemas["Grade"], Tone> = {
  healthy: "good",
  suspect: "warn",
  dirty: "warn",
  quarantined: "bad",
  missing: "bad",
};

export function Health({ grade }: { grade: Schemas["Grade"] }): JSX.Element {
  return <Badge tone={HEALTH_TONES[grade]}>{grade}</Badge>;
}

/** A node's status and its cordon or drain. With `quiet`, a ready node has no badge. */
export function NodeState({ node, drain, quiet }: { node: NodeView; drain?: Drain; quiet?: boolean }): JSX.Element {
  const ready = node.status === "ready";
  const cordon = !drain ? "cordoned" : drain.drained_ms ? "drained" : "draining";
  return (
    <>
      {!(ready && (quiet || isCordoned(node))) && (
        <Badge tone={ready ? "good" : isDown(node) ? "bad" : "plain"}>{node.status}</Badge>
      )}{" "}
      {isCordoned(node) && <Badge tone="warn">{cordon}</Badge>}
    </>
  );
}

export function LeaseLinks({ ids }: { ids: string[] }): JSX.Element {
  return (
    <>
      {ids.map((id, index) => (
        <Fragment key={id}>
          {index > 0 && ", "}
          <a class="unbroken" href={link(`/leases/${id}`)}>
            {id}
          </a>
        </Fragment>
      ))}
    </>
  );
}

export function Warnings({ cluster }: { cluster?: Schemas["ClusterStatus"] }): JSX.Element {
  return (
    <>
      {cluster?.warnings?.map(({ message }) => (
        <p key={message} class="banner">
          <strong>{t("Warning:")}</strong> {message}
        </p>
      ))}
    </>
  );
}

interface SwitchProps {
  label: string;
  choices: [value: string, title: string][];
  value: string;
  choose: (value: string) => void;
}

/** One choice among a few, as a row of buttons. */
export function Switch({ label, choices, value, choose }: SwitchProps): JSX.Element {
  return (
    <fieldset class="switch" aria-label={label}>
      {choices.map(([choice, title]) => (
        <button key={choice} type="button" class="small" aria-pressed={choice === value} onClick={() => choose(choice)}>
          {title}
        </button>
      ))}
    </fieldset>
  );
}

export function ReasonField(): JSX.Element {
  return (
    <Field label={t("Reason")}>
      <input name="reason" autocomplete="off" />
    </Field>
  );
}
