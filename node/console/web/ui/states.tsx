// What a view shows while it has no data.
import type { ComponentChildren, JSX } from "preact";
import { ApiError } from "../api/client";
import type { Query } from "../api/query";
import { link } from "../location";
import { isAdmin, seesAllTenants } from "../session";
import { t } from "../text";

export function Loading(): JSX.Element {
  return (
    <p class="empty loading" role="status">
      {t("Loading…")}
    </p>
  );
}

export function Empty({ children }: { children: ComponentChildren }): JSX.Element {
  return <div class="empty">{children}</div>;
}

/** Links to the top-up page. Operators get no link: they record payments on the tenant's page. */
export function TopUpLink(): JSX.Element | null {
  if (seesAllTenants()) return null;
  if (!isAdmin()) return <span>{t("Ask an administrator to top up.")}</span>;
  return (
    <a class="button small primary" href={link("/top-up")}>
      {t("Top up")}
    </a>
  );
}

export function Failure({ error, retry }: { error: Error; retry?: () => void }): JSX.Element {
  const lacksFunds = error instanceof ApiError && error.rejection.cause === "funds";
  return (
    <div class="failure row spread" role="alert">
      <span>{error.message}</span>
      {lacksFunds && <TopUpLink />}
      {retry && !lacksFunds && (
        <button type="button" class="small" onClick={retry}>
          {t("Retry")}
        </button>
      )}
    </div>
  );
}

/** Renders a query's data. If a reload fails, the last data stays below the error. */
export function Loaded<T>(props: { query: Query<T>; children: (data: T) => ComponentChildren }): JSX.Element {
  const { data, error, reload } = props.query;
  // The banner reports a lost connection once for the whole page.
  const quiet = data !== undefined && error instanceof ApiError && error.status === 0;
  return (
    <>
      {error && !quiet && <Failure error={error} retry={reload} />}
      {data !== undefined ? props.children(data) : !error && <Loading />}
    </>
  );
}
