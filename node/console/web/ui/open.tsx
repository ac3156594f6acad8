// Opens a link or a service in a new tab.
import type { JSX } from "preact";
import { useAction } from "../api/query";
import { Failure } from "./states";

/** `ticket` fetches a short-lived URL that signs the browser in. */
export function OpenButton({ label, ticket }: { label: string; ticket: () => Promise<{ url: string }> }): JSX.Element {
  const action = useAction();
  const open = async (): Promise<void> => {
    // Browsers block a tab that opens after a response rather than during the click.
    const tab = window.open();
    if (tab) tab.opener = null;
    try {
      (tab ?? window).location.assign((await ticket()).url);
    } catch (error) {
      tab?.close();
      throw error;
    }
  };
  return (
    <>
      <button type="button" class="primary" disabled={action.busy} onClick={() => action.run(open)}>
        {label}
      </button>
      {action.error && <Failure error={action.error} />}
    </>
  );
}
