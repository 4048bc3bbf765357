//! Publish/subscribe.

use super::*;
use crate::command::scripts::node_queries;
use crate::command::server::pubsub;

const PUBSUB: Family = Family::new(Group::Pubsub, categories!(PUBSUB), props!());

const ALL_NODES_NOTE: &str =
    "Covers the subscribers of all nodes. A node learns of subscriptions on other nodes after a short delay.";

pub(super) static COMMANDS: &[Command] = &[
    session(PUBSUB, "psubscribe", -2, flags!(PUBSUB NOSCRIPT LOADING STALE))
        .props(props!(WHILE_SUBSCRIBED PINS))
        .control(Control::Subscribe(SubscriptionKind::Pattern))
        .since("2.0.0")
        .complexity("O(N) in the number of patterns")
        .summary("Listens to the channels whose names match patterns.")
        .arguments(&[arg("pattern", "pattern").multiple()]),
    session(PUBSUB, "publish", 3, flags!(PUBSUB LOADING STALE FAST MAY_REPLICATE))
        .or_write(Effects::VALUE, Cost::REPLY.stores_nothing(), pubsub::publish)
        .control(Control::Publish)
        .since("2.0.0")
        .complexity("O(N + M) in the numbers of subscribers of the channel and of patterns")
        .summary("Sends a message to a channel.")
        .arguments(&[arg("channel", "string"), arg("message", "string")])
        .note(
            "Returns the number of receiving subscribers on all nodes, as far as this node knows: it learns \
             of subscriptions on other nodes after a short delay. In a transaction or script, each node \
             delivers the message when it applies the log entry. There, the count covers channels that \
             appear in the command's arguments, and other channels as long as all clients together subscribe \
             to at most 64 names.",
        ),
    container(PUBSUB, "pubsub", flags!(), PUBSUB_SUBCOMMANDS)
        .categories(categories!())
        .since("2.8.0")
        .summary("Container for commands about subscriptions."),
    session(PUBSUB, "punsubscribe", -1, flags!(PUBSUB NOSCRIPT LOADING STALE))
        .props(props!(WHILE_SUBSCRIBED PINS))
        .control(Control::Unsubscribe(SubscriptionKind::Pattern))
        .since("2.0.0")
        .complexity("O(N) in the number of patterns")
        .summary("Listens no more to channels by patterns.")
        .arguments(&[arg("pattern", "pattern").optional().multiple()]),
    session(PUBSUB, "spublish", 3, flags!(PUBSUB LOADING STALE FAST MAY_REPLICATE))
        .or_write(Effects::VALUE, Cost::REPLY.stores_nothing(), pubsub::spublish)
        .keys(&[range(1, 0, 1, key_flags!(NOT_KEY))])
        .control(Control::Publish)
        .since("7.0.0")
        .complexity("O(N) in the number of subscribers of the channel")
        .summary("Sends a message to a channel of a shard.")
        .arguments(&[arg("shardchannel", "string"), arg("message", "string")])
        .note("Like PUBLISH. Every node accepts every channel."),
    session(PUBSUB, "ssubscribe", -2, flags!(PUBSUB NOSCRIPT LOADING STALE))
        .keys(&[range(1, -1, 1, key_flags!(NOT_KEY))])
        .props(props!(WHILE_SUBSCRIBED PINS))
        .control(Control::Subscribe(SubscriptionKind::Shard))
        .since("7.0.0")
        .complexity("O(N) in the number of channels")
        .summary("Listens to channels of shards.")
        .arguments(&[arg("shardchannel", "string").multiple()])
        .note("Every node accepts every channel."),
    session(PUBSUB, "subscribe", -2, flags!(PUBSUB NOSCRIPT LOADING STALE))
        .props(props!(WHILE_SUBSCRIBED PINS))
        .control(Control::Subscribe(SubscriptionKind::Channel))
        .since("2.0.0")
        .complexity("O(N) in the number of channels")
        .summary("Listens to channels.")
        .arguments(&[arg("channel", "string").multiple()]),
    session(PUBSUB, "sunsubscribe", -1, flags!(PUBSUB NOSCRIPT LOADING STALE))
        .keys(&[range(1, -1, 1, key_flags!(NOT_KEY))])
        .props(props!(WHILE_SUBSCRIBED PINS))
        .control(Control::Unsubscribe(SubscriptionKind::Shard))
        .since("7.0.0")
        .complexity("O(N) in the number of channels")
        .summary("Listens no more to channels of shards.")
        .arguments(&[arg("shardchannel", "string").optional().multiple()]),
    session(PUBSUB, "unsubscribe", -1, flags!(PUBSUB NOSCRIPT LOADING STALE))
        .props(props!(WHILE_SUBSCRIBED PINS))
        .control(Control::Unsubscribe(SubscriptionKind::Channel))
        .since("2.0.0")
        .complexity("O(N) in the number of channels")
        .summary("Listens no more to channels.")
        .arguments(&[arg("channel", "string").optional().multiple()]),
];

static PUBSUB_SUBCOMMANDS: &[Command] = &[
    session(PUBSUB, "pubsub|channels", -2, flags!(PUBSUB LOADING STALE))
        .in_scripts(node_queries::empty)
        .since("2.8.0")
        .complexity("O(N) in the number of channels")
        .summary("Lists channels that this node has subscribers of.")
        .arguments(&[arg("pattern", "pattern").optional()])
        .note(ALL_NODES_NOTE),
    session(PUBSUB, "pubsub|help", 2, flags!(LOADING STALE))
        .categories(categories!())
        .since("6.2.0")
        .summary("Lists the subcommands."),
    session(PUBSUB, "pubsub|numpat", 2, flags!(PUBSUB LOADING STALE))
        .in_scripts(node_queries::zero)
        .since("2.8.0")
        .summary("Counts the patterns that this node has subscribers of.")
        .note(ALL_NODES_NOTE),
    session(PUBSUB, "pubsub|numsub", -2, flags!(PUBSUB LOADING STALE))
        .in_scripts(node_queries::numsub)
        .since("2.8.0")
        .complexity("O(N) in the number of channels asked for")
        .summary("Counts this node's subscribers of channels.")
        .arguments(&[arg("channel", "string").optional().multiple()])
        .note(ALL_NODES_NOTE),
    session(PUBSUB, "pubsub|shardchannels", -2, flags!(PUBSUB LOADING STALE))
        .in_scripts(node_queries::empty)
        .since("7.0.0")
        .complexity("O(N) in the number of channels")
        .summary("Lists channels of shards that this node has subscribers of.")
        .arguments(&[arg("pattern", "pattern").optional()])
        .note(ALL_NODES_NOTE),
    session(PUBSUB, "pubsub|shardnumsub", -2, flags!(PUBSUB LOADING STALE))
        .in_scripts(node_queries::numsub)
        .since("7.0.0")
        .complexity("O(N) in the number of channels asked for")
        .summary("Counts this node's subscribers of channels of shards.")
        .arguments(&[arg("shardchannel", "string").optional().multiple()])
        .note(ALL_NODES_NOTE),
];
