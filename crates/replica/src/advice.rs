//! Advice that several messages to the operator share.

/// What to do with a node that cannot start on its data directory. Such a node cannot know whether another
/// one has its data: it may be alone, the only data node beside a witness, or the last host of a spread
/// shard.
pub const REPLACE_NODE_ADVICE: &str = "Keep this data directory, which may be the only copy. If `quorate \
     status` shows that other nodes are ready, run QUORATE NODE REMOVE on one of them, and start this node \
     with --join on a new directory. Otherwise see `quorate recover`, or restore a backup";
