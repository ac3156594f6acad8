// The people who have signed up, and their approval.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { useQuery } from "../api/query";
import { PagedTable } from "../billing/parts";
import { time } from "../format";
import { link } from "../location";
import { t } from "../text";
import { DialogButton } from "../ui/form";
import { Badge, Card } from "../ui/layout";
import { Loaded } from "../ui/states";

type SignUp = Schemas["SignUpView"];

const STATES = {
  pending: ["warn", "needs approval"],
  approved: ["good", "approved"],
  rejected: ["plain", "rejected"],
} as const;

function Review({ person, status, done }: SignUp & { done: () => void }): JSX.Element {
  const review = async (verdict: "approve" | "reject"): Promise<undefined> => {
    await api.POST(`/v1/sign-ups/{person}/${verdict}`, { params: { path: { person } } });
    done();
  };
  return (
    <div class="row end">
      <DialogButton label={t("Approve")} title={person} look="small" submit={() => review("approve")}>
        <p>{t("Creates a prepaid, sandboxed tenant with the tariff’s starting quota and trial credit.")}</p>
      </DialogButton>
      {status === "pending" && (
        <DialogButton label={t("Reject")} title={person} look="small danger" submit={() => review("reject")}>
          <p>{t("This person cannot sign up again. You can still approve them later.")}</p>
        </DialogButton>
      )}
    </div>
  );
}

export function SignUps(): JSX.Element {
  const query = useQuery(null, () => body(api.GET("/v1/sign-ups")), { everyMs: 10_000 });
  const waits = ({ status }: SignUp): number => Number(status === "pending");
  const person = ({ person, email, status }: SignUp): JSX.Element => (
    <div class="fingerprint">
      {person} <Badge tone={STATES[status][0]}>{t(STATES[status][1])}</Badge>
      {email !== person && <div class="muted">{email}</div>}
    </div>
  );
  return (
    <Card title={t("Sign-ups")}>
      <Loaded query={query}>
        {({ sign_ups }) => (
          <PagedTable
            label={t("Sign-ups")}
            rows={sign_ups.toSorted((one, other) => waits(other) - waits(one) || other.created_ms - one.created_ms)}
            rowKey={({ person }) => person}
            limit={10}
            empty={t("Nobody has signed up yet.")}
            columns={[
              { title: t("Person"), cell: person },
              {
                title: t("Tenant"),
                cell: ({ tenant, status }) =>
                  status === "approved" ? <a href={link("/tenants", { tenant })}>{tenant}</a> : "–",
                minor: true,
              },
              { title: t("Time"), cell: ({ created_ms }) => time(created_ms), minor: true },
              {
                title: t("Actions"),
                cell: (row) => row.status !== "approved" && <Review {...row} done={query.reload} />,
                numeric: true,
              },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}
