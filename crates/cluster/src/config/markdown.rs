//! Generates two reference pages from the parameter table: Quorate's parameters by subject, and those that
//! exist only for compatibility with Redis.

use std::collections::BTreeMap;

use super::parameters::{FIXED, Mutability, NO_EFFECT, PARAMETERS, Parameter, Scope};

const HEAD: &str = "\
# Configuration parameters

<!-- Generated from crates/cluster/src/config/parameters.rs: `make docs` -->

To configure a node, give it parameters at startup, or change them while it runs:

```sh
quorate server --data-dir data --set maxmemory=2gb
redis-cli CONFIG SET write-timeout 5s
```

This page lists [the parameters by subject](#parameters). [Redis configuration](redis-configuration.md) explains how a node reads a `redis.conf`, and
why some parameters of Redis have no effect.

## Setting parameters

A parameter can be set in three places. A later place overrides an earlier one.

| place | example | notes |
|---|---|---|
| configuration file | `quorate server --config FILE` | Redis syntax (`write-timeout 5s`) or TOML (`write-timeout = \"5s\"`). The first setting in the file determines the syntax. |
| environment | `QUORATE_WRITE_TIMEOUT=5s` | `QUORATE_` and the name in upper case, with `_` for `-`. Service links of Kubernetes and Docker, such as `QUORATE_HTTP_PORT=tcp://10.0.0.1:80`, are ignored. |
| command line | `--set write-timeout=5s` | The other options are parameters too: `--join` is `join`, and `--data-dir` is `dir`. |

`--listen HOST:PORT` sets two parameters, `bind` and `port`. So does `listen` in a file or in the environment.

`CONFIG GET` shows the current values. `CONFIG SET` changes a parameter at run time, if the parameter allows it. `CONFIG REWRITE` saves
those changes to the configuration file and preserves its other lines and comments.

A parameter of the type *secret* is never shown. `CONFIG GET` returns `(set)` if it has a value, and `CONFIG SET` takes `(set)` for the
unchanged value. The log, `SLOWLOG` and `MONITOR` hide it. `CONFIG REWRITE` writes the secrets of the node to its configuration file.

Every user of the host can read a password on the command line with `ps`. Put passwords in the environment, or in a file that only the node
can read.

## Addresses

`bind` accepts IPv4 addresses, IPv6 addresses and host names. `*` means all IPv4 addresses and `::*` all IPv6 addresses, so `bind * -::*`
listens on both. An address with the prefix `-` is skipped if the host does not have it. A host name is resolved at startup to one local
address, preferably IPv4. The node announces the first address unless `announce` is set.

Without `bind`, a node listens on 127.0.0.1, whereas Redis listens on all addresses. If `::` is given without an IPv4 address, it also
accepts IPv4 connections. The exception is `::` in a Redis configuration file: the client and HTTP ports then accept only IPv6.

## Cluster-wide settings

ACL users and parameters with the scope `cluster` are stored in the Raft log and are the same on all nodes. The file, the environment and
the command line supply their initial values when the cluster is created. Afterwards, change them with `CONFIG SET` or `ACL SETUSER` on any
node.

When a node restarts, it compares the file and the environment with those of its previous start:

| the setting | what the node does |
|---|---|
| is unchanged, or is on the command line | keeps the cluster's value, and logs any difference |
| has changed | applies it to the whole cluster before it serves clients |
| has changed, and the cluster's value was also changed by other means | keeps the cluster's value, and warns until the two are equal |
| has changed, but is immutable (`databases`), would remove the password, or is named by `--keep` | keeps the cluster's value, and warns until the two are equal |
| was removed | keeps the cluster's value, and warns until that value changes or the node restarts |

A node that was down cannot tell whether a command has undone a change meanwhile. In two cases it therefore warns instead:

- If another node has applied a change of its configuration during that time, it applies no change.
- If any user was created and deleted during that time, it creates no new user.

If commands have both made and undone a change, undo it in that node's file before you start the node.

The warnings appear in `quorate status` and in the metric `quorate_warnings`. The first start after an upgrade from a release without this
comparison applies nothing. It warns about differences if the file is newer than the previous start.

If a member starts with a password (`requirepass`, or a line for the user `default`) and the cluster has none, the node sets that password
for the cluster before it serves clients. It first creates the configured users that are missing. If any user was ever deleted, it creates
only those that are new in its configuration, and none in the two cases above or on its first start.
It warns of each user that it left out.

## What ACL patterns protect

ACL rules are those of Redis 7.2. Key patterns (`~app:*`) and channel patterns (`&app:*`) restrict what a user can read, write and subscribe
to, also in scripts and transactions. They do not protect everything, and all users share the same functions:

| data or operation | protected by `~` and `&` | rules that deny access |
|---|---|---|
| Values, types, sizes and existence of other keys | yes | |
| Names of other keys: `KEYS`, `SCAN`, `RANDOMKEY`, and `CLIENT TRACKING` with `BCAST` | no | `-keys -scan -randomkey -client\\|tracking` |
| Messages on other channels, including keyspace notifications | yes | |
| Channel names: `PUBSUB` | no | `-pubsub` |
| Whole databases: `FLUSHALL`, `FLUSHDB`, `SWAPDB` | no | `-@dangerous` |
| Activity of other clients: `MONITOR`, `SLOWLOG`, `CLIENT LIST`, `INFO`, `ACL LOG` | no | `-@dangerous` |
| Reading and changing the code of functions, which run with the caller's permissions | no | `-function` |
| Servers that the node can reach: `MIGRATE` | no | `-@dangerous`, or `migrate-targets` for the node |

## Parameters

- *Scope*: a `node` parameter applies to one node, and a `cluster` parameter to all nodes.
- *Changes*: `live` can be changed with `CONFIG SET`. `start` needs a restart. `fixed` accepts only its default, and exists because clients
  ask for it.
- Sizes accept `kb`, `mb`, `gb` (powers of 1024) and `k`, `m`, `g` (powers of 1000). Milliseconds accept `ms` and `s`.
";

const REDIS_HEAD: &str = "\
# Redis configuration

<!-- Generated from crates/cluster/src/config/parameters.rs: `make docs` -->

To start a node with the settings of a Redis server, name its configuration file:

```sh
quorate server --config /etc/redis/redis.conf
```

The node accepts a file from Redis 6.2 to 8.8 or Valkey 8 to 9.1, including one written by `CONFIG REWRITE`.
`include`, `user`, `aclfile` and `rename-command` are supported. The encoding can be UTF-8, or UTF-16 with a byte order mark.

At startup the node logs every line that has no effect, every value that it replaces, and every `include` that matches no file. It refuses
to start if a name is misspelled.

| line | what the node does |
|---|---|
| `appendfsync everysec`, as in the stock file | applies it. Remove the line to get `always`, which loses nothing even if all hosts lose power at once |
| `appendfsync no` | uses `everysec` |
| `loglevel nothing` | uses `warning` |
| `log-format legacy`, `logfmt` | uses `text` |
| `maxmemory-policy allkeys-lrm`, `volatile-lrm` | uses `allkeys-lru`, `volatile-lru` |
| `notify-keyspace-events` with `m`, `o`, `c`, `a` | publishes only the other event classes |
| `tls-protocols` with `TLSv1`, `TLSv1.1` | offers the other listed versions, or TLSv1.2 if there are none |
| `tls-auth-clients-user URI` | uses `off`: clients authenticate with `AUTH` |
| a number outside the allowed range, such as `proto-max-bulk-len 1gb` | uses the nearest bound |
| `availability-zone` | sets `zone` |
| `loadmodule`, module parameters, and Redis or Valkey parameters that neither this page nor [Parameters](parameters.md) lists | ignores them |
| `dir` | uses it as the data directory. Redis files in it are neither read nor changed |
| `port 0` or `bind \"\"`, with `unixsocket` and without `tls-port` | serves clients only on the socket. The cluster bus and HTTP keep their default ports, and HTTP shows no data without a client certificate |
| `rename-command` | applies it, also to commands wrapped in `ONCE`. From cluster version 7 on, scripts and jobs follow the combined lines of all nodes |
| ACL rules for commands that Quorate does not have (`+@topk`, `-vadd`), and `alldbs` | ignores them |
| ACL rules `db=…` and `resetdbs` | denies that user or selector all commands, because Quorate's ACL rules apply to all databases |
| `replicaof` | refuses to start. To add a node, use `join HOST:PORT` and `cluster-secret-file FILE` |
| `port` above 55535 | refuses to start, because the cluster bus needs the port + 10000 |

In TOML, users are a list: `user = [\"app on >secret ~app:* +@read\"]`.

## Relative paths

In a Redis configuration file, a relative `include` is resolved against the last `dir` before it. `aclfile`, `logfile`, `unixsocket` and the
`tls-…` files are resolved against the last `dir` in the file. So are `tls-…` files given to `CONFIG SET`. If `--data-dir` overrides
`dir`, the log file and the socket move with it.

A path is resolved against the working directory in the following cases. The node logs the first three.

- The file exists in the working directory and not in `dir`. For `cluster-secret-file`, a file in the working directory always wins.
- The parent directory of the log file or socket exists in the working directory and not in `dir`.
- The path is the socket of an existing node that has never had its socket in `dir`.
- The file has no `dir`, or the path comes from TOML, the environment or the command line.
";

const COLUMNS: &str = "| parameter | default | values | scope | changes |";

/// Whether a parameter exists only because Redis has it.
fn is_for_compatibility(parameter: &Parameter) -> bool {
    parameter.doc.starts_with(NO_EFFECT) || parameter.doc.starts_with(FIXED)
}

/// Whether a parameter belongs to a subject. `names` are separated by spaces, and a trailing `*` makes one a
/// prefix.
fn is_among(parameter: &Parameter, names: &str) -> bool {
    let matches = |name: &str| match name.strip_suffix('*') {
        Some(prefix) => parameter.name.starts_with(prefix),
        None => parameter.name == name,
    };
    !is_for_compatibility(parameter) && names.split_whitespace().any(matches)
}

/// The headings of the tables, in page order.
const SUBJECTS: &[(&str, &str)] = &[
    ("Network", "port bind announce cluster-port http-* unixsocket* cluster-announce-* tcp-*"),
    (
        "Clients",
        "timeout maxclients client-* proto-max-bulk-len announce-* sentinel-master-name \
             tracking-table-max-keys notify-keyspace-events shutdown-drain moving-notice \
             quorum-loss-disconnect",
    ),
    ("TLS", "tls-*"),
    ("Security", "protected-mode requirepass cluster-secret-file acl* enable-debug-command migrate-targets"),
    (
        "Membership and placement",
        "join node-id role zone leader-zone replication-factor replace-after upgrade-after",
    ),
    (
        "Raft and timeouts",
        "write-timeout heartbeat-interval election-timeout-* clock-* lease-reads \
             min-replicas-to-write",
    ),
    (
        "Storage",
        "dir appendfsync appendonly disk-free-min log-direct-io segment-size snapshot-log-size \
             log-keep-size follower-log-max replay-time-max scrub-* discard-requests run-cross-shard-jobs",
    ),
    (
        "Memory and eviction",
        "maxmemory* history-* lfu-* pending-writes-max queue-memory-limit host-memory request-* \
             activedefrag active-defrag-cycle-min active-defrag-cycle-max active-defrag-ignore-bytes \
             active-defrag-threshold-*",
    ),
    ("Search", "search-*"),
    (
        "Sharding and cores",
        "shards shard-logs shard-placement shard-groups cores move-* fetch-value-max balance-after \
             pipeline-order cluster-enabled redirect",
    ),
    ("Regions", "region*"),
    ("Backup", "backup-*"),
    ("Databases and encodings", "databases hash-* set-* zset-* list-* stream-* hll-*"),
    ("Scripts, jobs and cache origins", "script-* user-jobs-max origin"),
    (
        "Logging and monitoring",
        "loglevel logfile log-format log-levels slowlog-* commandlog-* latency-* otlp-*",
    ),
];

/// The file names and the contents of the pages.
#[must_use]
pub fn reference_pages() -> [(&'static str, String); 2] {
    [("parameters.md", parameters_page()), ("redis-configuration.md", redis_page())]
}

fn parameters_page() -> String {
    let mut page = HEAD.to_owned();
    for (heading, names) in SUBJECTS {
        page += &format!("\n### {heading}\n\n{COLUMNS} description |\n|---|---|---|---|---|---|\n");
        for parameter in PARAMETERS.iter().filter(|parameter| is_among(parameter, names)) {
            page += &format!("{} {} |\n", row(parameter), parameter.doc);
        }
    }
    page
}

fn redis_page() -> String {
    let mut page = REDIS_HEAD.to_owned();
    page += "\n\
             ## Parameters without effect\n\
             \n\
             A node accepts and reports these parameters, and ignores their values.\n\
             \n";
    page += &list_by_reason(NO_EFFECT);

    page += "\n\
             ## Parameters with a fixed value\n\
             \n\
             `CONFIG SET` accepts only the default of these parameters.\n\
             \n";
    page += &list_by_reason(FIXED);

    page += &format!("\n## Defaults and accepted values\n\n{COLUMNS}\n|---|---|---|---|---|\n");
    for parameter in PARAMETERS.iter().filter(|parameter| is_for_compatibility(parameter)) {
        page += &format!("{}\n", row(parameter));
    }
    page
}

/// Lists the parameters whose description is `prefix` and a reason, with one item for each reason.
fn list_by_reason(prefix: &str) -> String {
    let mut names_by_reason = BTreeMap::<&str, Vec<String>>::new();
    for parameter in PARAMETERS {
        if let Some(reason) = parameter.doc.strip_prefix(prefix) {
            names_by_reason.entry(reason).or_default().push(format!("`{}`", parameter.name));
        }
    }

    let item = |(reason, names): (&str, Vec<String>)| format!("- {}: {reason}\n", names.join(", "));
    let mut items = Vec::from_iter(names_by_reason.into_iter().map(item));
    items.sort();
    items.concat()
}

/// The cells of [`COLUMNS`].
fn row(parameter: &Parameter) -> String {
    let default = match parameter.default {
        "" => "empty".to_owned(),
        default => format!("`{default}`"),
    };
    let scope = match parameter.scope {
        Scope::Node => "node",
        Scope::Cluster => "cluster",
    };
    let changes = match parameter.mutability {
        Mutability::Live => "live",
        Mutability::AtStart => "start",
        Mutability::Never(_) => "fixed",
    };
    format!("| `{}` | {default} | {} | {scope} | {changes} |", parameter.name, parameter.kind.describe())
}

#[cfg(test)]
mod tests {
    use super::{PARAMETERS, SUBJECTS, is_among, is_for_compatibility};

    #[test]
    fn every_parameter_has_exactly_one_subject() {
        for parameter in PARAMETERS.iter().filter(|parameter| !is_for_compatibility(parameter)) {
            let count = SUBJECTS.iter().filter(|(_, names)| is_among(parameter, names)).count();
            assert_eq!(count, 1, "`{}` must match exactly one of SUBJECTS", parameter.name);
        }
    }
}
