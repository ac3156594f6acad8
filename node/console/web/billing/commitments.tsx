// Commitments and other reservations, and their cancellation.
import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { api, body, type Schemas } from "../api/client";
import { useQuery } from "../api/query";
import { duration, gpuCount, money, rate, round, time } from "../format";
import { link } from "../location";
import { LeaseLinks } from "../operator/parts";
import { isAdmin, isOperator, mayRent, seesAllTenants } from "../session";
import { t } from "../text";
import { DialogButton } from "../ui/form";
import { Badge, Card, Facts, Page } from "../ui/layout";
import { Empty, Loaded } from "../ui/states";
import { Pager, usePaging } from "../ui/table";
import { BuyCommitment } from "./buy-commitment";
import { chosenTenant, TenantChoice, type Values } from "./inputs";

const PAGE_SIZE = 12;

interface Props {
  reservation: Schemas["ReservationView"];
  done: () => void;
}

function Fee({ reservation: { so_far_micros, cancelled_micros = 0, currency } }: Props): JSX.Element {
  const [waived, setWaived] = useState(false);
  const used = round(so_far_micros, currency);
  const fee = waived ? 0 : Math.max(0, round(cancelled_micros, currency) - used);
  return (
    <>
      <div class="quote">
        <Facts
          list
          items={[
            [t("Cost so far"), money(used, currency)],
            [t("Cancellation fee"), <strong key="fee">{money(fee, currency)}</strong>],
            [t("Total before added tax"), money(used + fee, currency)],
          ]}
        />
      </div>
      {isOperator() && (
        <label class="check">
          <input type="checkbox" name="waive" checked={waived} onChange={() => setWaived(!waived)} />
          {t("Waive the fee")}
        </label>
      )}
    </>
  );
}

function Cancel(props: Props): JSX.Element {
  const { id, label } = props.reservation;
  const submit = async (value: Values): Promise<undefined> => {
    const params = { path: { reservation: id } };
    if (value("waive")) await api.POST("/v1/reservations/{reservation}/waive", { params });
    else await api.DELETE("/v1/reservations/{reservation}", { params });
    props.done();
  };
  return (
    <DialogButton label={t("End early")} title={label ?? id} look="small danger" submit={submit}>
      <p>{t("This frees its GPUs and cannot be undone. Stop what runs on it first.")}</p>
      <Fee {...props} />
    </DialogButton>
  );
}

function Commitment(props: Props): JSX.Element {
  const { id, label, tenant, devices, models, months, currency, leases, from_ms, until_ms, ...rest } =
    props.reservation;
  const begun = Boolean(rest.so_far_micros) || from_ms <= Date.now();
  const status = rest.suspended ? (
    <Badge tone="bad">suspended</Badge>
  ) : rest.members.length ? (
    <Badge tone={begun ? "good" : "busy"}>{begun ? "in force" : "upcoming"}</Badge>
  ) : (
    <Badge tone="bad">no GPUs available</Badge>
  );
  const launch = link("/launch", { model: models[0], plan: "reserved", tenant: seesAllTenants() ? tenant : "" });
  return (
    <Card title={label ?? id} actions={status}>
      {rest.suspended && (
        <p class="callout warn">
          {t("It holds no GPUs, and is still billed. It resumes once the balance covers it and GPUs are free.")}
        </p>
      )}
      <Facts
        list
        items={[
          seesAllTenants() && [t("Tenant"), tenant],
          [t("GPUs"), gpuCount(devices, models)],
          [t("Duration"), months ? t("{months}-month commitment", { months }) : duration(until_ms - from_ms)],
          [t("Begins"), time(from_ms)],
          [t("Ends"), time(until_ms)],
          [t("Rate"), rate(rest.micros_per_hour, currency)],
          [t("Cost so far"), money(rest.so_far_micros, currency)],
          [t("Total"), money(rest.total_micros ?? 0, currency)],
          [t("Running on it"), leases.length ? <LeaseLinks ids={leases} /> : t("None")],
        ]}
      />
      <div class="row end">
        {mayRent() && begun && !rest.suspended && (
          <a class="button small" href={launch}>
            {t("New lease")}
          </a>
        )}
        {isAdmin() && <Cancel {...props} />}
      </div>
    </Card>
  );
}

export function Commitments(): JSX.Element {
  const tenant = chosenTenant();
  const paging = usePaging([tenant], PAGE_SIZE);
  const query = { tenant, limit: paging.limit, cursor: paging.cursor };
  const list = useQuery(query, () => body(api.GET("/v1/reservations", { params: { query } })), {
    on: ({ type }) => type.startsWith("holdfast.reservation-"),
    everyMs: 5_000,
  });
  const actions = (
    <>
      <a class="button" href={link("/availability", { tenant })}>
        {t("SLA report")}
      </a>
      {isAdmin() && <BuyCommitment done={list.reload} />}
    </>
  );
  return (
    <Page
      title={t("Commitments")}
      subtitle={t("Guaranteed GPUs at a discount. Amounts are before added tax.")}
      actions={actions}
    >
      {seesAllTenants() && (
        <div class="filters">
          <TenantChoice />
        </div>
      )}
      <Loaded query={list}>
        {(page) => (
          <>
            {!page.reservations.length && <Empty>{t("No current commitments. Past ones are on the invoices.")}</Empty>}
            <div class="offers">
              {page.reservations.map((one) => (
                <Commitment key={one.id} reservation={one} done={list.reload} />
              ))}
            </div>
            <Pager paging={paging} shown={page.reservations.length} page={page} />
          </>
        )}
      </Loaded>
    </Page>
  );
}
