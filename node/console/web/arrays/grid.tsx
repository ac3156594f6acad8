// One page of an array's tasks, with its filters in the URL.
import type { JSX } from "preact";
import { useEffect, useRef } from "preact/hooks";
import { api, body, type Schemas } from "../api/client";
import { useQuery } from "../api/query";
import { money, number } from "../format";
import { useDebounced } from "../leases/settled";
import type { LeaseView } from "../leases/status";
import { link, parameter, setParameters } from "../location";
import { useRovingTabIndex } from "../operator/roving";
import { t, word } from "../text";
import { Field } from "../ui/form";
import { Empty, Loaded } from "../ui/states";
import { Pager, usePaging } from "../ui/table";
import { type ArrayView, Progress, STATUSES, TONES } from "./progress";

const PAGE_SIZE = 120;
const INDEX_MAX = 2 ** 32 - 1;

type Task = Schemas["TaskView"];

function Cell({ task, currency }: { task: Task; currency: string }): JSX.Element {
  const { index, status, lease, end_reason, exit_code: code, cost_micros } = task;
  const variables = Object.entries(task.variables).map(([name, value]) => `${name}=${value}`);
  const content = (
    <>
      <span>
        <strong>{index}</strong> <b>{word((status === "failed" && end_reason) || status)}</b>
      </span>
      {variables.map((text) => (
        <code key={text} title={text}>
          {text}
        </code>
      ))}
      <span class="muted">
        <span>{(lease || cost_micros > 0) && money(cost_micros, currency)}</span>{" "}
        {code != null && t("exit {code}", { code })}
      </span>
    </>
  );
  return (
    <li class={TONES[status]}>
      {lease ? (
        <a href={link(`/leases/${lease}`)} tabIndex={-1}>
          {content}
        </a>
      ) : (
        <div>{content}</div>
      )}
    </li>
  );
}

function Cells({ tasks, currency }: { tasks: Task[]; currency: string }): JSX.Element {
  const list = useRef<HTMLUListElement>(null);
  useRovingTabIndex(list);
  if (!tasks.length) return <Empty>{t("No task matches.")}</Empty>;
  return (
    <ul ref={list} class="task-grid" aria-label={t("Tasks")}>
      {tasks.map((task) => (
        <Cell key={task.index} task={task} currency={currency} />
      ))}
    </ul>
  );
}

export function Grid({ lease, array }: { lease: LeaseView; array: ArrayView }): JSX.Element {
  const { id, currency } = lease;
  const status = STATUSES.find((status) => status === parameter("status"));
  const first = useDebounced(Math.min(Math.max(Math.ceil(Number(parameter("from"))) || 0, 0), INDEX_MAX));
  const paging = usePaging([status, first], PAGE_SIZE);
  const params = { path: { lease: id }, query: { status, from: Number(paging.cursor ?? first), limit: paging.limit } };
  const query = useQuery(params, () => body(api.GET("/v1/leases/{lease}/tasks", { params })), { keep: true });
  // Follows the polled summary and not the tasks' events, so that requests do not grow with the array's speed.
  useEffect(() => {
    query.reload();
  }, [array]);
  return (
    <>
      <Progress array={array} reason={lease.waits_because} />
      <search class="filters spread">
        <div class="row">
          {[undefined, ...STATUSES].map((one) => (
            <button
              key={one}
              type="button"
              class="small"
              aria-pressed={one === status}
              onClick={() => setParameters({ status: one })}
            >
              {`${t(one ?? "all")} ${number(array[one ?? "tasks"])}`}
            </button>
          ))}
        </div>
        {(array.tasks > PAGE_SIZE || first > 0) && (
          <Field label={t("From index")}>
            <input
              type="number"
              min={0}
              value={parameter("from")}
              onInput={(event) => setParameters({ from: event.currentTarget.value })}
            />
          </Field>
        )}
      </search>
      <Loaded query={query}>
        {({ tasks, next }) => (
          <>
            <Cells tasks={tasks} currency={currency} />
            <Pager
              paging={paging}
              shown={tasks.length}
              page={{ next: next?.toString(), total: first ? null : array[status ?? "tasks"] }}
            />
          </>
        )}
      </Loaded>
    </>
  );
}
