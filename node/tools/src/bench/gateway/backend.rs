//! The stub instance behind the proxies. It responds immediately, or streams an event every second at `/stream`.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};

use super::super::BenchError;
use super::failed;

pub(in super::super) async fn serve() -> Result<Value, BenchError> {
    let port = std::env::var("PORT").map_err(failed)?;
    let listener = tokio::net::TcpListener::bind(format!("127.0.0.1:{port}"))
        .await
        .map_err(failed)?;
    let completion = json!({ "text": "a".repeat(450), "usage": { "prompt_tokens": 500, "completion_tokens": 100 } });
    let completion = Bytes::from(format!("{completion}\n"));
    loop {
        let (stream, completion) = (listener.accept().await.map_err(failed)?.0, completion.clone());
        stream.set_nodelay(true).map_err(failed)?;
        let service = service_fn(move |request: Request<Incoming>| {
            let completion = completion.clone();
            async move {
                let is_stream = request.uri().path().ends_with("/stream");
                request.into_body().collect().await?;
                let events = stream::unfold(Duration::ZERO, |pause| async move {
                    tokio::time::sleep(pause).await;
                    Some((
                        Ok::<_, Infallible>(Frame::data(Bytes::from("data: {}\n\n"))),
                        Duration::from_secs(1),
                    ))
                });
                let (kind, body) = match is_stream {
                    true => ("text/event-stream", StreamBody::new(events).boxed_unsync()),
                    false => ("application/json", Full::new(completion).boxed_unsync()),
                };
                let mut response = Response::new(body);
                response
                    .headers_mut()
                    .insert(CONTENT_TYPE, HeaderValue::from_static(kind));
                Ok::<_, hyper::Error>(response)
            }
        });
        tokio::spawn(Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}
