// A link that downloads an archive.
import type { JSX } from "preact";
import { send } from "../api/client";
import type { Action } from "../api/query";
import { t } from "../text";

/** Starts a download only if the server has the file: a browser would hide the reason for a failure. */
async function download(href: string, name: string): Promise<void> {
  await (await send(new Request(href))).body?.cancel();
  Object.assign(document.createElement("a"), { href, download: name }).click();
}

interface DownloadProps {
  /** Tells it from other downloads, for screen readers. */
  what: string;
  href: string;
  file: string;
  /** Gets the failure. */
  action: Action;
  look?: string;
}

export function Download({ what, href, file, action, look }: DownloadProps): JSX.Element {
  const start = (event: Event): void => {
    event.preventDefault();
    action.run(() => download(href, file));
  };
  return (
    <a class={look} href={href} download={file} aria-label={t("Download {name}", { name: what })} onClick={start}>
      {t("Download")}
    </a>
  );
}
