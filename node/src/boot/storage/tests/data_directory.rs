//! Upgrade tests: the daemon's own code must read every file in a data directory written by release 07fe530 or later.

mod since_d5b69d76;

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use futures_util::TryStreamExt as _;
use holdfast_api::backend::Signing as _;
use holdfast_api::source::IndexedSource;
use holdfast_base::identity::Identity;
use holdfast_checkpoint::Engine;
use holdfast_client::credentials::Credentials;
use holdfast_client::credentials::context::Contexts;
use holdfast_executor::assignment::RunKey;
use holdfast_executor::attach;
use holdfast_executor::journal::Journal;
use holdfast_executor::supervisor::record::{self, ExitRecord};
use holdfast_executor::supervisor::setup::{SETUP_FILE, Setup};
use holdfast_executor::supervisor::spec::Spec;
use holdfast_proto::checkpoint::{Shard, ShardedCheckpoint};
use holdfast_proto::id::LeaseId;
use holdfast_storage::index::Index;
use holdfast_storage::promise::PromiseFile;
use holdfast_storage::snapshot::SnapshotStore;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::offline::{OfflineNode, Server};
use super::*;
use crate::boot::settings::StoredSettings;

/// Each archive, and whether its node starts from a snapshot.
const ARCHIVES: [(&str, bool); 4] = [
    ("07fe530/log.tar.gz", false),
    ("07fe530/snapshot.tar.gz", true),
    ("d5b69d76/log.tar.gz", false),
    ("d5b69d76/snapshot.tar.gz", true),
];

/// The scenario's inputs and generated values, from the same file as [`Expected`].
#[derive(Deserialize)]
struct Scenario {
    /// The closed month.
    month: String,
    /// The lease with an upload, an output and a sharded checkpoint.
    gang: LeaseId,
    /// Its logs by request path.
    logs: BTreeMap<String, String>,
    /// The value of `API_TOKEN`.
    secret: String,
    service_key: String,
    webhook_secret: String,
}

struct Fixture {
    expected: Expected,
    scenario: Scenario,
    adapter: Adapter<TokioRuntime>,
    node: Arc<OfflineNode>,
    unpacked: tempfile::TempDir,
}

impl Fixture {
    async fn open(archive: &str) -> Self {
        // Shown when a test fails.
        println!("{archive}");
        let unpacked = unpack(archive);
        let (data, file) = DataDir::open(unpacked.path()).unwrap();
        let json = fs::read(data.part("expected.json")).unwrap();
        let expected: Expected = serde_json::from_slice(&json).unwrap();
        let adapter = open(unpacked.path(), expected.index).await;
        let node = OfflineNode {
            identity: Arc::new(Identity::load(&data, &file).unwrap()),
            state: adapter.source().state(),
            data,
        };
        Self {
            expected,
            scenario: serde_json::from_slice(&json).unwrap(),
            adapter,
            node: Arc::new(node),
            unpacked,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.unpacked.path().join(name)
    }

    fn api(&self) -> Server {
        let index = Index::new(&self.path("index"), self.adapter.event_log());
        self.node.api(IndexedSource::start(self.adapter.source(), index))
    }

    fn contexts(&self) -> Contexts {
        Contexts::locate(&|name| (name == "HOLDFAST_CONFIG").then(|| self.path("config").display().to_string()))
            .unwrap()
    }

    /// The token that the released CLI saved in a context.
    fn token(&self, context: &str) -> String {
        let credentials = Credentials::read(&self.contexts().path(context)).unwrap().unwrap();
        assert_eq!(credentials.cluster, self.node.identity.cluster);
        assert_eq!(&credentials.authority, self.node.identity.ca_certificate());
        credentials.bearer.unwrap().reveal().expose().clone()
    }

    async fn assert_responses(&self, api: &Server) {
        let operator = self.token("default");
        for (path, expected) in &self.expected.responses {
            let (status, body) = api.get(path, &operator).await;
            assert_eq!(status, 200, "{path}: {body}");
            assert_contains(&serde_json::from_str(&body).unwrap(), expected, path);
        }
    }

    /// The release's response to a path under `/v1`, given without its last parameter.
    fn response(&self, path: &str) -> &Value {
        let path = format!("/v1/{path}");
        let mut all = self.expected.responses.iter();
        let found = all.find(|(key, _)| key.rfind(['?', '&']).is_some_and(|end| key[..end] == path));
        found.unwrap_or_else(|| panic!("no response to {path}")).1
    }

    /// Each feature is a request path, and the fields that some object in its response must have.
    fn assert_holds<'a>(&self, features: impl IntoIterator<Item = (&'a str, Value)>) {
        for (path, members) in features {
            assert!(contains_object(self.response(path), &members), "{path} lacks {members}");
        }
    }
}

/// Whether `value` or anything within it is an object with these members.
fn contains_object(value: &Value, members: &Value) -> bool {
    match value {
        Value::Object(object) => {
            let mut wanted = members.as_object().unwrap().iter();
            wanted.all(|(key, member)| object.get(key) == Some(member))
                || object.values().any(|inner| contains_object(inner, members))
        }
        Value::Array(array) => array.iter().any(|inner| contains_object(inner, members)),
        _ => false,
    }
}

#[tokio::test]
async fn the_archives_hold_every_feature() {
    for (archive, has_snapshot) in ARCHIVES {
        let fixture = Fixture::open(archive).await;
        let (snapshot, _) = fixture.adapter.snapshots().newest().unwrap();
        assert_eq!(snapshot.is_some(), has_snapshot, "{archive}");

        let invoice = format!("invoices/{}?tenant=blue&explain=true", fixture.scenario.month);
        let checkpoints = format!("leases/{}/checkpoints", fixture.scenario.gang);
        let events = "events?from=start&limit=1000&consistency=stale";
        fixture.assert_holds([
            ("invoices", json!({"month": fixture.scenario.month, "is_final": true})),
            (&invoice, json!({"kind": "gpu", "plan": "spot"})),
            (&invoice, json!({"kind": "reservation"})),
            (&invoice, json!({"kind": "refund"})),
            (&invoice, json!({"kind": "adjustment", "amount_micros": 12_500_000})),
            ("invoices", json!({"paid_micros": 50_000_000_000_u64})),
            ("invoices/current?tenant=blue&explain=true", json!({"kind": "storage"})),
            ("accounts", json!({"kind": "funds", "limit_micros": 0})),
            ("accounts", json!({"kind": "budget", "stop": true})),
            ("reservations", json!({"label": "commitment", "months": 12})),
            ("services/chat?tenant=blue", json!({"name": "chat", "revision": 1})),
            ("services/chat?tenant=blue", json!({"requests": 1, "output_tokens": 5})),
            (&checkpoints, json!({"name": "step_7"})),
            (
                "tokens",
                json!({"note": "single sign-on", "person": "member@example.com"}),
            ),
            ("maintenance", json!({"label": "n0", "phase": "done"})),
            ("health", json!({"migrate": true})),
            ("leases?ended=true", json!({"label": "gang", "end_reason": "completed"})),
            (events, json!({"type": "rollup-reported"})),
            (events, json!({"type": "service-metered"})),
            (events, json!({"reference": "registry.example.com/team/base:1"})),
        ]);
        let secrets = fixture.response("secrets?tenant=blue")["secrets"].as_array().unwrap();
        assert!(secrets.contains(&json!("API_TOKEN")));
    }
}

#[tokio::test]
async fn the_data_directory_gives_the_released_hash_and_responses() {
    for (archive, _) in ARCHIVES {
        let fixture = Fixture::open(archive).await;
        fixture.assert_responses(&fixture.api()).await;
        assert_eq!(
            fixture.node.state.hash().to_string(),
            fixture.expected.state_hash,
            "{archive}"
        );
    }
}

#[tokio::test]
async fn the_backup_gives_the_released_hash_and_responses() {
    for (archive, _) in ARCHIVES {
        let fixture = Fixture::open(archive).await;
        let state = backup::read(&fs::read(fixture.path("backup")).unwrap()).unwrap().state;
        assert_eq!(state.hash().to_string(), fixture.expected.state_hash, "{archive}");
        let source = fixture.adapter.source();
        let world = World::start().await;
        world.load(state, source.events(source.events_floor(), 1_000).unwrap());
        fixture.assert_responses(&fixture.node.api(world)).await;
    }
}

#[tokio::test]
async fn the_commands_give_the_stored_events() {
    for (archive, _) in ARCHIVES {
        let data = unpack(archive);
        let expected: Expected = serde_json::from_slice(&fs::read(data.path().join("expected.json")).unwrap()).unwrap();
        let (_, mut stored) = replay(data.path(), expected.index).await;
        assert!(stored.len() < 1_000, "{archive} has more events than are compared");
        fs::remove_dir_all(data.path().join("events")).unwrap();
        let (_, derived) = replay(data.path(), expected.index).await;
        // Events from before a snapshot cannot be derived again.
        let snapshot = SnapshotStore::open(Arc::new(RealDisk), &data.path().join("snapshots")).unwrap();
        if let (Some(snapshot), _) = snapshot.newest().unwrap() {
            let last = snapshot.header.meta().unwrap().last_log_id.unwrap().index;
            stored.retain(|event| event.cursor.index > last);
        }
        assert!(!stored.is_empty());
        assert_eq!(derived, stored, "{archive}");
    }
}

#[tokio::test]
async fn saved_tokens_and_keys_still_work() {
    for (archive, _) in ARCHIVES {
        let fixture = Fixture::open(archive).await;
        assert_eq!(fixture.contexts().names().unwrap(), ["default", "invited", "sso"]);
        assert_eq!(fixture.contexts().selected(&|_| None).unwrap(), "default");

        let api = fixture.api();
        for (context, session) in [
            ("default", json!({"role": "operator"})),
            ("invited", json!({"role": "tenant", "tenant": "blue"})),
            (
                "sso",
                json!({"tenant": "blue", "project": "vision", "person": "member@example.com"}),
            ),
        ] {
            let (status, body) = api.get("/v1/session", &fixture.token(context)).await;
            assert_eq!(status, 200, "{context}: {body}");
            assert_contains(&serde_json::from_str(&body).unwrap(), &session, context);
        }

        let (gateway, key) = (
            fixture.node.gateway(fixture.adapter.source()),
            &fixture.scenario.service_key,
        );
        let (status, models) = gateway.get("/v1/models", key).await;
        assert_eq!(status, 200, "{models}");
        assert!(contains_object(
            &serde_json::from_str(&models).unwrap(),
            &json!({"id": "chat"})
        ));
        let (head, last) = key.split_at(key.len() - 1);
        let wrong = format!("{head}{}", if last == "0" { 1 } else { 0 });
        assert_eq!(gateway.get("/v1/models", &wrong).await.0, 401);

        let webhook = fixture.node.state.webhooks.values().next().unwrap();
        let secret = fixture.node.ca().secret(&webhook.salt).unwrap();
        assert_eq!(secret.reveal().expose(), &fixture.scenario.webhook_secret);
        assert_eq!(secret.digest(), webhook.secret);
    }
}

#[tokio::test]
async fn the_secret_decrypts_to_its_value() {
    for (archive, _) in ARCHIVES {
        let fixture = Fixture::open(archive).await;
        let tenant = "blue".parse().unwrap();
        let sealed = fixture.node.state.secret(&tenant, "API_TOKEN").unwrap();
        let value = holdfast_job::open_secret(fixture.node.data.root(), &tenant, "API_TOKEN", sealed);
        assert_eq!(value.unwrap(), fixture.scenario.secret);
    }
}

#[derive(Debug, PartialEq)]
enum Entry {
    File { content: Vec<u8>, executable: bool },
    Link(PathBuf),
}

/// Files and symlinks by path.
type Tree = BTreeMap<PathBuf, Entry>;

/// Reads a directory, and names its entries as if it were at `prefix`.
fn read_tree(directory: &Path, prefix: &Path) -> Tree {
    let mut tree = Tree::new();
    for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
        let (name, metadata) = (prefix.join(entry.file_name()), entry.metadata().unwrap());
        if metadata.is_dir() {
            tree.extend(read_tree(&entry.path(), &name));
        } else if metadata.is_symlink() {
            tree.insert(name, Entry::Link(fs::read_link(entry.path()).unwrap()));
        } else {
            let (content, executable) = (
                fs::read(entry.path()).unwrap(),
                metadata.permissions().mode() & 0o100 != 0,
            );
            tree.insert(name, Entry::File { content, executable });
        }
    }
    tree
}

fn read_tar(archive: &[u8]) -> Tree {
    let directory = tempfile::tempdir().unwrap();
    tar::Archive::new(archive).unpack(directory.path()).unwrap();
    read_tree(directory.path(), Path::new(""))
}

async fn read_bundle(engine: &Engine, lease: LeaseId, shard: &Shard) -> Tree {
    let bundle = engine.read_bundle(lease, &"blue".parse().unwrap(), shard.clone()).await;
    let (entries, data) = bundle.unwrap().into_data();
    let mut data = data.try_collect::<Vec<_>>().await.unwrap().concat().into_iter();
    let mut tree = Tree::new();
    for stored in entries.iter().filter(|stored| !stored.path.ends_with('/')) {
        let entry = match &stored.link {
            Some(target) => Entry::Link(target.into()),
            None => Entry::File {
                content: data.by_ref().take(stored.bytes() as usize).collect(),
                executable: stored.mode & 0o100 != 0,
            },
        };
        tree.insert(PathBuf::from(&stored.path), entry);
    }
    tree
}

async fn read_checkpoint(engine: &Engine, lease: LeaseId, checkpoint: ShardedCheckpoint) -> Tree {
    let archive = engine.archive(lease, "blue".parse().unwrap(), checkpoint, 0).await;
    let mut tree = read_tar(&archive.unwrap().try_collect::<Vec<_>>().await.unwrap().concat());
    tree.retain(|path, _| !path.ends_with(".holdfast-commit"));
    tree
}

fn assert_same_files(actual: &Tree, expected: &Tree) {
    assert!(expected.len() >= 2);
    assert_eq!(Vec::from_iter(actual.keys()), Vec::from_iter(expected.keys()));
    for (path, entry) in expected {
        // `assert_eq` would print 280 KB.
        assert!(actual[path] == *entry, "{} differs", path.display());
    }
}

#[tokio::test]
async fn the_chunk_store_gives_the_upload_the_outputs_and_each_shard() {
    for (archive, _) in ARCHIVES {
        let fixture = Fixture::open(archive).await;
        let (engine, lease) = (fixture.node.checkpoints(), fixture.scenario.gang);
        let project = |part: &str, prefix: &str| read_tree(&fixture.path("project").join(part), Path::new(prefix));
        let set = fixture.node.state.checkpoints_of(lease).unwrap();
        let checkpoint = set.list.last().unwrap();
        assert_eq!(
            [set.uploads.len(), set.outputs.len(), checkpoint.shards.len()],
            [1, 2, 2]
        );

        assert_same_files(&read_bundle(&engine, lease, &set.uploads[0]).await, &project("", ""));
        for output in &set.outputs {
            assert_same_files(&read_bundle(&engine, lease, output).await, &project("result", "out"));
        }
        for shard in &checkpoint.shards {
            let mut single_shard = checkpoint.clone();
            single_shard.shards = vec![shard.clone()];
            let name = format!("shard{}", shard.rank);
            let expected = project(&name, &format!("step_7/{name}"));
            assert_same_files(&read_checkpoint(&engine, lease, single_shard).await, &expected);
        }
    }
}

#[tokio::test]
async fn workload_logs_read_as_before() {
    for (archive, _) in ARCHIVES {
        let fixture = Fixture::open(archive).await;
        let (api, operator) = (fixture.api(), fixture.token("default"));
        let mut logs = Vec::from_iter(fixture.scenario.logs.values());
        assert!(logs.remove(0).starts_with("rank "));
        assert_eq!(logs, ["done\n", "warning\n"], "by time, and standard error");
        for (path, expected) in &fixture.scenario.logs {
            assert_eq!(api.get(path, &operator).await, (200, expected.clone()), "{path}");
        }
    }
}

/// Decodes a JSON file, if it exists, and requires that nothing in it is lost or changed.
fn round_trip<T: DeserializeOwned + Serialize>(directory: &Path, name: &str) -> Option<T> {
    let path = directory.join(name).display().to_string();
    let decoded: T = record::read(directory, name).unwrap_or_else(|error| panic!("{path}: {error}"))?;
    let stored: Value = record::read(directory, name).unwrap().unwrap();
    assert_contains(&json!(decoded), &stored, &path);
    Some(decoded)
}

#[tokio::test]
async fn node_local_records_decode() {
    for (archive, _) in ARCHIVES {
        let fixture = Fixture::open(archive).await;
        let data = fixture.node.data.root();
        let settings = StoredSettings::read(&fixture.node.data).unwrap();
        assert_eq!(settings.simulate.as_deref(), Some("4xh100"));
        round_trip::<StoredSettings>(data, "settings.json").unwrap();
        let acknowledged_indexes = PromiseFile::in_data(Arc::new(RealDisk), data).load().unwrap();
        assert!(acknowledged_indexes[&fixture.node.identity.node.0] > 0);

        let (executor, mut ended, mut prepared) = (fixture.path("executor"), 0, 0);
        let runs = attach::recorded(&executor).unwrap();
        for run in &runs {
            let directory = executor.join(format!("lease-{}", run.parse::<RunKey>().unwrap()));
            assert_eq!(&round_trip::<Spec>(&directory, record::SPEC_FILE).unwrap().run, run);
            round_trip::<record::Identity>(&directory, record::IDENTITY_FILE).unwrap();
            ended += round_trip::<ExitRecord>(&directory, record::EXIT_FILE).iter().count();
            prepared += round_trip::<Setup>(&directory, SETUP_FILE).iter().count();
        }
        assert!(prepared > 0 && ended > 0 && ended < runs.len());

        // A record that cannot be decoded at the end of the journal would be dropped as a torn write.
        let journal = Journal::open(Arc::new(RealDisk), &executor).unwrap();
        let running = runs
            .iter()
            .filter(|run| !executor.join(format!("lease-{run}/exit.json")).exists());
        for run in running {
            assert!(journal.runs().contains_key(&run.parse::<RunKey>().unwrap()), "{run}");
        }
    }
}
