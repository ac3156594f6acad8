//! Passes an admitted request to a workload. Bodies stream in both directions.

use std::io;

use http_body_util::BodyExt;
use hyper::client::conn::http1::SendRequest;
use hyper::{Request, Response, StatusCode, Version};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, copy, split};

use super::browser;
use super::page::Page;
use crate::headers;
use crate::upload::Upload;
use crate::upstream::Body;

pub async fn exchange(
    sender: &mut SendRequest<Body>,
    mut request: Request<Upload>,
    scheme: &'static str,
    public: bool,
) -> Result<Response<Body>, Page> {
    let host = headers::host(request.headers()).to_owned();
    let visitor = hyper::upgrade::on(&mut request);
    browser::prepare_request(request.headers_mut(), scheme);
    let mut response = sender
        .send_request(request.map(|body| body.map_err(io::Error::other).boxed_unsync()))
        .await
        .map_err(|_| Page::Failed)?;
    browser::prepare_response(response.headers_mut(), public);
    // Other ports of a loopback address belong to other programs.
    headers::restore_origin(response.headers_mut(), scheme, &host, |port| {
        scheme == "https" || port == 80
    });
    // An HTTP/1.0 server's version would end the browser's keep-alive.
    *response.version_mut() = Version::HTTP_11;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let workload = hyper::upgrade::on(&mut response);
        tokio::spawn(async move {
            if let (Ok(visitor), Ok(workload)) = tokio::join!(visitor, workload) {
                splice(TokioIo::new(visitor), TokioIo::new(workload)).await;
            }
        });
    }
    Ok(response.map(|body| body.map_err(io::Error::other).boxed_unsync()))
}

/// Copies both ways until either side closes. Waiting for both would let the other hold the connection for ever.
pub async fn splice(visitor: impl AsyncRead + AsyncWrite, workload: impl AsyncRead + AsyncWrite) {
    let ((mut requests, mut to_visitor), (mut responses, mut to_workload)) = (split(visitor), split(workload));
    let upward = async {
        if copy(&mut requests, &mut to_workload).await.is_err() {
            // A workload that rejects an upload stops reading, and its response is still to be delivered.
            let _ = copy(&mut requests, &mut tokio::io::sink()).await;
        }
    };
    tokio::select! {
        () = upward => {}
        _ = copy(&mut responses, &mut to_visitor) => {}
    }
}
