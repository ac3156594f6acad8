//! What release d5b69d76 added: workspaces, volumes, saved images, mirrors, arrays, members, payments and email.

use std::collections::HashMap;

use axum::extract::{Query, State as Shared};
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use holdfast_client::job_backend::{Jobs as _, VolumePath};
use holdfast_job::Jobs;
use holdfast_job::tree::Dir;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::TenantId;
use holdfast_proto::node::NodeStatus;
use holdfast_proto::volume::{VolumeKind, VolumeName};
use holdfast_storage::machine::volume::VolumeRef;

use super::*;

/// Each volume, and the paths at which it has a copy of the project.
const VOLUME: (VolumeKind, &str, &[&str]) = (VolumeKind::Volume, "data", &["project"]);
const WORKSPACE: (VolumeKind, &str, &[&str]) = (VolumeKind::Workspace, "dev", &["project", "/opt/project"]);
const SAVED_IMAGE: (VolumeKind, &str, &[&str]) = (VolumeKind::Image, "trained", &["/opt/project"]);

/// More members of the file that has [`Scenario`].
#[derive(Deserialize)]
struct Additions {
    array: LeaseId,
    /// The lease with a checkpoint mirror.
    mirrored: LeaseId,
    /// The lease whose end is reported by a queued message.
    notifying: LeaseId,
    member_token: String,
}

fn archives() -> impl Iterator<Item = &'static str> {
    let all = ARCHIVES.into_iter().map(|(archive, _)| archive);
    all.filter(|archive| !archive.starts_with("07fe530"))
}

fn tenant() -> TenantId {
    "blue".parse().unwrap()
}

impl Fixture {
    fn additions(&self) -> Additions {
        serde_json::from_slice(&fs::read(self.path("expected.json")).unwrap()).unwrap()
    }

    fn volume(&self, kind: VolumeKind, name: &str) -> VolumeRef<'_> {
        let name = VolumeName::new(&tenant(), kind, &name.parse().unwrap());
        self.node.state.volume(&name).unwrap()
    }

    /// Downloads the project from each path of the current snapshot, and reads the image archive below it.
    async fn assert_files(&self, engine: &Engine, jobs: &Arc<Jobs>, volume: VolumeRef<'_>, paths: &[&str]) {
        for path in paths {
            let download = jobs.clone().read_volume(VolumePath {
                volume: volume.id(),
                snapshot: volume.status.head,
                path: (*path).to_owned(),
                hard_links: false,
            });
            let archive = download.await.unwrap().try_collect::<Vec<_>>().await.unwrap().concat();
            let project = read_tree(&self.path("project"), Path::new("project"));
            assert_same_files(&read_tar(&archive), &project);
        }
        if volume.name.kind != VolumeKind::Volume {
            let image = volume.record.image.as_ref().unwrap().archive.as_ref().unwrap();
            let original = Entry::File {
                content: fs::read(self.path("image.tar")).unwrap(),
                executable: false,
            };
            assert!(Vec::from_iter(read_bundle(engine, volume.id(), image).await.into_values()) == [original]);
        }
    }

    /// Empties the chunk store, and marks the other nodes as lost so that nothing is replicated to them.
    fn lose_all_replicas(&mut self) {
        let node = Arc::get_mut(&mut self.node).unwrap();
        fs::remove_dir_all(crate::boot::checkpoints::chunk_stores(&node.data)).unwrap();
        let nodes = &mut Arc::make_mut(&mut node.state).nodes;
        let ids = Vec::from_iter(nodes.values().map(|other| other.spec.node));
        for id in ids.iter().filter(|id| **id != node.identity.node) {
            Arc::make_mut(nodes.get_mut(id).unwrap()).status = NodeStatus::Lost;
        }
    }

    /// Serves the archived bucket, and makes that server the tenant's endpoint.
    async fn jobs_with_bucket(&self, engine: Arc<Engine>) -> Arc<Jobs> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let bucket = axum::Router::new().fallback(serve_bucket);
        let bucket = bucket.with_state(self.path("bucket"));
        tokio::spawn(async move { axum::serve(listener, bucket).await });

        let (mut state, name) = (State::clone(&self.node.state), "AWS_ENDPOINT_URL");
        let jobs = self.node.jobs(engine.clone(), self.node.state.clone());
        let sealed = jobs.seal(tenant(), name.to_owned(), endpoint).await.unwrap();
        let secret = state.fields.get_mut(&Entity::Secret(tenant(), name.to_owned()));
        Arc::make_mut(secret.unwrap()).secret = Some(Box::new(sealed));
        self.node.jobs(engine, Arc::new(state))
    }
}

/// Lists and reads a directory as the S3 bucket `lab`.
async fn serve_bucket(
    Shared(root): Shared<PathBuf>,
    Query(query): Query<HashMap<String, String>>,
    headers: HeaderMap,
    uri: Uri,
) -> Response {
    if let Some(prefix) = query.get("prefix") {
        let objects = fs::read_dir(root.join(prefix)).into_iter().flatten().map(|entry| {
            let entry = entry.unwrap();
            let (name, size) = (entry.file_name(), entry.metadata().unwrap().len());
            let (key, time) = (format!("{prefix}{}", name.display()), "2026-01-01T00:00:00Z");
            format!("<Contents><Key>{key}</Key><Size>{size}</Size><LastModified>{time}</LastModified></Contents>")
        });
        return format!("<Result>{}</Result>", String::from_iter(objects)).into_response();
    }
    let Ok(content) = fs::read(root.join(uri.path().strip_prefix("/lab/").unwrap())) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let Some(range) = headers.get(header::RANGE) else {
        return content.into_response();
    };
    let (first, last) = range.to_str().unwrap()["bytes=".len()..].split_once('-').unwrap();
    let range = [(header::CONTENT_RANGE, format!("bytes {first}-{last}/{}", content.len()))];
    let part = content[first.parse().unwrap()..=last.parse().unwrap()].to_vec();
    (StatusCode::PARTIAL_CONTENT, range, part).into_response()
}

#[tokio::test]
async fn the_archives_hold_every_feature() {
    for archive in archives() {
        let fixture = Fixture::open(archive).await;
        let tasks = format!("leases/{}/tasks", fixture.additions().array);
        fixture.assert_holds([
            (
                "workspaces?tenant=blue",
                json!({"name": "dev", "mirror": "s3://lab/dev"}),
            ),
            (
                "volumes?tenant=blue",
                json!({"name": "data", "mirror": "s3://lab/data"}),
            ),
            ("saved-images?tenant=blue", json!({"name": "trained"})),
            (&tasks, json!({"index": 0, "exit_code": 0})),
            (&tasks, json!({"index": 1, "exit_code": 1})),
            (
                "members?tenant=blue",
                json!({"user": "ann@example.com", "devices_max": 2}),
            ),
            ("payments", json!({"method": "stripe", "amount_micros": 50_000_000})),
            ("mail", json!({"enabled": true, "queued": 1})),
        ]);
    }
}

#[tokio::test]
async fn the_chunk_store_gives_the_workspace_the_volume_and_the_saved_image() {
    for archive in archives() {
        let fixture = Fixture::open(archive).await;
        let engine = fixture.node.checkpoints();
        let jobs = fixture.node.jobs(engine.clone(), fixture.node.state.clone());
        for (kind, name, paths) in [VOLUME, WORKSPACE, SAVED_IMAGE] {
            let volume = fixture.volume(kind, name);
            fixture.assert_files(&engine, &jobs, volume, paths).await;
        }
    }
}

#[tokio::test]
async fn a_node_without_chunks_restores_the_workspace_and_the_volume_from_their_mirrors() {
    for archive in archives() {
        for (kind, name, paths) in [VOLUME, WORKSPACE] {
            let mut fixture = Fixture::open(archive).await;
            fixture.lose_all_replicas();
            let engine = fixture.node.checkpoints();
            let jobs = fixture.jobs_with_bucket(engine.clone()).await;
            let volume = fixture.volume(kind, name);

            let url = volume.record.mirror.clone().unwrap();
            let copy = jobs.clone().describe_mirror(tenant(), None, url).await.unwrap();
            assert_eq!((copy.kind, &copy.request), (kind, &volume.record.request));
            let (progress, _receiver) = tokio::sync::mpsc::channel(1);
            let restored = jobs.clone().fetch_mirror(volume.name.clone(), None, copy.url, progress);
            // A restored volume can take its mirror over only if the roots are equal.
            assert_eq!(restored.await.unwrap().0.shard.root, volume.head().unwrap().root);
            fixture.assert_files(&engine, &jobs, volume, paths).await;
        }
    }
}

#[tokio::test]
async fn the_checkpoint_mirror_gives_its_files_links_and_modes() {
    for archive in archives() {
        let fixture = Fixture::open(archive).await;
        let mirror = fixture.path(&format!("bucket/checkpoints/{}", fixture.additions().mirrored));
        let latest = fs::read_to_string(mirror.join("latest")).unwrap();
        let (inputs, id) = (Dir::open(&mirror, None).unwrap(), latest.trim());
        holdfast_job::apply_mirror_manifest(&inputs, id, &mirror, &|_| Ok(())).unwrap();

        let mut restored = read_tree(&mirror.join(id), Path::new(""));
        restored.retain(|path, _| !path.ends_with(".holdfast-commit"));
        let original = read_tree(&fixture.path("project/result"), Path::new("step_3"));
        assert_same_files(&restored, &original);
    }
}

#[tokio::test]
async fn a_members_token_still_works_and_sees_only_what_is_shared() {
    for archive in archives() {
        let fixture = Fixture::open(archive).await;
        let (api, token) = (fixture.api(), fixture.additions().member_token);
        for (path, expected) in [("volumes/data", 200), ("volumes/notes", 200), ("workspaces/dev", 404)] {
            let (status, body) = api.get(&format!("/v1/{path}"), &token).await;
            assert_eq!(status, expected, "{path}: {body}");
        }
    }
}

#[tokio::test]
async fn queued_mail_is_still_queued() {
    for archive in archives() {
        let fixture = Fixture::open(archive).await;
        let backup = backup::read(&fs::read(fixture.path("backup")).unwrap()).unwrap();
        let (tenant, lease) = (tenant(), fixture.additions().notifying);
        for state in [&*fixture.node.state, &backup.state] {
            let outbox = Value::from_iter(state.outbox_of(&tenant).map(|(_, mail)| json!(mail)));
            assert_eq!(fixture.response("mail")["queued"], outbox.as_array().unwrap().len());
            let message = json!({"to": "accounts@example.com", "language": "zh"});
            assert!(contains_object(&outbox, &message), "{outbox}");
            assert!(contains_object(&outbox, &json!({ "lease": lease })), "{outbox}");
        }
    }
}
