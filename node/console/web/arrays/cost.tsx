// An array's cost, summed by kind of charge. The individual charges are on its tasks' bills.
import type { JSX } from "preact";
import { kindTitle } from "../billing/parts";
import { money, round } from "../format";
import { useBill } from "../leases/cost";
import type { LeaseView } from "../leases/status";
import { t } from "../text";
import { Card, Facts } from "../ui/layout";
import { Loaded } from "../ui/states";

export function ArrayCost({ lease }: { lease: LeaseView }): JSX.Element {
  // The bill takes a pass over the ledger, so it is not polled: the lease has the current cost of the GPU time.
  const [bill, { currency, so_far_micros = 0 }] = [useBill(lease.id, false), lease];
  const sums = new Map([[t(lease.devices_min ? "GPU time" : "CPU and memory time"), round(so_far_micros, currency)]]);
  for (const [index, { kind }] of (bill.data?.other_entries ?? []).entries())
    sums.set(kindTitle(kind), (sums.get(kindTitle(kind)) ?? 0) + (bill.data?.other_rounded_micros?.[index] ?? 0));
  const total = [...sums.values()].reduce((sum, micros) => sum + micros);
  sums.set(t(lease.status === "ended" ? "Total before added tax" : "Total so far, before added tax"), total);
  return (
    <Card title={t("Cost")}>
      <Loaded query={bill}>
        {() => <Facts list items={[...sums].map(([what, micros]) => [what, money(micros, currency)])} />}
      </Loaded>
    </Card>
  );
}
