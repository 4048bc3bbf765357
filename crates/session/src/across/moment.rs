//! A moment of the whole database, on this node.

use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_keyspace::CommandError;

use super::held::{AGAIN, Held, Stop, Wanted};
use super::reading::barrier;
use crate::node::Node;

/// Between two tries.
const PAUSE: Duration = Duration::from_millis(5);

const LACKS_SHARDS: CommandError = CommandError::fixed(
    "ERR this node does not hold all shards: ask a node with --role reader, or export a backup",
);

/// Calls `look` while the replicas of this node have everything that was acknowledged before, and each transaction wholly or not at all.
/// Several shards are held for that, so it must be driven to its end.
pub(crate) async fn at_one_moment<T>(
    node: &Rc<Node>,
    mut look: impl FnMut() -> T,
) -> Result<T, CommandError> {
    barrier(node, [0]).await?;
    if !node.shards.are_several() {
        return Ok(look());
    }
    let (began, age_ms) = (Instant::now(), node.now_ms());
    loop {
        if node.shards.all().iter().any(|shard| shard.is_guest()) {
            return Err(LACKS_SHARDS);
        }
        let (mut held, count) = (Held::new(node, age_ms), node.shards.all().len());
        let wanted =
            (0..count).map(|shard| (shard, Wanted { is_whole: true, ..Wanted::default() })).collect();
        let outcome = held.hold(&wanted).await.and_then(|()| {
            (held.holds_here() && node.shards.all().len() == count).then(&mut look).ok_or(AGAIN)
        });
        held.end(&outcome);
        match outcome {
            Ok(seen) => return Ok(seen),
            Err(Stop::Failed(error)) => return Err(error),
            Err(Stop::Again(failure)) if began.elapsed() > node.config.write_timeout() => {
                return Err(failure.error());
            }
            Err(_) => clock::sleep(PAUSE).await,
        }
    }
}
