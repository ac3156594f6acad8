// The choice of one node of a gang.
import type { JSX } from "preact";
import { t } from "../text";
import type { LeaseView } from "./status";

interface RankProps {
  lease: LeaseView;
  label: string;
  value: string;
  change: (rank: string) => void;
  /** Offer the empty value for all ranks. */
  all?: boolean;
}

export function RankField({ lease, label, value, change, all }: RankProps): JSX.Element | null {
  if (lease.members.length < 2 && !Number(value)) return null;
  return (
    <select class="small" aria-label={label} value={value} onChange={(event) => change(event.currentTarget.value)}>
      {all && <option value="">{t("All ranks")}</option>}
      {lease.members.map(({ rank, label }) => (
        <option key={rank} value={rank}>
          {t("Rank {rank} on {node}", { rank, node: label })}
        </option>
      ))}
    </select>
  );
}
