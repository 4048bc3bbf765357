//! The parameters for notifications, statistics, logging and tracing.

use super::{Parameter, cluster, count, milliseconds, node};
use crate::config::kind::Kind;

/// The words of `loglevel`, in the order of [`LogLevel`](crate::config::LogLevel).
const LOGLEVEL: &[&str] = &["debug", "verbose", "notice", "warning"];

pub(super) const MONITORING: &[Parameter] = &[
    cluster("notify-keyspace-events", Kind::KeyspaceEvents, "").doc(
        "Selects the keyspace notifications to publish, as a string of letters. The channel types are \
         keyspace (`K`), keyevent (`E`), and the Redis 8.8 channels that also name fields (`S`, `T`, `I`, \
         `V`); without a channel type nothing is published. The event classes are generic commands (`g`), \
         strings (`$`), lists (`l`), sets (`s`), hashes (`h`), sorted sets (`z`), streams (`t`), JSON and \
         filters (`d`), expired keys (`x`), evicted keys (`e`), all of these (`A`), and new keys (`n`). `m` \
         (key misses) is rejected, because reads are not in the log. Each node notifies its own subscribers \
         as it applies the log, so all nodes publish the same events.",
    ),
    node("slowlog-log-slower-than", count(-1, i64::MAX), "10000").doc(
        "Records commands of this node's clients in SLOWLOG if they take at least this many microseconds. 0 \
         records all commands, and -1 none.",
    ),
    node("slowlog-max-len", count(0, i64::MAX), "128").doc("Sets the maximum number of entries in SLOWLOG."),
    node("commandlog-request-larger-than", count(-1, i64::MAX), "1048576").doc(
        "Records a command in the `large-request` log of COMMANDLOG if its request has at least this many \
         bytes. -1 records none.",
    ),
    node("commandlog-large-request-max-len", count(0, i64::MAX), "128")
        .doc("Sets the maximum number of entries in the `large-request` log of COMMANDLOG."),
    node("commandlog-reply-larger-than", count(-1, i64::MAX), "1048576").doc(
        "Records a command in the `large-reply` log of COMMANDLOG if its reply has at least this many bytes. \
         -1 records none.",
    ),
    node("commandlog-large-reply-max-len", count(0, i64::MAX), "128")
        .doc("Sets the maximum number of entries in the `large-reply` log of COMMANDLOG."),
    node("latency-monitor-threshold", milliseconds(0, i64::MAX), "0").doc(
        "Records events for the LATENCY command if they take at least this long. 0 disables the latency \
         monitor.",
    ),
    node("latency-tracking", Kind::Bool, "yes")
        .doc("Enables the per-command latency statistics of INFO latencystats and LATENCY HISTOGRAM."),
    node("latency-tracking-info-percentiles", Kind::Percentiles, "50 99 99.9")
        .doc("Lists the percentiles that INFO latencystats reports."),
    // Logging and tracing.
    node("loglevel", Kind::Enum(LOGLEVEL), "notice").doc("Sets the verbosity of the server log."),
    node("log-format", Kind::Enum(&["text", "json"]), "text").at_start().doc(
        "Sets the format of the server log. With `json`, each line is a JSON object, for log collectors.",
    ),
    node("log-levels", Kind::Text, "").doc(
        "Sets log levels for individual modules, on top of `loglevel`, such as \
         `quorate_replica=debug,openraft=info`. Module names can change between releases, and the node logs \
         a warning for each name that matches no module.",
    ),
    node("otlp-endpoint", Kind::Text, "").at_start().doc(
        "Specifies the OpenTelemetry collector to which [traces](../operations/monitoring.md#traces) of \
         writes are sent by OTLP over HTTP, such as `http://collector:4318`.",
    ),
    node("otlp-every", count(0, 1_000_000_000), "1000").at_start().doc(
        "Traces one in this many write batches. 0 traces only the batches that belong to a client's own \
         trace.",
    ),
    node("logfile", Kind::Text, "").at_start().doc(
        "Specifies the file to which the server log is appended. If empty, the log goes to standard error.",
    ),
];
