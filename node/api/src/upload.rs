//! `/v1/uploads`: a project directory or an image archive, sent before the lease that uses it.

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::{Query, State};
use axum::http::StatusCode;
use holdfast_client::wire::job::{CHUNKS_BYTES_MAX, UploadOrder, UploadStatus};
use holdfast_client::wire::problem::code;
use holdfast_proto::id::TenantId;
use holdfast_proto::job::{CHUNK_BYTES, FILES_MAX, FileEntry, Job, UPLOAD_BYTES_MAX, relative_parts};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::version;

use crate::Api;
use crate::admission::{Permit, require_active};
use crate::auth::{Caller, OfTenant, tenant_of};
use crate::problem::Failure;
use crate::revocation::{self, Subject};

/// Maximum size of the file list. Fits `FILES_MAX` files with 200-byte paths.
const LIST_BYTES_MAX: usize = 40 << 20;

fn too_large(detail: String) -> Failure {
    Failure::new(StatusCode::PAYLOAD_TOO_LARGE, code::TOO_LARGE, detail)
}

/// Returns the tenant, the body, and the slot that accounts for the body's memory.
async fn read(
    api: &Api,
    caller: &Caller,
    query: OfTenant,
    body: Body,
    limit: usize,
) -> Result<(TenantId, Bytes, Permit), Failure> {
    let (tenant, state) = (tenant_of(caller, query.tenant)?, api.parts().committed.state());
    if state.cluster.level < version::JOBS {
        let detail = format!(
            "uploads require cluster version {}; upgrade every node first",
            version::JOBS
        );
        return Err(Failure::new(StatusCode::CONFLICT, code::LEVEL_TOO_LOW, detail));
    }
    if !state.tenants.contains_key(&tenant) {
        return Err(Failure::rejected(Rejection::TenantUnknown { tenant }, None));
    }
    drop(state);
    require_active(api, &tenant).await?;
    let receive = async {
        let slot = api.admit_upload(&api.party(caller)).await;
        (slot, axum::body::to_bytes(body, limit).await)
    };
    let (slot, body) = tokio::select! {
        received = receive => received,
        reason = revocation::ended(api, caller, &Subject::ACTIVE) => return Err(Failure::not_allowed(reason)),
    };
    let body = body.map_err(|_| too_large(format!("request body is truncated or exceeds {} MiB", limit >> 20)))?;
    Ok((tenant, body, slot))
}

/// Corrects the sizes that a request states for its uploads, if they count towards a quota.
pub(crate) async fn measure(api: &Api, tenant: &TenantId, job: &mut Job) -> Result<(), Failure> {
    if api.parts().committed.state().storage_quota(tenant).is_none() {
        return Ok(());
    }
    for upload in job
        .upload
        .iter_mut()
        .chain(job.image.iter_mut().flat_map(|image| &mut image.archive))
    {
        upload.bytes = api.jobs()?.clone().upload_bytes(tenant.clone(), upload.clone()).await?;
    }
    Ok(())
}

#[derive(serde::Deserialize)]
struct Count {
    entries: Vec<serde::de::IgnoredAny>,
}

fn over_limit() -> Failure {
    too_large(format!(
        "an upload is limited to {FILES_MAX} files and {} GiB",
        UPLOAD_BYTES_MAX >> 30
    ))
}

fn check(entries: &[FileEntry]) -> Result<(), Failure> {
    if entries.len() > FILES_MAX || entries.iter().map(FileEntry::bytes).sum::<u64>() > UPLOAD_BYTES_MAX {
        return Err(over_limit());
    }
    for FileEntry { path, chunks, .. } in entries {
        if relative_parts(path).is_none_or(|parts| parts.is_empty()) {
            return Err(Failure::bad_request(format!(
                "{path:.200}: `path` must be relative, without `..` or NUL"
            )));
        }
        if chunks
            .iter()
            .any(|chunk| !(1..=CHUNK_BYTES).contains(&(chunk.bytes as usize)))
        {
            return Err(Failure::bad_request(format!(
                "{path:.200}: each of `chunks` must have 1 to {CHUNK_BYTES} bytes"
            )));
        }
    }
    Ok(())
}

/// Lists the files of an upload, as BLAKE3 digests of their chunks. Returns the chunks that this node lacks; once it has them all, it
/// replicates the upload to another zone and returns it.
#[utoipa::path(post, path = "/v1/uploads", tag = "leases", operation_id = "stage_upload", request_body = UploadOrder,
    params(("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "The next step", body = UploadStatus)))]
pub(crate) async fn stage(
    State(api): State<Api>,
    caller: Caller,
    Query(query): Query<OfTenant>,
    body: Body,
) -> Result<Json<UploadStatus>, Failure> {
    let (tenant, body, _slot) = read(&api, &caller, query, body, LIST_BYTES_MAX).await?;
    // Count the entries before building them, which takes many times their size.
    if serde_json::from_slice::<Count>(&body).is_ok_and(|count| count.entries.len() > FILES_MAX) {
        return Err(over_limit());
    }
    let UploadOrder { entries } = crate::body::parse(&body)?;
    check(&entries)?;
    Ok(Json(api.jobs()?.clone().stage(tenant, entries).await?))
}

/// Stores chunks of an upload, each preceded by its length as a big-endian 32-bit integer; at most 16 MiB at a time.
#[utoipa::path(put, path = "/v1/uploads/chunks", tag = "leases", operation_id = "upload_chunks",
    request_body(content = Vec<u8>, content_type = "application/octet-stream"),
    params(("tenant" = Option<String>, Query, description = "The tenant, for an operator (default: `default`)")),
    responses((status = 200, description = "Chunks stored", body = UploadStatus)))]
pub(crate) async fn chunks(
    State(api): State<Api>,
    caller: Caller,
    Query(query): Query<OfTenant>,
    body: Body,
) -> Result<Json<UploadStatus>, Failure> {
    let (tenant, body, _slot) = read(&api, &caller, query, body, CHUNKS_BYTES_MAX).await?;
    api.jobs()?.clone().receive(tenant, body).await?;
    Ok(Json(UploadStatus::default()))
}
