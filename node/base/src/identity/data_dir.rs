//! The data directory: its layout, its permissions (0700 for directories, 0600 for keys) and its exclusive lock.
//!
//! A directory is either uninitialized or permanently belongs to one node of one cluster. Any other state is rejected
//! with advice on how to fix it. `node.toml` is written last, so a directory without it never finished initialization.

use std::fs::{self, File};
use std::io::{self, Read, Write};
#[cfg(unix)]
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use holdfast_proto::id::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};

use crate::file;

/// The contents of `node.toml`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeFile {
    /// The cluster that the node belongs to.
    pub cluster: ClusterId,
    /// The node.
    pub node: NodeId,
    /// Its initial name. Later changes are recorded only in the log.
    pub label: String,
    /// Whether the node has had Raft data. Once it has, an empty `raft/` means a lost disk, not a new node.
    pub established: bool,
}

/// The reason that a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// The path cannot be accessed or created.
    #[error("cannot use {path:?} as the data directory")]
    Unusable {
        /// The path.
        path: PathBuf,
        /// The OS error.
        #[source]
        source: io::Error,
    },
    /// The path is a file.
    #[error("data directory {path:?} is not a directory; choose another with --data")]
    NotAFolder {
        /// The path.
        path: PathBuf,
    },
    /// Another user owns the directory.
    #[error(
        "data directory {path:?} belongs to user {owner}, but holdfast runs as user {user}; run it as user {owner}, or \
         choose another directory with --data"
    )]
    AnotherUser {
        /// The path.
        path: PathBuf,
        /// UID of the directory's owner.
        owner: u32,
        /// Effective UID of this process.
        user: u32,
    },
    /// A running process holds the lock.
    #[error(
        "data directory {path:?} is in use by process {process}; stop it first, or choose another directory with --data"
    )]
    InUse {
        /// The path.
        path: PathBuf,
        /// The holder's PID, as recorded in the lock file.
        process: String,
    },
    /// `init` found an existing node, or `join` found a node of the same cluster.
    #[error(
        "data directory {path:?} already holds node {node} of cluster {cluster}; run `holdfast serve`, or choose \
         another directory with --data"
    )]
    Occupied {
        /// The path.
        path: PathBuf,
        /// The existing node.
        node: NodeId,
        /// Its cluster.
        cluster: ClusterId,
    },
    /// The directory holds a node of a different cluster.
    #[error(
        "data directory {path:?} holds node {node} of another cluster ({theirs}, expected {ours}); choose another \
         directory with --data"
    )]
    AnotherCluster {
        /// The path.
        path: PathBuf,
        /// The existing node.
        node: NodeId,
        /// Its cluster.
        theirs: ClusterId,
        /// The expected cluster.
        ours: ClusterId,
    },
    /// The directory has Raft data but no identity.
    #[error("data directory {path:?} has node data but no identity; move it away and rejoin with an empty directory")]
    Remains {
        /// The path.
        path: PathBuf,
    },
    /// The directory is missing or uninitialized.
    #[error(
        "data directory {path:?} is not initialized; run `holdfast init` for a new cluster, or `holdfast join HOST:PORT \
         --token TOKEN`"
    )]
    NoNode {
        /// The path.
        path: PathBuf,
    },
    /// The identity exists but the Raft data is gone, so the node has lost its votes and acknowledged entries.
    #[error(
        "node {node} has an identity but no data in {path:?} and must not vote again; run `holdfast node delete {node}` \
         on a healthy node, then `holdfast join` here with an empty directory"
    )]
    Wiped {
        /// The path.
        path: PathBuf,
        /// The node that lost its data.
        node: NodeId,
    },
    /// `node.toml` cannot be parsed.
    #[error("cannot parse {path:?}")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The parse error.
        #[source]
        source: toml::de::Error,
    },
}

/// A data directory, exclusively locked until this value is dropped.
#[derive(Debug)]
pub struct DataDir {
    root: PathBuf,
    _lock: File,
}

impl DataDir {
    /// Locks an uninitialized directory for a new node, creating it if necessary. `cluster` is the cluster to join, if
    /// known.
    pub fn create(root: &Path, cluster: Option<ClusterId>) -> Result<Self, DataDirError> {
        create_private_dir(root).map_err(unusable(root))?;
        let dir = Self::lock(root)?;
        if let Some(existing) = dir.read_node_file()? {
            let path = root.to_owned();
            return Err(match cluster {
                Some(ours) if ours != existing.cluster => DataDirError::AnotherCluster {
                    path,
                    node: existing.node,
                    theirs: existing.cluster,
                    ours,
                },
                _ => DataDirError::Occupied {
                    path,
                    node: existing.node,
                    cluster: existing.cluster,
                },
            });
        }
        if dir.has_raft_data()? {
            return Err(DataDirError::Remains { path: root.to_owned() });
        }
        for subdir in [
            "identity",
            "raft",
            "events",
            "snapshots",
            "index",
            "executor",
            "checkpoints",
        ] {
            create_private_dir(&root.join(subdir)).map_err(unusable(root))?;
        }
        Ok(dir)
    }

    /// Opens and locks the directory of an existing node.
    pub fn open(root: &Path) -> Result<(Self, NodeFile), DataDirError> {
        if !root.exists() {
            return Err(DataDirError::NoNode { path: root.to_owned() });
        }
        let dir = Self::lock(root)?;
        let Some(node) = dir.read_node_file()? else {
            let path = root.to_owned();
            return Err(if dir.has_raft_data()? {
                DataDirError::Remains { path }
            } else {
                DataDirError::NoNode { path }
            });
        };
        if node.established && !dir.has_raft_data()? {
            return Err(DataDirError::Wiped {
                path: root.to_owned(),
                node: node.node,
            });
        }
        Ok((dir, node))
    }

    /// The directory's path.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The path of an entry in the directory, such as `raft`.
    pub fn part(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// Writes `node.toml`, which binds the directory to this node.
    pub fn write_node_file(&self, node: &NodeFile) -> Result<(), DataDirError> {
        let text = toml_text(node);
        write_durably(&self.root.join("node.toml"), text.as_bytes(), 0o644).map_err(unusable(&self.root))
    }

    /// Records that the node has Raft data, so that [`Self::open`] detects its loss.
    pub fn mark_established(&self, node: &NodeFile) -> Result<(), DataDirError> {
        self.write_node_file(&NodeFile {
            established: true,
            ..node.clone()
        })
    }

    fn lock(root: &Path) -> Result<Self, DataDirError> {
        let metadata = fs::metadata(root).map_err(unusable(root))?;
        if !metadata.is_dir() {
            return Err(DataDirError::NotAFolder { path: root.to_owned() });
        }
        #[cfg(unix)]
        if let user = rustix::process::geteuid().as_raw()
            && metadata.uid() != user
        {
            return Err(DataDirError::AnotherUser {
                path: root.to_owned(),
                owner: metadata.uid(),
                user,
            });
        }
        let mut lock = file::writing(0o600)
            .read(true)
            .truncate(false)
            .open(root.join("lock"))
            .map_err(unusable(root))?;
        if lock.try_lock().is_err() {
            let mut holder = String::new();
            // The PID is only for the error message, and the holder may not have written it yet.
            let _ = lock.read_to_string(&mut holder);
            let process = if holder.trim().is_empty() {
                "(unknown)".to_owned()
            } else {
                holder.trim().to_owned()
            };
            return Err(DataDirError::InUse {
                path: root.to_owned(),
                process,
            });
        }
        // The pid only improves an error message, and a full disk may have no room for it.
        let _ = lock.set_len(0).and_then(|()| writeln!(lock, "{}", std::process::id()));
        Ok(Self {
            root: root.to_owned(),
            _lock: lock,
        })
    }

    fn read_node_file(&self) -> Result<Option<NodeFile>, DataDirError> {
        let path = self.root.join("node.toml");
        match fs::read_to_string(&path) {
            Ok(text) => toml::from_str(&text)
                .map(Some)
                .map_err(|source| DataDirError::Damaged { path, source }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(unusable(&self.root)(error)),
        }
    }

    fn has_raft_data(&self) -> Result<bool, DataDirError> {
        match fs::read_dir(self.root.join("raft")) {
            Ok(mut entries) => Ok(entries.next().is_some()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(unusable(&self.root)(error)),
        }
    }
}

/// Replaces a file atomically and durably: after a power loss it has either the old or the new content.
pub fn write_durably(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    file::replace(path, content, mode, file::Durability::Durable)
}

fn create_private_dir(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    fs::create_dir_all(path)?;
    file::set_mode(path, 0o700)
}

fn unusable(path: &Path) -> impl FnOnce(io::Error) -> DataDirError {
    let path = path.to_owned();
    move |source| DataDirError::Unusable { path, source }
}

fn toml_text(node: &NodeFile) -> String {
    // Formatted manually to need only the toml crate's parser. A JSON string is a valid TOML basic string.
    let label = serde_json::Value::from(node.label.as_str());
    format!(
        "cluster = \"{}\"\nnode = \"{}\"\nlabel = {label}\nestablished = {}\n",
        node.cluster, node.node, node.established
    )
}

released_names!(identity::data_dir);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn node(established: bool) -> NodeFile {
        NodeFile {
            cluster: ClusterId([1; 16]),
            node: NodeId(7),
            label: "gpu \"1\"".into(),
            established,
        }
    }

    fn text(error: &DataDirError) -> String {
        error.to_string()
    }

    #[test]
    fn second_init_is_rejected_during_and_after_the_first() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDir::create(dir.path(), None).unwrap();
        let error = DataDir::create(dir.path(), None).unwrap_err();
        assert!(
            text(&error).contains(&format!("in use by process {}", std::process::id())),
            "{error}"
        );

        first.write_node_file(&node(false)).unwrap();
        drop(first);
        let error = DataDir::create(dir.path(), None).unwrap_err();
        assert!(text(&error).contains("run `holdfast serve`"), "{error}");
    }

    #[test]
    fn an_init_that_did_not_finish_can_be_repeated() {
        let dir = tempfile::tempdir().unwrap();
        drop(DataDir::create(dir.path(), None).unwrap());
        DataDir::create(dir.path(), None).unwrap();
    }

    #[test]
    fn directory_of_another_cluster_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        DataDir::create(dir.path(), None)
            .unwrap()
            .write_node_file(&node(true))
            .unwrap();
        let error = DataDir::create(dir.path(), Some(ClusterId([2; 16]))).unwrap_err();
        assert!(text(&error).contains("another cluster"), "{error}");
    }

    /// In other systems, a node with an empty disk has bootstrapped a second cluster alongside its own.
    #[test]
    fn opening_an_empty_or_missing_directory_suggests_init() {
        let dir = tempfile::tempdir().unwrap();
        for path in [dir.path().to_owned(), dir.path().join("missing")] {
            let error = DataDir::open(&path).unwrap_err();
            assert!(text(&error).contains("holdfast init"), "{error}");
        }
        assert!(
            !dir.path().join("missing").exists(),
            "a failed open must create nothing"
        );
    }

    #[test]
    fn node_file_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        DataDir::create(dir.path(), None)
            .unwrap()
            .write_node_file(&node(false))
            .unwrap();
        let (_held, read) = DataDir::open(dir.path()).unwrap();
        assert_eq!(read, node(false));
    }

    #[test]
    fn established_identity_without_data_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let created = DataDir::create(dir.path(), None).unwrap();
        created.write_node_file(&node(false)).unwrap();
        fs::write(created.part("raft").join("0.seg"), b"x").unwrap();
        created.mark_established(&node(false)).unwrap();
        drop(created);
        drop(DataDir::open(dir.path()).unwrap());

        fs::remove_dir_all(dir.path().join("raft")).unwrap();
        let error = DataDir::open(dir.path()).unwrap_err();
        assert!(
            text(&error).contains("holdfast node delete n-0000000000000007"),
            "{error}"
        );
    }

    #[test]
    fn raft_data_without_an_identity_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let created = DataDir::create(dir.path(), None).unwrap();
        fs::write(created.part("raft").join("0.seg"), b"x").unwrap();
        drop(created);
        assert!(matches!(
            DataDir::create(dir.path(), None),
            Err(DataDirError::Remains { .. })
        ));
        assert!(matches!(DataDir::open(dir.path()), Err(DataDirError::Remains { .. })));
    }

    #[test]
    fn regular_file_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        fs::write(&path, b"").unwrap();
        assert!(DataDir::create(&path, None).is_err());
        assert!(matches!(DataDir::open(&path), Err(DataDirError::NotAFolder { .. })));
    }

    #[test]
    fn directory_of_another_user_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        if !rustix::process::geteuid().is_root() {
            crate::testing::skip("changing a directory's owner requires root");
            return;
        }
        std::os::unix::fs::chown(dir.path(), Some(12_345), None).unwrap();
        let error = DataDir::create(dir.path(), None).unwrap_err();
        assert!(text(&error).contains("belongs to user 12345"), "{error}");
    }

    #[test]
    fn stale_temporary_file_does_not_widen_key_permissions() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.key");
        fs::write(path.with_added_extension("tmp"), b"old").unwrap();
        file::set_mode(&path.with_added_extension("tmp"), 0o644).unwrap();
        write_durably(&path, b"key", 0o600).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
    }

    #[test]
    fn corrupt_node_file_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let created = DataDir::create(dir.path(), None).unwrap();
        fs::write(dir.path().join("node.toml"), b"cluster = 1").unwrap();
        drop(created);
        assert!(matches!(DataDir::open(dir.path()), Err(DataDirError::Damaged { .. })));
    }
}
