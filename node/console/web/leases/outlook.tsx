// Whether a lease would start now, and if not, why and when.
import type { JSX } from "preact";
import type { Schemas } from "../api/client";
import { time } from "../format";
import { reworded, t } from "../text";
import { abbreviateList } from "./describe";

export function Outlook({ preview, cpuOnly }: { preview: Schemas["Preview"]; cpuOnly?: boolean }): JSX.Element {
  const { fits, reason, before: leasesAhead, earliest_ms, removed } = preview;
  const nodes = abbreviateList(preview.members.map(({ node, zone }) => t("{node} (zone {zone})", { node, zone })));
  if (fits) return <p class="callout good">{t("Would start now on {nodes}.", { nodes })}</p>;
  return (
    <div class="callout warn">
      <p>
        <strong>{t("Cannot start now")}</strong>
      </p>
      {reason && <p>{reworded(reason)}</p>}
      <ul>
        <li>{t("Leases ahead in the queue: {count}", { count: leasesAhead })}</li>
        {!cpuOnly && <li>{t("Most GPUs that could start now: {count}", { count: preview.largest })}</li>}
        {earliest_ms && <li>{t("Estimated start: {time}", { time: time(earliest_ms) })}</li>}
        {removed.map(({ nodes, what }) => (
          <li key={what}>{t("Nodes ruled out: {nodes} of {total} ({what})", { nodes, total: preview.nodes, what })}</li>
        ))}
      </ul>
    </div>
  );
}
