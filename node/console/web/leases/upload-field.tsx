// The choice of files for a workload's working directory, and the progress of their upload.
import type { JSX } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { number, size } from "../format";
import { type Text, t } from "../text";
import { abbreviateList } from "./describe";
import type { LeaseRequest } from "./order";
import { type FilesByPath, sizeOf, upload } from "./upload";

export interface Upload {
  files: FilesByPath;
  choose: (files: FilesByPath) => void;
  /** Set while it runs. */
  progress?: number;
  /** Uploads the files, and returns the request that refers to them. */
  attach: (order: LeaseRequest) => Promise<LeaseRequest>;
}

export function useUpload(): Upload {
  const [[files, choose], [progress, setProgress]] = [useState<FilesByPath>(new Map()), useState<number>()];
  // Leaving the page must not start a workload minutes later.
  const [unmounted] = useState(() => new AbortController());
  useEffect(() => () => unmounted.abort(), [unmounted]);
  const report = (share: number): void => {
    unmounted.signal.throwIfAborted();
    setProgress(Math.floor(share * 100) / 100);
  };
  const attach = async (order: LeaseRequest): Promise<LeaseRequest> => {
    if (!files.size) return order;
    const sent = await upload(files, order.tenant ?? undefined, report).finally(() => setProgress(undefined));
    unmounted.signal.throwIfAborted();
    return { ...order, job: { ...order.job, upload: sent } };
  };
  return { files, choose, progress, attach };
}

function Picker({
  label,
  directory,
  upload: { files, choose },
}: {
  label: Text;
  directory?: boolean;
  upload: Upload;
}): JSX.Element {
  const input = useRef<HTMLInputElement>(null);
  const add = ({ currentTarget }: { currentTarget: HTMLInputElement }): void => {
    const added = [...(currentTarget.files ?? [])]
      .map((file): [string, File] => [file.webkitRelativePath.replace(/^[^/]*\//, "") || file.name, file])
      .filter(([path]) => !path.split("/").includes(".git"));
    choose(new Map([...files, ...added]));
    currentTarget.value = "";
  };
  return (
    <>
      <button type="button" class="small" onClick={() => input.current?.click()}>
        {t(label)}
      </button>
      <input ref={input} type="file" hidden multiple {...{ webkitdirectory: directory }} onChange={add} />
    </>
  );
}

export function UploadField({ upload }: { upload: Upload }): JSX.Element {
  const { files, choose, progress } = upload;
  return (
    <fieldset class="upload stack" aria-label={t("Files")} disabled={progress !== undefined}>
      <div class="row">
        <Picker label="Add files" upload={upload} />
        <Picker label="Add a directory" directory upload={upload} />
        {files.size > 0 && (
          <button type="button" class="small" onClick={() => choose(new Map())}>
            {t("Remove all")}
          </button>
        )}
      </div>
      {files.size > 0 && (
        <p role="status">
          <strong>
            {t("Files: {count} ({size})", { count: number(files.size), size: size(sizeOf(files.values())) })}
          </strong>{" "}
          {abbreviateList([...files.keys()])}
        </p>
      )}
      <small class="muted">
        {t("Copied into the working directory. Only .git is left out; .gitignore does not apply.")}
      </small>
    </fieldset>
  );
}

export function UploadProgress({ upload: { progress } }: { upload: Upload }): JSX.Element | null {
  if (progress === undefined) return null;
  return (
    <label>
      {t("Uploading… Stay on this page.")}
      <progress class="leased-share" value={progress} />
    </label>
  );
}
