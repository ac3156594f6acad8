//! Parses the golden scripts' `change-checkpoints` and `migrate-lease` commands.

use holdfast_proto::checkpoint::{CheckpointChange, CheckpointSet, Chunk, Shard, ShardedCheckpoint};
use holdfast_proto::command::Command;
use holdfast_proto::id::{Attempt, Digest, Fence, Incarnation, LeaseId};
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;

use super::words::Words;
use super::world::World;

/// `shards=n1+n2,n2+n3` gives the holders of each rank's shard.
pub(super) fn command(world: &mut World, words: &Words) -> Result<Command, String> {
    let lease = world.lease(words)?;
    if words.verb == "migrate-lease" {
        return Ok(Command::MigrateLease {
            lease,
            from: words.opt("from").map(|label| world.node(label)),
        });
    }
    let (step, state) = (words.number_or("step", 0)?, world.machine.state().clone());
    let root = |rank: u64| Chunk {
        digest: Digest([step as u8; 32]),
        bytes: rank as u32,
    };
    let fence = fence_of(&state, lease, words.number("attempt").ok());
    let shard = |world: &mut World, (rank, holders): (u32, &str)| Shard {
        rank,
        root: root(rank.into()),
        bytes: words.number_or("bytes", 1).unwrap(),
        holders: holders.split('+').map(|label| world.node(label)).collect(),
    };
    let change = match words.get("do")? {
        "commit" => {
            let own = state
                .nodes
                .get(&world.node(words.get("node")?))
                .and_then(|node| node.incarnation);
            let shards = (0..).zip(words.list("shards")).map(|each| shard(world, each)).collect();
            CheckpointChange::Commit {
                fence,
                incarnation: Incarnation(words.number_or("incarnation", own.map_or(0, |own| own.0))?),
                since: words.number_or("since", state.applied.index)?,
                checkpoint: checkpoint(words, step, root(0).digest, shards),
            }
        }
        "attach" => attach(words, &state, step, shard(world, (0, holders_of(words)?)))?,
        "output" => CheckpointChange::Output {
            fence,
            shard: shard(world, (words.number("rank")? as u32, words.get("holders")?)),
        },
        "warn" => CheckpointChange::Warn {
            fence,
            step,
            text: words.opt("text").unwrap_or_default().to_owned(),
        },
        "add-holder" => CheckpointChange::AddHolder {
            root: root(words.number("rank")?),
            node: world.node(words.get("holder")?),
        },
        "drop-holder" => CheckpointChange::DropHolder {
            root: root(words.number("rank")?),
        },
        "delete" => CheckpointChange::Delete {
            id: words.number("id").ok(),
        },
        "release" => CheckpointChange::Release {
            root: root(words.number("rank")?),
            verified: words.opt("verified").map(|label| world.node(label)),
        },
        "evict" => CheckpointChange::Evict { fence },
        "fetch-failed" => CheckpointChange::FetchFailed { fence },
        "evacuate" => CheckpointChange::Evacuate { fence },
        "purge" => CheckpointChange::Purge,
        "expire" => CheckpointChange::Expire,
        other => return Err(format!("unknown change `{other}`")),
    };
    Ok(Command::ChangeCheckpoints {
        lease,
        change: Box::new(change),
    })
}

fn holders_of(words: &Words) -> Result<&str, String> {
    words.get("holders").or_else(|_| words.get("node"))
}

fn attach(words: &Words, state: &State, step: u64, shard: Shard) -> Result<CheckpointChange, String> {
    let mut set = CheckpointSet::new(words.opt("tenant").unwrap_or("blue").parse().unwrap());
    set.list.push(ShardedCheckpoint {
        id: words.number_or("id", state.applied.index)?,
        ..checkpoint(words, step, shard.root.digest, vec![shard])
    });
    Ok(CheckpointChange::Attach(Box::new(set)))
}

fn checkpoint(words: &Words, step: u64, manifest: Digest, shards: Vec<Shard>) -> ShardedCheckpoint {
    ShardedCheckpoint {
        id: 0,
        step,
        name: format!("step-{step}"),
        taken: Timestamp(0),
        manifest,
        bytes: 1,
        shards,
        contents: words
            .opt("contents")
            .map(|json| serde_json::from_str(&json.replace('\'', "\"")).unwrap()),
    }
}

fn fence_of(state: &State, lease: LeaseId, attempt: Option<u64>) -> Fence {
    let placement = state.leases.get(&lease).and_then(|lease| lease.placement.as_ref());
    placement
        .map(|placed| Fence {
            token: placed.token,
            epoch: placed.epoch,
            attempt: attempt.map_or(placed.attempt, |number| Attempt(number as u32)),
        })
        .unwrap_or_default()
}
