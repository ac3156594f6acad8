// Shows the sign-in page or the console, and follows the event stream while someone is signed in.
import { type JSX, render } from "preact";
import { useEffect, useState } from "preact/hooks";
import { ApiError, api, body, sessionError } from "./api/client";
import { follow, watchQuorum } from "./api/live";
import { useQuery } from "./api/query";
import { session } from "./session";
import { Shell } from "./shell";
import { SignIn } from "./sign-in";
import { Failure, Loading } from "./ui/states";
import "./style.css";

function Console(): JSX.Element {
  const [hidden, setHidden] = useState(document.hidden);
  useEffect(() => {
    const update = (): void => setHidden(document.hidden);
    document.addEventListener("visibilitychange", update);
    return () => document.removeEventListener("visibilitychange", update);
  }, []);
  useEffect(() => {
    // Over HTTP/1.1 all tabs share six connections, so a hidden one closes its stream.
    if (hidden) return;
    const stop = new AbortController();
    follow(stop.signal);
    watchQuorum(stop.signal);
    return () => stop.abort();
  }, [hidden]);
  return <Shell />;
}

function App(): JSX.Element {
  const { error, reload } = useQuery(null, async () => {
    session.value ??= await body(api.GET("/v1/session"));
  });
  const forbidden = error instanceof ApiError && error.status === 403;
  if (sessionError.value || forbidden || session.value?.role === "subscriber") return <SignIn />;
  if (session.value) return <Console />;
  return <main class="gate">{error ? <Failure error={error} retry={reload} /> : <Loading />}</main>;
}

render(<App />, document.body);
